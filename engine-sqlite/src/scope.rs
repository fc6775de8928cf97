//! Running an operation in its own transaction or in the caller's.

use alkstore::Result;
use alkstore::engine::{Outlined, Topic, TopicSet};
use sqlx::SqliteConnection;

use crate::database::{Database, Time};
use crate::error::SqlResult;
use crate::executor::{Executor, in_savepoint};
use crate::write::Statements;
use crate::writer_lock::Priority;

/// The transaction that an operation runs in.
pub(crate) type Scope<'c> = alkstore::engine::Scope<'c, SqliteConnection>;

impl Database {
    /// Runs a write in `scope`. In auto-commit mode, it then wakes the topics reported by
    /// `changed`. In the caller's transaction, waking is left to the caller's commit.
    pub(crate) async fn write_in<T>(
        &self,
        scope: Scope<'_>,
        statements: Statements,
        operation: &'static str,
        run: impl AsyncFnOnce(&mut Executor<'_>, i64) -> SqlResult<T> + Copy + Send,
        changed: impl Fn(&T, &mut dyn FnMut(Topic<'_>)) + Send,
    ) -> Result<T> {
        if matches!(scope, Scope::InTx(_)) {
            self.check_wal_for_tx();
        }
        match (scope, statements) {
            (Scope::AutoCommit, _) => {
                self.commit_and_wake(statements, Priority::Normal, operation, run, changed)
                    .await
            }
            (Scope::InTx(connection), Statements::One) => {
                Outlined::new(run(&mut Executor::Async(connection), self.now()))
                    .await
                    .map_err(|failure| failure.into_tx_error(operation))
            }
            (Scope::InTx(connection), Statements::Several) => {
                let result = Outlined::new(in_savepoint(connection, self.now(), run)).await;
                result.map_err(|failure| failure.into_tx_error(operation))
            }
        }
    }

    /// Like [`Database::write_in`], but `run` collects the topics to wake as it goes.
    pub(crate) async fn write_with_wakes<T>(
        &self,
        scope: Scope<'_>,
        statements: Statements,
        operation: &'static str,
        run: impl AsyncFnOnce(&mut Executor<'_>, Time, &mut TopicSet) -> SqlResult<T> + Copy + Send,
    ) -> Result<T> {
        let run = async move |conn: &mut Executor<'_>, now| {
            let mut wakes = TopicSet::default();
            Ok((run(conn, self.time(now), &mut wakes).await?, wakes))
        };
        let changed = |(_, wakes): &(T, TopicSet), wake: &mut dyn FnMut(Topic<'_>)| {
            wakes.iter().for_each(wake)
        };
        let written = self.write_in(scope, statements, operation, run, changed);
        Ok(written.await?.0)
    }

    /// Runs a read in `scope`.
    pub(crate) async fn read_in<T>(
        &self,
        scope: Scope<'_>,
        operation: &'static str,
        run: impl AsyncFnOnce(&mut Executor<'_>, i64) -> SqlResult<T> + Copy + Send,
    ) -> Result<T> {
        match scope {
            Scope::AutoCommit => self.read(operation, run).await,
            Scope::InTx(connection) => {
                Outlined::new(run(&mut Executor::Async(connection), self.now()))
                    .await
                    .map_err(|failure| failure.into_tx_error(operation))
            }
        }
    }
}
