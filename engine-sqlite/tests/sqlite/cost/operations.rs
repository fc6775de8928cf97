//! The operations whose cost is measured.
//!
//! Listings and counts have small limits, since their cost rightly grows with what they return.
//!
//! The workers call `schedules()`. Otherwise a drain lists all schedules, to see if it must fire any.

use alkstore::engine::{
    Advance, AttemptCounts, Locks as _, Operate as _, Policies as _, Queues as _, Schedules as _,
    Scope, Streams as _, Transfer as _, Workflows as _,
};
use alkstore::testing::Clock;
use alkstore::worker::StepRetry;
use alkstore::{
    CancelOutcome, HOUR, JobHandle, JobState, MINUTE, OnConflict, Policy, QueueOpts, RunNowOutcome,
    ScheduleOpts, SignalName, SignalOutcome, Store, TypedQueue, WaitFilter,
};
use alkstore_sqlite::Sqlite;
use sqlx::{Connection as _, Executor as _, SqliteConnection};

use crate::meter::{Meter, Work};

pub(super) type Costs = Vec<(&'static str, Work)>;
type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;
type Queue = TypedQueue<Sqlite, i64>;

struct Service<'a> {
    store: &'a Store<Sqlite>,
    clock: &'a Clock,
    meter: &'a Meter,
    costs: Costs,
}

pub(super) async fn run(store: &Store<Sqlite>, clock: &Clock, meter: &Meter) -> Result<Costs> {
    let mut service = Service {
        store,
        clock,
        meter,
        costs: Vec::new(),
    };
    let opts = QueueOpts::default()
        .lease(MINUTE)
        .dead_letter_retention(HOUR);
    let q = &store.queue("q", opts.clone())?.typed();
    let ordered = &store.queue("ordered", opts.clone())?.typed();
    let rated = &store.queue("rated", opts)?.typed();
    // Not measured: changing the rules for groups has to revisit each of the queue's groups.
    let policy = Policy::default().limit(100).keep_done(MINUTE);
    ordered
        .set_policy(policy.group_limit(1).hold_on_dead())
        .await?;
    while store
        .engine()
        .next_ready("ordered")
        .await?
        .is_some_and(|wait| wait.is_zero())
    {
        ordered.claim_one("w").await?;
    }
    rated
        .set_policy(Policy::default().group_rate(100, MINUTE))
        .await?;
    // Each connection reads the schema and the statistics once.
    store.begin_tx().await?.commit().await?;
    let mut own = store.engine().pool().acquire().await?;
    own.execute("SELECT 1 FROM __alkstore_meta").await?;
    meter.take();

    Box::pin(service.operator(q)).await?;
    Box::pin(service.jobs(q)).await?;
    Box::pin(service.keys(q)).await?;
    Box::pin(service.groups(ordered, rated)).await?;
    Box::pin(service.fan_ins(q)).await?;
    Box::pin(service.transactions(q, &mut own)).await?;
    Box::pin(service.streams()).await?;
    Box::pin(service.locks_and_schedules(q)).await?;
    Box::pin(service.workflows(q)).await?;
    Box::pin(service.workflow_control()).await?;
    Box::pin(service.repairs(q)).await?;
    Ok(service.costs)
}

async fn claim(queue: &Queue) -> Result<JobHandle<Sqlite>> {
    Ok(queue.claim_one("w").await?.expect("a job is ready"))
}

async fn finish(queue: &Queue, expected: usize) -> Result {
    let jobs = queue.claim_batch("w", 100).await?;
    assert_eq!(queue.ack_batch(&jobs).await?, expected);
    Ok(())
}

impl Service<'_> {
    /// Attributes the work since the last call to `operation`.
    fn record(&mut self, operation: &'static str) {
        self.costs.push((operation, self.meter.take()));
    }

    async fn operator(&mut self, q: &Queue) -> Result {
        let engine = self.store.engine();
        engine
            .record_activity("w", &[("q", AttemptCounts::new(1, 0, 0))])
            .await?;
        engine.list_activity(1).await?;
        self.record("activity");
        let id = q.job(&1).send().await?;
        self.record("send");
        engine.list_queues(1).await?;
        engine.count_jobs(&["q"], 1).await?;
        engine.count_policy_jobs(&["q"], 1).await?;
        engine.empty_queues(&["q", "unused"]).await?;
        self.record("count jobs");
        for state in [
            JobState::Pending,
            JobState::Processing,
            JobState::Waiting,
            JobState::Dead,
            JobState::Done,
        ] {
            q.jobs(state, None, 1).await?;
        }
        engine.list_newest_dead("q", i64::MAX, 1, 1).await?;
        q.get_job(id).await?;
        engine.ended_jobs("q", &[id]).await?;
        self.record("list jobs");
        engine.export_jobs(false, id - 1, 1, 1000).await?;
        engine.export_jobs(true, id - 1, 1, 1000).await?;
        engine.export_keys("q", "k", 1).await?;
        self.record("export");
        q.pause().await?;
        q.resume().await?;
        q.set_policy(Policy::default().limit(1)).await?;
        q.set_policy(Policy::default()).await?;
        self.record("pause and limit");
        let unused = self.store.queue("unused", QueueOpts::default())?;
        unused.set_policy(Policy::default().group_limit(1)).await?;
        self.record("limit groups");
        assert!(q.cancel(id).await?);
        self.record("cancel");
        Ok(())
    }

    async fn jobs(&mut self, q: &Queue) -> Result {
        assert!(q.claim_one("w").await?.is_none());
        self.store.engine().next_ready("q").await?;
        self.store
            .engine()
            .may_start_in(Scope::AutoCommit, "q", false)
            .await?;
        self.record("idle");
        self.store.engine().clear_expired("q").await?;
        self.record("find the next expiry");
        q.each(&[1; 21]).send().await?;
        self.record("send many");
        let job = claim(q).await?;
        self.record("claim");
        assert!(job.heartbeat(60).await?);
        self.store.engine().shorten_claims("q").await?;
        self.record("heartbeat");
        let jobs = q.claim_batch("w", 20).await?;
        self.record("claim many");
        assert_eq!(q.ack_batch(&jobs).await?, 20);
        self.record("ack many");
        assert!(job.retry("again", Some(1)).await?);
        self.clock.advance(MINUTE);
        claim(q).await?;
        self.record("retry");
        self.clock.advance(2 * MINUTE);
        let job = claim(q).await?;
        self.record("reclaim");
        let id = job.id;
        assert!(job.fail(None).await?);
        q.requeue(id).await?.expect("a dead job");
        self.record("fail and requeue");
        finish(q, 1).await?;
        self.record("claim and ack");
        q.each(&[1; 3]).expires(MINUTE).send().await?;
        assert!(claim(q).await?.ack().await?);
        self.record("job with an expiry");
        self.clock.advance(2 * MINUTE);
        finish(q, 0).await?;
        self.record("expire");
        self.clock.advance(2 * HOUR);
        assert_eq!(q.sweep_expired().await?.purged, 2);
        // A slow machine splits a sweep in two. With this second sweep, that can't double the cost.
        q.sweep_expired().await?;
        self.record("purge");
        q.job(&1).expires(MINUTE).send().await?;
        self.clock.advance(2 * MINUTE);
        self.store.engine().clear_expired("q").await?;
        self.record("clear an expired job");
        Ok(())
    }

    async fn keys(&mut self, q: &Queue) -> Result {
        let send = || {
            q.job(&1)
                .unique("k", OnConflict::RunAgain)
                .unique_for(MINUTE)
                .send()
        };
        send().await?;
        send().await?;
        self.record("replace");
        let job = claim(q).await?;
        send().await?;
        assert!(job.ack().await?);
        self.record("run again");
        assert!(q.cancel_unique("k").await?);
        self.clock.advance(2 * MINUTE);
        q.sweep_expired().await?;
        self.record("free a key");
        q.free_key("k").await?;
        self.store.engine().delete_history("q", &[0]).await?;
        self.record("erase");
        Ok(())
    }

    async fn groups(&mut self, ordered: &Queue, rated: &Queue) -> Result {
        ordered.each(&[1, 2]).group("g").send().await?;
        ordered.job(&3).group("g").delay(MINUTE).send().await?;
        finish(ordered, 1).await?;
        self.store.engine().next_ready("ordered").await?;
        self.record("ordered group");
        assert!(claim(ordered).await?.fail(None).await?);
        assert_eq!(ordered.held_groups(1).await?.len(), 1);
        assert_eq!(ordered.purge_dead(|_| true, 1).await?.changed, 1);
        self.record("held group");
        self.clock.advance(2 * MINUTE);
        ordered.each(&[1, 2]).send().await?;
        finish(ordered, 3).await?;
        self.record("keep done jobs");
        rated.job(&1).group("g").send().await?;
        assert!(claim(rated).await?.release().await?);
        self.store.engine().next_ready("rated").await?;
        self.clock.advance(MINUTE);
        finish(rated, 1).await?;
        self.record("rated group");
        Ok(())
    }

    async fn fan_ins(&mut self, q: &Queue) -> Result {
        q.each(&[1, 2, 3]).then(q.job(&0)).send().await?;
        self.record("send a fan-in");
        let member = claim(q).await?;
        let id = member.member_of.expect("a member");
        assert!(member.ack_with(&1).await?);
        assert!(claim(q).await?.fail(None).await?);
        self.record("finish members");
        self.store.fan_in(id).await?.expect("a fan-in");
        self.store.fan_ins(id - 1, 1).await?;
        self.store.ended_members(id, 0, 10).await?;
        self.record("read a fan-in");
        assert!(self.store.cancel_members(id).await?);
        finish(q, 1).await?;
        self.record("finish a fan-in");
        Ok(())
    }

    async fn transactions(&mut self, q: &Queue, connection: &mut SqliteConnection) -> Result {
        let mut tx = self.store.begin_tx().await?;
        q.each(&[1]).then(q.job(&0)).send_tx(&mut tx).await?;
        tx.commit().await?;
        self.record("transaction");

        let job = claim(q).await?;
        let mut own = connection.begin_with("BEGIN IMMEDIATE").await?;
        let mut tx = self.store.join_tx(&mut own);
        assert!(tx.ack_tx(&job).await?);
        self.record("joined ack");
        let id = q
            .job(&1)
            .unique("t", OnConflict::Keep)
            .send_tx(&mut tx)
            .await?
            .id;
        let outcome = q.workflow(id).signal_untyped_tx(&mut tx, "go", &1).await?;
        assert_eq!(outcome, SignalOutcome::Live);
        assert!(q.cancel_tx(&mut tx, id).await?);
        self.record("joined send, signal and cancel");
        tx.publish_tx("s", &1).await?;
        tx.read_since_tx("s", 0, 1).await?;
        tx.notify_tx("c", &1).await?;
        own.commit().await?;
        self.record("joined publish");

        connection
            .execute("INSERT INTO alkstore_enqueue (queue, payload) VALUES ('q', '1')")
            .await?;
        self.record("enqueue from SQL");
        for _ in 0..2 {
            connection.execute(
                "INSERT INTO alkstore_enqueue (queue, payload, unique_key, on_conflict, group_key)
                 VALUES ('q', '1', 'sql', 'run_again', 'g')",
            ).await?;
            self.record("unique job from SQL");
        }
        connection
            .execute("INSERT INTO alkstore_append (stream, payload) VALUES ('s', '1')")
            .await?;
        self.record("append from SQL");
        finish(q, 3).await?;
        self.record("mixed claim");
        Ok(())
    }

    async fn streams(&mut self) -> Result {
        let stream = self.store.stream("s")?;
        let offset = stream.publish(&1).await?;
        self.record("publish");
        stream.save_offset("c", 1).await?;
        stream.read_from_consumer("c", 10).await?;
        stream.read_since(0, 10).await?;
        let engine = self.store.engine();
        engine
            .record_consumer_failure("s", "c", 1, 2, "failed")
            .await?;
        stream.rewind("c", 0).await?;
        self.store
            .engine()
            .register_consumer_by_key("s", "keyed")
            .await?;
        self.record("consume");
        self.store.streams("r", 1).await?;
        stream.consumers("", 1).await?;
        self.record("list streams");
        assert_eq!(stream.trim_to(offset).await?, 3);
        self.record("trim");
        Ok(())
    }

    async fn locks_and_schedules(&mut self, q: &Queue) -> Result {
        let store = self.store;
        let engine = store.engine();
        let token = engine
            .acquire_lock("l", "o", 60)
            .await?
            .expect("a free lock");
        assert!(engine.renew_lock("l", token, 60).await?);
        store.locks("k", 1).await?;
        assert!(engine.release_lock("l", token).await?);
        store.notify("c", &1).await?;
        self.record("lock and notify");

        q.job(&1).cron("cron", "* * * * *", "UTC").await?;
        engine.schedule_outlook().await?;
        store
            .schedule("often", "@every 1m", "q", &1, ScheduleOpts::default())
            .await?;
        self.record("schedule");
        self.clock.advance(MINUTE);
        let (now, due) = engine.lock_due_intervals(Scope::AutoCommit, 10).await?;
        let step = Advance {
            name: "often",
            from: due[0].next_at,
            to: now + 60,
        };
        engine.advance_schedules(Scope::AutoCommit, &[step]).await?;
        assert_eq!(
            engine
                .lock_cron_schedules(Scope::AutoCommit, now, now, 10)
                .await?
                .len(),
            1
        );
        self.record("tick");
        store.schedules("c", 1).await?;
        assert!(store.pause_schedule("cron").await?);
        assert!(store.unschedule("often").await?);
        self.record("manage schedules");
        Ok(())
    }

    async fn workflows(&mut self, q: &Queue) -> Result {
        let children: Queue = self.store.queue("children", QueueOpts::default())?.typed();
        let worker = self.store.worker("w", children.clone()).schedules();
        let worker = worker.handle(q.slots(1), async |mut run, _| {
            run.step("one", async || Ok(1)).await?;
            run.signal::<i64>("go", HOUR).await?;
            let children = run.state.clone();
            run.join("all", children.each(&[1]), HOUR).await?;
            Ok(())
        });
        let id = q.job(&1).send().await?;
        worker.drain_now().await?;
        self.record("step and suspend");
        let outcome = q.workflow(id).signal_untyped("go", &1).await?;
        assert_eq!(outcome, SignalOutcome::Live);
        self.record("signal");
        let job = q.get_job(id).await?.expect("a workflow");
        self.store.steps(&job).await?;
        self.store.signals(&job).await?;
        self.record("read a workflow");
        worker.drain_now().await?;
        self.record("resume and join");
        finish(&children, 1).await?;
        self.record("finish a child");
        assert!(claim(q).await?.fail(None).await?);
        q.requeue(id).await?.expect("a dead workflow");
        self.record("requeue a workflow");
        finish(q, 1).await?;
        self.record("finish a workflow");
        Ok(())
    }

    async fn workflow_control(&mut self) -> Result {
        let fair: Queue = self.store.queue("fair", QueueOpts::default())?.typed();
        let policy = Policy::default().keep_done(MINUTE).group_limit(1);
        fair.set_policy(policy.free_group_on_wait().resume_priority(1))
            .await?;
        let children: Queue = self.store.queue("children", QueueOpts::default())?.typed();
        let worker = self.store.worker("w", children.clone()).schedules();
        let worker = worker.handle(fair.slots(1), async |mut run, round| {
            if round == 1 {
                let retry = StepRetry::attempts(2).backoff(MINUTE);
                let decline = async || Err::<(), _>("declined".into());
                run.try_step("charge", retry, decline).await?.ok();
                return run.continue_with(&2).await;
            }
            let children = run.state.clone();
            run.join("all", children.each(&[1, 2]), HOUR)
                .await
                .map(drop)
        });
        let id = fair
            .job(&1)
            .group("g")
            .unique("k", OnConflict::Keep)
            .send()
            .await?
            .id;
        assert!(claim(&fair).await?.fail(None).await?);
        self.record("fail a unique job");
        let workflow = fair.workflow_by_key("k");
        assert_eq!(workflow.get().await?.map(|job| job.id), Some(id));
        assert!(fair.workflow_by_key("unused").get().await?.is_none());
        self.record("find a dead workflow");
        assert_eq!(
            workflow.signal(SignalName::new("go"), &1).await?,
            SignalOutcome::Dead
        );
        self.store
            .engine()
            .count_signals(alkstore::engine::Scope::AutoCommit, &[id])
            .await?;
        self.record("signal a dead workflow");
        fair.requeue(id).await?.expect("a dead workflow");
        worker.drain_now().await?;
        self.record("retry a step");
        self.clock.advance(2 * MINUTE);
        worker.drain_now().await?;
        self.record("continue and park");
        let _running_child = claim(&children).await?;
        assert_eq!(workflow.request_cancel().await?, CancelOutcome::Requested);
        self.record("request a cancellation");
        worker.drain_now().await?;
        self.record("cancel a workflow and its children");
        let state = fair.workflow(id).get().await?.map(|job| job.state);
        assert_eq!(state, Some(JobState::Cancelled));
        fair.jobs(JobState::Cancelled, None, 1).await?;
        fair.jobs(JobState::Done, None, 1).await?;
        self.store.engine().count_policy_jobs(&["fair"], 1).await?;
        self.record("list cancelled jobs");
        self.clock.advance(2 * MINUTE);
        let unstarted = fair.workflow(fair.job(&1).send().await?);
        assert_eq!(unstarted.request_cancel().await?, CancelOutcome::Cancelled);
        self.record("cancel at once and purge");
        Ok(())
    }

    /// Leaves out `unexpected_signals`, which has to read every unconsumed signal.
    async fn repairs(&mut self, q: &Queue) -> Result {
        let engine = self.store.engine();
        let parts: Queue = self.store.queue("parts", QueueOpts::default())?.typed();
        let worker = self.store.worker("w", parts.clone()).schedules();
        let worker = worker.handle(q.slots(1), async |mut run, _| {
            run.sleep("pause", HOUR).await?;
            run.signal::<i64>("go", HOUR).await?;
            let parts = run.state.clone();
            run.join("all", parts.each(&[1, 2]), HOUR).await.map(drop)
        });
        let id = q.job(&1).send().await?;
        worker.drain_now().await?;
        self.record("sleep");
        let all = WaitFilter::default();
        q.suspended(all, None, 1).await?;
        q.suspended(all.min_age(HOUR * 1_000_000), None, 1).await?;
        let jobs = q.suspended(all.name("pause"), None, 10).await?.jobs;
        assert!(self.store.waits(&jobs).await?[0].is_some());
        self.record("list suspended workflows");
        assert_eq!(engine.find_queue_of(id).await?.as_deref(), Some("q"));
        assert_eq!(q.run_now(id).await?, RunNowOutcome::Ready);
        self.record("run now");
        for value in [1, 2] {
            let outcome = q.workflow(id).signal_untyped("go", &value).await?;
            assert_eq!(outcome, SignalOutcome::Live);
        }
        worker.drain_now().await?;
        self.record("resume after a sleep");
        let fan_in = engine.find_waits(&[id]).await?[0].fan_in.expect("a join");
        assert_eq!(engine.list_live_members(fan_in, 1).await?.len(), 1);
        self.record("list children");
        assert_eq!(parts.cancel_where(|_| true).run().await?.cancelled, 2);
        self.record("cancel in bulk");
        assert!(claim(q).await?.fail(None).await?);
        q.workflow(id).plan_restart("go").await??.run().await??;
        self.record("restart");
        Ok(())
    }
}
