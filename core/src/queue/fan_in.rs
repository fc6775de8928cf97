//! Reading and cancelling fan-ins.
//!
//! A fan-in runs a *follow-up* job once all of its *member* jobs have finished. The engines detect
//! completion; see `docs/decisions/fan-ins.md`.

pub(crate) mod send;

use crate::engine::{EndedMember, Engine, FanIn, RunFilter, Scope, Topic};
use crate::error::Result;
use crate::outlined::outlined;
use crate::store::Store;
use crate::store::cancels::Cancel;
use crate::tx::{HasConnection, Tx};

/// Maximum number of entries in a page.
const MAX_PAGE: u16 = 1000;

fn page(limit: usize) -> i64 {
    u16::try_from(limit)
        .map_or(MAX_PAGE, |limit| limit.min(MAX_PAGE))
        .into()
}

/// # Inspecting and cancelling fan-ins
impl<E: Engine> Store<E> {
    /// Looks up a [fan-in](crate::JobBuilder::then) and counts its members by outcome.
    ///
    /// `id` identifies either the fan-in or its follow-up job, so the follow-up's handler can pass
    /// `attempt.id`. Returns `None` once the follow-up is done, cancelled or purged and no member
    /// is live.
    ///
    /// Counting reads one row per finished member.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, id: i64) -> Result<()> {
    /// if let Some(import) = store.fan_in(id).await? {
    ///     println!("{} of {} rows", import.ended(), import.members);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn fan_in(&self, id: i64) -> Result<Option<FanIn>> {
        self.engine_if_open()?
            .find_fan_in(Scope::AutoCommit, id)
            .await
    }

    /// Lists up to `limit` fan-ins (at most 1000) with ids greater than `after`. Pass 0 as `after`
    /// for the first page.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let oldest = store.fan_ins(0, 10).await?;
    /// # Ok(()) }
    /// ```
    pub async fn fan_ins(&self, after: i64, limit: usize) -> Result<Vec<FanIn>> {
        self.engine_if_open()?
            .list_fan_ins(after, page(limit))
            .await
    }

    /// Returns a page of a fan-in's finished members, in the order they were sent.
    ///
    /// `id` is the same as for [`Store::fan_in`]. Only members with ids greater than `after` are
    /// returned, so pass 0 for the first page.
    ///
    /// A page holds up to `limit` members (at most 1000), but is cut short after 4 MiB of outputs,
    /// payloads and errors. Keep reading until you get an empty page.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, id: i64) -> Result<()> {
    /// let (mut cents, mut after) = (0, 0);
    /// while let page @ [.., last] = &store.ended_members(id, after, 1000).await?[..] {
    ///     for member in page {
    ///         cents += member.output_as::<u64>()?.unwrap_or(0);
    ///     }
    ///     after = last.id;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn ended_members(
        &self,
        id: i64,
        after: i64,
        limit: usize,
    ) -> Result<Vec<EndedMember>> {
        let engine = self.engine_if_open()?;
        engine
            .list_ended_members(Scope::AutoCommit, id, after, page(limit))
            .await
    }

    /// Atomically cancels a fan-in's follow-up and live members. A dead follow-up is kept.
    ///
    /// Returns `false` if none of these jobs is live, or if [`Store::fan_in`] doesn't find `id`.
    /// Running handlers aren't interrupted immediately, but their acks will fail.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, either all of the jobs are cancelled or none are.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, import: i64) -> Result<()> {
    /// let was_live = store.cancel_fan_in(import).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_fan_in(&self, id: i64) -> Result<bool> {
        let mut tx = self.begin_store_tx().await?;
        let was_live = tx.cancel_fan_in_tx(id).await?;
        tx.commit().await.map(|()| was_live)
    }

    /// Cancels a fan-in's live members so that the follow-up can run now. The follow-up sees those
    /// members as cancelled. Sagas are treated as in [`Queue::cancel`](crate::Queue::cancel), and the
    /// fan-ins that order their compensations are left alone.
    ///
    /// Returns `false` if no member is live, or if [`Store::fan_in`] doesn't find `id`.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, either all of the jobs are cancelled or none are.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, import: i64) -> Result<()> {
    /// let was_cut_short = store.cancel_members(import).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_members(&self, id: i64) -> Result<bool> {
        let mut tx = self.begin_store_tx().await?;
        let was_live = tx.cancel_members_tx(id).await?;
        tx.commit().await.map(|()| was_live)
    }
}

/// # Inspecting and cancelling fan-ins
impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Like [`Store::fan_in`], but reads within this transaction.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Store, TypedQueue};
    /// # fn example<E: Engine>(store: Store<E>, summaries: TypedQueue<E, u64>) {
    /// let worker = store.worker("shop", ()).handle_tx(summaries.slots(1), async |tx, attempt, import| {
    ///     let rows = tx.fan_in_tx(attempt.id).await?.ok_or("the job follows no fan-in")?;
    ///     println!("import {import}: {} of {} rows are done", rows.done, rows.members);
    ///     Ok(())
    /// });
    /// # }
    /// ```
    pub async fn fan_in_tx(&mut self, id: i64) -> Result<Option<FanIn>> {
        self.run(async |engine, scope| engine.find_fan_in(scope, id).await)
            .await
    }

    /// Like [`Store::ended_members`], but reads within this transaction.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, id: i64) -> Result<()> {
    /// let first = tx.ended_members_tx(id, 0, 1000).await?;
    /// # Ok(()) }
    /// ```
    pub async fn ended_members_tx(
        &mut self,
        id: i64,
        after: i64,
        limit: usize,
    ) -> Result<Vec<EndedMember>> {
        self.run(async |engine, scope| {
            engine
                .list_ended_members(scope, id, after, page(limit))
                .await
        })
        .await
    }

    /// Like [`Store::cancel_fan_in`], but as part of this transaction.
    ///
    /// A member's or follow-up's handler can cancel its own fan-in, and the handler's transaction
    /// still commits.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, import: i64) -> Result<()> {
    /// let was_live = tx.cancel_fan_in_tx(import).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_fan_in_tx(&mut self, id: i64) -> Result<bool> {
        let Some(fan_in) = self.cancellable_fan_in(id).await? else {
            return Ok(false);
        };
        let was_live = self.cancel(&fan_in.queue, fan_in.job).await?;
        Ok(self.cancel_live_members(&fan_in).await? || was_live)
    }

    /// Like [`Store::cancel_members`], but as part of this transaction.
    ///
    /// If a member's handler calls this, that member is cancelled too, and the handler's
    /// transaction still commits.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, import: i64) -> Result<()> {
    /// let was_cut_short = tx.cancel_members_tx(import).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_members_tx(&mut self, id: i64) -> Result<bool> {
        match self.cancellable_fan_in(id).await? {
            Some(fan_in) => self.cancel_live_members(&fan_in).await,
            None => Ok(false),
        }
    }

    /// Finds a fan-in, unless it orders a workflow's compensations. Cancelling that would drop one, or let
    /// it overtake its effect.
    async fn cancellable_fan_in(&mut self, id: i64) -> Result<Option<FanIn>> {
        let found = self.fan_in_tx(id).await?;
        let Some(fan_in) = found.as_ref().filter(|fan_in| fan_in.run_id.is_none()) else {
            return Ok(found);
        };
        let follow_up =
            self.run(async |engine, scope| engine.find_job(scope, &fan_in.queue, fan_in.job).await);
        let is_compensation = follow_up
            .await?
            .is_some_and(|job| job.compensates().is_some());
        Ok(found.filter(|_| !is_compensation))
    }

    /// Cancels all members in one statement, including the handler's own job. Cancelling that job
    /// separately could deadlock with another member doing the same.
    async fn cancel_live_members(&mut self, fan_in: &FanIn) -> Result<bool> {
        let queue = &fan_in.member_queue;
        let mut held = Vec::new();
        for own in self.own.clone() {
            held.extend(self.own_job(queue, own.id).await?.map(|job| job.id));
        }
        self.wakes.add(Topic::queue(queue));
        self.wakes.add(Topic::queue(&fan_in.queue));
        let cancelled = self.run(async |engine, scope| engine.cancel_members(scope, fan_in).await);
        let mut cancelled = cancelled.await?;
        // The engine has spared the members that owe.
        let spared = RunFilter::BegunMembers { fan_in: fan_in.id };
        for id in self
            .run(async |engine, scope| engine.find_runs(scope, spared).await)
            .await?
        {
            if outlined(self.cancel_saga(queue, id, None)).await? {
                cancelled.push(id);
            }
        }
        let (own, others): (Vec<i64>, Vec<i64>) =
            cancelled.iter().partition(|id| held.contains(id));
        let cancels = self.store.cancels();
        cancels.announce(queue, &others, Cancel::IfNotStarted);
        for id in own {
            self.record_own_cancel(id).await?;
        }
        Ok(!cancelled.is_empty())
    }
}
