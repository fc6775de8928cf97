//! A queue whose workers never catch up. Everything in it must still make progress.
//!
//! Each filler job enqueues its own successor, so the backlog keeps its length under any load.

use std::sync::atomic::{AtomicBool, Ordering};

use alkstore::{EnqueueOpts, SECOND};
use tokio::time::sleep;

use super::prelude::*;

const LAGGING: &str = "lagging";

/// Payloads.
const FILLER: usize = 0;
const UNIQUE: usize = 1;
const FOLLOW_UP: usize = 2;

/// With two workers, these put the queue 2.5 s behind. Jobs are ordered by whole seconds, so a
/// shorter lag would hide a job that keeps losing its place.
const FILLERS: usize = 25;
const FILLER_TIME: Duration = Duration::from_millis(200);

/// A job starves if the whole backlog overtakes it this many times.
const MAX_LAPS: usize = 12;

#[derive(Debug)]
pub(super) struct Backlog {
    on_conflict: OnConflict,
    is_grouped: bool,
    is_over: Arc<AtomicBool>,
}

impl Backlog {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self {
            on_conflict: pick(rng, &RULES),
            is_grouped: rng.bool(),
            is_over: Arc::default(),
        }
    }

    async fn fill(&self, round: &Round) -> Result<()> {
        let queue = round.queue(LAGGING).typed();
        let fillers = async || {
            let mut jobs = queue.each(&[FILLER; FILLERS]);
            if self.is_grouped {
                let mut groups = (0..FILLERS).map(|group| group.to_string());
                jobs = jobs.group_by(|_| groups.next().unwrap());
            }
            jobs.send().await
        };
        round.patiently(fillers).await?;
        // These expire behind the fillers, and are too many for a full claim to clear.
        let fan_in = async || {
            let members = queue.each(&[FILLER; 20]).priority(-1).expires(SECOND);
            let follow_up = queue.job(&FOLLOW_UP).priority(1);
            members.then(follow_up).send().await
        };
        round.patiently(fan_in).await.map(drop)
    }

    async fn resend_until_all_have_run(&self, round: &Round) -> Result<()> {
        let runs = |payload| round.attempts.count(LAGGING, payload);
        while runs(UNIQUE) == 0 || runs(FOLLOW_UP) == 0 {
            if runs(FILLER) > MAX_LAPS * FILLERS {
                let runs = [("unique", runs(UNIQUE)), ("follow-up", runs(FOLLOW_UP))];
                round.report("a job starves in a backlog", runs);
                break;
            }
            let queue = round.queue(LAGGING).typed();
            let send = async || {
                let mut job = queue.job(&UNIQUE);
                if self.is_grouped {
                    job = job.group("unique");
                }
                job.unique("key", self.on_conflict).send().await
            };
            round.patiently(send).await?;
            sleep(FILLER_TIME).await;
        }
        Ok(())
    }
}

impl Feature for Backlog {
    fn worker(&self, store: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        let queue = store.queue(LAGGING, QueueOpts::default())?;
        let source = queue.clone().typed().slots(1);
        let is_over = Arc::clone(&self.is_over);
        Ok(worker.handle(source, async move |attempt, payload| {
            let round = &attempt.state;
            round.attempts.begin(LAGGING, payload, attempt.id, None);
            if payload == FILLER && !is_over.load(Ordering::SeqCst) {
                sleep(FILLER_TIME).await;
                let mut opts = EnqueueOpts::default();
                opts.group.clone_from(&attempt.group);
                // On a busy SQLite file this can time out, which only shortens the backlog.
                queue.enqueue(&FILLER, opts).await.ok();
            }
            Ok(Done)
        }))
    }

    fn run<'a>(&'a self, round: &'a Arc<Round>, _: Rng) -> Task<'a> {
        Box::pin(async move {
            self.fill(round).await?;
            let result = self.resend_until_all_have_run(round).await;
            self.is_over.store(true, Ordering::SeqCst);
            result
        })
    }

    fn tidy<'a>(&'a self, round: &'a Round) -> Task<'a> {
        Box::pin(async move {
            let queue = round.queue(LAGGING);
            let purge = async || queue.purge_dead(|_| true, 100).await;
            round.patiently(purge).await.map(drop)
        })
    }
}
