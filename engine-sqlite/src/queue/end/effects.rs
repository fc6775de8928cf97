//! Applying the effects that triggers recorded for finished jobs: keys, reruns, fan-ins and wakes.

use alkstore::engine::{Topic, TopicSet, outlined};
use const_format::formatcp;

use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::queue::fan_in::{self, HAS_CHECKS};
use crate::queue::insert::keyed::enqueue_rerun;
use crate::topics::wake_queue;

const WAKE_QUEUE_FLAG: i64 = 0;
const CHECK_FAN_INS_FLAG: i64 = 1;

/// Selects the work for [`apply_effects`]. Each row has a finished job's key and `unique_for_s`,
/// then the `unique_for_s` and group of its rerun, if any.
///
/// Rows with a null key come first and act as flags. Their second column says which
/// [`Effect`] they stand for.
pub(in crate::queue) const PENDING_EFFECTS: &str = formatcp!(
    "SELECT e.key, coalesce(k.unique_for_s, 0), n.unique_for_s, n.group_key
    FROM __alkstore_ended_keys e
     LEFT JOIN __alkstore_unique_keys k ON k.queue = e.queue AND k.key = e.key
     LEFT JOIN __alkstore_next_runs n ON n.queue = e.queue AND n.unique_key = e.key
     WHERE e.queue = ?1
     UNION ALL SELECT NULL, {WAKE_QUEUE_FLAG}, NULL, NULL FROM __alkstore_policies WHERE queue = ?1
     UNION ALL SELECT NULL, {CHECK_FAN_INS_FLAG}, NULL, NULL WHERE {HAS_CHECKS} ORDER BY 1"
);
pub(in crate::queue) const FREE_KEY: &str =
    "DELETE FROM __alkstore_unique_keys WHERE queue = ?1 AND key = ?2";
pub(in crate::queue) const RESERVE_KEY: &str =
    "UPDATE __alkstore_unique_keys SET free_at = ?3 WHERE queue = ?1 AND key = ?2";
pub(in crate::queue) const CLEAR_FINISHED_KEYS: &str =
    "DELETE FROM __alkstore_ended_keys WHERE queue = ?1";

/// Work that is left over from finished jobs: one row of [`PENDING_EFFECTS`].
enum Effect {
    /// The queue has a policy, so other jobs or callers of `wait` may be waiting for a job to
    /// finish.
    WakeQueue,
    CheckFanIns,
    EnqueueRerun {
        key: String,
        unique_for_s: i64,
        group: Option<String>,
    },
    ReserveKey {
        key: String,
        unique_for_s: i64,
    },
    FreeKey {
        key: String,
    },
}

impl Effect {
    fn from_row(row: &Row<'_>) -> SqlResult<Self> {
        let Some(key) = row.get::<Option<String>>(0)? else {
            return Ok(match row.get::<i64>(1)? {
                CHECK_FAN_INS_FLAG => Self::CheckFanIns,
                _ => Self::WakeQueue,
            });
        };
        let unique_for_s: i64 = row.get(1)?;
        let rerun_unique_for_s: Option<i64> = row.get(2)?;
        Ok(match rerun_unique_for_s {
            Some(unique_for_s) => Self::EnqueueRerun {
                key,
                unique_for_s,
                group: row.get(3)?,
            },
            None if unique_for_s > 0 => Self::ReserveKey { key, unique_for_s },
            None => Self::FreeKey { key },
        })
    }

    fn has_key(&self) -> bool {
        !matches!(self, Self::WakeQueue | Self::CheckFanIns)
    }
}

/// Processes the unique keys, fan-ins and wakes for jobs that have finished since the last call.
pub(in crate::queue) async fn apply_effects(
    conn: &mut Executor<'_>,
    now: i64,
    queue: &str,
    wakes: &mut TopicSet,
) -> SqlResult<()> {
    let effects = conn
        .rows(PENDING_EFFECTS, &values![queue], Effect::from_row)
        .await?;
    for effect in &effects {
        match effect {
            Effect::WakeQueue => wake_queue(conn, queue, wakes).await?,
            Effect::CheckFanIns => outlined(fan_in::process_checks(conn, now, wakes)).await?,
            Effect::EnqueueRerun {
                key,
                unique_for_s,
                group,
            } => {
                enqueue_rerun(conn, queue, key, *unique_for_s, group.as_deref()).await?;
                wakes.add(Topic::queue(queue));
            }
            Effect::ReserveKey { key, unique_for_s } => {
                let free_at = now.saturating_add(*unique_for_s);
                conn.execute(RESERVE_KEY, &values![queue, key.as_str(), free_at])
                    .await?;
            }
            Effect::FreeKey { key } => {
                conn.execute(FREE_KEY, &values![queue, key.as_str()])
                    .await?;
            }
        }
    }
    if effects.iter().any(Effect::has_key) {
        conn.execute(CLEAR_FINISHED_KEYS, &values![queue]).await?;
    }
    Ok(())
}
