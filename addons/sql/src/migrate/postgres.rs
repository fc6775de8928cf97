//! Migrations on Postgres.
//!
//! Each file's connection takes sqlx's advisory lock, and looks at the history again. On a direct
//! connection the session keeps that lock. Behind a transaction pooler only a transaction can, so there a
//! file must run entirely within the transaction that has taken the lock.

mod history;
mod session;

use alkstore::{Engine, Store};
use alkstore_postgres::Postgres;
use futures::TryStreamExt as _;
use sqlx::migrate::{Migrate as _, MigrateError};
use sqlx::postgres::{PgDatabaseError, PgErrorPosition};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, query_as, query_scalar};

use self::session::Session;
use super::plan::{Folder, History, Plan};
use super::script::{Script, Syntax, Transactions};
use super::{Result, store_error};
use crate::driver::{Connection, connection, unsupported};

/// Selects the indexes that a failed `CREATE INDEX CONCURRENTLY` has left: the name to print, the bare
/// name, and the schema unless it is on the path.
const SELECT_INVALID_INDEXES: &str = "SELECT indexrelid::regclass::text, relname::text,
        CASE WHEN NOT pg_table_is_visible(indexrelid) THEN nspname::text END
    FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE NOT indisvalid AND relkind = 'i'";

pub(super) async fn migrate<E: Engine>(
    store: &Store<E>,
    engine: &Postgres,
    folder: Folder<'_>,
) -> Result<()> {
    // Usually nothing is pending. Checking that on the store's pool needs no lock and no new connection.
    let mut tx = store.begin_tx().await.map_err(store_error)?;
    let Connection::Postgres(pooled) = connection(&mut tx)? else {
        return Err(unsupported().into());
    };
    let select =
        "SELECT current_database()::text, current_setting('standard_conforming_strings')::bool";
    let (database, standard_strings): (String, bool) =
        query_as(select).fetch_one(&mut *pooled).await?;
    let found = history::find(pooled, folder).await?;
    tx.rollback().await.map_err(store_error)?;

    let (table, history): (String, History) = match found {
        Some(found) => found,
        None => {
            let mut session = Session::lock(engine, &database).await?;
            let created = history::create(&mut session.connection, folder).await;
            session.end(created).await?
        }
    };
    let has_pooler = !engine.__keeps_sessions();
    let mut plan = Plan::new(
        folder,
        &history,
        Syntax::Postgres {
            standard_strings,
            has_pooler,
        },
    )?;
    while !plan.is_empty() {
        let mut session = Session::lock(engine, &database).await?;
        let applied = apply_next(&mut session, &mut plan, &table).await;
        session.end(applied).await?;
    }
    Ok(())
}

/// Runs and records the next file.
async fn apply_next(session: &mut Session, plan: &mut Plan<'_>, table: &str) -> Result<()> {
    let count = query_scalar(AssertSqlSafe(format!("SELECT count(*) FROM {table}")));
    let rows = count.fetch_one(&mut session.connection).await?;
    let Some(script) = plan.next(&mut session.connection, table, rows).await? else {
        return Ok(());
    };
    session.begin_file(&script).await?;
    let mut result = run(session, &script).await;
    if result.is_ok() {
        let cleaned = session.clean(&script).await;
        cleaned.map_err(|error| script.place(None).fail(error))?;
    }
    // After a failed build, `IF NOT EXISTS` succeeds without building anything.
    if (result.is_ok() || script.transactions == Transactions::Own)
        && let Ok(Some(index)) = invalid_index(&mut session.connection, script.text()).await
    {
        let cause = result
            .err()
            .map_or(String::new(), |error| format!(" ({error})"));
        result = Err(script.place(None).refuse(format_args!(
            "a failed build has left an invalid index{cause}: run `DROP INDEX CONCURRENTLY {index}`, and migrate again"
        )));
    }
    result?;
    session.connection.skip(table, script.file).await
}

/// Sends the file in one message, so that Postgres parses all of it first, and a seed file takes one round trip.
async fn run(session: &mut Session, script: &Script<'_>) -> Result<()> {
    let (mut text, mut line) = (String::new(), 1);
    for statement in &script.statements {
        // Each statement keeps its line, so that an error's position leads back to the file.
        text.extend([&"\n".repeat(statement.line - line), statement.text, ";"]);
        line = statement.line + statement.text.matches('\n').count();
    }
    if script.transactions != Transactions::Own {
        // The file may have changed the guards, and we may freeze before the next message.
        text += &session.guards;
    }
    let text = std::sync::Arc::new(text);
    let mut results = session.connection.execute_many(AssertSqlSafe(text.clone()));
    let mut completed = 0;
    loop {
        match results.try_next().await {
            Ok(Some(_)) => completed += 1,
            Ok(None) => return Ok(()),
            Err(error) => return Err(locate(script, &text, completed, error)),
        }
    }
}

/// Finds an error's line from its position in the `sent` text, or else from the number of `completed` statements.
fn locate(script: &Script<'_>, sent: &str, completed: usize, error: sqlx::Error) -> MigrateError {
    let postgres = error
        .as_database_error()
        .and_then(|error| error.try_downcast_ref());
    let line = match postgres.and_then(PgDatabaseError::position) {
        Some(PgErrorPosition::Original(at)) => Some(
            1 + sent
                .chars()
                .take(at.saturating_sub(1))
                .filter(|c| *c == '\n')
                .count(),
        ),
        _ => script.statements.get(completed).map(|failed| failed.line),
    };
    script.place(line).fail(error)
}

/// Returns an invalid index that the text names, even within a `DO` block.
async fn invalid_index(connection: &mut PgConnection, text: &str) -> sqlx::Result<Option<String>> {
    /// Postgres cuts longer names.
    const MAX_NAME_BYTES: usize = 63;
    let invalid = query_as::<_, (String, String, Option<String>)>(SELECT_INVALID_INDEXES);
    let is_named = |name: &str| {
        let mut words = text.split(|c: char| c.is_whitespace() || ".,;()/*-".contains(c));
        let is_it = |word: &str| word[..word.floor_char_boundary(MAX_NAME_BYTES)] == *name;
        text.split('"').any(is_it) || words.any(|word| is_it(&word.to_ascii_lowercase()))
    };
    let mut invalid = invalid.fetch_all(connection).await?.into_iter();
    let found =
        invalid.find(|(_, name, schema)| is_named(name) && schema.as_deref().is_none_or(is_named));
    Ok(found.map(|(shown, ..)| shown))
}
