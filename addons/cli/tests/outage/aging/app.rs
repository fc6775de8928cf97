//! A service that uses every feature, and puts the tenant's name into everything that it stores.

use std::time::Duration;

use alkstore::worker::{Attempt, Failure, SkippedEvent, StepRetry, TrimOpts, Worker};
use alkstore::{
    BoxedEngine, BoxedStore, DAY, Death, EnqueueOutcome, JobBuilder, OnConflict, Policy, Queue,
    QueueOpts, SECOND, StopToken, TypedQueue, TypedStream,
};
use serde::{Deserialize, Serialize};

use crate::Result;

pub(super) const RETENTION: Duration = DAY.saturating_mul(7);
/// The interval between a group's jobs in [`App::rated`].
pub(super) const RATE_PERIOD: Duration = SECOND;

/// What a job's handler does.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Kind {
    Completes,
    Dies,
    Retries,
    CompletesSteps,
    DiesAfterStep,
    RetriesStep,
    AwaitsSignal,
    AwaitsChildren,
    Continues,
    SleepingSaga,
    DeadSaga,
    SagaInDoubt,
    RolledBackSaga,
}

const KINDS: [Kind; 13] = [
    Kind::Completes,
    Kind::Dies,
    Kind::Retries,
    Kind::CompletesSteps,
    Kind::DiesAfterStep,
    Kind::RetriesStep,
    Kind::AwaitsSignal,
    Kind::AwaitsChildren,
    Kind::Continues,
    Kind::SleepingSaga,
    Kind::DeadSaga,
    Kind::SagaInDoubt,
    Kind::RolledBackSaga,
];

/// A payload, with its tenant.
pub(super) type Task = (Kind, String);
pub(super) type Tasks = TypedQueue<BoxedEngine, Task>;

#[derive(Clone)]
pub(super) struct App {
    pub(super) store: BoxedStore,
    pub(super) orders: Tasks,
    pub(super) notices: TypedQueue<BoxedEngine, Death<Task>>,
    pub(super) events: TypedStream<BoxedEngine, Task>,
    children: Tasks,
    pub(super) undo: Tasks,
    rated: Tasks,
    outbox: Tasks,
    pub(super) keyed: Tasks,
    skipped: TypedQueue<BoxedEngine, SkippedEvent>,
}

fn opts() -> QueueOpts {
    QueueOpts::default()
        .max_attempts(1)
        .dead_letter_retention(RETENTION)
}

pub(super) fn job<'a>(queue: &'a Tasks, task: &'a Task) -> JobBuilder<'a, BoxedEngine, Task> {
    let (_, tenant) = task;
    queue.job(task).group(tenant).header(tenant, tenant)
}

pub(super) fn key((kind, tenant): &Task) -> String {
    format!("{tenant} {kind:?}")
}

/// All the unique keys that a tenant uses in [`App::orders`].
pub(super) fn keys(tenant: &str) -> impl Iterator<Item = String> {
    KINDS.into_iter().map(|kind| key(&(kind, tenant.into())))
}

impl App {
    /// `orders` is the name of the main queue.
    pub(super) async fn new(store: &BoxedStore, orders: &str) -> Result<Self> {
        let orders = store.queue(orders, opts())?.typed();
        let app = Self {
            store: store.clone(),
            notices: orders.deaths().opts(opts()).notices()?,
            orders,
            events: store.stream("events")?.typed(),
            children: store.queue("children", opts())?.typed(),
            undo: store.queue("undo", opts())?.typed(),
            rated: store.queue("rated", opts())?.typed(),
            outbox: store.outbox_with("mail", opts())?.typed(),
            keyed: store.queue("keyed", opts())?.typed(),
            skipped: store.queue("skipped", opts())?.typed(),
        };
        let policy = || Policy::default().keep_done(RETENTION);
        for queue in app.queues() {
            queue
                .set_policy(match queue.name() {
                    "rated" => policy().group_rate(1, RATE_PERIOD),
                    name if name == app.orders.name() => {
                        policy().group_limit(20).free_group_on_wait()
                    }
                    _ => policy(),
                })
                .await?;
        }
        Ok(app)
    }

    pub(super) fn queues(&self) -> [&Queue<BoxedEngine>; 8] {
        [
            &self.orders,
            &self.notices,
            &self.children,
            &self.undo,
            &self.rated,
            &self.outbox,
            &self.keyed,
            &self.skipped,
        ]
    }

    pub(super) fn orders_worker(&self) -> Worker<BoxedEngine, Self> {
        self.store
            .worker("shop", self.clone())
            .sweep(DAY)
            .handle(self.orders.slots(4), handle)
    }

    /// The worker for all queues and consumers. During an outage, one consumer is stuck.
    pub(super) fn worker(&self, has_outage: bool) -> Worker<BoxedEngine, Self> {
        let mut worker = self.orders_worker();
        for queue in [&self.children, &self.undo, &self.rated, &self.outbox] {
            worker = worker.handle(queue.slots(4), handle);
        }
        let skipping = self
            .events
            .consumer("skipping")
            .skip_after(1, &self.skipped);
        for (consumer, fails) in [
            (skipping, true),
            (self.events.consumer("stuck"), has_outage),
        ] {
            worker = worker.handle(consumer, async move |_, (kind, tenant)| match kind {
                Kind::Dies if fails => Err(tenant.into()),
                _ => Ok(()),
            });
        }
        worker
            .handle(self.events.by_key(self.keyed.slots(1)), handle)
            .handle(self.orders.deaths().opts(opts()), async |_, _| Ok(()))
            .handle(self.skipped.slots(1), async |_, _| Ok(()))
            .trim(&self.events, TrimOpts::default().max_age(RETENTION))
    }

    /// Leaves the tenant with finished and unfinished work of every kind. None of it is ready to run.
    pub(super) async fn serve(&self, tenant: &str) -> Result {
        let task = |kind| (kind, tenant.to_owned());
        let workflow = |kind| self.orders.workflow_by_key(&key(&task(kind)));
        for kind in KINDS {
            let attempts = if matches!(kind, Kind::Retries) { 2 } else { 1 };
            let task = task(kind);
            job(&self.orders, &task)
                .max_attempts(attempts)
                .unique(&key(&task), OnConflict::Keep)
                .unique_for(RETENTION)
                .send()
                .await?;
        }
        for name in [format!("{tenant} signal"), format!("{tenant} unread")] {
            workflow(Kind::CompletesSteps)
                .signal_untyped(&name, tenant)
                .await?;
        }

        let (completes, dies) = (task(Kind::Completes), task(Kind::Dies));
        job(&self.rated, &completes).send().await?;
        self.outbox.each([&completes, &dies]).send().await?;
        job(&self.children, &completes)
            .debounce(tenant, DAY, DAY)
            .send()
            .await?;
        for follow_up in [&completes, &dies] {
            let members = self.children.each([&completes, &dies]).group(tenant);
            members.then(job(&self.orders, follow_up)).send().await?;
        }
        // The second event's job dies, and blocks the third.
        self.events
            .each([&completes, &dies, &completes])
            .key(tenant)
            .header(tenant, tenant)
            .send()
            .await?;
        self.orders.job(&completes).every(tenant, DAY).await?;
        self.store.run_schedule(tenant).await?;
        self.store.notify("changes", tenant).await?;
        // The owner never releases this lock, as after a crash.
        assert!(self.store.try_lock(tenant, tenant, 1).await?.is_some());
        // Unlike a drain, this stores activity and consumers' errors.
        self.worker(true).run_until_idle(StopToken::new()).await?;

        for kind in [Kind::Dies, Kind::DiesAfterStep] {
            let key = Some(key(&task(kind)));
            assert_eq!(
                self.orders
                    .requeue_accepting_risks(|job| job.unique_key == key, 1, None)
                    .await?
                    .changed,
                1
            );
        }
        workflow(Kind::Continues).request_cancel().await?;
        let waiting = key(&task(Kind::AwaitsSignal));
        let rerun = job(&self.orders, &completes)
            .unique(&waiting, OnConflict::RunAgain)
            .send()
            .await?;
        assert_eq!(rerun.outcome, EnqueueOutcome::WillRunAgain);
        self.worker(true).drain_now().await?;
        Ok(())
    }

    /// Adds work that no claim has seen yet. Some of its clean-up is normally left to that claim.
    pub(super) async fn add_unclaimed_work(&self, tenant: &str) -> Result {
        let task = (Kind::Completes, tenant.to_owned());
        job(&self.rated, &task).send().await?;
        job(&self.outbox, &task)
            .delay(DAY)
            .expires(2 * DAY)
            .send()
            .await?;
        let unstarted = self
            .orders
            .workflow(job(&self.orders, &task).delay(DAY).send().await?);
        unstarted.signal_untyped(tenant, tenant).await?;
        unstarted.request_cancel().await?;
        let members = self.children.each([&task, &task]).group(tenant).delay(DAY);
        members.then(job(&self.orders, &task)).send().await?;
        Ok(())
    }
}

async fn handle(mut run: Attempt<App>, (kind, tenant): Task) -> Result {
    let app = run.state.clone();
    let name = |step: &str| format!("{tenant} {step}");
    let value = || std::future::ready(Ok(tenant.clone()));
    let error = || std::future::ready(Err::<(), Failure>(tenant.clone().into()));
    let tasks =
        [Kind::Completes, Kind::Dies, Kind::AwaitsSignal].map(|kind| (kind, tenant.clone()));
    let [completes, dies, waits] = &tasks;
    run.progress(&tenant)?;
    match kind {
        Kind::Completes => {}
        Kind::Dies => error().await?,
        Kind::Retries => return Err(Failure::retry_after(DAY, tenant)),
        Kind::CompletesSteps => {
            run.all((
                run.step(&name("left"), value),
                run.step(&name("right"), value),
            ))
            .await?;
            run.step_tx(&name("send"), async |tx| {
                Ok(job(&app.outbox, completes).send_tx(tx).await?)
            })
            .await?;
            run.try_step(&name("try"), StepRetry::attempts(1), error)
                .await?
                .ok();
            run.signal::<String>(&name("signal"), DAY).await?;
            run.call::<String>(&name("call"), job(&app.children, completes), DAY)
                .await??;
            run.join(&name("join"), app.children.each([completes, dies]), DAY)
                .await?;
        }
        Kind::DiesAfterStep => {
            run.step(&name("step"), value).await?;
            error().await?;
        }
        Kind::RetriesStep => {
            run.try_step(
                &name("try"),
                StepRetry::attempts(2).backoff(DAY).backoff_max(DAY),
                error,
            )
            .await??;
        }
        Kind::AwaitsSignal => {
            run.signal::<String>(&name("signal"), DAY).await?;
        }
        Kind::AwaitsChildren => {
            run.join(&name("join"), app.children.each(&tasks), DAY)
                .await?;
        }
        Kind::Continues => {
            run.step(&name("step"), value).await?;
            run.continue_with(waits).await?;
        }
        Kind::SleepingSaga | Kind::DeadSaga | Kind::SagaInDoubt | Kind::RolledBackSaga => {
            run.add_compensation(&name("refund"), app.undo.job(completes))
                .await?;
            run.add_compensation(&name("restock"), app.undo.job(dies))
                .await?;
            match kind {
                Kind::DeadSaga => error().await?,
                Kind::SagaInDoubt => run.point_of_no_return(&name("ship"), error).await?,
                Kind::RolledBackSaga => return Err(Failure::permanent(tenant)),
                _ => run.sleep(&name("sleep"), DAY).await?,
            }
            run.point_of_no_return(&name("ship"), value).await?;
        }
    }
    Ok(run.output(&tenant)?)
}
