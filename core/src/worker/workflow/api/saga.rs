//! The methods of [`Attempt`] that make a workflow a saga.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::engine::{Engine, only};
use crate::error::{Error, refused};
use crate::headers::COMPENSATES;
use crate::queue::builder::JobBuilder;
use crate::queue::request::Sent;
use crate::saga::compensation::Compensation;
use crate::store::StoreId;
use crate::worker::workflow::{Call, Lookup, decode, encode, failure, replayed};
use crate::worker::{Attempt, Failure};

/// # Sagas
impl<S> Attempt<S> {
    /// Stores `job`, which is enqueued only if the workflow is *rolled back*. Call this **before** the
    /// step whose effect the job undoes.
    ///
    /// From now on the workflow *owes*, until its [point of no return](Attempt::point_of_no_return)
    /// succeeds. It can't complete or continue before that. It is rolled back if it fails
    /// [permanently](Failure::permanent), gets a [cancellation request](crate::Workflow::request_cancel)
    /// or is deleted. A workflow that runs out of attempts or expires still owes, and carries on if you
    /// requeue it.
    ///
    /// A rollback drops the handler and cancels the workflow's children. Once those have finished, the
    /// compensations run one after another, last to first. They are ordinary jobs with their own
    /// retries, and a dead one doesn't hold up the next.
    ///
    /// The effect may never have happened, and the job must then do nothing. Identify the effect by its
    /// [`step_key`](Attempt::step_key), not by the workflow's unique key, which may belong to a new workflow
    /// by then. Step keys only repeat if the database loses commits, as in a restore.
    ///
    /// If a webhook reports the effect, such as a payment, it may have happened before the workflow
    /// starts. In that case, begin the handler with this call.
    ///
    /// To skip an enqueued compensation, [request the cancellation](crate::Workflow::request_cancel) of its job.
    ///
    /// This is a step, so `name` must be distinct, and replays don't store the job again. If a
    /// cancellation request rolls the workflow back at this call, `job` runs too.
    ///
    /// Pass the same payload on every replay, or the worker [refuses](Attempt::is_new) the
    /// handler. Use a `BTreeSet` instead of a `HashSet`, and take a time or UUID from a step. If the payload has
    /// changed but the stored job is still right, skip this call when [`will_replay`](Attempt::will_replay) finds it.
    ///
    /// To add this call while workflows are running, guard it with [`is_new`](Attempt::is_new).
    ///
    /// # Errors
    ///
    /// Same as for [`Attempt::step`] and [`JobBuilder::send`]. Also fails, and stores nothing, if:
    ///
    /// - the builder has a delay, an expiry, a group or a unique key, or doesn't have exactly one job;
    /// - its queue wasn't created from the worker's [`Store`](crate::Store) or a clone of it;
    /// - the job's JSON reaches 1 MiB;
    /// - the call comes after the point of no return;
    /// - the engine doesn't support workflows.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the step counts as failed, although the job may have been stored.
    ///
    /// ```
    /// # use alkstore::{DAY, Engine, Store, TypedQueue};
    /// # async fn charge(order: u64, key: &str) -> std::io::Result<()> { Ok(()) }
    /// # async fn ship(order: u64, key: &str) -> std::io::Result<()> { Ok(()) }
    /// # fn example<E: Engine>(store: Store<E>, orders: TypedQueue<E, u64>, refunds: TypedQueue<E, String>) {
    /// let worker = store.worker("shop", ()).handle(orders.slots(8), async move |mut run, order| {
    ///     let key = run.step_key("charge");
    ///     run.add_compensation("refund", refunds.job(&key)).await?;
    ///     run.step("charge", async || Ok(charge(order, &key).await?)).await?;
    ///     run.sleep("until the release", 14 * DAY).await?;
    ///     run.point_of_no_return("ship", async || Ok(ship(order, &run.step_key("ship")).await?)).await
    /// });
    /// # }
    /// ```
    #[doc(alias = "saga")]
    pub async fn add_compensation(
        &self,
        name: &str,
        mut job: JobBuilder<'_, impl Engine, impl Serialize + Sync, impl Sent>,
    ) -> Result<(), Failure> {
        job.options.headers.inherit(&self.job.headers);
        let step = async {
            let runner = self.steps.runner(name)?;
            let checked = compensation(job, runner.store_id(), self.job.run_or_own_id());
            let mut compensation = checked.map_err(|error| failure(name, &error))?;
            compensation.is_inserted = runner.replay().is_inserted(name);
            let value = encode(name, &compensation)?;
            match runner.find(name, Call::Compensation).await? {
                Lookup::Completed(stored) => {
                    runner.replay_compensation(name, &stored.unwrap_or_default(), &compensation)
                }
                Lookup::Failed(failure) => Err(failure.into()),
                Lookup::Open(running) => runner.add_compensation(running, &value).await,
            }
        };
        self.steps.unless_halted(name, step).await
    }

    /// Runs the one step of a saga that can't be undone. Once it succeeds, the workflow no longer owes
    /// its [compensations](Attempt::add_compensation). If no step is irreversible, end with an empty body.
    ///
    /// If a cancellation request is pending, the workflow is rolled back instead, and `body` doesn't run.
    /// Once this step has begun, requests are ignored until the next [continuation](Attempt::continue_with).
    ///
    /// A [permanent](Failure::permanent) error from `body` rolls the workflow back, so **only return one
    /// if no attempt has taken effect**. After any other error, the workflow is
    /// [in doubt](crate::SagaState::InDoubt), and is retried as usual. No other failure rolls it back then.
    ///
    /// In other respects, this works like [`Attempt::step`].
    ///
    /// # Errors
    ///
    /// Same as for [`Attempt::step`]. Also fails if the workflow already has a point of no return with
    /// another name, or the engine doesn't support workflows.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the step counts as failed, and its name can't be reused in this attempt.
    ///
    /// See [`Attempt::add_compensation`] for an example.
    #[doc(alias = "pivot")]
    pub async fn point_of_no_return<T, F>(&self, name: &str, body: F) -> Result<T, Failure>
    where
        T: Serialize + DeserializeOwned,
        F: AsyncFnOnce() -> Result<T, Failure>,
    {
        let step = async {
            let runner = self.steps.runner(name)?;
            let mut running = match runner.find(name, Call::Pivot).await? {
                Lookup::Completed(value) => return replayed(&*runner, name, value),
                Lookup::Failed(failure) => return Err(failure.into()),
                Lookup::Open(running) => running,
            };
            runner.begin_pivot(&mut running).await?;
            // Encode at once, so that a value that isn't `Send` is never held across an `await`.
            let value = match runner
                .replay()
                .body(|| body())
                .await?
                .map(|value| encode(name, &value))
            {
                Ok(encoded) => encoded?,
                Err(failure) => return Err(runner.fail_pivot(running, failure)),
            };
            runner.finish_pivot(running, &value).await?;
            Ok(decode(name, Some(&value))?)
        };
        self.steps.unless_halted(name, step).await
    }
}

fn compensation(
    job: JobBuilder<'_, impl Engine, impl Serialize + Sync, impl Sent>,
    worker_store: StoreId,
    run_id: i64,
) -> Result<Compensation, Error> {
    if let Some(option) = job.options.unfit_for_compensation() {
        let reason =
            "a compensation must run whenever its workflow is rolled back, so remove this option";
        return Err(refused(option, format_args!("set"), reason));
    }
    if job.payloads.len() != 1 {
        let reason = "a compensation is one job; call `add_compensation` for each";
        return Err(refused("payloads", job.payloads.len(), reason));
    }
    let store = job.queue.store();
    // Another store may be another database, whose workers would never see the job.
    if store.id() != worker_store {
        let reason = "it belongs to another store, but a rollback enqueues in the worker's database; \
            create the queue from the worker's store or a clone of it";
        return Err(refused("queue", job.queue.name(), reason));
    }
    let mut job = job.header(COMPENSATES, run_id.to_string());
    let prepared = job.prepare(store, None)?;
    let job = only(prepared.jobs())?;
    Ok(Compensation::new(&job))
}
