//! Policies: rules that apply to a whole queue, across all processes.

pub(crate) mod wait;

use crate::engine::policy::Policy;
use crate::engine::workflow::LACKS_RUNS;
use crate::engine::{Engine, HeldGroup};
use crate::error::{Error, Result};
use crate::queue::Queue;

/// # Policies
impl<E: Engine> Queue<E> {
    /// Replaces the queue's policy and wakes its workers. Pass [`Policy::default`] to remove the
    /// policy.
    ///
    /// Changing the policy never leaves a job stuck. If you lower a limit, running jobs are allowed
    /// to finish, and grouped jobs that have been claimed before stay admitted to their group.
    ///
    /// The queue behind a [`by_key` consumer](crate::TypedStream::by_key) always keeps
    /// `hold_on_dead` and a group limit of 1.
    ///
    /// Changing the rules for groups scans all of the queue's grouped jobs once.
    ///
    /// # Limits and rates
    ///
    /// - Above ten jobs per second, a rate's spacing is approximate, and throughput can be slightly below
    ///   the limit. Use the period that you need enforced: `rate(6000, MINUTE)` may start slightly more than
    ///   100 jobs in one second, while `rate(100, SECOND)` won't.
    /// - A running job that is cancelled or expires stops counting towards `limit` and `group_limit`, even
    ///   if its handler is still running. Use `handle_tx` to keep that handler's late writes from committing.
    ///
    /// # Groups
    ///
    /// - `group_limit` doesn't apply to jobs without a group.
    /// - To give one tenant a higher limit, spread its jobs over several groups.
    /// - To hold back a whole tenant while a provider throttles it, leave out `free_group_on_retry`, and
    ///   return `Failure::retry_after` or a snooze. The throttled jobs then fill the group.
    /// - With `free_group_on_wait` and `resume_priority`, workflows that resume often enough to fill the
    ///   group keep its new jobs waiting.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`] if a number is less than 1, a burst is set without a rate, an option for groups is
    ///   set without a group limit, or `free_group_on_retry` is set with `hold_on_dead` or `resume_priority`.
    /// - [`Error::Database`] if the database call fails, or the engine doesn't support policies or
    ///   one of the rules.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the policy may or may not have been stored.
    ///
    /// ```
    /// # use alkstore::{Engine, Policy, Queue, Result};
    /// # async fn example<E: Engine>(sync: Queue<E>) -> Result<()> {
    /// sync.set_policy(Policy::default().limit(20)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn set_policy(&self, policy: Policy) -> Result<()> {
        policy.check()?;
        if policy.needs_workflows() && !self.engine_if_open()?.has_runs() {
            return Err(Error::unsupported("setting a policy failed", LACKS_RUNS));
        }
        if policy.group_rate.is_some() && !self.engine_if_open()?.has_group_rates() {
            let lack = "the engine lacks per-group rate limits, see `Policies::has_group_rates`";
            return Err(Error::unsupported("setting a policy failed", lack));
        }
        self.engine_if_open()?
            .set_policy(self.shared_name(), policy)
            .await
    }

    /// Returns the stored policy, which is empty if none was set.
    ///
    /// # Errors
    ///
    /// [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(sync: Queue<E>) -> Result<()> {
    /// sync.set_policy(sync.policy().await?.limit(5)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn policy(&self) -> Result<Policy> {
        self.engine_if_open()?.read_policy(self.shared_name()).await
    }

    /// Lists up to `limit` groups that are blocked by a dead job, ordered by name. See
    /// [`Policy::hold_on_dead()`].
    ///
    /// # Errors
    ///
    /// [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(sync: Queue<E>) -> Result<()> {
    /// for held in sync.held_groups(100).await? {
    ///     println!("{} jobs of {} wait for job {}", held.waiting, held.group, held.dead_job);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn held_groups(&self, limit: usize) -> Result<Vec<HeldGroup>> {
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        self.engine_if_open()?
            .held_groups(self.shared_name(), limit)
            .await
    }
}
