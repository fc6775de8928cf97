//! Named locks.

use alkstore::Result;
use alkstore::engine::Locks;

use crate::Sqlite;
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::scope::Scope;
use crate::stale_rows::RETENTION_S;

/// For a held lock, selects the token (null unless `?3` owns it) and whether [`SHORTEN`] applies.
const HELD: &str = "SELECT CASE owner WHEN ?3 THEN token END,
         (owner <> ?3 AND lease_end = expires_at AND expires_at - lease_s > ?2) IS TRUE
     FROM __alkstore_locks WHERE name = ?1 AND expires_at >= ?2";
/// Caps the deadline at one lease from now, in case it was set while the clock was ahead.
const SHORTEN: &str =
    "UPDATE __alkstore_locks SET expires_at = ?2 + lease_s, lease_end = ?2 + lease_s
     WHERE name = ?1 AND lease_end = expires_at AND expires_at - lease_s > ?2";
const CLEAR: &str = "DELETE FROM __alkstore_locks WHERE name = ?1";
const ACQUIRE: &str = "INSERT INTO __alkstore_locks (name, owner, expires_at, lease_end, lease_s)
     VALUES (?1, ?2, ?3, ?3, ?4)";
const RENEW: &str = "UPDATE __alkstore_locks SET expires_at = ?4, lease_end = ?4, lease_s = ?5
     WHERE name = ?1 AND token = ?2 AND expires_at >= ?3";
const RESUME: &str = "UPDATE __alkstore_locks SET expires_at = ?3, lease_end = ?3, lease_s = ?4
     WHERE name = ?1 AND token = ?2";
const RELEASE: &str =
    "DELETE FROM __alkstore_locks WHERE name = ?1 AND token = ?2 AND expires_at >= ?3";

const CHECK: &str =
    "SELECT 1 FROM __alkstore_locks WHERE name = ?1 AND token = ?2 AND expires_at >= ?3";

impl Locks for Sqlite {
    async fn acquire_lock(&self, name: &str, owner: &str, ttl: i64) -> Result<Option<i64>> {
        const OPERATION: &str = "acquiring a lock";
        let database = self.database();
        let held = async |conn: &mut Executor<'_>, now| held(conn, now, name, owner).await;
        // Read first, so that finding the lock taken doesn't require the writer lock.
        if let Some(held) = database.read(OPERATION, held).await?
            && !held.needs_shortening
        {
            return Ok(held.token);
        }
        let acquire = async |conn: &mut Executor<'_>, now: i64| {
            let cutoff = now.saturating_sub(RETENTION_S);
            database.expired_locks.delete_some(conn, cutoff).await?;
            acquire(conn, database.time(now), name, owner, ttl).await
        };
        match database.write(OPERATION, acquire).await {
            // If someone acquired the lock while we waited to write, report that instead of a
            // timeout.
            Err(error) if error.is_transient() => {
                let held = database.read(OPERATION, held).await?;
                held.map(|held| held.token).ok_or(error)
            }
            acquired => acquired,
        }
    }

    async fn renew_lock(&self, name: &str, token: i64, ttl: i64) -> Result<bool> {
        let renew = async |conn: &mut Executor<'_>, now: i64| {
            let deadline = now.saturating_add(ttl);
            let leases = self.database().leases.time(now);
            conn.update(RENEW, &values![name, token, leases, deadline, ttl])
                .await
        };
        self.database()
            .write_renewal("renewing a lock", renew)
            .await
    }

    async fn resume_lock(&self, name: &str, token: i64, ttl: i64) -> Result<bool> {
        let resume = async |conn: &mut Executor<'_>, now: i64| {
            let deadline = now.saturating_add(ttl);
            conn.update(RESUME, &values![name, token, deadline, ttl])
                .await
        };
        self.database()
            .write_heartbeat("resuming a lock", resume)
            .await
    }

    async fn release_lock(&self, name: &str, token: i64) -> Result<bool> {
        let release = async |conn: &mut Executor<'_>, now: i64| {
            conn.update(
                RELEASE,
                &values![name, token, self.database().leases.time(now)],
            )
            .await
        };
        self.database().write("releasing a lock", release).await
    }

    async fn check_lock(&self, scope: Scope<'_>, name: &str, token: i64) -> Result<bool> {
        // A read is enough: nobody can acquire the lock during the caller's write transaction.
        let check = async |conn: &mut Executor<'_>, now: i64| {
            let now = self.database().leases.time(now);
            let held = conn.first::<i64>(CHECK, &values![name, token, now]).await?;
            Ok(held.is_some())
        };
        self.database()
            .read_in(scope, "checking a lock", check)
            .await
    }
}

/// A lock that is held.
struct HeldLock {
    /// The token, if the caller is the owner.
    token: Option<i64>,
    /// Whether another owner's deadline is more than one lease away. See [`SHORTEN`].
    needs_shortening: bool,
}

/// Returns `None` if the lock is free.
async fn held(
    conn: &mut Executor<'_>,
    now: i64,
    name: &str,
    owner: &str,
) -> SqlResult<Option<HeldLock>> {
    let read = |row: &Row<'_>| {
        Ok(HeldLock {
            token: row.get(0)?,
            needs_shortening: row.get(1)?,
        })
    };
    Ok(conn
        .rows(HELD, &values![name, now, owner], read)
        .await?
        .pop())
}

async fn acquire(
    conn: &mut Executor<'_>,
    Time { now, leases, .. }: Time,
    name: &str,
    owner: &str,
    ttl: i64,
) -> SqlResult<Option<i64>> {
    if let Some(held) = held(conn, leases, name, owner).await? {
        if held.needs_shortening {
            conn.execute(SHORTEN, &values![name, now]).await?;
        }
        return Ok(held.token);
    }
    conn.execute(CLEAR, &values![name]).await?;
    let acquire = values![name, owner, now.saturating_add(ttl), ttl];
    Ok(Some(conn.execute(ACQUIRE, &acquire).await?.last_id))
}
