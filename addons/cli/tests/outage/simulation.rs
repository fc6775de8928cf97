//! Plays a scenario: advances the clock, applies each tick's events and lets the workers run.

use std::pin::Pin;
use std::time::Duration;

use alkstore::{
    BoxedEngine, BoxedStore, CancelOutcome, DAY, HOUR, Job, JobState, MINUTE, OnConflict, Policy,
    QueueOpts, SECOND, SagaState, StepKind, TypedQueue,
};
use fastrand::Rng;
use serde_json::Value;

use crate::Result;
use crate::delays::Explained;
use crate::scenario::{Event, Tick};
use crate::world::{Api, Order};

pub(crate) type Task<'a> = Pin<Box<dyn Future<Output = Result> + 'a>>;

/// The parts of the service that depend on the engine.
pub(crate) trait Service {
    /// Runs the workers until nothing is ready.
    fn drain(&self) -> Task<'_>;
    fn pay(&self, order: String, payment: String) -> Task<'_>;
}

pub(crate) struct Simulation<'a> {
    pub(crate) service: &'a dyn Service,
    pub(crate) store: BoxedStore,
    pub(crate) api: &'a Api,
    pub(crate) opts: QueueOpts,
    pub(crate) rng: Rng,
}

/// A live or dead job, as the library shows it. The CLI's answers are checked against this.
pub(crate) struct Unfinished {
    pub(crate) job: Job,
    pub(crate) name: String,
    /// Why the job is dead or backing off, if it is.
    pub(crate) error: Option<String>,
    pub(crate) has_request: bool,
}

impl Unfinished {
    pub(crate) fn label(&self) -> String {
        format!("{} in {}", self.name, self.job.queue)
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.job.state == JobState::Dead
    }

    pub(crate) fn is_rolled_back(&self) -> bool {
        self.job.saga_state() == Some(SagaState::RolledBack)
    }

    pub(crate) fn must_roll_back(&self) -> bool {
        self.has_request && self.job.saga_state() == Some(SagaState::Owing)
    }
}

impl Simulation<'_> {
    pub(crate) async fn run(&mut self, ticks: Vec<Tick>) -> Result {
        for name in ["orders", "hooks", "reports"] {
            let fair = Policy::default()
                .group_limit(2)
                .free_group_on_wait()
                .free_group_on_retry();
            self.queue(name)?.set_policy(fair).await?;
        }
        let mut explained = Explained::default();
        let mut time = Duration::ZERO;
        for tick in ticks {
            self.advance(tick.time - std::mem::replace(&mut time, tick.time));
            // Only orders have a retention, so a worker's sweep of every queue would waste time.
            self.queue("orders")?.sweep_expired().await?;
            for event in tick.events {
                self.apply(event).await?;
            }
            self.drain().await?;
            let jobs = self.check_delays(&mut explained).await?;
            if tick.has_operator {
                self.operate(jobs).await?;
            }
        }
        // All faults are over. Leave time for the repairs, and then for timeouts and sleeps.
        for gap in [10 * MINUTE, DAY, DAY] {
            self.advance(gap);
            self.drain().await?;
            let jobs = self.check_delays(&mut explained).await?;
            self.operate(jobs).await?;
        }
        self.meet_incidents().await?;
        self.api.world().audit();
        Ok(())
    }

    pub(crate) fn queue(&self, name: &str) -> Result<TypedQueue<BoxedEngine, String>> {
        let mut opts = self.opts.clone();
        if name == "orders" {
            // It often ends before the operator comes, and must not delete an order that owes.
            opts = opts.dead_letter_retention(8 * HOUR);
        }
        Ok(self.store.queue(name, opts)?.typed())
    }

    pub(crate) fn advance(&self, time: Duration) {
        self.api.world().clock.advance(time);
    }

    pub(crate) fn now(&self) -> i64 {
        self.api
            .world()
            .clock
            .stands_at()
            .expect("a stopped clock")
            .0
    }

    pub(crate) async fn drain(&mut self) -> Result {
        fastrand::seed(self.rng.u64(..));
        self.service.drain().await
    }

    async fn apply(&self, event: Event) -> Result {
        self.api.world().log(&format!("{event:?}"));
        match event {
            Event::Send {
                queue,
                name,
                tenant,
            } => self.send(queue, name, tenant).await?,
            Event::Pay { order, payment } => self.pay(order, payment).await?,
            Event::Cancel(order) => self.cancel(order).await?,
            Event::ChangePrice => {
                self.api.world().price += 1;
                let name = format!("price-{}", self.api.world().price);
                self.queue("prices")?
                    .job(&name)
                    .debounce("tea", 10 * SECOND, MINUTE)
                    .send()
                    .await?;
            }
            Event::Outage(provider, fault) => _ = self.api.world().faults.insert(provider, fault),
            Event::Recovery(provider) => _ = self.api.world().faults.remove(provider),
            Event::Deploy(release) => self.api.world().release = release,
        }
        Ok(())
    }

    pub(crate) async fn send(&self, queue: &str, name: String, tenant: &str) -> Result {
        let handle = self.queue(queue)?;
        let job = handle.job(&name).group(tenant);
        if queue == "orders" {
            job.unique(&name, OnConflict::Keep).send().await?;
            self.api.world().orders.insert(name, Order::default());
        } else {
            job.send().await?;
            if !name.starts_with("broken") {
                self.api.world().expected.push(format!("/{queue}/{name}"));
            }
            if queue == "reports" {
                self.api
                    .world()
                    .expected
                    .push(format!("/{queue}/{name}/copy"));
            }
        }
        Ok(())
    }

    pub(crate) async fn pay(&self, name: String, payment: String) -> Result {
        let job = self.queue("orders")?.workflow_by_key(&name).get().await?;
        let is_healthy = job.is_some_and(|job| job.last_error.is_none());
        self.service.pay(name.clone(), payment.clone()).await?;
        self.record_payment(name, payment, is_healthy);
        Ok(())
    }

    pub(crate) fn record_payment(&self, name: String, payment: String, is_healthy: bool) {
        let mut world = self.api.world();
        let can_ship = is_healthy && !world.has_bad_release();
        let order = world.orders.entry(name).or_default();
        order.must_ship |= can_ship && order.payments.is_empty();
        order.payments.insert(payment);
    }

    /// The customer's cancel endpoint.
    async fn cancel(&self, order: String) -> Result {
        let workflow = self.queue("orders")?.workflow_by_key(&order);
        // If a release has shipped without a pivot, only the shop can know that it is too late.
        if workflow
            .steps()
            .await?
            .iter()
            .any(|step| step.name == "dispatch")
        {
            return Ok(());
        }
        let mut tx = self.store.begin_tx().await?;
        let is_in_time = !workflow.is_past_point_of_no_return_tx(&mut tx).await?
            && workflow.request_cancel_tx(&mut tx).await? != CancelOutcome::NotFound;
        tx.commit().await?;
        self.api
            .world()
            .orders
            .entry(order)
            .or_default()
            .is_cancelled = is_in_time;
        Ok(())
    }

    /// Lists the live and dead jobs, oldest first.
    pub(crate) async fn unfinished(&self) -> Result<Vec<Unfinished>> {
        let mut jobs = Vec::new();
        for stats in self.store.stats().await?.queues {
            let queue = self.queue(&stats.name)?;
            let live = stats.ready.at_least + stats.delayed.at_least + stats.waiting.at_least;
            for (state, count) in [
                (JobState::Pending, live),
                (JobState::Waiting, live),
                (JobState::Dead, stats.dead.at_least),
            ] {
                if count > 0 {
                    jobs.extend(queue.jobs(state, None, 100).await?.jobs);
                }
            }
        }
        jobs.sort_by_key(|job| job.id);
        let waits = self.store.waits(&jobs).await?;
        let mut unfinished = Vec::new();
        for (job, wait) in jobs.into_iter().zip(waits) {
            let error = match wait {
                _ if job.state == JobState::Dead => job.last_error.clone(),
                Some(wait) if wait.kind == StepKind::Retry => {
                    job.errors.last().map(|last| last.message.clone())
                }
                _ => job.last_error.clone().filter(|_| job.attempts > 0),
            };
            let workflow = self.queue(&job.queue)?.workflow(job.id);
            unfinished.push(Unfinished {
                name: job.payload_as()?,
                error,
                has_request: job.run_id.is_some()
                    && workflow.cancel_requested_at().await?.is_some(),
                job,
            });
        }
        Ok(unfinished)
    }

    /// Runs a command line with `--json`. No name in this service needs quoting.
    pub(crate) async fn cli(&self, line: &str) -> Result<Value> {
        let words = Vec::from_iter(line.split(' ').chain(["--json"]));
        let (status, output) = alkstore_cli::__run_on(&self.store, &words).await?;
        let output: Value =
            serde_json::from_str(&output).map_err(|_| format!("`{line}` exited with {status}"))?;
        self.api.world().log(&format!("$ {line}: {output}"));
        Ok(output)
    }

    pub(crate) async fn why(&self, job: &Job) -> Result<Value> {
        let line = format!("alkstore why {} --queue {}", job.id, job.queue);
        Ok(self.cli(&line).await?[0].take())
    }

    pub(crate) fn violation(&self, kind: &str, about: &Unfinished, detail: &str) {
        let detail = format!("job {}, {detail}", about.job.id);
        self.api.world().violation(kind, &about.label(), &detail);
    }
}
