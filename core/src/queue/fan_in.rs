//! Fan-ins: reading and cancelling them.

pub(crate) mod send;

use crate::engine::{EndedMember, Engine, FanIn, Scope, Topic};
use crate::error::Result;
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

impl<E: Engine> Store<E> {
    /// Returns a [fan-in](crate::JobBuilder::then) with its counts. `id` is its own or that of its follow-up, so a handler passes
    /// `attempt.id`. Returns `None` once the follow-up is done, cancelled or purged. The call reads a row for each ended member.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// It only reads.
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
        self.live()?.find_fan_in(Scope::AutoCommit, id).await
    }

    /// Returns up to `limit` fan-ins, at most 1000, with ids greater than `after`. Start with 0.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let oldest = store.fan_ins(0, 10).await?;
    /// # Ok(()) }
    /// ```
    pub async fn fan_ins(&self, after: i64, limit: usize) -> Result<Vec<FanIn>> {
        self.live()?.list_fan_ins(after, page(limit)).await
    }

    /// Returns a page of the members that have ended, with ids greater than `after`, in the order in which they were sent. Start
    /// with 0. `id` is as for [`Store::fan_in`].
    ///
    /// A page has up to `limit` members, at most 1000, and ends after 4 MiB of outputs, payloads and errors. So only an empty page is
    /// the last one.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// It only reads.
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
        let engine = self.live()?;
        engine
            .list_ended_members(Scope::AutoCommit, id, after, page(limit))
            .await
    }

    /// Cancels the follow-up of a fan-in and its live members in one commit. A dead follow-up stays. Returns `false` if none of them
    /// is live, or if [`Store::fan_in`] finds nothing for `id`. Handlers that run are not interrupted at once, but their acks fail.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has cancelled all or none.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, import: i64) -> Result<()> {
    /// let was_live = store.cancel_fan_in(import).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_fan_in(&self, id: i64) -> Result<bool> {
        let mut tx = self.begin_tx().await?;
        let was_live = tx.cancel_fan_in_tx(id).await?;
        tx.commit().await.map(|()| was_live)
    }

    /// Cancels the live members of a fan-in, so that its follow-up runs now and reads which these were. Returns `false` if it has
    /// none, or if [`Store::fan_in`] finds nothing for `id`.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has cancelled all or none.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, import: i64) -> Result<()> {
    /// let was_cut_short = store.cancel_members(import).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_members(&self, id: i64) -> Result<bool> {
        let mut tx = self.begin_tx().await?;
        let was_live = tx.cancel_members_tx(id).await?;
        tx.commit().await.map(|()| was_live)
    }
}

impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Does [`Store::fan_in`] in this transaction.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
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

    /// Does [`Store::ended_members`] in this transaction.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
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

    /// Does [`Store::cancel_fan_in`] with the commit of this transaction. The handler of a member or of the follow-up may cancel
    /// its own fan-in, and then commits.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, import: i64) -> Result<()> {
    /// let was_live = tx.cancel_fan_in_tx(import).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_fan_in_tx(&mut self, id: i64) -> Result<bool> {
        let Some(fan_in) = self.fan_in_tx(id).await? else {
            return Ok(false);
        };
        let was_live = self.cancel(&fan_in.queue, fan_in.job).await?;
        Ok(self.cancel_live_members(&fan_in).await? || was_live)
    }

    /// Does [`Store::cancel_members`] with the commit of this transaction. The handler of a member may cancel itself along with the
    /// others, and then commits.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, import: i64) -> Result<()> {
    /// let was_cut_short = tx.cancel_members_tx(import).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_members_tx(&mut self, id: i64) -> Result<bool> {
        match self.fan_in_tx(id).await? {
            Some(fan_in) => self.cancel_live_members(&fan_in).await,
            None => Ok(false),
        }
    }

    /// One statement takes all rows, also the handler's own, so that two such calls do not deadlock.
    async fn cancel_live_members(&mut self, fan_in: &FanIn) -> Result<bool> {
        let (queue, mut held) = (&fan_in.member_queue, Vec::new());
        for own in self.own.clone() {
            held.extend(self.own_job(queue, own.id).await?.map(|job| job.id));
        }
        self.wakes.add(Topic::queue(queue));
        self.wakes.add(Topic::queue(&fan_in.queue));
        let cancelled = self.run(async |engine, scope| engine.cancel_members(scope, fan_in).await);
        let cancelled = cancelled.await?;
        let (own, others): (Vec<i64>, Vec<i64>) =
            cancelled.iter().partition(|id| held.contains(id));
        let cancels = self.store.cancels();
        cancels.announce(queue, &others, Cancel::IfNotStarted);
        for id in own {
            self.note_own_cancel(id).await?;
        }
        Ok(!cancelled.is_empty())
    }
}
