//! Running a program, and recording what it was told.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use alkstore::{Store, Tx, TypedQueue};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, Transaction};

use super::model::Writes;
use super::program::{Block, Cancel, End, Program, Step};
use super::{Blocker, Connection, Db, Engine};

/// On Postgres, sqlx follows a cancelled nested `commit` with a rollback to the savepoint that it has
/// just released. That finds any older savepoint of the same name, which no engine can detect.
fn cancelled_commits_can_undo_writes() -> bool {
    <Db as sqlx::Database>::NAME == "PostgreSQL"
}

/// Inserts a row. Odd keys are bound, so that both of Postgres's query protocols are used.
pub(super) async fn insert(connection: &mut Connection, key: i64) -> sqlx::Result<()> {
    let inserted = if key % 2 == 0 {
        let text = format!("INSERT INTO writes VALUES ({key})");
        connection.execute(AssertSqlSafe(text)).await
    } else {
        let query = sqlx::query("INSERT INTO writes VALUES ($1)").persistent(false);
        query.bind(key).execute(connection).await
    };
    inserted.map(drop)
}

/// What a step runs on.
enum Target<'t> {
    Tx(&'t mut Tx<Engine>),
    Connection(&'t mut Connection),
}

impl Target<'_> {
    fn reborrow(&mut self) -> Target<'_> {
        match self {
            Self::Tx(tx) => Target::Tx(tx),
            Self::Connection(connection) => Target::Connection(connection),
        }
    }

    fn connection(&mut self) -> &mut Connection {
        match self {
            Self::Tx(tx) => tx.connection(),
            Self::Connection(connection) => connection,
        }
    }
}

/// The error of a step.
enum Failed {
    /// An operation failed at the current level, which may have aborted it.
    Here,
    /// A nested level was rolled back, so the current one can go on.
    Nested,
}

/// The error of `Tx::savepoint`.
enum SavepointError {
    Body,
    Store(alkstore::Error),
}

impl From<alkstore::Error> for SavepointError {
    fn from(error: alkstore::Error) -> Self {
        Self::Store(error)
    }
}

pub(super) struct Interpreter<'i> {
    store: &'i Store<Engine>,
    queue: &'i TypedQueue<Engine, i64>,
    blocker: &'i Blocker,
    next_key: Cell<i64>,
    /// Set once the program has ignored an error or cancelled something. Until then, only
    /// [`Step::Fail`] may fail.
    may_fail: Cell<bool>,
    unexpected_error: RefCell<Option<String>>,
    /// The value of `next_key` when a nested sqlx `commit` was last cancelled.
    cancelled_commit: Cell<Option<i64>>,
    /// How many calls of `Tx::savepoint` have started and not returned.
    open_savepoints: Cell<u32>,
    log: RefCell<Vec<String>>,
}

impl<'i> Interpreter<'i> {
    pub(super) fn new(
        store: &'i Store<Engine>,
        queue: &'i TypedQueue<Engine, i64>,
        blocker: &'i Blocker,
        first_key: i64,
    ) -> Self {
        Self {
            store,
            queue,
            blocker,
            next_key: Cell::new(first_key),
            may_fail: Cell::default(),
            unexpected_error: RefCell::default(),
            cancelled_commit: Cell::default(),
            open_savepoints: Cell::default(),
            log: RefCell::default(),
        }
    }

    pub(super) fn next_key(&self) -> i64 {
        self.next_key.get()
    }

    /// Returns the results that the program saw.
    pub(super) fn log(&self) -> String {
        let mut lines = self.log.borrow().clone();
        lines.dedup();
        lines.join("\n")
    }

    /// Returns what must be stored, or a result that the program shouldn't have seen.
    pub(super) async fn run(&self, program: &Program) -> Result<Writes, String> {
        let begun = self.store.begin_tx().await;
        let mut tx = begun.map_err(|error| format!("`begin_tx` failed: {error:?}"))?;
        let mut writes = Writes::default();
        let result = self
            .block(Target::Tx(&mut tx), &program.body, &mut writes)
            .await;
        let is_committed = match (result, program.end) {
            (Ok(()), End::Commit) => self.record("Tx::commit", tx.commit().await).is_ok(),
            (_, End::Drop) => {
                drop(tx);
                false
            }
            _ => {
                self.record("Tx::rollback", tx.rollback().await).ok();
                false
            }
        };
        if let Some(error) = self.unexpected_error.take() {
            return Err(format!("unexpected error: {error}"));
        }
        if !is_committed {
            return Ok(Writes::default());
        }
        if self.open_savepoints.get() > 0 {
            return Err("the commit succeeded after a savepoint was dropped".into());
        }
        if let Some(key) = self.cancelled_commit.get()
            && cancelled_commits_can_undo_writes()
        {
            writes.doubt_before(key);
        }
        Ok(writes)
    }

    async fn block(
        &self,
        mut target: Target<'_>,
        block: &Block,
        writes: &mut Writes,
    ) -> Result<(), Failed> {
        for step in &block.steps {
            match self.step(target.reborrow(), step, writes).await {
                result if block.ignores_errors => self.ignore(result),
                result => result?,
            }
        }
        Ok(())
    }

    fn step<'s>(
        &'s self,
        mut target: Target<'s>,
        step: &'s Step,
        writes: &'s mut Writes,
    ) -> LocalBoxFuture<'s, Result<(), Failed>> {
        Box::pin(async move {
            match step {
                Step::Write => {
                    let key = self.take_key();
                    let write = insert(target.connection(), key);
                    let written = writes.add_if_ok(Writes::one(key), write).await;
                    self.record(format!("write {key}"), written)
                }
                Step::Send => {
                    let key = self.take_key();
                    let send = self.send(target, key);
                    let sent = writes.add_if_ok(Writes::one(key), send).await;
                    self.record(format!("send {key}"), sent)
                }
                Step::Fail => {
                    let duplicate = insert(target.connection(), 0).await;
                    let error = duplicate.expect_err("the key exists");
                    self.note(format!("duplicate: {error}"));
                    Err(Failed::Here)
                }
                Step::Hold(block) => {
                    let held = Target::Connection(target.connection());
                    self.block(held, block, writes).await
                }
                Step::Nested(block, end, cancel) => {
                    self.nested(target.connection(), block, *end, *cancel, writes)
                        .await
                }
                Step::Savepoint(block) => self.savepoint(target, block, true, writes).await,
                Step::FailingSavepoint(block) => self.savepoint(target, block, false, writes).await,
                Step::Cancelled(cancel, step) => {
                    if let Cancel::Queued = cancel {
                        self.stall(target.connection()).await;
                    }
                    self.cancel(*cancel, self.step(target, step, writes)).await
                }
                Step::Repeat(times, step) => {
                    for _ in 0..*times {
                        self.ignore(self.step(target.reborrow(), step, writes).await);
                    }
                    Ok(())
                }
            }
        })
    }

    async fn send(&self, target: Target<'_>, key: i64) -> alkstore::Result<()> {
        let job = self.queue.job(&key).priority(key);
        let sent = match target {
            Target::Tx(tx) => job.send_tx(tx).await,
            Target::Connection(connection) => {
                job.send_tx(&mut self.store.join_tx(connection)).await
            }
        };
        sent.map(drop)
    }

    async fn savepoint(
        &self,
        target: Target<'_>,
        block: &Block,
        succeeds: bool,
        outer: &mut Writes,
    ) -> Result<(), Failed> {
        let Target::Tx(tx) = target else {
            unreachable!("savepoints are only generated where the `Tx` is at hand");
        };
        let mut writes = Writes::default();
        self.open_savepoints.update(|open| open + 1);
        let savepoint = tx.savepoint(async |tx| {
            self.note("savepoint");
            match self.block(Target::Tx(tx), block, &mut writes).await {
                Ok(()) if succeeds => Ok(()),
                _ => Err(SavepointError::Body),
            }
        });
        let result = savepoint.await;
        self.open_savepoints.update(|open| open - 1);
        match result {
            Ok(()) => {
                self.note("savepoint kept");
                outer.add(writes);
                Ok(())
            }
            Err(SavepointError::Body) => {
                self.note("savepoint undone");
                Err(Failed::Nested)
            }
            Err(SavepointError::Store(error)) => self.record("savepoint", Err(error)),
        }
    }

    async fn nested(
        &self,
        connection: &mut Connection,
        block: &Block,
        end: End,
        cancel: Option<Cancel>,
        outer: &mut Writes,
    ) -> Result<(), Failed> {
        let mut nested = self.record("begin", connection.begin().await)?;
        let mut writes = Writes::default();
        let target = Target::Connection(&mut nested);
        if self.block(target, block, &mut writes).await.is_err() {
            self.note("drop after the error");
            return Err(Failed::Nested);
        }
        if let Some(Cancel::Queued) = cancel {
            self.stall(&mut nested).await;
        }
        let ending = self.end(nested, end, writes, outer);
        match cancel {
            Some(cancel) => self.cancel(cancel, ending).await,
            None => ending.await,
        }
    }

    async fn end(
        &self,
        nested: Transaction<'_, Db>,
        end: End,
        writes: Writes,
        outer: &mut Writes,
    ) -> Result<(), Failed> {
        match end {
            End::Commit => {
                let earlier = self.cancelled_commit.replace(Some(self.next_key()));
                let committed = outer.add_if_ok(writes, nested.commit()).await;
                self.cancelled_commit.set(earlier);
                self.record("commit", committed)
            }
            End::Rollback => self.record("rollback", nested.rollback().await),
            End::Drop => {
                self.note("drop");
                Ok(())
            }
        }
    }

    /// Abandons a statement that keeps the connection busy, for [`Cancel::Queued`].
    async fn stall(&self, connection: &mut Connection) {
        self.may_fail.set(true);
        let statement = AssertSqlSafe(self.blocker.block().await);
        poll_briefly(connection.execute(statement)).await;
        self.note("abandon a blocked statement");
    }

    /// Runs `future` up to the cancellation. Like a program that skips slow work, this returns `Ok`
    /// if the future was dropped.
    async fn cancel(
        &self,
        cancel: Cancel,
        future: impl Future<Output = Result<(), Failed>>,
    ) -> Result<(), Failed> {
        let output = match cancel {
            Cancel::AfterPolls(polls) => poll_at_most(polls, false, future).await,
            Cancel::AfterWake(polls) => poll_at_most(polls, true, future).await,
            Cancel::Queued => {
                let output = poll_briefly(future).await;
                self.blocker.unblock().await;
                output
            }
        };
        output.unwrap_or_else(|| {
            self.may_fail.set(true);
            self.note(format!("cancel {cancel:?}"));
            Ok(())
        })
    }

    fn take_key(&self) -> i64 {
        self.next_key.replace(self.next_key() + 1)
    }

    fn ignore(&self, result: Result<(), Failed>) {
        if let Err(Failed::Here) = result {
            self.may_fail.set(true);
        }
    }

    fn record<T>(&self, what: impl Display, result: Result<T, impl Display>) -> Result<T, Failed> {
        let error = match result {
            Ok(value) => {
                self.note(what);
                return Ok(value);
            }
            Err(error) => format!("{what}: {error}"),
        };
        self.note(&error);
        if !self.may_fail.get() {
            self.unexpected_error.borrow_mut().get_or_insert(error);
        }
        Err(Failed::Here)
    }

    fn note(&self, line: impl Display) {
        self.log.borrow_mut().push(line.to_string());
    }
}

/// Polls `future` each time it is woken, and drops it after `polls` polls or at the wake after them.
async fn poll_at_most<F: Future>(polls: u32, awaits_wake: bool, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut left = polls;
    poll_fn(|cx| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        match future.as_mut().poll(cx) {
            Poll::Pending if left == 0 && !awaits_wake => Poll::Ready(None),
            polled => polled.map(Some),
        }
    })
    .await
}

/// Polls `future` often enough to send a statement, without waiting for a wake that may never come.
async fn poll_briefly<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    for _ in 0..3 {
        if let Some(output) = future.as_mut().now_or_never() {
            return Some(output);
        }
        tokio::task::yield_now().await;
    }
    None
}
