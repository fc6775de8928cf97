//! Policies: rules that hold for every job of a queue, over all processes.

pub(crate) mod wait;

use crate::engine::policy::Policy;
use crate::engine::{Engine, HeldGroup};
use crate::error::{Error, Result};
use crate::queue::Queue;

impl<E: Engine> Queue<E> {
    /// Stores the queue's policy in place of the last one, and wakes its workers. [`Policy::default`] removes it.
    ///
    /// No change strands a job. Claims that are over a new limit run to their end, and jobs that have been claimed
    /// before stay open. The queue of a [consumer by key](crate::TypedStream::by_key) keeps its group limit
    /// of 1 and `hold_on_dead`.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] for a number below 1, a burst without a rate, or `hold_on_dead` without a group
    /// limit; [`Error::Database`], also if the engine lacks policies or one of the rules.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has stored the policy or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Policy, Queue, Result};
    /// # async fn example<E: Engine>(sync: Queue<E>) -> Result<()> {
    /// sync.set_policy(Policy::default().limit(20)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn set_policy(&self, policy: Policy) -> Result<()> {
        policy.check()?;
        if policy.group_rate.is_some() && !self.live()?.has_group_rates() {
            let lack = "the engine lacks rates of groups, see `Queues::has_group_rates`";
            return Err(Error::database("setting a policy failed", lack));
        }
        self.live()?.set_policy(self.shared_name(), policy).await
    }

    /// Returns the stored policy, which is empty if none was set.
    ///
    /// # Errors
    ///
    /// [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(sync: Queue<E>) -> Result<()> {
    /// sync.set_policy(sync.policy().await?.limit(5)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn policy(&self) -> Result<Policy> {
        self.live()?.read_policy(self.shared_name()).await
    }

    /// Returns up to `limit` groups that a dead job holds up, by name. See [`Policy::hold_on_dead()`].
    ///
    /// # Errors
    ///
    /// [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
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
        self.live()?.held_groups(self.shared_name(), limit).await
    }
}
