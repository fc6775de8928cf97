//! The workflow methods of [`Attempt`].

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Attempt;
use crate::engine::{Engine, FanIn, StepKind};
use crate::name::stable_hash;
use crate::queue::builder::JobBuilder;
use crate::tx::Tx;
use crate::worker::Failure;
use crate::worker::steps::{Lookup, Runner as _, StepError, Steps, decode, encode, in_step};

impl<S> Attempt<S> {
    /// Runs `body` **at least once** as a durable workflow step, and stores its result.
    ///
    /// Later attempts get the stored value without running `body`. The process can crash before the
    /// value is stored, so pass an [idempotency key](Attempt::step_key) to external services.
    ///
    /// A job that uses steps is a workflow (a *run* in the API). Its handler restarts from the top
    /// after every failure, crash or wait, so put all side effects and non-deterministic code in
    /// steps. Steps are identified by name: a new name runs, and a stored step that is no longer
    /// called is ignored. Each completed step resets the job's attempt count.
    ///
    /// The value is always decoded from its JSON encoding, even the first time, and that JSON must
    /// be smaller than 1 MiB. A workflow can have up to 10,000 steps and waits, and can't start a
    /// new step or wait once the stored values total 16 MiB. Steps are only available in
    /// [`Worker::handle`](crate::worker::Worker::handle) handlers that take one job at a time.
    ///
    /// # Errors
    ///
    /// Returns the error from `body`. You can call a failed step again, but no other step can start
    /// in this attempt until it succeeds. Failures aren't stored, so the step might succeed on
    /// replay and send the handler down a different path. Return expected failures, such as a
    /// declined card, as values.
    ///
    /// Also fails if the name is invalid or was already completed in this attempt, another step is
    /// running, a limit is reached, or the value doesn't decode as `T`. Every error includes the
    /// step's name.
    ///
    /// If the database fails, the claim is lost or the attempt is [cancelled](Attempt::cancel), the
    /// call never returns. The worker drops the handler, and the job runs again.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the step counts as failed, although its value may have been
    /// stored. If `body` had already finished, the name can't be reused in this attempt. Put
    /// timeouts inside `body` rather than around the step.
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Failure};
    /// # async fn pay(cents: u64, key: &str) -> std::io::Result<String> { Ok(String::new()) }
    /// async fn checkout(run: Attempt<()>, cents: u64) -> Result<(), Failure> {
    ///     let charge = run.step("charge", async || Ok(pay(cents, &run.step_key("charge")).await?)).await?;
    ///     Ok(())
    /// }
    /// ```
    #[doc(alias = "workflow")]
    pub async fn step<T, F>(&self, name: &str, body: F) -> Result<T, Failure>
    where
        T: Serialize + DeserializeOwned,
        F: AsyncFnOnce() -> Result<T, Failure>,
    {
        let step = async {
            let runner = self.steps.runner(name)?;
            let running = match runner.find(name, StepKind::Step).await? {
                Lookup::Completed(value) => return Ok(decode(name, value.as_deref())?),
                Lookup::Open(running) => running,
            };
            runner.begin(name).await?;
            let value = encode(
                name,
                &body().await.map_err(|failure| in_step(name, failure))?,
            )?;
            runner.save(running, Some(&value), None).await?;
            Ok(decode(name, Some(&value))?)
        };
        self.steps.unless_halted(step).await
    }

    /// Runs a workflow step in a transaction, so that its writes happen **exactly once**.
    ///
    /// `body` may run more than once, but its writes commit together with the step, and only while
    /// the claim is valid. The transaction counts towards the same connection limit as
    /// [`Worker::handle_tx`](crate::worker::Worker::handle_tx). In other respects, this works like
    /// [`Attempt::step`].
    ///
    /// `Attempt` isn't generic over the engine. If `E` can't be inferred from `body`, annotate the
    /// argument, as in `|tx: &mut Tx<Sqlite>|`.
    ///
    /// # Errors
    ///
    /// Rolls back and fails in the same cases as [`Attempt::step`]. Also fails if `E` isn't the
    /// engine of the worker's store.
    ///
    /// If the commit fails, the call never returns, because the outcome may be unknown. The next
    /// attempt either finds the stored step or runs it again.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the writes and the step are either both committed or both
    /// discarded.
    ///
    /// ```
    /// # use alkstore::{Engine, Store, TypedQueue};
    /// # fn example<E: Engine>(store: Store<E>, checkouts: TypedQueue<E, u64>, labels: TypedQueue<E, u64>) {
    /// let worker = store.worker("shop", ()).handle(checkouts.slots(8), async move |run, order| {
    ///     let label = run.step_tx("reserve", async |tx| {
    ///         // sqlx::query("UPDATE stock …").execute(tx.connection()).await?;
    ///         Ok(labels.job(&order).send_tx(tx).await?)
    ///     }).await?;
    ///     Ok(())
    /// });
    /// # }
    /// ```
    pub async fn step_tx<E, T, F>(&self, name: &str, body: F) -> Result<T, Failure>
    where
        E: Engine,
        T: Serialize + DeserializeOwned,
        F: AsyncFnOnce(&mut Tx<E>) -> Result<T, Failure>,
    {
        let step = async {
            let workflow = self.steps.workflow::<E>(name)?;
            let running = match workflow.find(name, StepKind::Step).await? {
                Lookup::Completed(value) => return Ok(decode(name, value.as_deref())?),
                Lookup::Open(running) => running,
            };
            let (mut tx, _permit) = workflow.begin_step(name).await?;
            let result = body(&mut tx)
                .await
                .map_err(|failure| in_step(name, failure))
                .and_then(|value| {
                    let bytes = encode(name, &value)?;
                    Ok((decode(name, Some(&bytes))?, bytes))
                });
            match result {
                Ok((value, bytes)) => workflow
                    .commit_step(tx, running, &bytes)
                    .await
                    .map(|()| value),
                Err(failure) => {
                    tx.rollback().await.ok();
                    Err(failure.into())
                }
            }
        };
        self.steps.unless_halted(step).await
    }

    /// Returns how many attempts would remain if this one failed now.
    ///
    /// This accounts for completed steps, which reset the attempt count.
    /// [`Job::attempts`](crate::Job::attempts) keeps the value it had when the job was claimed.
    ///
    /// ```
    /// # fn example(run: alkstore::worker::Attempt<()>) {
    /// let is_last = run.attempts_left() == 0;
    /// # }
    /// ```
    #[must_use]
    pub fn attempts_left(&self) -> i64 {
        let attempts = self.steps.attempts().unwrap_or(self.attempts);
        self.max_attempts.saturating_sub(attempts).max(0)
    }

    /// Returns an idempotency key for the step `name`, to pass to an external service.
    ///
    /// The key differs between steps and is the same on every attempt, even after the job is
    /// requeued or the database is copied. It consists of the workflow's id and a hash of the
    /// queue, the payload and `name`, and has at most 36 letters, digits and hyphens.
    ///
    /// ```
    /// let run = alkstore::testing::attempt(());
    /// assert_ne!(run.step_key("charge"), run.step_key("refund"));
    /// ```
    #[doc(alias = "idempotency_key")]
    #[must_use]
    pub fn step_key(&self, name: &str) -> String {
        let parts = [self.queue.as_bytes(), name.as_bytes(), &self.payload];
        let run_id = self.job.run_or_own_id();
        format!("{run_id}-{:016x}", stable_hash(parts.join(&0)))
    }

    /// Suspends the workflow until `time` has passed since the first call with this name.
    ///
    /// The sleep can last up to a second longer. It occupies no slot and uses no attempt: the
    /// worker drops the handler and replays it after the deadline, when this call returns.
    ///
    /// # Errors
    ///
    /// Same as for [`Attempt::step`].
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe, so don't use it in `select!`. A dropped future may already have stored the
    /// deadline and suspended the job.
    ///
    /// ```
    /// # use alkstore::DAY;
    /// # use alkstore::worker::{Attempt, Failure};
    /// async fn follow_up(mut run: Attempt<()>, _order: u64) -> Result<(), Failure> {
    ///     run.sleep("before the review", 3 * DAY).await
    /// }
    /// ```
    pub async fn sleep(&mut self, name: &str, time: Duration) -> Result<(), Failure> {
        let steps = &self.steps;
        steps
            .unless_halted(wait(steps, name, StepKind::Sleep, time))
            .await?;
        Ok(())
    }

    /// Waits for a [signal](crate::Queue::signal) with this name, or returns `None` after
    /// `timeout`.
    ///
    /// Each call consumes the oldest matching signal, and returns the same result on replay. If
    /// there is no signal yet, the workflow is suspended as in [`Attempt::sleep`]. You can wait for
    /// the same name repeatedly, for example in a loop.
    ///
    /// A signal that arrives after the timeout is still returned if it is stored by the time the
    /// handler checks.
    ///
    /// # Errors
    ///
    /// Same as for [`Attempt::step`]. A signal that doesn't decode as `T` is still consumed, so the
    /// call fails on every attempt.
    ///
    /// # Cancel safety
    ///
    /// Same as for [`Attempt::sleep`]. A dropped future may have consumed a signal, which the call
    /// then returns on replay.
    ///
    /// ```
    /// # use alkstore::DAY;
    /// # use alkstore::worker::{Attempt, Failure};
    /// async fn checkout(mut run: Attempt<()>, order: u64) -> Result<(), Failure> {
    ///     match run.signal::<u64>("paid", DAY).await? {
    ///         Some(cents) => println!("{cents} for order {order}"),
    ///         None => println!("order {order} was not paid"),
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub async fn signal<T: DeserializeOwned>(
        &mut self,
        name: &str,
        timeout: Duration,
    ) -> Result<Option<T>, Failure> {
        let steps = &self.steps;
        let signal = async {
            match wait(steps, name, StepKind::Signal, timeout).await? {
                None => Ok(None),
                value => Ok(Some(decode(name, value.as_deref())?)),
            }
        };
        steps.unless_halted(signal).await
    }

    /// Enqueues child jobs and waits until they have all finished or `timeout` has passed.
    ///
    /// The children are enqueued once, as members of a [fan-in](JobBuilder::then), and the workflow
    /// is suspended as in [`Attempt::sleep`]. Returns the fan-in's counts at the end of the wait.
    /// Replays get the same counts.
    ///
    /// [`Store::ended_members`](crate::Store::ended_members) returns the children's final states
    /// and outputs for as long as the workflow is kept. Children keep running after the timeout,
    /// and after the workflow finishes, unless you call
    /// [`Store::cancel_members`](crate::Store::cancel_members).
    ///
    /// # Errors
    ///
    /// Same as for [`Attempt::step_tx`] and [`JobBuilder::send`]. Also fails if a child has the
    /// same queue and group as the workflow, because it would wait behind its parent.
    ///
    /// # Cancel safety
    ///
    /// Same as for [`Attempt::sleep`]. Either all children are enqueued or none are.
    ///
    /// ```
    /// # use alkstore::{Engine, HOUR, Store, TypedQueue};
    /// # fn example<E: Engine>(store: Store<E>, albums: TypedQueue<E, Vec<u64>>, photos: TypedQueue<E, u64>) {
    /// let worker = store.worker("albums", ()).handle(albums.slots(8), async move |mut run, album| {
    ///     let resized = run.join("resize", photos.each(&album), HOUR).await?;
    ///     println!("{} of {} photos are done", resized.done, resized.members);
    ///     Ok(())
    /// });
    /// # }
    /// ```
    pub async fn join<E: Engine, T: Serialize + Sync>(
        &mut self,
        name: &str,
        children: JobBuilder<'_, E, T, Vec<i64>>,
        timeout: Duration,
    ) -> Result<FanIn, Failure> {
        let steps = &self.steps;
        let join = async {
            let workflow = steps.workflow::<E>(name)?;
            let counts = match workflow.find(name, StepKind::Join).await? {
                Lookup::Completed(counts) => counts,
                Lookup::Open(running) => Some(workflow.join(running, children, timeout).await?),
            };
            Ok(decode(name, counts.as_deref())?)
        };
        steps.unless_halted(join).await
    }
}

async fn wait(
    steps: &Steps,
    name: &str,
    kind: StepKind,
    timeout: Duration,
) -> Result<Option<Vec<u8>>, StepError> {
    let runner = steps.runner(name)?;
    match runner.find(name, kind).await? {
        Lookup::Completed(value) => Ok(value),
        Lookup::Open(running) => runner.save(running, None, Some(timeout)).await,
    }
}
