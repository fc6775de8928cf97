//! Calls that meet a locked row. Most must skip it instead of waiting.
//!
//! Another session locks all rows in some tables, so a call that waits by mistake never returns.

mod rechecks;

use alkstore::engine::{
    AttemptCounts, CancelTarget, ClaimId, ClaimRequest, Operate as _, Outcome, Policies as _,
    Queues as _, Schedules as _, Scope, Settlement, Streams as _, Workflows as _,
};
use alkstore::testing::Clock;
use alkstore::{
    DAY, HOUR, Job, JobHandle, MINUTE, OnConflict, Policy, QueueOpts, Store, TypedQueue,
};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use rstest::rstest;
use sqlx::PgConnection;

use crate::queue::progress::WAITS;
use crate::stream::staged_sessions::{begin, run};
use crate::support::{database, open_with, poll_sql, queue, soon};

struct Site {
    store: Store<Postgres>,
    work: TypedQueue<Postgres, i64>,
    clock: Clock,
    database: Database<'static>,
}

impl Site {
    async fn new(policy: Policy) -> Self {
        let (database, clock) = (database(), Clock::new());
        let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
        let opts = QueueOpts::default().dead_letter_retention(HOUR);
        let work = store.queue("work", opts).unwrap().typed();
        work.set_policy(policy).await.unwrap();
        Self {
            store,
            work,
            clock,
            database,
        }
    }

    async fn lock(&self, tables: &[&str]) -> PgConnection {
        let mut rival = begin(&self.database.url(), "").await;
        for table in tables {
            run(
                &mut rival,
                &format!("SELECT FROM alkstore.{table} FOR UPDATE"),
            )
            .await;
        }
        rival
    }

    async fn claim(&self) -> Option<JobHandle<Postgres>> {
        soon(self.work.claim_one("w")).await.unwrap()
    }

    async fn running(&self) -> JobHandle<Postgres> {
        self.work.job(&0).send().await.unwrap();
        self.claim().await.unwrap()
    }

    async fn send_keyed(&self) {
        let job = self.work.job(&0).unique("k", OnConflict::Keep);
        job.unique_for(HOUR).send().await.unwrap();
    }

    async fn signal(&self, id: i64) {
        let _ = soon(self.work.workflow(id).signal_untyped("paid", &()))
            .await
            .unwrap();
    }
}

fn ack(job: &Job) -> Settlement<'_> {
    let (queue, id, claims) = (&*job.queue, job.id, job.claims);
    let mut ack = Settlement::release(ClaimId { queue, id, claims });
    ack.outcome = Outcome::Done;
    ack.has_effects = job.has_policy;
    ack
}

#[rstest]
#[case::plain(Policy::default())]
#[case::gated(Policy::default().limit(9))]
#[tokio::test]
async fn claims_and_sweeps_skip_overdue_jobs(#[case] policy: Policy) {
    let site = Site::new(policy).await;
    site.running().await;
    let expired = site.work.job(&0).expires(MINUTE).send().await.unwrap();
    site.clock.advance(DAY);
    let _rival = site.lock(&["jobs"]).await;
    site.running().await;
    assert!(site.claim().await.is_none());
    let engine = site.store.engine();
    soon(engine.expire_job("work", expired)).await.unwrap();
    soon(engine.clear_expired("work")).await.unwrap();
    assert_eq!(soon(site.work.sweep_expired()).await.unwrap().expired, 0);
}

#[tokio::test]
async fn sweeps_and_acks_skip_overdue_history() {
    let site = Site::new(Policy::default().keep_done(HOUR)).await;
    site.send_keyed().await;
    assert!(site.claim().await.unwrap().ack().await.unwrap());
    assert!(site.running().await.fail(None).await.unwrap());
    site.clock.advance(DAY);
    let _rival = site.lock(&["dead_jobs", "done_jobs", "unique_keys"]).await;
    assert_eq!(soon(site.work.sweep_expired()).await.unwrap().purged, 0);
    assert!(soon(site.running().await.ack()).await.unwrap());
    let (job, mut tx) = (site.running().await, site.store.begin_tx().await.unwrap());
    assert!(soon(tx.ack_tx(&job)).await.unwrap());
}

#[tokio::test]
async fn claims_skip_ready_jobs_and_their_keys() {
    let site = Site::new(Policy::default()).await;
    // An empty claim makes the next one try the statement for quiet queues.
    assert!(site.claim().await.is_none());
    site.work.job(&0).send().await.unwrap();
    let mut rival = site.lock(&["jobs"]).await;
    assert!(
        soon(site.work.claim_batch("w", 9))
            .await
            .unwrap()
            .is_empty()
    );
    run(&mut rival, "ROLLBACK").await;
    site.claim().await.unwrap();

    site.send_keyed().await;
    let _rival = site.lock(&["jobs", "unique_keys"]).await;
    assert!(site.claim().await.is_none());
    site.running().await;
}

#[tokio::test]
async fn claims_skip_a_rated_groups_retry() {
    let site = Site::new(Policy::default().group_rate(1, MINUTE)).await;
    site.work.job(&0).group("a").send().await.unwrap();
    assert!(
        site.claim()
            .await
            .unwrap()
            .retry("busy", Some(0))
            .await
            .unwrap()
    );
    let _rival = site.lock(&["jobs"]).await;
    site.running().await;
}

#[tokio::test]
async fn claims_skip_follow_ups_and_signalled_jobs() {
    let site = Site::new(Policy::default().keep_done(HOUR)).await;
    let [live, dead, done] = [
        site.running().await,
        site.running().await,
        site.running().await,
    ];
    for job in [&live, &dead, &done] {
        site.signal(job.id).await;
    }
    assert!(dead.fail(None).await.unwrap() && done.ack().await.unwrap());
    let members = queue(&site.store, "members").typed::<i64>();
    let sent = members
        .each(&[0])
        .then(site.work.job(&0))
        .send()
        .await
        .unwrap();
    assert!(members.cancel(sent.members[0]).await.unwrap());
    let _rival = site.lock(&["jobs", "dead_jobs", "done_jobs"]).await;
    site.running().await;
}

#[tokio::test]
async fn maintenance_skips_running_jobs() {
    let site = Site::new(Policy::default()).await;
    let job = site.running().await;
    // The claim was made by a clock that was ahead.
    site.database.sql("UPDATE alkstore.jobs SET claimed_at = claimed_at + 999, claim_expires_at = claim_expires_at + 999");
    let _rival = site.lock(&["jobs"]).await;
    let (engine, ack) = (site.store.engine(), ack(&job));
    soon(engine.shorten_claims("work")).await.unwrap();
    assert_eq!(
        *soon(engine.try_extend_claims(&[ack.claim; 2], 60))
            .await
            .unwrap(),
        [None; 2]
    );
    assert_eq!(
        *soon(engine.try_settle_claims(&[ack])).await.unwrap(),
        [None]
    );
    let unlocked = site.running().await;
    let releases = [ack, self::ack(&unlocked)].map(|ack| Settlement::release(ack.claim));
    assert_eq!(
        *soon(engine.try_settle_claims(&releases)).await.unwrap(),
        [None, Some(true)]
    );
}

#[tokio::test]
async fn a_heartbeat_only_waits_for_the_job_that_it_holds() {
    let site = Site::new(Policy::default()).await;
    let locked = site.running().await;
    let _rival = site.lock(&["jobs"]).await;
    assert!(soon(site.running().await.heartbeat(60)).await.unwrap());
    for (queue, claims) in [("other", locked.claims), ("work", locked.claims + 1)] {
        let id = locked.id;
        let claim = [ClaimId { queue, id, claims }];
        let extended = soon(site.store.engine().extend_claims(&claim, 60)).await;
        assert_eq!(*extended.unwrap(), [false]);
    }
}

#[rstest]
#[tokio::test]
async fn an_ack_before_a_claim_skips_its_job(#[values("jobs", "unique_keys")] table: &str) {
    let site = Site::new(Policy::default().limit(9)).await;
    site.send_keyed().await;
    let (keyed, plain) = (site.claim().await.unwrap(), site.running().await);
    let _rival = site.lock(&[table]).await;
    let claim = ClaimRequest {
        queue: "work",
        worker: "w",
        limit: 1,
    };
    let acks = [ack(&keyed), ack(&plain)];
    let reply = soon(site.store.engine().ack_and_claim(&acks, claim.into())).await;
    assert_eq!(reply.unwrap().unwrap().acked, [false, table != "jobs"]);
}

/// The ack must poll, because joining the lock queue could deadlock the other transaction.
#[rstest]
#[case::single(1, false)]
#[case::plain_batch(2, false)]
#[case::general_batch(2, true)]
#[tokio::test]
async fn a_handlers_ack_backs_off(#[case] count: usize, #[case] has_effects: bool) {
    let site = Site::new(Policy::default()).await;
    let jobs = [site.running().await, site.running().await];
    let mut acks = jobs.each_ref().map(|job| ack(job));
    for ack in &mut acks {
        (ack.gives_way, ack.has_effects) = (true, has_effects);
    }
    let mut tx = site.store.begin_tx().await.unwrap();
    run(tx.connection(), "SET LOCAL lock_timeout = '9s'").await;
    site.store
        .engine()
        .settle_claims(Scope::InTx(tx.connection()), &acks[..count])
        .await
        .unwrap();
    let timeout = sqlx::query_scalar::<_, String>("SHOW lock_timeout").fetch_one(tx.connection());
    assert_eq!(
        timeout.await.unwrap(),
        "9s",
        "the ack keeps the transaction's timeout"
    );
    tx.rollback().await.unwrap();

    let _rival = site.lock(&["jobs"]).await;
    let mut tx = site.store.begin_tx().await.unwrap();
    run(tx.connection(), "SET LOCAL lock_timeout = '1s'").await;
    let acked = site
        .store
        .engine()
        .settle_claims(Scope::InTx(tx.connection()), &acks[..count]);
    let error = format!("{:#}", soon(acked).await.unwrap_err());
    assert!(error.contains("has locked job"), "{error}");
}

#[tokio::test]
async fn repairs_and_requests_skip_a_delayed_job() {
    let site = Site::new(Policy::default()).await;
    let job = site.work.job(&0).delay(HOUR).unique("k", OnConflict::Keep);
    let id = job.send().await.unwrap().id;
    let listed = [site.work.get_job(id).await.unwrap().unwrap()];
    let engine = site.store.engine();
    let _key = site.lock(&["unique_keys"]).await;
    assert!(
        soon(engine.cancel_unchanged("work", &listed))
            .await
            .unwrap()
            .is_empty()
    );
    let _job = site.lock(&["jobs"]).await;
    assert!(
        soon(engine.run_unchanged_now("work", &listed))
            .await
            .unwrap()
            .is_empty()
    );
    for _ in 0..2 {
        let outcome = soon(site.work.workflow(id).request_cancel()).await.unwrap();
        assert_eq!(outcome, alkstore::CancelOutcome::Requested);
        site.signal(id).await;
    }
}

#[tokio::test]
async fn cleanups_skip_old_locks_and_activity() {
    let site = Site::new(Policy::default()).await;
    let mut counts = AttemptCounts::default();
    counts.done = 1;
    let (engine, activity) = (site.store.engine(), [("work", counts)]);
    engine.record_activity("old", &activity).await.unwrap();
    site.clock.advance(2 * DAY);
    site.store
        .try_lock("ahead", "a", 60)
        .await
        .unwrap()
        .unwrap();
    site.database.sql(
        "UPDATE alkstore.locks SET expires_at = expires_at + 999, lease_end = lease_end + 999;
        INSERT INTO alkstore.locks (name, owner, expires_at) VALUES ('expired', 'a', 1)",
    );
    let _rival = site
        .lock(&["locks", "queue_activity", "worker_activity"])
        .await;
    assert!(
        soon(site.store.try_lock("ahead", "b", 60))
            .await
            .unwrap()
            .is_none()
    );
    assert!(
        soon(site.store.try_lock("new", "b", 60))
            .await
            .unwrap()
            .is_some()
    );
    soon(engine.record_activity("new", &activity))
        .await
        .unwrap();
}

#[rstest]
#[case::acks(Outcome::Done)]
#[case::releases(Outcome::Release { delay: 0 })]
#[tokio::test]
async fn a_batch_that_waits_for_a_new_claim_changes_nothing(#[case] outcome: Outcome<'static>) {
    let site = Site::new(Policy::default()).await;
    let jobs = [site.running().await, site.running().await];
    let mut batch = jobs.each_ref().map(|job| ack(job));
    for one in &mut batch {
        (one.outcome, one.has_effects) = (outcome, true);
    }
    let mut rival = site.lock(&["jobs"]).await;
    run(&mut rival, "UPDATE alkstore.jobs SET attempts = 2").await;
    let mut tx = site.store.begin_tx().await.unwrap();
    let settle = site
        .store
        .engine()
        .settle_claims(Scope::InTx(tx.connection()), &batch);
    let (settled, ()) = tokio::join!(soon(settle), async {
        poll_sql(&site.database, WAITS, |waits| waits != "0").await;
        run(&mut rival, "COMMIT").await;
    });
    assert_eq!(*settled.unwrap(), [false; 2]);
}

#[tokio::test]
async fn the_leader_skips_schedules_from_a_clock_that_was_ahead() {
    let site = Site::new(Policy::default()).await;
    let job = || site.work.job(&0);
    job().every("interval", HOUR).await.unwrap();
    job().cron("plain", "@daily", "UTC").await.unwrap();
    job()
        .cron("skips", "@daily", "UTC")
        .skip_while_live()
        .await
        .unwrap();
    site.database
        .sql("UPDATE alkstore.schedules SET next_at = next_at + 999 WHERE name = 'interval'");
    let engine = site.store.engine();
    let planned_ahead = || engine.lock_cron_schedules(Scope::AutoCommit, 0, 0, 9);
    assert_eq!(planned_ahead().await.unwrap().len(), 2);
    let _rival = site.lock(&["schedules"]).await;
    assert_eq!(soon(planned_ahead()).await.unwrap(), []);
    soon(engine.reset_boundaries()).await.unwrap();
}

#[tokio::test]
async fn failure_reports_and_trims_skip_a_consumers_rows() {
    let site = Site::new(Policy::default()).await;
    let engine = site.store.engine();
    site.store.stream("s").unwrap().publish(&0).await.unwrap();
    engine.register_consumer("s", "c").await.unwrap();
    let report = || engine.record_consumer_failure("s", "c", 0, 1, "busy");
    report().await.unwrap();
    let _rival = site.lock(&["offsets", "consumer_failures"]).await;
    soon(report()).await.unwrap();
    soon(engine.trim_events("s", 0, 1)).await.unwrap();
    assert_eq!(
        site.database
            .sql("SELECT attempts FROM alkstore.consumer_failures"),
        "1"
    );
}

#[tokio::test]
async fn a_request_skips_unstarted_members() {
    let site = Site::new(Policy::default()).await;
    let sent = site
        .work
        .each(&[0])
        .then(site.work.job(&0))
        .send()
        .await
        .unwrap();
    let _rival = site.lock(&["jobs"]).await;
    let members = CancelTarget::Members {
        queue: "work",
        fan_in: sent.id,
    };
    soon(
        site.store
            .engine()
            .request_cancel(Scope::AutoCommit, members),
    )
    .await
    .unwrap();
    assert_eq!(
        site.database.sql("SELECT count(*) FROM alkstore.signals"),
        "1"
    );
}

#[tokio::test]
async fn a_sweep_skips_a_dead_workflows_key() {
    let site = Site::new(Policy::default()).await;
    site.send_keyed().await;
    let job = site.claim().await.unwrap();
    site.database.sql("SELECT alkstore.save_step(0, queue, id, 1, 1, 'call', 'failed', '{}', NULL, NULL, true) FROM alkstore.jobs;
        UPDATE alkstore.unique_keys SET unique_for_s = 0");
    assert!(job.fail(None).await.unwrap());
    let _rival = site.lock(&["unique_keys"]).await;
    site.clock.advance(DAY);
    assert_eq!(soon(site.work.sweep_expired()).await.unwrap().purged, 1);
    assert_eq!(
        site.database
            .sql("SELECT count(*) FROM alkstore.unique_keys"),
        "1"
    );
}

/// The mark keeps overlapping transactions from holding the job forever.
#[rstest]
#[case::plain(Policy::default())]
#[case::gated(Policy::default().limit(9))]
#[tokio::test]
async fn a_full_claim_marks_the_first_job_if_it_skips_it(#[case] policy: Policy) {
    let site = Site::new(policy).await;
    site.send_keyed().await;
    let _rival = site.lock(&["jobs"]).await;
    site.running().await;
    assert_eq!(
        site.database
            .sql("SELECT skipped_claims FROM alkstore.unique_keys"),
        "0"
    );
}

/// A transaction with very many requests pins dead jobs instead of taking more advisory locks.
#[tokio::test]
async fn a_locked_dead_job_is_not_pinned() {
    let site = Site::new(Policy::default()).await;
    assert!(site.running().await.fail(None).await.unwrap());
    let pin = "SET lock_timeout = '9s'; SELECT alkstore.pin_job(id) FROM alkstore.dead_jobs";
    assert_eq!(site.database.sql(pin), "t");
    let _rival = site.lock(&["dead_jobs"]).await;
    assert_eq!(site.database.sql(pin), "f");
}

#[tokio::test]
async fn a_claims_mark_does_not_stop_the_transaction_that_has_replaced_the_job() {
    let site = Site::new(Policy::default()).await;
    let job = |payload| site.work.job(payload).unique("k", OnConflict::RunAgain);
    job(&1).send().await.unwrap();
    let mut tx = site.store.begin_tx().await.unwrap();
    job(&2).send_tx(&mut tx).await.unwrap();
    assert!(site.claim().await.is_none());
    assert_eq!(
        site.database
            .sql("SELECT skipped_claims FROM alkstore.unique_keys"),
        "0"
    );
    job(&3).send_tx(&mut tx).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(site.claim().await.unwrap().payload, b"3");
}

#[tokio::test]
async fn a_backfill_stops_if_another_process_has_the_cursor() {
    let site = Site::new(Policy::default()).await;
    site.database.sql("INSERT INTO alkstore.suspension_backfill (after_run, last_run, skipped) VALUES (0, 9, '{}')");
    let _rival = site.lock(&["suspension_backfill"]).await;
    let backfill = "SET lock_timeout = '9s'; SELECT alkstore.backfill_suspensions()";
    assert_eq!(site.database.sql(backfill), "stop");
}
