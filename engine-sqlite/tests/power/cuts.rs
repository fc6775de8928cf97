//! Power cuts under load. Every number that the store has told the application must survive.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use alkstore_contract_tests::dials;
use fastrand::Rng;
use rstest::rstest;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use crate::disk::{Cut, Disk};
use crate::load::{OBSERVED_KINDS, PRODUCED_KINDS, Told, observe, produce};
use crate::support::{DAMAGE, Mode, NEWEST_ORDER, create, number, open, queue};

/// Environment variables of the second process.
const ROOT: &str = "ALKSTORE_SQLITE_TEST_DISK";
const IS_NORMAL: &str = "ALKSTORE_SQLITE_TEST_NORMAL";

/// A longer run starts again with a new database, so that the files stay small.
const CUTS_PER_DATABASE: usize = 12;

/// The highest number of each kind.
type Numbers = BTreeMap<String, i64>;

#[rstest]
#[case::one_process(Mode::Default, None)]
#[case::two_processes(Mode::Default, Some(Mode::Default))]
#[case::beside_a_process_with_normal(Mode::Default, Some(Mode::Normal))]
#[case::over_a_default_pool(Mode::DefaultPool, None)]
#[case::over_a_pool_with_normal(Mode::NormalPool, None)]
fn a_power_cut_loses_nothing_that_the_store_has_told(
    #[case] mode: Mode,
    #[case] other: Option<Mode>,
) {
    let cuts = dials::size(CUTS_PER_DATABASE, 200);
    let mut rng = Rng::with_seed(dials::seed().unwrap_or(0));
    let mut lost = BTreeMap::<_, u32>::new();
    for _ in 0..cuts.div_ceil(CUTS_PER_DATABASE) {
        for kind in run(mode, other, &mut rng) {
            *lost.entry(kind).or_default() += 1;
        }
    }
    assert!(lost.is_empty(), "cuts that lost something: {lost:?}");
}

/// Shows that the simulation notices a loss.
#[test]
fn a_power_cut_loses_recent_commits_with_normal() {
    let mut kept = BTreeSet::from([
        "ack", "event", "job", "note", "offset", "row", "saved", "step", "token",
    ]);
    for seed in 0..10 {
        let lost = run(Mode::Normal, None, &mut Rng::with_seed(seed));
        kept.retain(|counted| !lost.iter().any(|kind| kind.starts_with(counted)));
        if kept.is_empty() {
            return;
        }
    }
    panic!("no cut has lost these: {kept:?}");
}

/// Returns the kinds of number that each cut has lost.
fn run(mode: Mode, other: Option<Mode>, rng: &mut Rng) -> Vec<String> {
    let disk = Disk::new();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let numbers = Arc::new(Mutex::new(Numbers::new()));
        let highest = Arc::clone(&numbers);
        let told: Told = Arc::new(move |kind, number| {
            let mut all = highest.lock().expect("no panic");
            if number > all.get(kind).copied().unwrap_or(0) {
                all.insert(kind.to_owned(), number);
            }
        });
        let store = create(&disk, mode).await;
        let mut tasks = JoinSet::new();
        observe(&mut tasks, &store, &told).await;
        let mut kinds = OBSERVED_KINDS;
        // Otherwise our own commits would flush the other process's before we saw them.
        if other != Some(Mode::Normal) {
            produce(&mut tasks, &store, &told);
            kinds += PRODUCED_KINDS;
        }
        let _other = other.map(|mode| Producer::start(&disk, mode, told));
        let started = Instant::now();
        while numbers.lock().expect("no panic").len() < kinds {
            assert!(started.elapsed().as_secs() < 60, "only told {numbers:?}");
            sleep(Duration::from_millis(10)).await;
        }

        let (mut lost, mut salts, mut cuts) = (Vec::new(), BTreeSet::new(), 0);
        while cuts < CUTS_PER_DATABASE || salts.len() < 2 {
            assert!(cuts < 1000, "the log never restarts");
            sleep(Duration::from_millis(rng.u64(20..200))).await;
            let (disk, numbers) = (Arc::clone(&disk), Arc::clone(&numbers));
            let mut blocks = rng.bool().then(|| rng.fork());
            let told = move || numbers.lock().expect("no panic").clone();
            let cut = spawn_blocking(move || disk.cut(blocks.as_mut(), told));
            let (cut, told) = cut.await.expect("no panic");
            salts.extend(cut.salt());
            lost.extend(losses(&cut, told).await);
            cuts += 1;
        }
        println!("{cuts} cuts in {} logs, told {numbers:?}", salts.len());
        assert!(tasks.try_join_next().is_none(), "a task has ended");
        lost
    })
}

async fn losses(cut: &Cut, told: Numbers) -> Vec<String> {
    let path = &cut.path();
    let store = open(path, Mode::Normal).await;
    assert_eq!(number(path, DAMAGE), 0, "the database is corrupt");
    if number(path, "SELECT count(*) FROM pragma_table_info('orders')") == 0 {
        return Vec::from_iter(told.into_keys());
    }
    let stream = store.stream("s").expect("a stream");
    let lock = store.try_lock("another", "me", 60).await.expect("a lock");
    let newest_job = queue(&store, "q").job(&0).send().await.expect("sent") - 1;
    let unacked = "SELECT coalesce(min(id), 1e15) FROM __alkstore_jobs WHERE queue = 'acked'";
    let unacked = number(path, &format!("SELECT CAST(({unacked}) AS INTEGER)"));
    let kept = BTreeMap::from([
        ("row", number(path, NEWEST_ORDER)),
        ("note", number(path, "SELECT count(*) FROM notes")),
        (
            "step",
            number(path, "SELECT count(*) FROM __alkstore_steps"),
        ),
        ("job", newest_job),
        ("ack", newest_job.min(unacked - 1)),
        ("event", stream.publish(&0).await.expect("published") - 1),
        ("offset", stream.get_offset("worker").await.expect("read")),
        ("saved", stream.get_offset("by hand").await.expect("read")),
        ("token", lock.expect("it is free").token() - 1),
    ]);
    store.close().await;
    let is_lost = |(kind, number): &(String, i64)| {
        *number > kept[kind.split(' ').next().expect("a first word")]
    };
    Vec::from_iter(told.into_iter().filter(is_lost).map(|(kind, _)| kind))
}

/// A second process, which is killed when this is dropped.
struct Producer(Child);

impl Producer {
    fn start(disk: &Disk, mode: Mode, told: Told) -> Self {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args(["--exact", "cuts::producer", "--ignored", "--nocapture"]);
        command.env(ROOT, disk.root());
        command.envs((mode == Mode::Normal).then_some((IS_NORMAL, "1")));
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.expect("a process");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if let [_, kind, number, _] = Vec::from_iter(line.split('|'))[..] {
                    told(kind, number.parse().expect("a number"));
                }
            }
        });
        Self(child)
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.0.kill().expect("killed");
        self.0.wait().expect("ended");
    }
}

#[tokio::test]
#[ignore = "started by another test, in a process of its own"]
async fn producer() {
    let disk = Disk::join(std::env::var_os(ROOT).expect("a disk").into());
    let (mode, told): (_, Told) = match std::env::var_os(IS_NORMAL) {
        // Its own commits promise nothing.
        Some(_) => (Mode::Normal, Arc::new(|_, _| ())),
        None => (
            Mode::Default,
            Arc::new(|kind, number| println!("|{kind}|{number}|")),
        ),
    };
    let mut tasks = JoinSet::new();
    produce(&mut tasks, &open(&disk.path(), mode).await, &told);
    // The pipe closes if the parent dies.
    let parent = spawn_blocking(|| std::io::stdin().read(&mut [0]));
    parent.await.expect("no panic").ok();
}
