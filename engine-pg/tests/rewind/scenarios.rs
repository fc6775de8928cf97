//! What the instances do. To cover a new kind of handler or write, add a row to [`all`].

use alkstore::engine::Streams as _;
use alkstore::{EnqueueOutcome, HOUR, OnConflict, Policy, SECOND};
use futures::future::LocalBoxFuture;

use crate::app::{App, NAME, Result, Worker};
use crate::audit::Expected;
use crate::workflows::PAID;
use crate::{handlers, workflows};

type Call = fn(&App) -> LocalBoxFuture<'_, Result>;
/// Takes an order.
type Sender = fn(&App, i64) -> LocalBoxFuture<'_, Result>;
/// Takes an order and its job's id.
type Reminder = fn(&App, i64, i64) -> LocalBoxFuture<'_, Result>;

/// Builds one of the function types above from an expression that may await.
macro_rules! call {
    (|$($argument:pat_param),+| $body:expr) => {
        |$($argument),+| Box::pin(async move {
            $body;
            Ok(())
        })
    };
}

#[derive(Clone, Copy)]
pub(crate) enum Service {
    /// Both instances run this worker.
    Worker(fn(&App) -> Worker),
    /// The first instance repeats this call.
    Client(Call),
}

#[derive(Clone, Copy)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) service: Service,
    pub(crate) expected: Expected,
    /// Whether orders must take effect in the order in which they were sent.
    pub(crate) is_ordered: bool,
    /// Runs before the first commit that can be lost.
    pub(crate) prepare: Option<Call>,
    pub(crate) send: Sender,
    /// How many orders are sent before the service starts.
    pub(crate) backlog: i64,
    /// How many more are sent once it has finished those.
    pub(crate) later: i64,
    /// Ends an order that would wait forever. It is repeated, because it can be lost too.
    pub(crate) remind: Option<Reminder>,
}

fn workflow(name: &'static str, worker: fn(&App) -> Worker, outcomes: &'static [&str]) -> Scenario {
    Scenario {
        name,
        service: Service::Worker(worker),
        expected: Expected::OneOf(outcomes),
        is_ordered: false,
        prepare: None,
        send: JOB,
        backlog: 1,
        later: 0,
        remind: None,
    }
}

fn jobs(name: &'static str, worker: fn(&App) -> Worker) -> Scenario {
    workflow(name, worker, &["done"]).backlog(2)
}

/// A consumer whose first start is lost can't tell that from a deletion, and stops.
const REGISTERED: Call = call!(|app| app.store.engine().register_consumer("events", NAME).await?);
const REGISTERED_BY_KEY: Call = call!(|app| app
    .store
    .engine()
    .register_consumer("events", "tasks")
    .await?);

fn stream(name: &'static str, worker: fn(&App) -> Worker) -> Scenario {
    Scenario {
        is_ordered: true,
        later: 2,
        prepare: Some(REGISTERED),
        ..workflow(name, worker, &["done"]).send(EVENT)
    }
}

impl Scenario {
    fn expect(self, expected: Expected) -> Self {
        Self { expected, ..self }
    }

    fn send(self, send: Sender) -> Self {
        Self { send, ..self }
    }

    fn backlog(self, backlog: i64) -> Self {
        Self { backlog, ..self }
    }

    fn client(mut self, call: Call) -> Self {
        self.service = Service::Client(call);
        self
    }

    fn prepare(mut self, prepare: Call) -> Self {
        self.prepare = Some(prepare);
        self
    }

    fn grouped(mut self) -> Self {
        self.is_ordered = true;
        self.prepare(ORDERED).send(GROUPED)
    }

    fn remind(mut self, remind: Reminder) -> Self {
        self.remind = Some(remind);
        self
    }
}

async fn set_policy(app: &App, rules: fn(Policy) -> Policy) -> Result {
    Ok(app.orders.set_policy(rules(Policy::default())).await?)
}

const ORDERED: Call = call!(|app| set_policy(app, |policy| policy.group_limit(1)).await?);
const LIMITED: Call = call!(|app| set_policy(app, |policy| policy.limit(1).keep_done(HOUR)).await?);
const KEPT: Call = call!(|app| set_policy(app, |policy| policy.keep_done(HOUR)).await?);

const JOB: Sender = call!(|app, order| {
    let id = app.orders.job(&order).send().await?;
    app.record.note_job(id, order);
});
const GROUPED: Sender = call!(|app, order| {
    let id = app.orders.job(&order).group(NAME).send().await?;
    app.record.note_job(id, order);
});
/// Each new order needs an old one's key.
const UNIQUE: Sender = call!(|app, order| {
    let key = (order % 10).to_string();
    let sent = app
        .orders
        .job(&order)
        .unique(&key, OnConflict::Keep)
        .send()
        .await?;
    if sent.outcome != EnqueueOutcome::New {
        return Err("the key is taken".into());
    }
    app.record.note_job(sent.id, order);
});
const FAN_IN: Sender = call!(|app, order| {
    let members = [order, -order];
    let sent = app
        .tasks
        .each(&members)
        .then(app.orders.job(&order))
        .send()
        .await?;
    app.record.note_job(sent.id, order);
});
const EVENT: Sender = call!(|app, order| app.events.event(&order).key(NAME).send().await?);
const EVENT_IN_TX: Sender = call!(|app, order| {
    let mut tx = app.store.begin_tx().await?;
    app.events.event(&order).send_tx(&mut tx).await?;
    tx.commit().await?;
});
const SCHEDULE: Sender = call!(|app, order| app
    .tasks
    .job(&order)
    .every(&order.to_string(), SECOND)
    .await?);

const PAY: Reminder = call!(|app, order, id| app.orders.workflow(id).signal(PAID, &order).await?);
const CANCEL: Reminder = call!(|app, _, id| app.orders.workflow(id).request_cancel().await?);
const UNSCHEDULE: Reminder = call!(|app, order, _| {
    let effects = app.record.effects().await;
    if effects.iter().filter(|effect| effect.0 == order).count() >= 2 {
        app.store.unschedule(&order.to_string()).await?;
    }
});

#[rustfmt::skip]
pub(crate) fn all() -> Vec<Scenario> {
    use Expected::{Distinct, Handled};
    use {handlers as h, workflows as w};
    vec![
        jobs("handle", h::plain).expect(Handled),
        jobs("handle_group", h::plain).grouped().expect(Handled),
        jobs("retries", h::retries).expect(Handled),
        jobs("handle_tx", h::in_tx),
        jobs("handle_tx_unique", h::in_tx).send(UNIQUE),
        jobs("handle_tx_group", h::in_tx).grouped(),
        jobs("handle_tx_limit", h::in_tx).prepare(LIMITED),
        jobs("per_commit", h::per_commit).backlog(3),
        // Only prefetched jobs share a commit, and only a drain prefetches regardless of timing.
        jobs("per_commit_drain", App::worker).backlog(4).client(call!(|app| h::per_commit(app).drain_now().await?)),
        jobs("batches", h::batches).expect(Handled),
        jobs("batches_tx", h::batches_in_tx),
        jobs("deaths", h::deaths).backlog(1),
        jobs("claim_one", App::worker).backlog(1).client(|app| Box::pin(h::claim_one(app))).expect(Handled),
        workflow("fan_in", h::fan_in, &["task+task2 done"]).send(FAN_IN),

        workflow("step_tx", w::step_tx, &["debit credit"]),
        workflow("step_tx_unique", w::step_tx, &["debit credit"]).send(UNIQUE).prepare(KEPT),
        workflow("step_tx_group", w::step_tx, &["debit credit"]).backlog(2).grouped(),
        workflow("step", w::plain_step, &["debit credit"]),
        workflow("step_sql", w::step_sql, &["debit credit"]),
        workflow("try_step", w::try_step, &["debit fee credit"]),
        workflow("branches", w::all, &["debit a+b+c credit"]),
        workflow("all_of", w::all_of, &["a+b+c"]),
        workflow("failed_branch", w::failed_branch, &["a+b credit"]),
        workflow("sleep", w::sleeps, &["debit fee credit"]),
        workflow("continue", w::continues, &["debit credit debit2 credit2"]),
        workflow("dead_workflow", w::dies, &["debit credit"]),
        workflow("receive", w::receives, &["debit credit"]).remind(PAY),
        workflow("join", w::joins, &["debit task+task2 credit"]),
        workflow("saga", |app| w::saga(app, true), &["debit task credit"]),
        workflow("saga_fails", |app| w::saga(app, false), &["debit task refund2 refund"]),
        workflow("pivot_fails", w::pivot_fails, &["debit refund"]),
        // After a rewind, a cancellation request can find its workflow at any earlier point.
        workflow("cancel", w::receives, &["debit clean_up", ""]).remind(CANCEL),
        workflow("saga_cancel", w::saga_waits, &["debit refund", "refund", ""]).remind(CANCEL),
        workflow("child_cancel", w::saga_with_unstarted_child, &["debit refund", "refund", ""]).remind(CANCEL),
        workflow("pivot_cancel", w::pivot_with_request, &["debit credit", "debit refund", "refund", ""]),

        stream("consumer", h::consumer).expect(Handled),
        stream("consumer_tx", h::consumer_in_tx),
        stream("consumer_appended", h::consumer_in_tx).send(EVENT_IN_TX),
        stream("consumer_retries", h::consumer_retries),
        stream("consumer_per_commit", h::consumer_per_commit),
        stream("consumer_batches", h::consumer_batches).expect(Handled),
        stream("consumer_batches_tx", h::consumer_batches_in_tx),
        stream("consumer_trim", h::consumer_with_trim),
        stream("by_key", h::by_key).prepare(REGISTERED_BY_KEY),
        stream("by_key_backlog", h::by_key_with_backlog).prepare(REGISTERED_BY_KEY),
        stream("receiver", App::worker).client(|app| Box::pin(h::receiver(app))).expect(Handled),

        jobs("try_lock", h::try_lock).backlog(1).expect(Handled),
        jobs("run_locked", h::run_locked).backlog(1),
        jobs("schedule", h::scheduler).backlog(1).send(SCHEDULE).remind(UNSCHEDULE).expect(Distinct),
    ]
}
