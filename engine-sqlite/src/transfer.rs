//! Exporting, importing and clearing a store's contents.

use alkstore::engine::{KeyInfo, LastIds, Record, Transfer};
use alkstore::{Job, Result, StreamEvent, StreamInfo};

use crate::Sqlite;
use crate::error::{SqlError, SqlResult};
use crate::executor::{Executor, values};
use crate::scope::Scope;
use crate::write::Statements;
use crate::{queue, scheduler};

const EXPORTING: &str = "exporting entries";

const LAST_TOKEN: &str = "SELECT seq FROM sqlite_sequence WHERE name = '__alkstore_locks'";
const SET_LAST_TOKEN: &str =
    "UPDATE sqlite_sequence SET seq = max(seq, ?1) WHERE name = '__alkstore_locks'";
const ADD_LAST_TOKEN: &str =
    "INSERT INTO sqlite_sequence (name, seq) VALUES ('__alkstore_locks', ?1)";
const ADD_STREAM: &str = "INSERT OR IGNORE INTO __alkstore_streams (name) VALUES (?1)";
const EVENT: &str =
    "INSERT OR REPLACE INTO __alkstore_events (place, created_at, key, payload, headers)
     SELECT (id << 40) + ?2, ?3, ?4, ?5, ?6 FROM __alkstore_streams WHERE name = ?1";
const STREAM: &str = "INSERT INTO __alkstore_streams (name, head) VALUES (?1, ?2)
     ON CONFLICT (name) DO UPDATE SET head = max(head, excluded.head)";
const DELETE_BEFORE: &str = "DELETE FROM __alkstore_events
     WHERE place > (SELECT id << 40 FROM __alkstore_streams WHERE name = ?1)
         AND place < (SELECT id << 40 FROM __alkstore_streams WHERE name = ?1) + ?2";
const CONSUMER: &str = "INSERT OR REPLACE INTO __alkstore_offsets (stream, consumer, \"offset\",
         attempts_after, attempts, by_key)
     VALUES (?1, ?2, ?3, ?3, ?4, ?5)";
const LOCK: &str = "INSERT OR REPLACE INTO __alkstore_locks (name, owner, token, expires_at)
     VALUES (?1, ?2, ?3, ?4)";
const PAUSED: &str = "INSERT OR IGNORE INTO __alkstore_paused_queues VALUES (?1)";
const SALT: &str = "INSERT OR REPLACE INTO __alkstore_meta VALUES ('step_key_salt', ?1)";
const FORGET_NO_SALT: &str = "DELETE FROM __alkstore_meta WHERE key = 'no_step_key_salt'";
/// Releases that only know lower versions would ignore the salt, and compute other step keys.
const REQUIRE_SALT_VERSION: &str =
    "UPDATE __alkstore_meta SET value = max(value, 23) WHERE key = 'schema_version'";
/// Greatest offset plus one.
const OFFSET_LIMIT: i64 = 1 << 40;

/// The statements for [`Transfer::clear`]. Triggers make the order matter: deleting jobs adds rows
/// to `__alkstore_ended_keys`, and a `by_key` consumer preserves its queue's policy.
const CLEAR: [&str; 22] = [
    "DELETE FROM __alkstore_suspensions",
    "DELETE FROM __alkstore_steps",
    "DELETE FROM __alkstore_signals",
    "DELETE FROM __alkstore_requeued_runs",
    "DELETE FROM __alkstore_fan_ins",
    "DELETE FROM __alkstore_death_notices",
    "DELETE FROM __alkstore_jobs",
    "DELETE FROM __alkstore_dead_jobs",
    "DELETE FROM __alkstore_done_jobs",
    "DELETE FROM __alkstore_cancelled_jobs",
    "DELETE FROM __alkstore_ended_members",
    "DELETE FROM __alkstore_fan_in_checks",
    "DELETE FROM __alkstore_rated_groups",
    "DELETE FROM __alkstore_group_checks",
    "DELETE FROM __alkstore_offsets",
    "DELETE FROM __alkstore_policies",
    "DELETE FROM __alkstore_unique_keys",
    "DELETE FROM __alkstore_next_runs",
    "DELETE FROM __alkstore_ended_keys",
    "DELETE FROM __alkstore_locks",
    "DELETE FROM __alkstore_schedules",
    // The renamed row shows that the salt wasn't lost.
    "UPDATE OR REPLACE __alkstore_meta SET key = 'no_step_key_salt', value = 0 WHERE key = 'step_key_salt'",
];
const RESUME_OTHERS: &str = "DELETE FROM __alkstore_paused_queues WHERE queue <> ?1";

impl Transfer for Sqlite {
    async fn last_ids(&self) -> Result<LastIds> {
        let read = async |conn: &mut Executor<'_>, _| {
            Ok(LastIds {
                job: conn
                    .first(queue::transfer::LAST_JOB, &[])
                    .await?
                    .unwrap_or(0),
                lock_token: conn.first(LAST_TOKEN, &[]).await?.unwrap_or(0),
            })
        };
        self.database().read(EXPORTING, read).await
    }

    async fn export_jobs(
        &self,
        dead: bool,
        after: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        let export = async |conn: &mut Executor<'_>, _| {
            queue::transfer::export_jobs(conn, dead, after, limit, bytes).await
        };
        self.database().read(EXPORTING, export).await
    }

    async fn export_keys(&self, queue: &str, key: &str, limit: i64) -> Result<Vec<KeyInfo>> {
        let export = async |conn: &mut Executor<'_>, _| {
            queue::transfer::export_keys(conn, queue, key, limit).await
        };
        self.database().read(EXPORTING, export).await
    }

    async fn clear(&self, paused: &str) -> Result<()> {
        let clear = async |conn: &mut Executor<'_>, _| {
            for sql in CLEAR {
                conn.execute(sql, &[]).await?;
            }
            conn.execute(RESUME_OTHERS, &values![paused])
                .await
                .map(drop)
        };
        self.database().write("deleting all entries", clear).await
    }

    fn imports(&self, _: &Record) -> bool {
        // `import` itself rejects unknown kinds of record.
        true
    }

    async fn import(&self, scope: Scope<'_>, records: &[Record]) -> Result<()> {
        let import = async |conn: &mut Executor<'_>, now| {
            for record in records {
                import(conn, now, record).await?;
            }
            Ok(())
        };
        self.database()
            .write_in(
                scope,
                Statements::Several,
                "importing entries",
                import,
                |(), _| {},
            )
            .await
    }
}

async fn import(conn: &mut Executor<'_>, now: i64, record: &Record) -> SqlResult<()> {
    match record {
        Record::LastIds(ids) => {
            conn.execute(queue::transfer::SET_LAST_JOB, &values![ids.job])
                .await?;
            if !conn
                .update(SET_LAST_TOKEN, &values![ids.lock_token])
                .await?
            {
                conn.execute(ADD_LAST_TOKEN, &values![ids.lock_token])
                    .await?;
            }
        }
        Record::StepKeySalt { salt } => {
            conn.execute(SALT, &values![*salt]).await?;
            conn.execute(FORGET_NO_SALT, &[]).await?;
            conn.execute(REQUIRE_SALT_VERSION, &[]).await?;
        }
        Record::Event(event) => import_event(conn, event).await?,
        Record::Stream(stream) => import_stream(conn, stream).await?,
        Record::Consumer(saved) => {
            let saved = values![
                &*saved.stream,
                &*saved.consumer,
                saved.offset,
                saved.attempts,
                i64::from(saved.by_key)
            ];
            conn.execute(CONSUMER, &saved).await?;
        }
        Record::Lock(lock) => {
            let lock = values![&*lock.name, &*lock.owner, lock.token, lock.expires_at];
            conn.execute(LOCK, &lock).await?;
        }
        Record::Schedule(schedule)
        | Record::ExtendedSchedule(schedule)
        | Record::ScheduleWithRules(schedule) => {
            scheduler::row::put(conn, schedule, scheduler::row::IfExists::Replace).await?;
        }
        Record::Policy { queue, policy } => queue::policy::set_policy(conn, queue, *policy).await?,
        Record::Job(job) | Record::ExtendedJob(job) => {
            queue::transfer::import_job(conn, job).await?
        }
        Record::DeathNotices(notices) => crate::operate::deaths::put(conn, notices).await?,
        Record::FanIn(fan_in) => queue::fan_in::import(conn, fan_in).await?,
        Record::EndedMember(member) => queue::fan_in::import_member(conn, member).await?,
        Record::Step(step) => queue::workflow::import_step(conn, step).await?,
        Record::Signal(signal) => queue::workflow::import_signal(conn, now, signal).await?,
        Record::Key(key) => queue::transfer::import_key(conn, key).await?,
        Record::Paused { queue } => drop(conn.execute(PAUSED, &values![&**queue]).await?),
        other => {
            return Err(SqlError::new(format!(
                "this release cannot import {other:?}"
            )));
        }
    }
    Ok(())
}

async fn import_event(conn: &mut Executor<'_>, event: &StreamEvent) -> SqlResult<()> {
    if !(1..OFFSET_LIMIT).contains(&event.offset) {
        // The offset would spill into another stream's key range.
        return Err(SqlError::new(format!(
            "the offset {} is not between 1 and 2^40 - 1",
            event.offset
        )));
    }
    let headers = event.headers.encode();
    let headers = headers.map_err(|error| SqlError::new(format!("invalid headers: {error}")))?;
    let values = values![
        &*event.stream,
        event.offset,
        event.created_at,
        event.key.as_deref(),
        &*event.payload,
        headers.as_deref(),
    ];
    if !conn.update(EVENT, &values).await? {
        conn.execute(ADD_STREAM, &values[..1]).await?;
        conn.execute(EVENT, &values).await?;
    }
    Ok(())
}

async fn import_stream(conn: &mut Executor<'_>, stream: &StreamInfo) -> SqlResult<()> {
    let name = &*stream.name;
    conn.execute(STREAM, &values![name, stream.head]).await?;
    let first = stream.first.unwrap_or(OFFSET_LIMIT);
    conn.execute(DELETE_BEFORE, &values![name, first])
        .await
        .map(drop)
}
