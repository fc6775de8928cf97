//! Worker processes that get SIGKILL at random moments.
//!
//! A worker is a copy of this test program, which runs the same test with two more environment
//! variables. `ALKSTORE_SIZE` sets for how many seconds workers are killed.

use std::env;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use alkstore::MINUTE;
use alkstore::worker::Failure;

use super::api::Api;

const URL: &str = "ALKSTORE_RECIPE_WORKER_URL";
const LOG: &str = "ALKSTORE_RECIPE_WORKER_LOG";
/// On a slow machine, a test goes on until this many workers have been killed.
const MIN_KILLS: usize = 5;

/// Returns the database's URL and the provider if this process is a worker.
pub(super) fn as_worker() -> Option<(String, Api)> {
    let (url, log) = (env::var(URL).ok()?, env::var_os(LOG)?);
    // Don't outlive a test that is itself killed.
    std::thread::spawn(|| {
        std::io::stdin().read_line(&mut String::new()).ok();
        std::process::exit(1);
    });
    Some((url, Api::with_log(log.into())))
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Calls `traffic` with 0, 1, 2 and so on while it kills and replaces workers, and finally kills them all.
/// `module` is the `module_path!()` of the calling test, whose name must start with `killed_workers`.
pub(super) async fn kill_workers_during(
    module: &str,
    url: &str,
    api: &Api,
    mut traffic: impl AsyncFnMut(usize) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let seconds = alkstore_contract_tests::dials::size(2, 60);
    let end = Instant::now() + Duration::from_secs(seconds);
    let (_, module) = module.split_once("::").ok_or("not a module path")?;
    let mut command = Command::new(env::current_exe()?);
    command
        .arg(format!("{module}::killed_workers"))
        .arg("--nocapture");
    command.env(URL, url).env(LOG, &api.log);
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut workers = [Process(command.spawn()?), Process(command.spawn()?)];

    let (mut round, mut kills, mut log_size) = (0, 0, 0);
    while kills < MIN_KILLS || Instant::now() < end {
        assert!(end.elapsed() < MINUTE, "the workers make no progress");
        traffic(round).await?;
        round += 1;
        tokio::time::sleep(Duration::from_millis(fastrand::u64(..30))).await;
        // Wait for progress between kills, or we might only ever kill workers that are starting up.
        let size = std::fs::metadata(&api.log)?.len();
        if size > log_size && fastrand::u8(..3) == 0 {
            let worker = &mut workers[fastrand::usize(..2)];
            assert_eq!(worker.0.try_wait()?, None, "a worker exited by itself");
            *worker = Process(command.spawn()?);
            (kills, log_size) = (kills + 1, size);
        }
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    Ok(())
}
