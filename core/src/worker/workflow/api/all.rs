//! The methods of [`Attempt`] that run steps concurrently.

use std::pin::Pin;

use futures::TryFutureExt as _;
use tokio::sync::oneshot;

use crate::error::refused;
use crate::worker::workflow::replay::MAX_STEPS;
use crate::worker::workflow::{Branch, Steps};
use crate::worker::{Attempt, Failure};

/// Boxed, so that the handler's own future doesn't name the branches' closures. The compiler often
/// fails to prove that those are `Send` for every lifetime.
type Joined<'a, T> = Pin<Box<dyn Future<Output = Result<T, Failure>> + Send + 'a>>;

/// # Concurrent branches
impl<S> Attempt<S> {
    /// Runs a tuple of 2 to 12 futures concurrently, and returns their values in order.
    ///
    /// Each future is a *branch*, which calls [`step`](Attempt::step), [`try_step`](Attempt::try_step) and
    /// [`step_tx`](Attempt::step_tx) one after another. Branches share the handler's task, slot and run limit. Their
    /// steps are stored like any others. But a workflow may have stored a later branch's step and not an earlier one's,
    /// and is then [refused](Attempt::is_new) if a deploy moves those steps out of `all`.
    ///
    /// **A failure stops only its own branch.** If that branch's `try_step` has a try left, the branch is dropped,
    /// and the workflow is suspended once the others have ended. At a shutdown or a rollback, no further step starts,
    /// but the running ones finish. Each failed try starts the run limit afresh.
    ///
    /// **Branches must be independent.** Don't connect them with a channel or a notification. Since
    /// a branch is dropped between tries, its sibling would store a partial result or wait forever.
    /// Pass values on after `all` instead. They can share a mutex, but the body of a `step_tx` must
    /// not wait for one: it keeps the other branches from saving their steps.
    ///
    /// # Errors
    ///
    /// If a `step` or `step_tx` fails, or any step is dropped, `all` fails even if the branch
    /// ignored that. No further step can start in this attempt, so pass the error on. It is the
    /// first [permanent](Failure::permanent) one, if there is any.
    ///
    /// Otherwise it returns the error of the first branch in the tuple that has one. Every replay gets that error, so
    /// you can clean up in further steps.
    ///
    /// A branch can't wait, repeat another's step name, use `step_sql` or a
    /// [cancellable](crate::worker::StepRetry::cancellable) step, add a compensation, run the point
    /// of no return or call `all`. Such a call counts as a failed step.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, its running steps are dropped too, and no further step can start in this attempt.
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Failure};
    /// # async fn credit_score(loan: u64) -> Result<u32, Failure> { Ok(700) }
    /// # async fn is_fraud(loan: u64) -> Result<bool, Failure> { Ok(false) }
    /// async fn review(run: Attempt<()>, loan: u64) -> Result<(), Failure> {
    ///     let (score, is_fraud) = run.all((
    ///         run.step("credit", async || credit_score(loan).await),
    ///         run.step("fraud", async || is_fraud(loan).await),
    ///     )).await?;
    ///     Ok(run.output(&(score > 600 && !is_fraud))?)
    /// }
    /// ```
    #[doc(alias = "try_join", alias = "parallel")]
    #[must_use = "the branches only run if you await this"]
    pub fn all<'a, B: Branches<'a>>(&'a self, branches: B) -> Joined<'a, B::Values> {
        branches.join(sealed::Joiner {
            steps: &self.steps,
            limit: usize::MAX,
            branches: Vec::new(),
        })
    }

    /// Like [`Attempt::all`], for a list of branches. They start in order, and at most `limit` run at a time.
    ///
    /// Sort the list, and name each step by its item's id. An index may belong to another item on replay.
    ///
    /// A branch whose step returned [`Failure::retry_after`] keeps its place, so choose a limit within the provider's
    /// quota. No further branch starts once a plain step has failed permanently in a saga that will roll back. Any
    /// other failure makes room for the next branch. If one provider gets all the calls, call `all_of` for each of
    /// `items.chunks(limit)`, so that an outage holds up the later chunks instead of using up their tries.
    ///
    /// # Errors
    ///
    /// Same as for [`Attempt::all`]. Also fails, before any branch starts, if `limit` is 0 or there are
    /// more than 10,000 branches.
    ///
    /// # Cancel safety
    ///
    /// Same as for [`Attempt::all`].
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Failure};
    /// # use std::collections::BTreeSet;
    /// # async fn get(host: &str) -> Result<String, Failure> { Ok(String::new()) }
    /// async fn crawl(run: Attempt<()>, hosts: BTreeSet<String>) -> Result<(), Failure> {
    ///     let pages = run.all_of(8, hosts.iter().map(async |host| {
    ///         run.step(&format!("get {host}"), async || get(host).await).await
    ///     })).await?;
    ///     Ok(run.output(&pages.len())?)
    /// }
    /// ```
    #[doc(alias = "try_join_all", alias = "buffered")]
    #[must_use = "the branches only run if you await this"]
    pub fn all_of<'a, T: Send + 'a>(
        &'a self,
        limit: usize,
        branches: impl IntoIterator<Item: Future<Output = Result<T, Failure>> + Send + 'a>,
    ) -> Joined<'a, Vec<T>> {
        let mut joiner = sealed::Joiner {
            steps: &self.steps,
            limit,
            branches: Vec::new(),
        };
        let values = Vec::from_iter(branches.into_iter().map(|branch| joiner.add(branch)));
        Box::pin(async move {
            joiner.run().await?;
            values.into_iter().map(take).collect()
        })
    }
}

/// A tuple of 2 to 12 futures that each return a `Result<_, Failure>`. See [`Attempt::all`].
#[diagnostic::on_unimplemented(
    message = "`all` takes a tuple of 2 to 12 futures that each return a `Result<_, Failure>`",
    note = "for a list of futures, use `all_of`"
)]
pub trait Branches<'a> {
    /// The tuple of their values.
    type Values;

    #[doc(hidden)]
    fn join(self, joiner: sealed::Joiner<'a>) -> Joined<'a, Self::Values>;
}

macro_rules! tuple {
    ($($future:ident $value:ident $position:tt),*) => {
        impl<'a, $($future, $value: Send + 'a),*> Branches<'a> for ($($future,)*)
        where
            $($future: Future<Output = Result<$value, Failure>> + Send + 'a),*
        {
            type Values = ($($value,)*);

            fn join(self, mut joiner: sealed::Joiner<'a>) -> Joined<'a, Self::Values> {
                let values = ($(joiner.add(self.$position),)*);
                Box::pin(async move {
                    joiner.run().await?;
                    Ok(($(take(values.$position)?,)*))
                })
            }
        }
    };
}

tuple!(F0 T0 0, F1 T1 1);
tuple!(F0 T0 0, F1 T1 1, F2 T2 2);
tuple!(F0 T0 0, F1 T1 1, F2 T2 2, F3 T3 3);
tuple!(F0 T0 0, F1 T1 1, F2 T2 2, F3 T3 3, F4 T4 4);
tuple!(F0 T0 0, F1 T1 1, F2 T2 2, F3 T3 3, F4 T4 4, F5 T5 5);
tuple!(F0 T0 0, F1 T1 1, F2 T2 2, F3 T3 3, F4 T4 4, F5 T5 5, F6 T6 6);
tuple!(F0 T0 0, F1 T1 1, F2 T2 2, F3 T3 3, F4 T4 4, F5 T5 5, F6 T6 6, F7 T7 7);
tuple!(F0 T0 0, F1 T1 1, F2 T2 2, F3 T3 3, F4 T4 4, F5 T5 5, F6 T6 6, F7 T7 7, F8 T8 8);
tuple!(F0 T0 0, F1 T1 1, F2 T2 2, F3 T3 3, F4 T4 4, F5 T5 5, F6 T6 6, F7 T7 7, F8 T8 8, F9 T9 9);
tuple!(F0 T0 0, F1 T1 1, F2 T2 2, F3 T3 3, F4 T4 4, F5 T5 5, F6 T6 6, F7 T7 7, F8 T8 8, F9 T9 9, F10 T10 10);
tuple!(F0 T0 0, F1 T1 1, F2 T2 2, F3 T3 3, F4 T4 4, F5 T5 5, F6 T6 6, F7 T7 7, F8 T8 8, F9 T9 9, F10 T10 10, F11 T11 11);

mod sealed {
    use super::{Branch, Steps};

    /// Collects branches of different types. Other crates can't name it, so they can't implement `Branches`.
    pub struct Joiner<'a> {
        pub(super) steps: &'a Steps,
        pub(super) limit: usize,
        pub(super) branches: Vec<Branch<'a>>,
    }
}

impl<'a> sealed::Joiner<'a> {
    fn add<T: Send + 'a>(
        &mut self,
        branch: impl Future<Output = Result<T, Failure>> + Send + 'a,
    ) -> oneshot::Receiver<T> {
        let (sender, value) = oneshot::channel();
        // A combinator, because an `async` block would hold the large future twice.
        let branch = branch.map_ok(|value| drop(sender.send(value)));
        self.branches.push(Box::pin(branch));
        value
    }

    async fn run(self) -> Result<(), Failure> {
        const NAME: &str = "all";
        let Self {
            steps,
            limit,
            branches,
        } = self;
        if limit == 0 {
            return Err(refused(
                "limit",
                0,
                "`all_of` must run at least one branch at a time",
            )
            .into());
        }
        if i64::try_from(branches.len()).is_ok_and(|branches| branches > MAX_STEPS) {
            let reason = "a run has at most 10,000 steps; send child jobs, or use `continue_with`";
            return Err(refused("branches", branches.len(), reason).into());
        }
        let all = async { steps.runner(NAME)?.all(limit, branches).await };
        steps.unless_halted(NAME, all).await
    }
}

fn take<T>(mut value: oneshot::Receiver<T>) -> Result<T, Failure> {
    Ok(value
        .try_recv()
        .map_err(|_| "a branch of `all` has no value")?)
}
