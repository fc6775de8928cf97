//! The methods of [`Attempt`] that suspend a workflow.

use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::engine::{Engine, FanIn};
use crate::queue::builder::JobBuilder;
use crate::queue::request::Sent;
use crate::queue::workflow::SignalName;
use crate::times::second_from;
use crate::worker::workflow::{
    Call, CallError, JoinValue, Lookup, Runner as _, StepError, Steps, decode,
};
use crate::worker::{Attempt, Failure};

/// # Waiting for time, signals and other jobs
impl<S> Attempt<S> {
    /// Suspends the workflow until `time` has passed since the first call with this name.
    ///
    /// The sleep can last up to a second longer, or up to two on Postgres if `time` isn't a whole
    /// number of seconds. It occupies no slot and uses no attempt: the worker drops the handler and
    /// replays it after the deadline, when this call returns.
    ///
    /// A suspended workflow can still expire. Resuming obeys queue pauses and counts towards rate limits.
    ///
    /// # Errors
    ///
    /// Same as for [`Attempt::step`]. Like every wait, it can also be
    /// [cancelled](Failure::is_cancelled).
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
            .unless_halted(name, wait(steps, name, Call::Sleep, WaitEnd::After(time)))
            .await?;
        Ok(())
    }

    /// Like [`Attempt::sleep`], but until a point in time on the database's clock. Returns at once
    /// if that time has passed.
    ///
    /// # Errors
    ///
    /// Same as for [`Attempt::sleep`].
    ///
    /// # Cancel safety
    ///
    /// Same as for [`Attempt::sleep`].
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Failure};
    /// async fn remind(mut run: Attempt<()>, departure: std::time::SystemTime) -> Result<(), Failure> {
    ///     run.sleep_until("day before", departure - alkstore::DAY).await
    /// }
    /// ```
    pub async fn sleep_until(&mut self, name: &str, time: SystemTime) -> Result<(), Failure> {
        let steps = &self.steps;
        let sleep = wait(steps, name, Call::Sleep, WaitEnd::At(time));
        steps.unless_halted(name, sleep).await.map(drop)
    }

    /// Waits for a signal from [`Workflow::signal`](crate::Workflow::signal), or returns `None`
    /// after `timeout`. This is the typed form of [`Attempt::signal`].
    ///
    /// # Errors
    ///
    /// Same as for [`Attempt::signal`].
    ///
    /// # Cancel safety
    ///
    /// Same as for [`Attempt::signal`].
    ///
    /// ```
    /// # use alkstore::{DAY, SignalName};
    /// # use alkstore::worker::{Attempt, Failure};
    /// const PAID: SignalName<u64> = SignalName::new("paid");
    ///
    /// async fn checkout(mut run: Attempt<()>, order: u64) -> Result<(), Failure> {
    ///     let cents = run.receive(PAID, DAY).await?.unwrap_or(0);
    ///     Ok(())
    /// }
    /// ```
    pub async fn receive<T: DeserializeOwned>(
        &mut self,
        name: SignalName<T>,
        timeout: Duration,
    ) -> Result<Option<T>, Failure> {
        self.signal(name.name(), timeout).await
    }

    /// Like [`Attempt::receive`], but times out at a point in time on the database's clock, so that several
    /// waits can share one deadline. Compute it in a step, from [`Store::now`](crate::Store::now).
    ///
    /// If the workflow runs late, it still receives the signals that were sent after the deadline.
    /// To exclude those, put the sender's time in the signal, and stop at the first late one.
    ///
    /// # Errors
    ///
    /// Same as for [`Attempt::signal`].
    ///
    /// # Cancel safety
    ///
    /// Same as for [`Attempt::signal`].
    ///
    /// ```
    /// # use alkstore::SignalName;
    /// # use alkstore::worker::{Attempt, Failure};
    /// # use std::time::SystemTime;
    /// const COMMENT: SignalName<(SystemTime, String)> = SignalName::new("comment");
    ///
    /// async fn digest(mut run: Attempt<()>, due_at: SystemTime) -> Result<(), Failure> {
    ///     let mut comments = Vec::new();
    ///     while let Some((sent_at, comment)) = run.receive_until(COMMENT, due_at).await? && sent_at <= due_at {
    ///         comments.push(comment);
    ///     }
    ///     Ok(run.output(&comments)?)
    /// }
    /// ```
    pub async fn receive_until<T: DeserializeOwned>(
        &mut self,
        name: SignalName<T>,
        deadline: SystemTime,
    ) -> Result<Option<T>, Failure> {
        signal(&self.steps, name.name(), WaitEnd::At(deadline)).await
    }

    /// Like [`Attempt::receive`], which most handlers should use, but takes the name as a string. To
    /// *send* a signal, use [`Workflow::signal`](crate::Workflow::signal).
    ///
    /// Waits for a [signal](crate::Workflow::signal_untyped) with this name, or returns `None`
    /// after `timeout`.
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
    /// Same as for [`Attempt::sleep`]. A signal that doesn't decode as `T` is still consumed, so the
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
        signal(&self.steps, name, WaitEnd::After(timeout)).await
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
    /// That method takes the fan-in's id, which is in the returned counts and in each child's `member_of`.
    /// If later steps depend on the children's outputs, read them inside a step.
    ///
    /// There is no API for dependency graphs (DAGs). Use one `join` or [`all`](Attempt::all) per stage,
    /// which waits for the whole stage. If an independent branch has to wait, make it a child workflow.
    ///
    /// # Errors
    ///
    /// Same as for [`Attempt::sleep`], [`Attempt::step_tx`] and [`JobBuilder::send`]. Also fails if
    /// a child has the workflow's queue and group, because it would wait behind its parent.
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
        let joined = join(&self.steps, name, children, timeout, JoinValue::Counts);
        decode(
            name,
            self.steps.unless_halted(name, joined).await?.as_deref(),
        )
    }

    /// Runs one child job and returns its [output](Attempt::output), or the reason why it has none.
    ///
    /// This is a [`join`](Attempt::join) with one child, so every replay gets the same result. If
    /// the child sets no output, use `()` or an `Option` for `O`.
    ///
    /// # Errors
    ///
    /// The outer error covers the same cases as [`Attempt::join`]. It is also returned if the output
    /// doesn't decode as `O` or reaches 1 MiB.
    ///
    /// # Cancel safety
    ///
    /// Same as for [`Attempt::join`].
    ///
    /// ```
    /// # use alkstore::{Engine, HOUR, Store, TypedQueue};
    /// # use alkstore::worker::Failure;
    /// # fn example<E: Engine>(store: Store<E>, orders: TypedQueue<E, u64>, quotes: TypedQueue<E, u64>) {
    /// let worker = store.worker("orders", ()).handle(orders.slots(8), async move |mut run, order| {
    ///     let quote = run.call::<u64>("quote", quotes.job(&order), HOUR).await?;
    ///     let cents = quote.map_err(Failure::permanent)?;
    ///     Ok(())
    /// });
    /// # }
    /// ```
    #[doc(alias = "child_workflow")]
    pub async fn call<O: DeserializeOwned>(
        &mut self,
        name: &str,
        child: JobBuilder<'_, impl Engine, impl Serialize + Sync>,
        timeout: Duration,
    ) -> Result<Result<O, CallError>, Failure> {
        let joined = join(&self.steps, name, child, timeout, JoinValue::Output);
        decode(
            name,
            self.steps.unless_halted(name, joined).await?.as_deref(),
        )
    }
}

async fn join<E: Engine, T: Serialize + Sync, R: Sent>(
    steps: &Steps,
    name: &str,
    children: JobBuilder<'_, E, T, R>,
    timeout: Duration,
    value: JoinValue,
) -> Result<Option<Vec<u8>>, StepError> {
    let workflow = steps.workflow::<E>(name)?;
    match workflow.find(name, Call::Join).await? {
        Lookup::Completed(value) => Ok(value),
        Lookup::Failed(failure) => Err(failure.into()),
        Lookup::Open(running) => workflow
            .join(running, children, timeout, value)
            .await
            .map(Some),
    }
}

/// When a sleep ends, or a wait for a signal times out.
#[derive(Clone, Copy)]
enum WaitEnd {
    After(Duration),
    At(SystemTime),
}

async fn signal<T: DeserializeOwned>(
    steps: &Steps,
    name: &str,
    end: WaitEnd,
) -> Result<Option<T>, Failure> {
    let signal = async {
        match wait(steps, name, Call::Signal, end).await? {
            None => Ok(None),
            value => Ok(Some(decode(name, value.as_deref())?)),
        }
    };
    steps.unless_halted(name, signal).await
}

async fn wait(
    steps: &Steps,
    name: &str,
    call: Call,
    end: WaitEnd,
) -> Result<Option<Vec<u8>>, StepError> {
    let runner = steps.runner(name)?;
    let running = match runner.find(name, call).await? {
        Lookup::Completed(value) => return Ok(value),
        Lookup::Failed(failure) => return Err(failure.into()),
        Lookup::Open(running) => running,
    };
    match end {
        WaitEnd::After(time) => runner.save(running, None, Some(time)).await,
        WaitEnd::At(time) => runner.wait_until(running, second_from(time)).await,
    }
}
