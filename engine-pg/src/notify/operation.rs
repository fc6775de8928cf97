//! Running a write and waking the topics that it changes.

use std::sync::Arc;

use alkstore::Result;
use alkstore::engine::Topic;
use sqlx::Row as _;
use sqlx::postgres::PgRow;

use super::{unsent, wake_deferred};
use crate::database::Inner;
use crate::error;
use crate::statement::{Arguments, Scope, Statement, reborrow};
use crate::wake::encode;

/// The wakes that one operation needs to send.
///
/// Any topics that remain on drop are woken locally and passed to the background sender. This
/// covers debounced wakes, and cancelled calls whose statement may still commit.
pub(crate) struct OperationWakes<'a> {
    inner: &'a Arc<Inner>,
    /// Topics to wake on drop. Empty in a transaction, where even local receivers are woken through
    /// the server after the commit.
    topics: Vec<Topic<'a>>,
    /// Encoded wakes for the statement to send. Covers all topics, or is empty if debounced.
    in_statement: Vec<String>,
    /// The column set by [`Self::if_any`].
    changed: Option<&'static str>,
}

impl<'a> OperationWakes<'a> {
    pub(crate) fn new(
        inner: &'a Arc<Inner>,
        scope: &Scope<'_>,
        topics: impl IntoIterator<Item = Topic<'a>>,
    ) -> Self {
        let mut topics = Vec::from_iter(topics);
        topics.sort_unstable();
        topics.dedup();
        let sender = match scope {
            Scope::AutoCommit => inner.features.notifier.sender,
            Scope::InTx(_) => inner.features.notifier.sender_in_transaction(),
        };
        let mut in_statement: Vec<_> = topics.iter().map(|topic| encode(sender, *topic)).collect();
        match scope {
            Scope::InTx(_) => topics.clear(),
            Scope::AutoCommit if inner.features.notifier.begin_interval(&in_statement) => {}
            Scope::AutoCommit => in_statement.clear(),
        }
        Self {
            inner,
            topics,
            in_statement,
            changed: None,
        }
    }

    /// Wakes the topics only if `column` is true in some row. The statement's `NOTIFY` must use the
    /// same condition; see [`notify_if`](super::notify_if).
    pub(crate) fn if_any(mut self, column: &'static str) -> Self {
        self.changed = Some(column);
        self
    }

    /// Tries `statements` in order until one returns a row, then wakes the topics. `arguments`
    /// receives the wakes that the statement should send.
    pub(crate) async fn run(
        mut self,
        mut scope: Scope<'_>,
        statements: &[&Statement],
        arguments: impl Fn(&[String]) -> Arguments + Send + Sync,
    ) -> Result<Vec<PgRow>> {
        let inner = self.inner;
        let auto_commit = matches!(scope, Scope::AutoCommit);
        let mut wakes = std::mem::take(&mut self.in_statement);
        let mut rows = Ok(Vec::new());
        let mut next = 0;
        while let Some(statement) = statements.get(next) {
            rows = inner
                .run(reborrow(&mut scope), statement, || arguments(&wakes))
                .await;
            match &rows {
                // The notification queue filled up between the check and the commit. Retry without
                // the `NOTIFY`.
                Err(error)
                    if auto_commit
                        && !wakes.is_empty()
                        && error::found_notify_queue_full(error) =>
                {
                    wakes.clear()
                }
                Ok(rows) if rows.is_empty() => next += 1,
                _ => break,
            }
        }
        match &rows {
            Ok(rows) if self.has_changed(rows) => match unsent(rows) {
                Some(transaction) if !auto_commit => inner.wake_after(transaction, wakes),
                None if !wakes.is_empty() => self
                    .topics
                    .drain(..)
                    .for_each(|topic| inner.hub().wake(topic)),
                _ => {}
            },
            // The write may have committed, so leave the topics for `drop` to wake.
            Err(error) if error.is_transient() && !error::was_blocked(error) => {}
            _ => {
                self.topics.clear();
                inner.features.notifier.end_interval(&wakes);
            }
        }
        rows
    }

    fn has_changed(&self, rows: &[PgRow]) -> bool {
        self.changed.is_none_or(|column| {
            rows.iter()
                .any(|row| matches!(row.try_get(column), Ok(true)))
        })
    }
}

impl Drop for OperationWakes<'_> {
    fn drop(&mut self) {
        self.topics
            .iter()
            .for_each(|topic| wake_deferred(self.inner, *topic));
    }
}
