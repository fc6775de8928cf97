//! What the instances do. To cover a new operation or kind of handler, add a row to [`all`].

use std::time::Duration;

use alkstore::{DAY, HOUR, JobHandle, JobState, OnConflict, SECOND};
use alkstore_postgres::Postgres;
use futures::future::LocalBoxFuture;

use super::app::{App, KEY, NAME, Result};
use super::handlers::{self, GO, Worker};

pub(super) type Step = fn(&App) -> LocalBoxFuture<'_, Result>;
type Probe = fn(&App, i64) -> LocalBoxFuture<'_, Result>;

/// Builds a [`Step`] or a [`Probe`] that awaits the given calls in order.
macro_rules! step {
    (|$($argument:pat_param),+| $($call:expr);*) => {
        |$($argument),+| Box::pin(async move {
            $(let _ = $call.await?;)*
            Ok(())
        })
    };
}
pub(super) use step;

#[derive(Clone, Copy)]
pub(super) struct Scenario {
    pub(super) name: &'static str,
    pub(super) prepare: Step,
    /// What the first instance does. Without a call, it runs the worker.
    pub(super) call: Option<Step>,
    /// What the second instance repeats during the stall until it succeeds, if not the same call.
    pub(super) then: Option<Step>,
    /// The second instance runs this from the start of the stall.
    pub(super) worker: fn(&App) -> Worker,
    /// The rows that `effects` must contain in the end, for every stall point.
    pub(super) expected: &'static [i64],
    /// Sends new work for the same key, group or consumer.
    pub(super) probe: Probe,
}

/// A scenario in which both instances run a worker.
pub(super) fn worker(name: &'static str, worker: fn(&App) -> Worker, prepare: Step) -> Scenario {
    Scenario {
        name,
        prepare,
        call: None,
        then: None,
        worker,
        expected: &[],
        probe: step!(|app, number| app.send(number, NOW)),
    }
}

/// A scenario in which both instances make a call.
pub(super) fn call(name: &'static str, prepare: Step, call: Step) -> Scenario {
    Scenario {
        call: Some(call),
        ..worker(name, handlers::in_tx, prepare)
    }
}

impl Scenario {
    pub(super) fn expect(self, expected: &'static [i64]) -> Self {
        Self { expected, ..self }
    }

    pub(super) fn then(self, then: Step) -> Self {
        let then = Some(then);
        Self { then, ..self }
    }

    fn with(self, worker: fn(&App) -> Worker) -> Self {
        Self { worker, ..self }
    }

    fn probe(self, probe: Probe) -> Self {
        Self { probe, ..self }
    }

    fn on_stream(self) -> Self {
        self.probe(step!(|app, n| app.events.event(&n).key(KEY).send()))
    }
}

const NOW: Duration = Duration::ZERO;

pub(super) const NOTHING: Step = step!(|_|);
const ORDERED: Step = step!(|app| app.order_groups(|policy| policy));
pub(super) const JOB: Step = step!(|app| app.work.job(&1).send());
pub(super) const JOBS: Step = step!(|app| app.work.each(&[1, 2, 3, 4]).send());
pub(super) const GROUP: Step = step!(|app| ORDERED(app); app.work.each(&[1, 2]).group(KEY).send());
pub(super) const UNIQUE: Step = step!(|app| ORDERED(app); keyed(app, NOW));
const DELAYED: Step = step!(|app| ORDERED(app); keyed(app, HOUR));
const LIMITED: Step = step!(|app| app.order_groups(|p| p.limit(1).keep_done(HOUR)); JOBS(app));
const RATED: Step =
    step!(|app| app.order_groups(|p| p.rate(50, SECOND).group_rate(50, SECOND)); JOBS(app));
const DEAD: Step = step!(|app| UNIQUE(app); claim(app).await?.fail(None));
const EXPIRED: Step =
    step!(|app| app.work.job(&1).expires(SECOND).unique(KEY, OnConflict::Keep).send(); expiry());
const SUSPENDED: Step = step!(|app| UNIQUE(app); handlers::receives(app).drain_now());
const SIGNALLED: Step = step!(|app| SUSPENDED(app); app.work.workflow(app.id()).signal(GO, &1));
const FAN_IN: Step = step!(|app| app.work.each(&[1, 2]).then(app.work.job(&3)).send());
const EVENTS: Step = step!(|app| app.events.each(&[1, 2]).key(KEY).send());
const CONSUMED: Step = step!(|app| EVENTS(app); app.events.save_offset(NAME, 2));
const APPENDED: Step = step!(|app| append(app));
const HOURLY: Step = step!(|app| app.work.job(&1).every(NAME, HOUR));
const TICKING: Probe = step!(|app, number| app.work.job(&number).every(NAME, SECOND));
const PAUSE_SCHEDULE: Step =
    step!(|app| app.store.pause_schedule(NAME); app.store.resume_schedule(NAME));

#[rustfmt::skip]
pub(super) fn all() -> Vec<Scenario> {
    use handlers as h;
    vec![
        worker("handle", h::plain, GROUP).expect(&[1, 2]),
        worker("handle_tx", h::in_tx, JOB).expect(&[1]),
        worker("handle_tx_group", h::in_tx, GROUP).expect(&[1, 2]),
        worker("handle_tx_unique", h::in_tx, UNIQUE).expect(&[1]),
        worker("handle_tx_limit", h::in_tx, LIMITED).expect(&[1, 2, 3, 4]),
        worker("handle_tx_rate", h::in_tx, RATED).expect(&[1, 2, 3, 4]),
        worker("handle_tx_fan_in", h::in_tx, FAN_IN).expect(&[1, 2, 3]),
        worker("per_commit", h::per_commit, JOBS).expect(&[1, 2, 3, 4]),
        worker("batches", h::batches, JOBS).expect(&[1, 2, 3, 4]),
        worker("batches_tx", h::batches_in_tx, JOBS).expect(&[1, 2, 3, 4]),
        worker("deaths", h::deaths, step!(|app| h::deaths(app).drain_now(); UNIQUE(app))).expect(&[1]),
        worker("steps", h::steps, UNIQUE).expect(&[1, 2]),
        worker("sleep_and_continue", h::sleeps_and_continues, UNIQUE).expect(&[1, 2]),
        worker("receive", h::receives, SIGNALLED).expect(&[1]),
        worker("join", h::joins, UNIQUE).expect(&[1, 2, 3]),
        worker("consumer", h::consumer, EVENTS).expect(&[1, 2]).on_stream(),
        worker("consumer_tx", h::consumer_in_tx, EVENTS).expect(&[1, 2]).on_stream(),
        worker("consumer_appended", h::consumer_in_tx, APPENDED).expect(&[1, 2]).on_stream(),
        worker("consumer_per_commit", h::consumer_per_commit, EVENTS).expect(&[1, 2]).on_stream(),
        worker("consumer_batches", h::consumer_batches, EVENTS).expect(&[1, 2]).on_stream(),
        worker("by_key", h::by_key, EVENTS).expect(&[1, 2]).on_stream(),
        worker("maintenance", h::maintenance, EVENTS).expect(&[1, 2]).on_stream(),
        worker("scheduler", h::scheduler, step!(|app| TICKING(app, 1))).expect(&[1]).probe(TICKING),

        call("send", ORDERED, step!(|app| app.work.job(&app.number).group(KEY).send())).expect(&[2]),
        call("send_many", ORDERED, step!(|app| app.work.each(&[app.number, -app.number]).group(KEY).send())).expect(&[2, -2]),
        call("send_unique", DELAYED, step!(|app| app.send(10 + app.number, NOW))),
        call("debounce", DELAYED, step!(|app| app.work.job(&(10 + app.number)).debounce(KEY, SECOND, SECOND).send())),
        call("send_fan_in", NOTHING, step!(|app| app.work.each(&[app.number]).then(app.work.job(&-app.number)).send())).expect(&[2, -2]),
        call("ack", GROUP, step!(|app| ack(app))).then(NOTHING).expect(&[2]),
        call("ack_with_limit", LIMITED, step!(|app| ack(app))).then(NOTHING).expect(&[2, 3, 4]),
        call("heartbeat_and_retry", GROUP, step!(|app| heartbeat_and_retry(app))).then(NOTHING).expect(&[1, 2]),
        call("release", GROUP, step!(|app| claim(app).await?.release())).then(NOTHING).expect(&[1, 2]),
        call("snooze", GROUP, step!(|app| claim(app).await?.snooze(1))).then(NOTHING).expect(&[1, 2]),
        call("fail", GROUP, step!(|app| claim(app).await?.fail(None))).then(NOTHING).expect(&[2]),
        call("cancel", DELAYED, step!(|app| app.work.cancel(app.id()))),
        call("cancel_running", step!(|app| UNIQUE(app); claim(app)), step!(|app| app.work.cancel_running(app.id()))),
        call("cancel_unique", DELAYED, step!(|app| app.work.cancel_unique(KEY))),
        call("cancel_where", DELAYED, step!(|app| app.work.cancel_where(|job| job.id == app.id()).run())),
        call("cancel_fan_in", step!(|app| delayed_fan_in(app)), step!(|app| app.store.cancel_fan_in(app.id()))),
        call("cancel_members", step!(|app| delayed_fan_in(app)), step!(|app| app.store.cancel_members(app.id()))).expect(&[3]),
        call("run_now", DELAYED, step!(|app| app.work.run_now(app.id()))).expect(&[1]),
        call("requeue", DEAD, step!(|app| app.work.requeue(app.id()); none_dead(app))).expect(&[1]),
        call("requeue_where", DEAD, step!(|app| app.work.requeue_where(|_| true, 9); none_dead(app))).expect(&[1]),
        call("purge_dead", DEAD, step!(|app| app.work.purge_dead(|_| true, 9); none_dead(app))),
        call("sweep_expired", EXPIRED, step!(|app| app.work.sweep_expired())),
        call("set_policy", GROUP, step!(|app| app.order_groups(|policy| policy.limit(2)))).expect(&[1, 2]),
        call("pause", GROUP, step!(|app| app.work.pause(); app.work.resume()))
            .probe(step!(|app, number| app.work.resume(); app.send(number, NOW))).expect(&[1, 2]),
        call("signal", SUSPENDED, step!(|app| app.work.workflow_by_key(KEY).signal(GO, &1))).with(h::receives).expect(&[1]),
        call("request_cancel", SUSPENDED, step!(|app| app.work.workflow(app.id()).request_cancel())).with(h::receives).expect(&[1]),
        call("restart", step!(|app| dead_workflow(app)), step!(|app| restart(app); none_dead(app))).with(h::dies_at_first).expect(&[1]),
        call("publish", APPENDED, step!(|app| app.events.event(&-app.number).send())).with(h::consumer_in_tx).expect(&[1, 2, -2]).on_stream(),
        call("read_appended", APPENDED, step!(|app| app.events.read_since(0, 9))).with(h::consumer_in_tx).expect(&[1, 2]).on_stream(),
        call("save_offset", EVENTS, step!(|app| app.events.save_offset(NAME, 1))).with(h::consumer_in_tx).expect(&[2]).on_stream(),
        call("trim_to", CONSUMED, step!(|app| app.events.trim_to(2))).with(h::consumer_in_tx).on_stream(),
        // This repeats events on purpose.
        call("rewind", CONSUMED, step!(|app| app.events.rewind(NAME, 0))).with(h::consumer).expect(&[1, 2]).on_stream(),
        call("delete_consumer", CONSUMED, step!(|app| app.events.delete_consumer(NAME))),
        call("schedule", HOURLY, step!(|app| app.work.job(&app.number).cron(NAME, "0 0 29 2 *", "Europe/Berlin"))),
        call("pause_schedule", HOURLY, PAUSE_SCHEDULE),
        call("run_schedule", HOURLY, step!(|app| app.store.run_schedule(NAME))).then(PAUSE_SCHEDULE),
        call("unschedule", HOURLY, step!(|app| app.store.unschedule(NAME))),
        call("try_lock", NOTHING, step!(|app| try_lock(app))),
        call("run_locked", NOTHING, step!(|app| run_locked(app))),
        call("notify", NOTHING, step!(|app| app.store.notify(NAME, &1))),
    ]
}

async fn keyed(app: &App, delay: Duration) -> Result {
    app.set_id(app.send(1, delay).await?);
    Ok(())
}

async fn expiry() -> Result {
    tokio::time::sleep(2 * SECOND).await;
    Ok(())
}

async fn append(app: &App) -> Result {
    let mut tx = app.store.begin_tx().await?;
    app.events.each(&[1, 2]).send_tx(&mut tx).await?;
    Ok(tx.commit().await?)
}

async fn delayed_fan_in(app: &App) -> Result {
    let members = app.work.each(&[1, 2]).delay(DAY);
    app.set_id(members.then(app.work.job(&3)).send().await?.id);
    Ok(())
}

async fn dead_workflow(app: &App) -> Result {
    let id = app.send(1, NOW).await?;
    handlers::dies_at_first(app).drain_now().await?;
    app.set_id(id);
    Ok(())
}

async fn claim(app: &App) -> Result<JobHandle<Postgres>> {
    Ok(app.work.claim_one("app").await?.ok_or("no job is ready")?)
}

/// Only acks job 1, which is all that a claim before the stall can get.
async fn ack(app: &App) -> Result {
    let claim = claim(app).await?;
    if claim.payload_as::<i64>()? == 1 && claim.ack().await? {
        app.book_directly(1).await?;
    }
    Ok(())
}

async fn heartbeat_and_retry(app: &App) -> Result {
    let claim = claim(app).await?;
    claim.heartbeat(2).await?;
    claim.retry("planned", Some(0)).await?;
    Ok(())
}

/// Bulk calls may skip locked jobs, so success alone doesn't show progress.
async fn none_dead(app: &App) -> Result {
    let dead = app.work.jobs(JobState::Dead, None, 1).await?.jobs;
    Ok(dead.is_empty().then_some(()).ok_or("a job is still dead")?)
}

async fn restart(app: &App) -> Result {
    // The other instance may have restarted it already.
    if let Ok(plan) = app.work.workflow(app.id()).plan_restart("first").await? {
        plan.accept_risks().run().await?.ok();
    }
    Ok(())
}

/// Books the fencing token, which no two owners may share.
async fn try_lock(app: &App) -> Result {
    let owner = app.number.to_string();
    let lock = app.store.try_lock(NAME, &owner, 2).await?;
    let lock = lock.ok_or("the lock is taken")?;
    app.book_directly(-lock.token()).await?;
    lock.renew(2).await?;
    lock.release().await?;
    Ok(())
}

async fn run_locked(app: &App) -> Result {
    let locked = (app.store).run_locked(NAME, 2 * SECOND, async |lock| {
        app.book_directly(-lock.token()).await
    });
    Ok(locked.await?.ok_or("the lock is taken")?)
}
