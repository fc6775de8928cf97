//! A service whose provider is down, and the tools that its operator uses.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use alkstore::engine::locked;
use alkstore::testing::Clock;
use alkstore::worker::Failure;
use alkstore::{
    BoxedEngine, BoxedStore, DAY, HOUR, JobState, QueueOpts, Result, Store, TypedQueue,
};
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::SqliteOptions;
use axum::Router;
use serde_json::Value;

use super::output::{next_request, press, visible_text};
use crate::site::{shows, wait_for};
use crate::stuck_work::dashboards;
use crate::support::{Target, check, run};

pub(super) const ERROR: &str = "HTTP 503 from the acquirer";

pub(super) type Jobs = TypedQueue<BoxedEngine, u32>;
pub(super) type Worker = alkstore::worker::Worker<BoxedEngine, Arc<Provider>>;

pub(super) fn one_attempt() -> QueueOpts {
    QueueOpts::default().max_attempts(1)
}

/// The first backoff is so long that it never ends by itself during a test.
pub(super) fn long_retries() -> QueueOpts {
    QueueOpts::default().retry_for(DAY).backoff_base(HOUR)
}

pub(super) async fn ids_in(queue: &Jobs, state: JobState) -> Result<Vec<i64>> {
    let jobs = queue.jobs(state, None, 100).await?.jobs;
    Ok(jobs.iter().map(|job| job.id).collect())
}

#[derive(Default)]
pub(super) struct Provider {
    is_up: AtomicBool,
    effects: Mutex<Vec<String>>,
}

impl Provider {
    pub(super) fn set_available(&self, is_up: bool) {
        self.is_up.store(is_up, Ordering::Relaxed);
    }

    /// Records an effect, or fails during the outage.
    pub(super) fn call(&self, effect: &str, number: u32) -> Result<(), Failure> {
        if !self.is_up.load(Ordering::Relaxed) {
            return Err(ERROR.into());
        }
        self.record(effect, number)
    }

    /// Records an effect that the outage doesn't prevent.
    pub(super) fn record(&self, effect: &str, number: u32) -> Result<(), Failure> {
        locked(&self.effects).push(format!("{effect} {number}"));
        Ok(())
    }
}

/// The ways to requeue all of a queue's dead jobs.
#[derive(Debug, Clone, Copy)]
pub(super) enum Tool {
    Cli,
    RepairPage,
    RequeueAllButton,
}

pub(super) const TOOLS: [Tool; 3] = [Tool::Cli, Tool::RepairPage, Tool::RequeueAllButton];

pub(super) struct Service {
    pub(super) store: BoxedStore,
    /// Follows real time. Other processes agree with it until a test advances it.
    pub(super) clock: Clock,
    pub(super) provider: Arc<Provider>,
    pub(super) site: Router,
    /// The dashboard with `--hide-data`.
    pub(super) hidden_site: Router,
    pub(super) target: Target,
}

impl Service {
    pub(super) async fn open(target: Target) -> Result<Self> {
        let (clock, url) = (Clock::new(), target.url());
        let store = match target {
            Target::Sqlite(_) => {
                Store::new(SqliteOptions::new().clock(&clock).open(&url).await?).boxed()
            }
            Target::Postgres(_) => {
                Store::new(PostgresOptions::new().clock(&clock).open(&url).await?).boxed()
            }
        };
        let [site, hidden_site] = dashboards(&store);
        Ok(Self {
            store,
            clock,
            provider: Arc::default(),
            site,
            hidden_site,
            target,
        })
    }

    pub(super) fn queue(&self, name: &str, opts: QueueOpts) -> Result<Jobs> {
        Ok(self.store.queue(name, opts)?.typed())
    }

    pub(super) fn worker(&self) -> Worker {
        self.store.worker("shop", Arc::clone(&self.provider))
    }

    /// Returns a worker whose handler makes one call to the provider.
    pub(super) fn sender(&self, queue: &Jobs) -> Worker {
        self.worker().handle(queue.slots(1), async |job, number| {
            job.state.call("send", number)
        })
    }

    /// Returns a queue for compensations, and a worker that handles it.
    pub(super) fn refunds(&self) -> Result<(Jobs, Worker)> {
        let refunds = self.queue("refunds", long_retries())?;
        let worker = self.worker().handle(refunds.slots(1), async |job, number| {
            job.state.record("refund", number)
        });
        Ok((refunds, worker))
    }

    /// Runs everything that is ready, and returns the effects since the previous call.
    pub(super) async fn effects(&self, worker: &Worker) -> Result<Vec<String>> {
        worker.drain_now().await?;
        Ok(std::mem::take(&mut *locked(&self.provider.effects)))
    }

    /// Runs a command with the test clock, checks its exit status, and returns its stdout.
    async fn exits_with(&self, line: &str, statuses: &[u8]) -> String {
        let words = Vec::from_iter(["alkstore"].into_iter().chain(line.split(' ')));
        let result = alkstore_cli::__run_on(&self.store, &words).await;
        let (status, printed) = result.unwrap_or_else(|error| (1, error.to_string()));
        assert!(
            statuses.contains(&status),
            "`{line}` exited with {status}: {printed}"
        );
        printed
    }

    pub(super) async fn cli(&self, line: &str) -> String {
        self.exits_with(line, &[0]).await
    }

    pub(super) async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.cli(&format!("{line} --json")).await).expect("JSON")
    }

    /// Runs a command in its own process, and returns its stdout and stderr.
    pub(super) fn stdout_and_stderr(&self, line: &str) -> [String; 2] {
        let output = run(&self.target.url(), &Vec::from_iter(line.split(' ')), "");
        assert!(output.status.success(), "{line}: {output:?}");
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("UTF-8"))
    }

    /// Runs a command in its own process, checks that it succeeds and prints `words`, and returns its output.
    #[track_caller]
    pub(super) fn says(&self, line: &str, words: &str) -> String {
        check(&self.target, line, 0, words)
    }

    pub(super) async fn why(&self, id: i64) -> String {
        self.cli(&format!("why {id}")).await
    }

    /// Confirms and runs the command that `why` prints, which must start with `expected`.
    pub(super) async fn follow_why(&self, id: i64, expected: &str) {
        let answer = self.why(id).await;
        let mut lines = answer.lines();
        let command = lines.find_map(|line| line.trim().strip_prefix("alkstore "));
        let command = command.unwrap_or_default().trim_end_matches(" --yes");
        assert!(
            command.starts_with(expected),
            "no `{expected}` in: {answer}"
        );
        self.cli(&format!("{command} --yes")).await;
    }

    /// Returns the text and advice of `doctor`'s findings that name this job, one per line.
    pub(super) async fn findings_about(&self, id: i64) -> String {
        let printed = self.exits_with("doctor --json", &[0, 3]).await;
        let mut findings: Vec<Value> = serde_json::from_str(&printed).expect("a list");
        findings.retain(|one| {
            let jobs = one["jobs"].as_array().expect("a list");
            jobs.iter().any(|job| job["id"] == id)
        });
        let lines = (findings.iter()).map(|one| format!("{}: {}", one["finding"], one["advice"]));
        Vec::from_iter(lines).join("\n")
    }

    pub(super) async fn page(&self, path: &str) -> String {
        visible_text(&shows(&self.site, path, &[]).await)
    }

    /// Submits a form, continues a bulk change to its end, and returns the last page's text.
    pub(super) async fn submit(&self, path: &str, fields: &[(&str, &str)]) -> String {
        let mut page = press(&self.site, path, fields).await;
        for _ in 0..20 {
            if !page.contains("id=\"continue\"") {
                return visible_text(&page);
            }
            page = press(&self.site, &next_request(&page).expect("a form"), &[]).await;
        }
        panic!("{path} doesn't finish: {page}");
    }

    /// Requeues all dead jobs, and returns what the tool says.
    pub(super) async fn requeue_all(&self, tool: Tool, queue: &str) -> String {
        match tool {
            Tool::Cli => check(&self.target, &format!("requeue {queue} --all --yes"), 0, ""),
            Tool::RepairPage => {
                self.submit(&format!("/repair?queue={queue}&action=requeue"), &[])
                    .await
            }
            Tool::RequeueAllButton => self.submit("/requeue", &[("queue", queue)]).await,
        }
    }

    /// Returns a page with `--hide-data`, after checking that it lacks the provider's error.
    pub(super) async fn hidden_page(&self, path: &str) -> String {
        let page = match path {
            // The findings come from a check in the background.
            "/" => wait_for(&self.hidden_site, path, "aria-label=\"Findings\"").await,
            _ => shows(&self.hidden_site, path, &[]).await,
        };
        assert!(!page.contains("acquirer"), "{path}: {page}");
        visible_text(&page)
    }
}
