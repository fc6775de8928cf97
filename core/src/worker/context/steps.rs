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
use crate::worker::steps::{Found, Runner as _, Steps, Stop, decode, encode, in_step};

impl<S> Attempt<S> {
    /// Runs `body` **at least once**, and remembers its value: in later attempts the call returns that at once. Give other
    /// systems the [key](Attempt::step_key), because the process may die before the value is stored.
    ///
    /// The job is then a *run*, whose handler starts from the top after each failure, crash and wait. So do in steps all that has
    /// an effect, or may differ the next time. Steps go by name: a new one runs, and one that is no longer called is ignored. Each
    /// step that ends gives the job all its attempts again.
    ///
    /// The value is decoded from its JSON, also the first time. That must be below 1 MiB. A run has up to 10,000 steps and waits,
    /// and begins none once their values have 16 MiB. Only the handlers of [`Worker::handle`](crate::worker::Worker::handle) for single jobs
    /// have steps.
    ///
    /// # Errors
    ///
    /// The failure of `body`, which is not stored. The step may be called again, and no other begins in this attempt until it has ended:
    /// after a restart it would run again, and the handler take another way. So return a refusal as a value.
    ///
    /// A failure if the name is invalid or has ended in this attempt, another step is running, a limit is reached, or the value is
    /// not a `T`. Each failure has the step's name.
    ///
    /// If the database fails, the claim is lost or the attempt is [cancelled](Attempt::cancel), the call does not return: the worker
    /// drops the handler, and the job runs again.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has stored the value or has not, and counts as failed. If `body` had ended, the name is used for this attempt.
    /// Put a timeout inside the body.
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Failure};
    /// # async fn pay(cents: u64, key: &str) -> std::io::Result<String> { Ok(String::new()) }
    /// async fn checkout(run: Attempt<()>, cents: u64) -> Result<(), Failure> {
    ///     let charge = run.step("charge", async || Ok(pay(cents, &run.step_key("charge")).await?)).await?;
    ///     Ok(())
    /// }
    /// ```
    pub async fn step<T, F>(&self, name: &str, body: F) -> Result<T, Failure>
    where
        T: Serialize + DeserializeOwned,
        F: AsyncFnOnce() -> Result<T, Failure>,
    {
        let step = async {
            let runner = self.steps.runner(name)?;
            let running = match runner.find(name, StepKind::Step).await? {
                Found::Ended(value) => return Ok(decode(name, value.as_deref())?),
                Found::Open(running) => running,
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

    /// Runs `body` in a transaction, whose writes happen **exactly once**: they commit with the step, and only while the claim holds.
    /// The body itself may run again. Otherwise it is a [step](Attempt::step). The transaction takes turns with those of
    /// [`Worker::handle_tx`](crate::worker::Worker::handle_tx).
    ///
    /// An `Attempt` does not name its engine. Where `body` does not tell it, write `|tx: &mut Tx<Sqlite>|`.
    ///
    /// # Errors
    ///
    /// As for [`Attempt::step`], after a rollback. A failure if `E` is not the engine of the worker's store.
    ///
    /// If the commit fails, its outcome may be unknown. The call then does not return, and the next attempt finds the step or runs it.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has committed the effects and the step, or neither.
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
                Found::Ended(value) => return Ok(decode(name, value.as_deref())?),
                Found::Open(running) => running,
            };
            let (mut tx, _turn) = workflow.begin_step(name).await?;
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

    /// Returns the number of attempts that follow if this one fails now. It counts the steps that have ended, whereas
    /// [`Job::attempts`](crate::Job::attempts) is the number at the claim.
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

    /// Returns a key for another system's idempotency. It is the same in each attempt of a run, also after a requeue or a copy, and
    /// differs between steps. It has the id of the run and a hash of its queue, its payload and `name`: up to 36 letters, digits and hyphens.
    ///
    /// ```
    /// let run = alkstore::testing::attempt(());
    /// assert_ne!(run.step_key("charge"), run.step_key("refund"));
    /// ```
    #[must_use]
    pub fn step_key(&self, name: &str) -> String {
        let parts = [self.queue.as_bytes(), name.as_bytes(), &self.payload];
        let run_id = self.job.run_or_own_id();
        format!("{run_id}-{:016x}", stable_hash(parts.join(&0)))
    }

    /// Waits for `time` from the first call with this name, and up to a second more. The job holds no slot and uses no attempt
    /// meanwhile: the call stays pending, the worker drops the handler, and a later attempt passes the call.
    ///
    /// # Errors
    ///
    /// As for [`Attempt::step`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have stored its deadline, and may have suspended the job. It is no branch for `select!`.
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

    /// Returns the oldest [signal](crate::Queue::signal) of this name, which no other call gets. Without one it waits as
    /// [`Attempt::sleep`] does, and returns `None` after `timeout`. Later attempts get the same result. A loop may wait for
    /// the same name again.
    ///
    /// A signal that is stored when the handler looks wins, even after the timeout.
    ///
    /// # Errors
    ///
    /// As for [`Attempt::step`]. A signal that is not a `T` is consumed all the same, and fails this call in each attempt.
    ///
    /// # Cancel safety
    ///
    /// As for [`Attempt::sleep`]. It may have consumed a signal, which this call returns in later attempts.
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

    /// Enqueues jobs once, as the members of a [fan-in](JobBuilder::then), and waits as [`Attempt::sleep`] does until all have
    /// ended or `timeout` has passed. Returns the counts of that moment, also in later attempts.
    ///
    /// [`Store::ended_members`](crate::Store::ended_members) has the ends and outputs for as long as the run is kept. The jobs go on after the
    /// timeout and after the end of the run, unless [`Store::cancel_members`](crate::Store::cancel_members) cancels them.
    ///
    /// # Errors
    ///
    /// As for [`Attempt::step_tx`] and [`JobBuilder::send`], also for a job in the run's own queue and group.
    ///
    /// # Cancel safety
    ///
    /// As for [`Attempt::sleep`]. It has enqueued all jobs or none.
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
                Found::Ended(counts) => counts,
                Found::Open(running) => Some(workflow.join(running, children, timeout).await?),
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
) -> Result<Option<Vec<u8>>, Stop> {
    let runner = steps.runner(name)?;
    match runner.find(name, kind).await? {
        Found::Ended(value) => Ok(value),
        Found::Open(running) => runner.save(running, None, Some(timeout)).await,
    }
}
