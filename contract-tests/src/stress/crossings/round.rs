//! One round: its phases, and the state that its parts share.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::{Debug, Write as _};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use alkstore::engine::{Transfer as _, locked};
use alkstore::{BoxedEngine, BoxedStore, Job, JobHandle, JobState, Queue, QueueOpts, Result};
use fastrand::Rng;
use futures::future::{BoxFuture, join_all};
use tokio::time::{sleep, timeout};

use super::attempts::Attempts;
use super::events::{self, Events};
use super::feature::{Feature, Task};
use super::pace::{self, Pace};
use super::process::Processes;
use super::work::{self, Work};
use super::{features, request};
use crate::sql::SqlCall;
use crate::{Boxed, Extension, Harness};

/// The time limit of a round, which only ends rounds that hang.
const DEADLINE: Duration = Duration::from_secs(300);
const CLIENTS: usize = 3;

/// The part of a harness that a round uses. It has no type parameter, so rounds are compiled once.
pub(super) trait Database: Send + Sync {
    fn open(&self) -> BoxFuture<'_, BoxedStore>;
    fn has(&self, extension: Extension) -> bool;
    fn concurrent_writers(&self) -> bool;
    fn bookkeeping(&self) -> BoxFuture<'_, Vec<(String, i64)>>;
    fn call_sql<'a>(
        &self,
        connection: &'a mut (dyn Any + Send),
        call: &'a SqlCall,
    ) -> BoxFuture<'a, Result<()>>;
}

pub(super) struct Round {
    pub(super) database: Arc<dyn Database>,
    pub(super) features: Vec<Box<dyn Feature>>,
    pub(super) processes: Processes,
    pub(super) attempts: Attempts,
    pub(super) events: Events,
    pub(super) work: Work,
    pub(super) pace: Pace,
    rng: Mutex<Rng>,
    /// The control job with which the requests end.
    requests_end: OnceLock<u64>,
    /// The first example and the number of each kind of finding.
    findings: Mutex<BTreeMap<String, (String, usize)>>,
}

impl Round {
    /// Runs a round, and returns its findings as the error.
    pub(super) async fn run(database: Arc<dyn Database>, seed: u64) -> Result<(), String> {
        // Consecutive seeds of this generator begin with similar numbers.
        let mut rng = Rng::with_seed(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let round = Arc::new(Self {
            features: features::draw(&mut rng, &*database),
            processes: Processes::new([database.open().await, database.open().await]),
            attempts: Attempts::default(),
            events: Events::default(),
            work: Work::draw(&mut rng),
            pace: Pace::default(),
            rng: Mutex::new(rng),
            requests_end: OnceLock::new(),
            findings: Mutex::default(),
            database,
        });
        match timeout(DEADLINE, round.phases()).await {
            Ok(result) => round.check(result),
            Err(_) => round.report("the round hangs", DEADLINE),
        }
        round.processes.close().await;
        let (features, Work { in_tx, source, .. }) = (&round.features, &round.work);
        let mut text = format!("with {features:?}, {source:?}, handlers in transactions: {in_tx}");
        let findings = locked(&round.findings);
        for (kind, (example, count)) in &*findings {
            write!(text, "\n  {kind} ({count} times): {example}").ok();
        }
        findings.is_empty().then_some(()).ok_or(text)
    }

    async fn phases(self: &Arc<Self>) -> Result<()> {
        self.set_policy(&mut self.rng()).await?;
        for process in 0..Processes::COUNT {
            self.restart_worker(process)?;
        }
        let busy = async {
            // A worker runs its first job after it has stored its notices of deaths.
            while !self.pace.has_passed(1) {
                sleep(Duration::from_millis(5)).await;
            }
            events::await_consumers(self).await?;
            self.run_requests().await;
            self.finish().await
        };
        let is_finished = tokio::select! {
            result = busy => result?,
            result = pace::run(self) => result.map(|()| false)?,
        };
        self.stop_workers().await;
        if is_finished {
            self.attempts.collect_effects(self).await?;
            work::audit(self);
            self.features.iter().for_each(|feature| feature.audit(self));
        }
        Ok(())
    }

    async fn run_requests(self: &Arc<Self>) {
        let end = self.pace.after(self.rng().u64(20..70));
        self.requests_end.get_or_init(|| end);
        let mut tasks: Vec<Task<'_>> = Vec::new();
        for _ in 0..CLIENTS {
            tasks.push(Box::pin(request::run_client(self, self.rng())));
            tasks.push(Box::pin(events::run_producer(self, self.rng())));
        }
        tasks.extend((self.features.iter()).map(|feature| feature.run(self, self.rng())));
        for result in join_all(tasks).await {
            self.check(result);
        }
    }

    /// Waits until no event, job or row of bookkeeping is left. Returns `false` if jobs or events stay.
    async fn finish(&self) -> Result<bool> {
        let (mut least, mut bound, mut was_empty) = ([usize::MAX; 3], self.pace.bound(), false);
        loop {
            for feature in &self.features {
                feature.tidy(self).await?;
            }
            self.attempts.collect_effects(self).await?;
            let lag = events::lag(self).await?;
            let mut rows = self.database.bookkeeping().await;
            rows.retain(|(_, count)| *count > 0);
            let jobs = self.unfinished_jobs().await?;
            let sum = rows.iter().map(|(_, count)| count).sum::<i64>();
            let left = [lag, jobs.len(), usize::try_from(sum).unwrap()];
            // The reads share no snapshot, so one empty result proves nothing.
            if std::mem::replace(&mut was_empty, left == [0; 3]) && was_empty {
                return Ok(true);
            }
            if left < least {
                (least, bound) = (left, self.pace.bound());
            } else if self.pace.has_passed(bound) && !was_empty {
                match (lag, jobs.first()) {
                    (_, Some(job)) => self.report("jobs do not end", (jobs.len(), job)),
                    (1.., _) => self.report("events are not consumed", lag),
                    _ => self.report("bookkeeping outlives its jobs", rows),
                }
                return Ok(lag == 0 && jobs.is_empty());
            }
            if jobs.is_empty() {
                self.claim_everywhere().await?;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn unfinished_jobs(&self) -> Result<Vec<Job>> {
        let engine = self.processes.stores[0].engine();
        let mut jobs = engine.export_jobs(false, 0, 100_000, i64::MAX).await?;
        jobs.extend(engine.export_jobs(true, 0, 100_000, i64::MAX).await?);
        jobs.retain(|job| {
            !matches!(job.state, JobState::Done | JobState::Cancelled) && job.queue != pace::QUEUE
        });
        Ok(jobs)
    }

    /// Claims from each queue, because an engine may delete its bookkeeping only with the next claim.
    async fn claim_everywhere(&self) -> Result<()> {
        for name in self.attempts.sources().into_iter().chain([work::QUEUE]) {
            let queue = self.queue(name);
            if let Some(job) = self
                .patiently(async || queue.claim_one("audit").await)
                .await?
            {
                self.abandon(&job).await?;
            }
        }
        Ok(())
    }

    /// Lets a claim lapse soon, as if its process had died.
    pub(super) async fn abandon(&self, job: &JobHandle<BoxedEngine>) -> Result<()> {
        self.patiently(async || job.heartbeat(1).await.map(drop))
            .await
    }

    /// Gives the queue `work` a policy with the rules of all features.
    pub(super) async fn set_policy(&self, rng: &mut Rng) -> Result<()> {
        let policy = (self.features.iter()).fold(Default::default(), |policy, feature| {
            feature.policy(rng, policy)
        });
        let queue = self.queue(work::QUEUE);
        self.patiently(async || queue.set_policy(policy).await)
            .await
    }

    /// Returns `true` until the time of the requests is over.
    pub(super) fn is_busy(&self) -> bool {
        (self.requests_end.get()).is_none_or(|&end| !self.pace.has_passed(end))
    }

    /// Sleeps for up to `millis`, and returns [`Self::is_busy`].
    pub(super) async fn goes_on(&self, rng: &mut Rng, millis: u64) -> bool {
        sleep(Duration::from_millis(rng.u64(..=millis))).await;
        self.is_busy()
    }

    pub(super) fn rng(&self) -> Rng {
        locked(&self.rng).fork()
    }

    /// Returns the store of a random process.
    pub(super) fn store(&self) -> &BoxedStore {
        &self.processes.stores[self.rng().usize(..Processes::COUNT)]
    }

    /// Returns a handle of the queue in a random process.
    pub(super) fn queue(&self, name: &str) -> Queue<BoxedEngine> {
        self.store().queue(name, QueueOpts::default()).unwrap()
    }

    /// Records that a guarantee is broken.
    pub(super) fn report(&self, kind: &str, example: impl Debug) {
        let mut findings = locked(&self.findings);
        let finding = findings.entry(kind.to_owned());
        finding.or_insert_with(|| (format!("{example:?}"), 0)).1 += 1;
    }

    pub(super) fn check<T>(&self, result: Result<T>) {
        if let Err(error) = result {
            self.report("a call fails", format_args!("{error:#}"));
        }
    }
}

impl<H: Harness> Database for Boxed<H> {
    fn open(&self) -> BoxFuture<'_, BoxedStore> {
        Box::pin(Harness::open(self))
    }

    fn has(&self, extension: Extension) -> bool {
        Harness::has(self, extension)
    }

    fn concurrent_writers(&self) -> bool {
        Harness::concurrent_writers(self)
    }

    fn bookkeeping(&self) -> BoxFuture<'_, Vec<(String, i64)>> {
        Box::pin(Harness::bookkeeping(self))
    }

    fn call_sql<'a>(
        &self,
        connection: &'a mut (dyn Any + Send),
        call: &'a SqlCall,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(<Self as Harness>::call_sql(connection, call))
    }
}
