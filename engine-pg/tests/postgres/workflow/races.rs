//! Signals and cancellation requests that overlap another change to their workflow.
//!
//! The message must arrive whichever commits first. Except in `early_signals`, neither side may wait.

mod early_signals;
mod replacements;
mod sagas;

use alkstore::engine::{ClaimId, Workflows as _};
use alkstore::{
    CancelOutcome, DAY, JobHandle, JobState, OnConflict, Policy, SignalName, SignalOutcome, Store,
    Tx, TypedQueue, Workflow,
};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::Postgres;
use futures::future::LocalBoxFuture;
use rstest::rstest;

use crate::stream::staged_sessions::{begin, run};
use crate::support::{database, open, poll_sql, queue, soon};

const PAID: SignalName<u64> = SignalName::new("paid");

/// Payloads, which tell the handler what to do.
const RECEIVE: i64 = 0;
const CONTINUE: i64 = 1;
const JOIN: i64 = 2;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Order {
    /// The sender writes first and commits last.
    SenderHeld,
    /// The other change writes first and commits last.
    ChangeHeld,
    /// The change commits between the sender's snapshot and its write.
    SenderOutdated,
}

const ROUNDS: [(Order, &str); 6] = [
    (Order::SenderHeld, "READ COMMITTED"),
    (Order::SenderHeld, "SERIALIZABLE"),
    (Order::ChangeHeld, "READ COMMITTED"),
    (Order::ChangeHeld, "REPEATABLE READ"),
    (Order::SenderOutdated, "REPEATABLE READ"),
    (Order::SenderOutdated, "SERIALIZABLE"),
];

/// Begins a transaction and takes its snapshot.
async fn begin_at(store: &Store<Postgres>, level: &str) -> Tx<Postgres> {
    let mut tx = store.begin_tx().await.unwrap();
    let snapshot = format!("SET TRANSACTION ISOLATION LEVEL {level}; SELECT 1");
    run(tx.connection(), &snapshot).await;
    tx
}

/// A database in which the test can pause commits.
struct Races {
    store: Store<Postgres>,
    /// A separate store, so that its calls aren't batched behind a paused commit.
    sender: Store<Postgres>,
    database: Database<'static>,
}

impl Races {
    /// A commit that includes a matching row change waits while the test holds advisory lock 1.
    async fn pausing(event: &str, condition: &str) -> Self {
        let database = database();
        let store = open(&database).await;
        let sender = open(&database).await;
        database.sql(&format!(
            "CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0
                AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
            CREATE CONSTRAINT TRIGGER pause AFTER {event} INITIALLY DEFERRED FOR EACH ROW WHEN ({condition}) EXECUTE FUNCTION pause()"
        ));
        Self {
            store,
            sender,
            database,
        }
    }

    /// Enqueues a job in a new queue. With `parks`, the job frees its group while it waits.
    async fn start(
        &self,
        (order, level): (Order, &'static str),
        payload: i64,
        parks: bool,
    ) -> Race<'_> {
        let name = format!("{order:?} {level}");
        let jobs = queue(&self.store, &name).typed();
        let children = queue(&self.store, &format!("{name} children")).typed();
        let mut policy = Policy::default().keep_done(DAY);
        children.set_policy(policy).await.unwrap();
        let mut job = jobs.job(&payload);
        if parks {
            policy = policy.group_limit(1).free_group_on_wait();
            job = job.group("tenant");
        }
        jobs.set_policy(policy).await.unwrap();
        let id = job.unique("key", OnConflict::Keep).send().await.unwrap().id;
        Race {
            races: self,
            order,
            level,
            jobs,
            children,
            id,
        }
    }
}

struct Race<'r> {
    races: &'r Races,
    order: Order,
    level: &'static str,
    jobs: TypedQueue<Postgres, i64>,
    children: TypedQueue<Postgres, i64>,
    id: i64,
}

impl Race<'_> {
    async fn claim(&self, begins_workflow: bool) -> JobHandle<Postgres> {
        let job = self.jobs.claim_one("w").await.unwrap().unwrap();
        if begins_workflow {
            let claim = ClaimId {
                queue: self.jobs.name(),
                id: job.id,
                claims: job.claims,
            };
            assert!(self.races.store.engine().begin_run(&claim).await.unwrap());
        }
        job
    }

    async fn drain(&self) {
        let worker = self.races.store.worker("w", self.children.clone());
        let worker = worker.handle(self.jobs.slots(1), async |mut run, payload| {
            if payload == CONTINUE {
                return run.continue_with(&RECEIVE).await;
            }
            if payload == JOIN {
                let children = run.state.clone();
                run.join("children", children.each(&[0; 2]), DAY).await?;
            }
            assert_eq!(run.receive(PAID, DAY).await?, Some(250));
            Ok(())
        });
        worker.drain_now().await.unwrap();
    }

    async fn overlap<T>(
        &self,
        change: LocalBoxFuture<'_, ()>,
        send: impl AsyncFnOnce(Workflow<Postgres>, &mut Tx<Postgres>) -> alkstore::Result<T>,
    ) -> T {
        let Races {
            sender, database, ..
        } = self.races;
        let jobs = queue(sender, self.jobs.name());
        let workflow = jobs.workflow_by_key("key");
        let mut tx = sender.begin_tx().await.unwrap();
        run(
            tx.connection(),
            &format!("SET TRANSACTION ISOLATION LEVEL {}; SELECT 1", self.level),
        )
        .await;
        let sent = match self.order {
            Order::SenderHeld => {
                let sent = send(workflow, &mut tx).await;
                soon(change).await;
                tx.commit().await.unwrap();
                sent
            }
            Order::SenderOutdated => {
                change.await;
                let sent = send(workflow, &mut tx).await;
                tx.commit().await.unwrap();
                sent
            }
            Order::ChangeHeld => {
                let mut pause = begin(&database.url(), "").await;
                run(&mut pause, "SELECT pg_advisory_xact_lock(1)").await;
                let sending = async {
                    let paused = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'";
                    poll_sql(database, paused, |count| count != "0").await;
                    let sent = soon(send(workflow, &mut tx)).await;
                    tx.commit().await.unwrap();
                    // This claim finds the job locked, and must leave the message's check for later.
                    assert!(soon(jobs.claim_one("w")).await.unwrap().is_none());
                    run(&mut pause, "COMMIT").await;
                    sent
                };
                tokio::join!(change, sending).1
            }
        };
        sent.unwrap()
    }

    async fn signal_during(&self, change: LocalBoxFuture<'_, ()>) -> SignalOutcome {
        self.overlap(change, async |workflow, tx| {
            workflow.signal_tx(tx, PAID, &250).await
        })
        .await
    }

    async fn cancel_during(&self, change: LocalBoxFuture<'_, ()>) -> CancelOutcome {
        self.overlap(change, async |workflow, tx| {
            workflow.request_cancel_tx(tx).await
        })
        .await
    }

    async fn requeue(&self) {
        self.jobs.requeue(self.id).await.unwrap().unwrap();
    }

    async fn assert_ends_as(&self, state: JobState) {
        self.drain().await;
        let job = self.jobs.workflow(self.id).get().await.unwrap().unwrap();
        assert_eq!(job.state, state, "{job:?}");
    }
}

#[tokio::test]
async fn a_signal_survives_a_concurrent_continuation() {
    let races = Races::pausing("UPDATE OF payload ON alkstore.jobs", "true").await;
    for round in ROUNDS {
        let race = races.start(round, CONTINUE, false).await;
        assert_eq!(
            race.signal_during(Box::pin(race.drain())).await,
            SignalOutcome::Live
        );
        race.assert_ends_as(JobState::Done).await;
    }
}

#[rstest]
#[tokio::test]
async fn a_signal_survives_a_concurrent_death(#[values(false, true)] has_begun: bool) {
    let races = Races::pausing("INSERT ON alkstore.dead_jobs", "true").await;
    for round in ROUNDS {
        let race = races.start(round, RECEIVE, false).await;
        let job = race.claim(has_begun).await;
        let die = async { assert!(job.fail(None).await.unwrap()) };
        assert_eq!(race.signal_during(Box::pin(die)).await, SignalOutcome::Live);
        race.assert_ends_as(JobState::Dead).await;
        race.requeue().await;
        race.assert_ends_as(JobState::Done).await;
    }
}

#[rstest]
#[tokio::test]
async fn a_signal_survives_a_concurrent_requeue(#[values(false, true)] has_begun: bool) {
    let races = Races::pausing("DELETE ON alkstore.dead_jobs", "true").await;
    for round in ROUNDS {
        let race = races.start(round, RECEIVE, false).await;
        assert!(race.claim(has_begun).await.fail(None).await.unwrap());
        let requeue = async {
            race.requeue().await;
            race.drain().await;
        };
        assert_eq!(
            race.signal_during(Box::pin(requeue)).await,
            SignalOutcome::Dead
        );
        race.assert_ends_as(JobState::Done).await;
    }
}

#[rstest]
#[tokio::test]
async fn a_cancellation_ends_a_concurrent_suspension(#[values(false, true)] parks: bool) {
    let races = Races::pausing("UPDATE ON alkstore.steps", "new.suspended_by IS NOT NULL").await;
    for round in ROUNDS {
        let race = races.start(round, RECEIVE, parks).await;
        assert!(race.claim(true).await.release().await.unwrap());
        assert_eq!(
            race.cancel_during(Box::pin(race.drain())).await,
            CancelOutcome::Requested
        );
        race.assert_ends_as(JobState::Cancelled).await;
    }
}

#[tokio::test]
async fn a_cancellation_reaches_the_children_of_a_concurrent_join() {
    let races = Races::pausing("INSERT ON alkstore.fan_ins", "true").await;
    for round in ROUNDS {
        let race = races.start(round, JOIN, false).await;
        assert!(race.claim(true).await.release().await.unwrap());
        assert_eq!(
            race.cancel_during(Box::pin(race.drain())).await,
            CancelOutcome::Requested
        );
        race.assert_ends_as(JobState::Cancelled).await;
        let children = race
            .children
            .jobs(JobState::Cancelled, None, 10)
            .await
            .unwrap();
        assert_eq!(children.jobs.len(), 2, "{round:?}");
    }
}

#[tokio::test]
async fn a_cancellation_is_immediate_only_if_it_precedes_a_concurrent_claim() {
    let races = Races::pausing("UPDATE ON alkstore.jobs", "new.attempts > old.attempts").await;
    for round in ROUNDS {
        let race = races.start(round, RECEIVE, false).await;
        let mut claimed = None;
        let claim = async { claimed = race.jobs.claim_one("w").await.unwrap() };
        let outcome = race.cancel_during(Box::pin(claim)).await;
        if race.order == Order::SenderHeld {
            assert_eq!(outcome, CancelOutcome::Cancelled);
            assert!(claimed.is_none());
        } else {
            assert_eq!(outcome, CancelOutcome::Requested);
            assert!(claimed.unwrap().release().await.unwrap());
        }
        race.assert_ends_as(JobState::Cancelled).await;
    }
}
