//! Sending a fan-in.

use std::pin::pin;

use serde::Serialize;
use tracing::Instrument as _;

use crate::engine::fan_in::lacks_fan_ins;
use crate::engine::{Engine, Enqueue, Job, NewFanIn, Scope, Topic, only};
use crate::error::{Result, refused};
use crate::faults::Write;
use crate::queue::builder::JobBuilder;
use crate::queue::request::Sent;
use crate::store::Store;
use crate::telemetry;
use crate::tx::{HasConnection, Tx};

/// # Fan-ins
impl<'a, E: Engine, T> JobBuilder<'a, E, T, Vec<i64>> {
    /// Creates a fan-in, which runs `follow_up` after all of these jobs have finished.
    ///
    /// These jobs are the fan-in's *members*. The follow-up becomes ready when every member is
    /// done, dead, expired or cancelled, or immediately if there are no members. Its handler can
    /// read the [counts](Store::fan_in) and each member's [outcome and
    /// output](Store::ended_members), regardless of the members' retention.
    ///
    /// - The follow-up is triggered only once, and a member's first outcome is final. Requeueing a
    ///   dead member creates an ordinary job.
    /// - Neither the members nor the follow-up can have unique keys.
    /// - The follow-up's [delay](Self::delay) and [expiry](Self::expires) are measured from when
    ///   the fan-in is sent.
    /// - If the follow-up expires or is cancelled, the members keep running. Use
    ///   [`Store::cancel_fan_in`] to cancel them too.
    /// - The follow-up may share the members' queue. It joins its group only after they finish.
    /// - All members are sent in one call, so they must fit in memory. A member can start another
    ///   fan-in, but the first doesn't wait for it.
    /// - If a member expires, or its worker crashes on the last attempt, the fan-in keeps waiting
    ///   until a worker on the members' queue detects that.
    /// - A member finds the fan-in's id in [`Job::member_of`]. To stop at the first
    ///   bad member, pass that to [`Tx::cancel_members_tx`] and return `Ok`.
    ///
    /// ```
    /// # use alkstore::{Engine, HOUR, Result, Tx, TypedQueue};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, rows: TypedQueue<E, String>, summaries: TypedQueue<E, u64>, lines: Vec<String>) -> Result<()> {
    /// let import = rows.each(&lines).then(summaries.job(&7).expires(HOUR)).send_tx(tx).await?;
    /// println!("job {} follows {} rows", import.id, import.members.len());
    /// # Ok(()) }
    /// ```
    #[doc(alias = "fan_out")]
    pub fn then<F>(self, follow_up: JobBuilder<'a, E, F>) -> FanInBuilder<'a, E, T, F> {
        FanInBuilder {
            members: self,
            follow_up,
        }
    }
}

impl<E: Engine, T: Serialize + Sync, R: Sent> JobBuilder<'_, E, T, R> {
    /// Enqueues these jobs as children of the workflow `parent`, and returns the id of the fan-in
    /// that tracks them.
    pub(crate) async fn send_children(
        mut self,
        tx: &mut Tx<E>,
        (queue, parent): (&str, &Job),
    ) -> Result<i64> {
        tx.store.check_same_database("queue", self.queue.store())?;
        let now = self.options.clock_in(tx).await?;
        let member_queue = self.queue.shared_name();
        let members = self.prepare(&tx.store, now)?;
        let members = members.jobs();
        if let Some(group) = parent.group.as_deref()
            && **member_queue == *queue
            && members.iter().any(|child| child.group == Some(group))
        {
            let reason = "a child would wait behind its parent, which waits for it";
            return Err(refused("group", format_args!("{group}"), reason));
        }
        let fan_in = NewFanIn {
            follow_up: Enqueue::new(queue, b"null", parent.settings()),
            member_queue,
            members: &members,
            requeued: None,
            run_id: Some(parent.run_or_own_id()),
        };
        tx.wakes.add(Topic::queue(member_queue));
        let span = telemetry::send("enqueue", member_queue, members.len());
        let ids = tx.run(async |engine, scope| engine.enqueue_fan_in(scope, &fan_in).await);
        only(ids.instrument(span).await?.into_iter().take(1).collect())
    }
}

/// A builder for a fan-in, created by [`JobBuilder::then`].
#[derive(Debug)]
#[must_use = "a fan-in is not enqueued until `send` or `send_tx` is awaited"]
pub struct FanInBuilder<'a, E, T, F> {
    members: JobBuilder<'a, E, T, Vec<i64>>,
    follow_up: JobBuilder<'a, E, F>,
}

/// The ids of a fan-in that was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SentFanIn {
    /// The fan-in's id, which is also the follow-up job's id.
    pub id: i64,
    /// The members' ids, in the same order as the payloads.
    pub members: Vec<i64>,
}

impl<E: Engine, T: Serialize + Sync, F: Serialize + Sync> FanInBuilder<'_, E, T, F> {
    /// Enqueues the members and the follow-up, and commits. All jobs are written to the store that
    /// the members' queue belongs to.
    ///
    /// # Errors
    ///
    /// Same as [`JobBuilder::send`]. Also fails if the engine doesn't support fan-ins. Nothing is
    /// stored on failure.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, either all of the jobs are enqueued or none are.
    pub async fn send(self) -> Result<SentFanIn> {
        let store = self.members.queue.store();
        let send = pin!(self.send_in(store, Scope::AutoCommit));
        store.with_fault_point(Write::Enqueue, send).await
    }

    /// Enqueues the members and the follow-up as part of a transaction.
    ///
    /// # Errors
    ///
    /// Same as [`FanInBuilder::send`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
    pub async fn send_tx<C: HasConnection<E::Conn>>(self, tx: &mut Tx<E, C>) -> Result<SentFanIn> {
        for queue in [self.members.queue, self.follow_up.queue] {
            tx.wakes.add(Topic::queue(queue.shared_name()));
        }
        let store = tx.store.clone();
        tx.run(async |_, scope| self.send_in(&store, scope).await)
            .await
    }

    async fn send_in(
        mut self,
        store: &Store<E>,
        mut scope: Scope<'_, E::Conn>,
    ) -> Result<SentFanIn> {
        for queue in [self.members.queue, self.follow_up.queue] {
            store.check_same_database("queue", queue.store())?;
        }
        let engine = store.engine_if_open()?;
        let member_queue = self.members.queue.shared_name();
        if !engine.has_fan_ins() {
            return Err(lacks_fan_ins());
        }
        let mut now = None;
        if self.members.options.needs_clock() || self.follow_up.options.needs_clock() {
            now = Some(engine.read_clock(scope.reborrow()).await?);
        }
        let members = self.members.prepare(store, now)?;
        let follow_up = self.follow_up.prepare(store, now)?;
        let members = members.jobs();
        let fan_in = NewFanIn {
            follow_up: only(follow_up.jobs())?,
            member_queue,
            members: &members,
            requeued: None,
            run_id: None,
        };
        let span = telemetry::send("enqueue", member_queue, members.len());
        let mut members = engine
            .enqueue_fan_in(scope, &fan_in)
            .instrument(span)
            .await?;
        let id = only(members.drain(..members.len().min(1)).collect())?;
        Ok(SentFanIn { id, members })
    }
}
