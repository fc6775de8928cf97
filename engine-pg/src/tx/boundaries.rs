//! The messages that begin and end a transaction, for each kind of session.
//!
//! A session can be one of the engine's own, or be borrowed from the application's pool.
//! Either kind can also be behind a transaction pooler, where nothing may outlast the transaction.
//!
//! | Session | Lease mark and read-only default | sqlx's depth |
//! |---|---|---|
//! | the engine's | the mark stays until another is needed; the default is reset with everything else | raised once |
//! | the engine's, behind a session pooler or without a statement cache | both are undone after the transaction | raised once |
//! | the application's | both are undone after the transaction | raised and lowered each time |
//! | either, behind a transaction pooler | the mark ends with the transaction; a [`nesting`] trap replaces the default | as above |
//! | either, behind a transaction pooler with `pooler_guards(false)` | only internal transactions have a mark; there is no default or trap | as above |

use std::sync::Arc;

use alkstore::engine::TxOwner;
use sqlx::{AssertSqlSafe, Executor as _, Row as _};

use super::nesting::{self, Guard};
use crate::database::Inner;
use crate::error::is_lost;
use crate::frozen::lease::Lease;
use crate::mark::{Mark, retake};
use crate::pool::{Checkout, MAX_PENDING_ERRORS, Process, read_only, restoring};
use crate::pooler::Sessions;
use crate::sql::BEGIN;

/// While this is on, writes fail instead of auto-committing if the transaction ends early.
const READ_ONLY_DEFAULT: &str = "default_transaction_read_only";

/// Commits the changes to the session, so that a rollback can't undo them, and begins the actual
/// transaction. That one is still writable, and has run no query, so its isolation level can be set.
/// Unlike `BEGIN READ WRITE`, this respects a read-only database.
const CHAIN: &str = "; COMMIT AND CHAIN";

/// What [`begin`] has set up, and the end of the transaction must undo.
#[derive(Debug)]
pub(super) struct Begun {
    /// sqlx's nesting depth outside any savepoint.
    pub(super) depth: usize,
    /// Whether a savepoint was rolled back, which can hide that the session is [`read_only`].
    pub(super) has_failed_savepoint: bool,
    /// Statements that undo what the session's next user must not inherit.
    restore: String,
    /// The keys of a mark that the session keeps, and that the handler may release by accident.
    pub(super) kept_mark: Option<String>,
    /// Drop this before the connection, whose next transaction may reuse the mark.
    pub(super) lease: Option<Lease>,
}

pub(super) async fn begin(
    checkout: &mut Checkout,
    inner: &Arc<Inner>,
    owner: TxOwner,
) -> sqlx::Result<Begun> {
    let settings = &inner.settings;
    let leases = &inner.features.watchdog.leases;
    let is_behind_pooler = !settings.keeps_sessions;
    let is_borrowed = checkout.is_shared();
    // A pooler may choose another server process for each transaction.
    if settings.sessions != Sessions::Own {
        checkout.process = None;
    }
    let needs_process = checkout.process.is_none() && !is_borrowed;
    let runs_user_code = owner != TxOwner::Internal;

    let old_mark = checkout.mark();
    // Behind a pooler, taking the mark is the transaction's first query, which fixes its isolation level.
    let is_unguarded = is_behind_pooler && runs_user_code && !settings.pooler_guards;
    let mark = Mark::for_owner(owner, old_mark).filter(|_| !is_unguarded);
    let lease = mark.map(|mark| Lease::start(inner, mark));
    let call = |function, mark: Option<Mark>| {
        mark.map_or_else(String::new, |mark| leases.call(function, mark))
    };

    let mut text = checkout.enter_transaction();
    let is_first = nesting::depth(checkout.connection()) == 0;
    if is_first && needs_process && !is_behind_pooler {
        // Each transaction ends with a reset, which also drops the pooler's settings, such as the time
        // zone. Reset now too, so that the first transaction has the same settings as later ones.
        text += "RESET ALL; ";
    }
    text += if checkout.is_dedicated() {
        "BEGIN"
    } else {
        BEGIN
    };
    let mut restore = String::new();
    if is_behind_pooler {
        text += &call("pg_try_advisory_xact_lock_shared", mark);
    } else {
        let mut setup = String::new();
        if mark != old_mark {
            setup += &call("pg_advisory_unlock_shared", old_mark);
            setup += &call("pg_try_advisory_lock_shared", mark);
            checkout.set_mark(mark.filter(|_| settings.keeps_marks));
        }
        if runs_user_code && !checkout.is_read_only {
            setup.extend(["; SET ", READ_ONLY_DEFAULT, " = on"]);
            if is_borrowed {
                restore.extend(["; SELECT ", &restoring(READ_ONLY_DEFAULT, "off")]);
            }
        }
        if !settings.keeps_marks {
            restore += &call("pg_advisory_unlock_shared", mark);
        }
        if !setup.is_empty() {
            text.extend([&setup, CHAIN]);
        }
    }
    text += &settings.local_settings;
    if !runs_user_code {
        // Unlike the lease, this needs no other instance.
        text += &settings.limit_idle_time;
        text += &settings.local_planner;
    }

    // Our own connections keep their depth, so they must be ready for any later transaction.
    let guard = match (runs_user_code || !is_borrowed, settings.has_trap()) {
        (false, _) => Guard::None,
        (true, false) => Guard::SpareLevel,
        (true, true) => Guard::Trap,
    };
    let connection = checkout.start();
    if is_first {
        text = guard.raise_depth(connection, text).await?;
    }
    if runs_user_code && settings.has_trap() {
        text += &nesting::set_trap();
    }

    if is_borrowed {
        nesting::send_without_waiting(connection, text);
    } else if needs_process {
        if runs_user_code && !settings.has_trap() {
            // A query fixes the isolation level, so we select the process and then chain a new transaction.
            // Both must begin in this message, so that the selected start time is also the new one's.
            // `raise_depth` began a transaction in an earlier message, so that case needs another chain.
            let restart = if is_first { CHAIN } else { "" };
            text.extend([restart, Process::SELECT, CHAIN, &settings.local_settings]);
        } else {
            text += Process::SELECT;
        }
        checkout.process = Some(Process::select(connection, AssertSqlSafe(text)).await?);
    } else {
        connection.execute(AssertSqlSafe(text)).await?;
    }
    let kept_mark = mark.filter(|_| runs_user_code && settings.keeps_marks);
    Ok(Begun {
        depth: guard.depth(),
        has_failed_savepoint: false,
        restore,
        kept_mark: kept_mark.map(|mark| leases.keys(mark)),
        lease,
    })
}

impl Begun {
    /// Runs `before` and commits, in one message so that it takes one round trip.
    pub(super) async fn commit(
        &self,
        checkout: &mut Checkout,
        inner: &Inner,
        before: String,
        has_last_writes: bool,
    ) -> sqlx::Result<()> {
        // The prepared last writes take the mark again, which is much cheaper than another statement.
        let mark = self.kept_mark.as_deref().filter(|_| !has_last_writes);
        let mut text = before + "; COMMIT" + &self.after_end(checkout, inner, mark);
        let needs_check = self.has_failed_savepoint
            || (inner.settings.keeps_sessions && !checkout.expires_if_read_only());
        if needs_check && !checkout.is_shared() {
            text += read_only::CHECK;
        }
        let last_row = checkout
            .connection()
            .fetch_all(AssertSqlSafe(text))
            .await?
            .pop();
        self.leave(checkout).await;
        let is_read_only = checkout.is_read_only
            || last_row.is_some_and(|row| row.try_column("is_read_only").is_ok());
        if needs_check
            && is_read_only
            && (self.has_failed_savepoint || checkout.take_replacement_permit())
        {
            checkout.finish_read_only().await;
        } else {
            checkout.finish();
        }
        Ok(())
    }

    /// Rolls back. Returns whether the transaction may have failed because its session is
    /// [`read_only`].
    pub(super) async fn roll_back(
        &self,
        checkout: &mut Checkout,
        inner: &Inner,
    ) -> sqlx::Result<bool> {
        let may_need_writes = self.has_failed_savepoint || checkout.may_need_writes().await;
        // The application's connections were checked before the transaction.
        let is_borrowed = checkout.is_shared();
        let check = if is_borrowed { "" } else { read_only::CHECK };
        let after_end = self.after_end(checkout, inner, self.kept_mark.as_deref());
        let text: Arc<str> = ["ROLLBACK", &after_end, check].concat().into();
        let mut attempts = 0;
        let checked = loop {
            attempts += 1;
            let text = AssertSqlSafe(Arc::clone(&text));
            match checkout.connection().execute(text).await {
                // The error belongs to an earlier, abandoned statement, so try again.
                Err(error) if !is_lost(&error) && attempts < MAX_PENDING_ERRORS => {}
                result => break result?,
            }
        };
        self.leave(checkout).await;
        let is_read_only = if is_borrowed {
            checkout.is_read_only
        } else {
            checked.rows_affected() > 0
        };
        Ok(is_read_only
            && (may_need_writes
                || (inner.settings.keeps_sessions && checkout.take_replacement_permit())))
    }

    /// Returns the SQL to append to `COMMIT` or `ROLLBACK`. It takes `mark` again, after the reset, because the
    /// handler may have switched to a role that can't.
    fn after_end(&self, checkout: &mut Checkout, inner: &Inner, mark: Option<&str>) -> String {
        let retake = mark.map_or_else(String::new, |keys| {
            format!("; SELECT WHERE {}", retake(keys))
        });
        if checkout.is_dedicated() {
            return checkout.reset() + &retake + &self.restore;
        }
        if !checkout.is_shared() {
            let reset = if inner.settings.keeps_sessions {
                "; RESET ROLE; RESET ALL"
            } else {
                ""
            };
            return [reset, &self.restore].concat();
        }
        // sqlx only lowers its depth by ending a transaction itself, so give it an empty one.
        let mut text = "; BEGIN".to_owned();
        if !self.restore.is_empty() {
            text.extend([&self.restore, CHAIN]);
        }
        text + &inner.settings.limit_idle_time + &nesting::savepoints(self.depth)
    }

    /// Readies the connection for its next user, or marks it for closing.
    async fn leave(&self, checkout: &mut Checkout) {
        if nesting::depth(checkout.connection()) != self.depth {
            checkout.lost = true;
        } else if checkout.is_shared() {
            checkout.lost |= nesting::lower_depth(checkout.connection()).await.is_err();
        }
    }
}
