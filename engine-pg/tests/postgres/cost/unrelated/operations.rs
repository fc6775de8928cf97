//! The operations to measure. Each leaves its queues as it found them, so that it can be repeated.
//!
//! The workers call `schedules()`. Otherwise a drain lists all schedules, to see if it must fire any.

use alkstore::engine::{
    Advance, AttemptCounts, ClaimId, Operate as _, Policies as _, Queues as _, Schedules as _,
    Scope, Streams as _, Workflows as _,
};
use alkstore::testing::Clock;
use alkstore::worker::StepRetry;
use alkstore::{
    DAY, JobHandle, JobState, OnConflict, Policy, Rate, Result, SECOND, ScheduleOpts, SignalName,
    Store, Tx, TypedQueue, WaitFilter,
};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::Postgres;
use futures::future::LocalBoxFuture;
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;

use crate::cost::options;
use crate::support::queue;

type Operation = fn(&Client) -> LocalBoxFuture<'_, Result<()>>;
type Jobs = TypedQueue<Postgres, i64>;

macro_rules! operations {
    ($($name:ident),*) => { &[$((stringify!($name), |client| Box::pin(client.$name()))),*] };
}

pub(super) const OPERATIONS: &[(&str, Operation)] = operations![
    plain_jobs,
    retries,
    expiry,
    unique_keys,
    groups,
    group_rates,
    fan_ins,
    workflows,
    workflow_control,
    repairs,
    streams,
    locks,
    schedules,
    transactions,
    administration
];

#[derive(Debug, Clone, Copy)]
pub(super) enum Connections {
    ByUrl,
    OverPool,
}

pub(super) struct Client {
    pub(super) connections: Connections,
    store: Store<Postgres>,
    /// The application's pool, with the server's default settings.
    pool: PgPool,
    clock: Clock,
}

async fn claim(jobs: &Jobs) -> Result<JobHandle<Postgres>> {
    Ok(jobs.claim_one("w").await?.expect("a job is ready"))
}

/// Does what a worker does before it goes to sleep.
async fn go_idle(store: &Store<Postgres>, jobs: &Jobs) -> Result<()> {
    assert!(jobs.claim_one("w").await?.is_none());
    store.engine().next_ready(jobs.name()).await.map(drop)
}

impl Client {
    pub(super) async fn open(
        database: &Database<'_>,
        connections: Connections,
        clock: &Clock,
    ) -> Self {
        // An evicted statement would lose its cached plan.
        let url = format!("{}?statement-cache-capacity=1000", database.url());
        let pool = PgPoolOptions::new()
            .max_connections(1)
            .connect_lazy(&url)
            .unwrap();
        let options = options().pool(1).clock(clock);
        let engine = match connections {
            Connections::ByUrl => options.open(&url).await,
            Connections::OverPool => options.over_pool(pool.clone()).await,
        };
        let store = Store::new(engine.unwrap());

        let mut ordered = Policy::default();
        ordered.limit = Some(10);
        ordered.group_limit = Some(1);
        ordered.hold_on_dead = true;
        ordered.keep_done_s = Some(86_400);
        ordered.resume_priority = Some(1);
        ordered.free_group_on_wait = true;
        queue(&store, "groups").set_policy(ordered).await.unwrap();
        let mut rated = Policy::default();
        rated.group_rate = Some(Rate::new(10, 1000));
        queue(&store, "rated").set_policy(rated).await.unwrap();
        Self {
            connections,
            store,
            pool,
            clock: clock.clone(),
        }
    }

    pub(super) async fn close(self) {
        self.store.close().await;
        self.pool.close().await;
    }

    fn queue(&self, name: &str) -> Jobs {
        queue(&self.store, name).typed()
    }

    async fn plain_jobs(&self) -> Result<()> {
        let work = self.queue("work");
        let id = work.job(&0).send().await?;
        work.each(&[0; 2]).send().await?;
        work.get_job(id).await?;
        self.store.engine().ended_jobs("work", &[id]).await?;
        let job = claim(&work).await?;
        job.heartbeat(60).await?;
        self.store
            .engine()
            .try_extend_claims(
                &[ClaimId {
                    queue: "work",
                    id,
                    claims: job.claims,
                }],
                60,
            )
            .await?;
        job.ack().await?;
        work.ack_batch(&work.claim_batch("w", 2).await?).await?;
        work.cancel(work.job(&0).send().await?).await?;
        go_idle(&self.store, &work).await
    }

    async fn retries(&self) -> Result<()> {
        let work = self.queue("work");
        let id = work.job(&0).send().await?;
        claim(&work).await?.retry("again", Some(1)).await?;
        self.clock.advance(2 * SECOND);
        claim(&work).await?.heartbeat(1).await?;
        self.clock.advance(3 * SECOND);
        claim(&work).await?.fail(None).await?;
        work.requeue(id).await?;
        claim(&work).await?.ack().await.map(drop)
    }

    async fn expiry(&self) -> Result<()> {
        let work = self.queue("work");
        work.job(&0).expires(DAY).send().await?;
        work.job(&0).delay(SECOND).expires(DAY).send().await?;
        let expired = work.each(&[0; 2]).expires(SECOND).send().await?;
        self.clock.advance(3 * SECOND);
        let engine = self.store.engine();
        engine.expire_job("work", expired[0]).await?;
        work.sweep_expired().await?;
        engine.clear_expired("work").await?;
        assert_eq!(work.ack_batch(&work.claim_batch("w", 2).await?).await?, 2);
        engine
            .take_dead(Scope::AutoCommit, "work", &expired)
            .await
            .map(drop)
    }

    async fn unique_keys(&self) -> Result<()> {
        let work = self.queue("work");
        for rule in [OnConflict::Keep, OnConflict::Replace] {
            work.job(&0).unique("key", rule).send().await?;
        }
        let job = claim(&work).await?;
        work.job(&0)
            .unique("key", OnConflict::RunAgain)
            .unique_for(SECOND)
            .send()
            .await?;
        job.ack().await?;
        assert!(work.cancel_unique("key").await?);
        self.clock.advance(3 * SECOND);
        work.free_key("unused").await?;
        self.store.engine().delete_history("work", &[0]).await?;
        work.sweep_expired().await.map(drop)
    }

    async fn groups(&self) -> Result<()> {
        let groups = self.queue("groups");
        let ids = groups.each(&[0; 2]).group("a").send().await?;
        claim(&groups).await?.ack_with(&1).await?;
        claim(&groups).await?.ack().await?;
        groups.get_job(ids[0]).await?;
        go_idle(&self.store, &groups).await
    }

    async fn group_rates(&self) -> Result<()> {
        let rated = self.queue("rated");
        rated.job(&0).group("a").send().await?;
        claim(&rated).await?.release().await?;
        self.clock.advance(SECOND);
        claim(&rated).await?.ack().await?;
        self.clock.advance(SECOND);
        go_idle(&self.store, &rated).await
    }

    async fn fan_ins(&self) -> Result<()> {
        let work = self.queue("work");
        let id = work.each(&[0; 2]).then(work.job(&0)).send().await?.id;
        claim(&work).await?.ack().await?;
        self.store.fan_in(id).await?;
        self.store.fan_ins(id - 1, 1).await?;
        self.store.ended_members(id, 0, 10).await?;
        self.store.cancel_members(id).await?;
        work.get_job(id).await?;
        claim(&work).await?.ack().await?;
        go_idle(&self.store, &work).await
    }

    async fn workflows(&self) -> Result<()> {
        let flows = self.queue("flows");
        let children = self.queue("children");
        let worker = self.store.worker("w", children.clone()).schedules();
        let worker = worker.handle(flows.slots(1), async |mut run, _| {
            let children = run.state.clone();
            run.step("plain", async || Ok(1)).await?;
            run.step_tx("atomic", async |_: &mut Tx<Postgres>| Ok(1))
                .await?;
            run.signal::<i64>("go", DAY).await?;
            run.join("children", children.each(&[0; 2]), DAY).await?;
            Ok(())
        });
        let worker = worker.handle_tx(children.batches(2), async |_, _, _| Ok(()));
        let id = flows.job(&0).send().await?;
        worker.drain_now().await?;
        flows.workflow(id).signal_untyped("go", &0).await?;
        let job = flows.get_job(id).await?.unwrap();
        self.store.steps(&job).await?;
        self.store.signals(&job).await?;
        assert_eq!(worker.drain_now().await?.done, 3);
        Ok(())
    }

    async fn workflow_control(&self) -> Result<()> {
        let groups = self.queue("groups");
        let worker = self.store.worker("w", self.queue("children")).schedules();
        let worker = worker.handle(groups.slots(1), async |mut run, continuations| {
            if continuations == 0 {
                let retry = StepRetry::attempts(2).backoff(std::time::Duration::ZERO);
                run.try_step::<(), _>("fails", retry, async || Err("no".into()))
                    .await?
                    .ok();
                return run.continue_with(&1).await;
            }
            let children = run.state.clone();
            run.join("children", children.each(&[0; 2]), DAY)
                .await
                .map(drop)
        });
        let id = groups
            .job(&0)
            .group("b")
            .unique("flow", OnConflict::Keep)
            .send()
            .await?
            .id;
        claim(&groups).await?.fail(None).await?;
        groups
            .workflow_by_key("flow")
            .signal(SignalName::new("go"), &0)
            .await?;
        groups.requeue(id).await?;
        worker.drain_now().await?;
        groups.workflow(id).request_cancel().await?;
        worker.drain_now().await?;
        assert_eq!(
            groups.workflow(id).get().await?.unwrap().state,
            JobState::Cancelled
        );
        groups.jobs(JobState::Cancelled, None, 1).await?;
        groups
            .workflow(groups.job(&0).send().await?)
            .request_cancel()
            .await
            .map(drop)
    }

    /// Omits `unexpected_signals`, which has to read all signals.
    async fn repairs(&self) -> Result<()> {
        let flows = self.queue("flows");
        let worker = self.store.worker("w", ()).schedules();
        let worker = worker.handle(flows.slots(1), async |mut run, _| {
            run.signal::<i64>("go", DAY).await?;
            run.sleep("nap", DAY).await
        });
        let id = flows
            .job(&0)
            .unique("stuck", OnConflict::Keep)
            .send()
            .await?
            .id;
        flows.workflow(id).signal_untyped("go", &0).await?;
        worker.drain_now().await?;
        let all = WaitFilter::default();
        flows.suspended(all, None, 1).await?;
        let page = flows.suspended(all.name("nap"), None, 1).await?;
        assert!(self.store.waits(&page.jobs).await?[0].is_some());
        let engine = self.store.engine();
        assert_eq!(engine.run_unchanged_now("flows", &page.jobs).await?, [id]);
        flows.run_now(id).await?;
        claim(&flows).await?.fail(None).await?;
        let restart = flows.workflow(id).plan_restart("go").await?.unwrap();
        let new_id = restart.run().await?.unwrap();
        let job = flows.get_job(new_id).await?.unwrap();
        assert_eq!(engine.cancel_unchanged("flows", &[job]).await?, [new_id]);
        engine.find_queue_of(id).await?;
        engine.list_live_members(id, 10).await.map(drop)
    }

    async fn streams(&self) -> Result<()> {
        let engine = self.store.engine();
        let events = self.store.stream("events")?;
        let offset = events.publish(&0).await?;
        engine.register_consumer("events", "reader").await?;
        engine.register_consumer_at_end("events", "reader").await?;
        events.save_offset("reader", offset).await?;
        engine
            .record_consumer_failure("events", "reader", offset, offset + 1, "failed")
            .await?;
        events.rewind("reader", offset - 1).await?;
        events.get_offset("reader").await?;
        events.read_since(0, 10).await?;
        events.read_from_consumer("reader", 10).await?;
        engine.read_page("events", 0, 10, 1000).await?;
        events.consumers("", 1).await?;
        events.delete_consumer("reader").await?;
        self.store.streams("", 1).await?;
        events.trim_to(offset).await.map(drop)
    }

    async fn locks(&self) -> Result<()> {
        let lock = self.store.try_lock("the lock", "me", 600).await?.unwrap();
        lock.renew(600).await?;
        self.store.try_lock("the lock", "another", 600).await?;
        self.store.locks("", 1).await?;
        let mut own = self.pool.begin().await.unwrap();
        self.store.join_tx(&mut own).assert_lock(&lock).await?;
        own.commit().await.unwrap();
        lock.release().await.map(drop)
    }

    async fn schedules(&self) -> Result<()> {
        let engine = self.store.engine();
        self.store
            .schedule("tick", "@every 1s", "work", &0, ScheduleOpts::default())
            .await?;
        self.clock.advance(2 * SECOND);
        engine.schedule_outlook().await?;
        let mut tx = self.store.begin_tx().await?;
        let (now, due) = engine
            .lock_due_intervals(Scope::InTx(tx.connection()), 10)
            .await?;
        let step = Advance {
            name: "tick",
            from: due[0].next_at,
            to: now + 1,
        };
        engine
            .advance_schedules(Scope::InTx(tx.connection()), &[step])
            .await?;
        engine
            .lock_cron_schedules(Scope::InTx(tx.connection()), now, now, 10)
            .await?;
        tx.commit().await?;
        self.store.pause_schedule("tick").await?;
        self.store.schedules("", 1).await?;
        self.store.unschedule("tick").await.map(drop)
    }

    /// Calls inside the application's own transaction.
    async fn transactions(&self) -> Result<()> {
        let work = self.queue("work");
        work.job(&0)
            .unique("running", OnConflict::Keep)
            .send()
            .await?;
        let job = claim(&work).await?;
        let mut own = self.pool.begin().await.unwrap();
        {
            let tx = &mut self.store.join_tx(&mut own);
            work.job(&0)
                .unique("running", OnConflict::RunAgain)
                .send_tx(tx)
                .await?;
            tx.ack_tx(&job).await?;
            for rule in [OnConflict::Keep, OnConflict::Replace] {
                work.job(&0).unique("running", rule).send_tx(tx).await?;
            }
            work.cancel_unique_tx(tx, "running").await?;
            let id = work.job(&0).group("a").send_tx(tx).await?;
            tx.get_job_tx("work", id).await?;
            work.workflow(id).signal_untyped_tx(tx, "go", &0).await?;
            work.cancel_tx(tx, id).await?;
            let id = work.each(&[0]).then(work.job(&0)).send_tx(tx).await?.id;
            tx.get_job_tx("work", id).await?;
            tx.ended_members_tx(id, 0, 10).await?;
            tx.cancel_fan_in_tx(id).await?;
            tx.fan_in_tx(id).await?;

            let offset = tx.publish_tx("log", &0).await?;
            tx.read_from_consumer_tx("log", "reader", 10).await?;
            tx.save_offset_tx("log", "reader", offset).await?;
            self.store
                .stream("log")?
                .typed()
                .event(&0)
                .send_tx(tx)
                .await?;
        }
        own.commit().await.unwrap();
        go_idle(&self.store, &work).await
    }

    /// Uses a queue without bulk data, since counts and lists have to read their queue's jobs.
    async fn administration(&self) -> Result<()> {
        use JobState::{Cancelled, Dead, Done, Pending, Processing, Waiting};
        let engine = self.store.engine();
        let quiet = self.queue("quiet");
        let id = quiet.each(&[0]).then(quiet.job(&0)).send().await?.id;
        self.store.cancel_members(id).await?;
        quiet.workflow(id).signal_untyped("go", &0).await?;
        let mut ordered = Policy::default();
        ordered.group_limit = Some(1);
        ordered.hold_on_dead = true;
        quiet.set_policy(ordered).await?;
        quiet.policy().await?;
        quiet.held_groups(10).await?;
        quiet.pause().await?;
        engine
            .may_start_in(Scope::AutoCommit, "quiet", false)
            .await?;
        quiet.resume().await?;
        for state in [Waiting, Pending, Processing, Dead, Done, Cancelled] {
            quiet.jobs(state, None, 10).await?;
        }
        engine.list_newest_dead("quiet", i64::MAX, 10, 1000).await?;
        engine.read_jobs(Scope::AutoCommit, "quiet", 0, 10).await?;
        engine.list_queues(1).await?;
        engine.count_jobs(&["quiet"], 100).await?;
        engine.count_policy_jobs(&["quiet"], 100).await?;
        engine.shorten_claims("quiet").await?;
        engine
            .record_activity("w", &[("quiet", AttemptCounts::new(1, 0, 0))])
            .await?;
        engine.list_activity(1).await?;
        quiet.set_policy(Policy::default()).await?;
        claim(&quiet).await?.ack().await?;
        go_idle(&self.store, &quiet).await
    }
}
