//! Named locks with leases and fencing tokens.
//!
//! Each lock is a row in `locks`, holding its owner, token and expiry. A transaction-level advisory
//! lock per name keeps tokens in commit order (see [`acquire`]), and lets a transaction prevent a
//! takeover without blocking renewals (see [`check`]).

use alkstore::Result;
use alkstore::engine::Locks;

use crate::Postgres;
use crate::sql::{CLOCK, NOW, get, saturating_add, set_lock_timeout};
use crate::statement::{Scope, Statement, arguments};

/// How long an expired lock's row is kept before it may be deleted.
const KEEP_EXPIRED_S: i64 = 24 * 3600;
/// Maximum number of expired rows that one acquisition cleans up.
const MAX_DELETED: i64 = 8;

/// A lock's expiry, for lookups by name. With the plain column, a plan made for a small table could
/// use the index by expiry and read every held lock.
const EXPIRY: &str = "expires_at + 0";

#[derive(Debug)]
pub(crate) struct Statements {
    acquire: Statement,
    renew: Statement,
    resume: Statement,
    release: Statement,
    check: Statement,
}

impl Statements {
    pub(crate) fn new(schema: &str, seed: i64) -> Self {
        let release = format!(
            "DELETE FROM {schema}.locks
             WHERE name = $name AND token = $token AND {EXPIRY} >= (SELECT {NOW}) AND {lock_timeout}
             RETURNING token",
            lock_timeout = set_lock_timeout()
        );
        Self {
            acquire: acquire(schema, seed),
            renew: extend(schema, "renewing a lock", &format!("{EXPIRY} >= clock.now")),
            resume: extend(schema, "resuming a lock", &format!("{EXPIRY} IS NOT NULL")),
            release: Statement::waiting("releasing a lock", "clock_offset, name, token", release)
                .allow_reserved()
                .outliving_pool(),
            check: check(schema, seed),
        }
    }
}

/// The advisory lock key that serializes acquisitions of lock `$name`.
fn order_key(seed: i64) -> String {
    format!("hashtextextended($name::text, {seed})")
}

/// Returns a row if lock `$name` is still held with `$token`. Until the transaction ends, nobody
/// else can acquire the lock, but the holder can still renew it.
fn check(schema: &str, seed: i64) -> Statement {
    let key = order_key(seed);
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "WITH ordered AS MATERIALIZED (SELECT pg_advisory_xact_lock_shared({key}) WHERE {lock_timeout})
         SELECT 1 FROM ordered CROSS JOIN LATERAL (
             SELECT FROM {schema}.locks WHERE name = $name AND token = $token AND {EXPIRY} >= {CLOCK}
         ) AS held"
    );
    Statement::waiting("checking a lock", "clock_offset, name, token", text).replanned()
}

/// Acquires lock `$name` for `$owner`, with a lease of `$ttl` seconds. The lease starts after any wait
/// for the row.
///
/// The advisory lock is held from drawing the token until commit. Without it, two callers could
/// acquire the lock in the opposite order to their tokens. A caller that sees another owner's valid
/// lease gives up without waiting.
///
/// The statement also does some maintenance. It deletes a few long-expired rows, and shortens
/// another owner's lease if it ends more than one lease period from now, as happens after the clock
/// ran ahead.
///
/// Older code increments the row's token instead of using the sequence, and leaves rows with a null
/// expiry. The conflict clause allows for both.
fn acquire(schema: &str, seed: i64) -> Statement {
    let is_own = "known.owner = excluded.owner AND known.expires_at >= clock.now";
    let deadline = saturating_add("clock.now", "$ttl");
    let key = order_key(seed);
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "WITH ordered AS MATERIALIZED (
             SELECT pg_advisory_xact_lock({key}) WHERE {lock_timeout} AND NOT EXISTS (
                 SELECT FROM {schema}.locks
                 WHERE name = $name AND owner <> $owner AND {EXPIRY} >= (SELECT {NOW})
             )
         ),
         shortened AS (
             UPDATE {schema}.locks SET (expires_at, lease_end) = (
                 SELECT now + lease_s, now + lease_s FROM (SELECT {CLOCK} AS now) AS clock
             )
             WHERE name = (
                 SELECT name FROM {schema}.locks
                 WHERE name = $name AND owner <> $owner AND lease_end = expires_at
                     AND expires_at - lease_s > {CLOCK}
                 FOR UPDATE SKIP LOCKED
             )
         ),
         deleted AS (
             DELETE FROM {schema}.locks WHERE name = ANY (ARRAY(
                 SELECT name FROM {schema}.locks
                 WHERE expires_at < (SELECT {NOW}) - {KEEP_EXPIRED_S} AND name <> $name
                 ORDER BY expires_at LIMIT {MAX_DELETED}
                 FOR UPDATE SKIP LOCKED
             ))
         )
         INSERT INTO {schema}.locks AS known (name, owner, expires_at, lease_end, lease_s)
         SELECT $name::text, $owner::text, {deadline}, {deadline}, $ttl
         FROM (SELECT {CLOCK} AS now FROM ordered) AS clock
         ON CONFLICT (name) DO UPDATE SET (owner, token, expires_at, lease_end, lease_s) = (
             SELECT excluded.owner,
                 CASE WHEN {is_own} THEN known.token
                     ELSE greatest(excluded.token, known.token + 1) END,
                 CASE WHEN {is_own} THEN known.expires_at ELSE {deadline} END,
                 CASE WHEN {is_own} THEN known.lease_end ELSE {deadline} END,
                 CASE WHEN {is_own} THEN known.lease_s ELSE $ttl END
             FROM (SELECT {CLOCK} AS now) AS clock
         )
         WHERE known.owner = excluded.owner OR known.expires_at IS NULL
             OR known.expires_at < {CLOCK}
         RETURNING token"
    );
    Statement::waiting("acquiring a lock", "clock_offset, name, owner, ttl", text)
}

/// Sets lock `$name` to expire in `$ttl` seconds, if its token is `$token` and `condition` holds. The clock
/// is read after locking the row, so waiting doesn't shorten the lease.
fn extend(schema: &str, operation: &'static str, condition: &str) -> Statement {
    let deadline = saturating_add("clock.now", "$ttl");
    let lock_timeout = set_lock_timeout();
    let text = format!(
        "WITH held AS MATERIALIZED (
             SELECT name FROM {schema}.locks WHERE name = $name AND token = $token AND {lock_timeout} FOR UPDATE
         ),
         clock AS MATERIALIZED (SELECT {CLOCK} AS now FROM held)
         UPDATE {schema}.locks SET expires_at = {deadline}, lease_end = {deadline}, lease_s = $ttl
         FROM clock WHERE name = $name AND token = $token AND {condition}
         RETURNING token"
    );
    Statement::waiting(operation, "clock_offset, name, token, ttl", text)
        .allow_reserved()
        .outliving_pool()
}

impl Locks for Postgres {
    async fn acquire_lock(&self, name: &str, owner: &str, ttl: i64) -> Result<Option<i64>> {
        let inner = self.inner();
        let acquire = &inner.statements.lock.acquire;
        let arguments = || arguments![inner.arguments(); name, owner, ttl];
        let rows = inner.run(Scope::AutoCommit, acquire, arguments).await?;
        rows.first().map(|row| get(row, "token")).transpose()
    }

    async fn renew_lock(&self, name: &str, token: i64, ttl: i64) -> Result<bool> {
        let inner = self.inner();
        let renew = &inner.statements.lock.renew;
        let arguments = || arguments![inner.arguments(); name, token, ttl];
        inner.returns_row(Scope::AutoCommit, renew, arguments).await
    }

    async fn resume_lock(&self, name: &str, token: i64, ttl: i64) -> Result<bool> {
        let inner = self.inner();
        let resume = &inner.statements.lock.resume;
        let arguments = || arguments![inner.arguments(); name, token, ttl];
        inner
            .returns_row(Scope::AutoCommit, resume, arguments)
            .await
    }

    async fn release_lock(&self, name: &str, token: i64) -> Result<bool> {
        let inner = self.inner();
        let release = &inner.statements.lock.release;
        let arguments = || arguments![inner.arguments(); name, token];
        inner
            .returns_row(Scope::AutoCommit, release, arguments)
            .await
    }

    async fn check_lock(&self, scope: Scope<'_>, name: &str, token: i64) -> Result<bool> {
        let inner = self.inner();
        let check = &inner.statements.lock.check;
        let arguments = || arguments![inner.arguments(); name, token];
        inner.returns_row(scope, check, arguments).await
    }
}
