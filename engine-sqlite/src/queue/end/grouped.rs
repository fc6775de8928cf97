//! Acking a grouped job in the caller's transaction.
//!
//! There, each statement costs a round trip to sqlx's thread, and the general ack takes five. A job
//! without a unique key or fan-in needs only one: a trigger inserts its group's check, which leaves
//! just the wake. We write the wake first. If the ack then fails, the extra wake is harmless, so no
//! savepoint is needed.

use alkstore::engine::{Results, Settlement, TopicKind};
use const_format::formatcp;
use sqlx::SqliteConnection;

use super::{ACK, move_to_done};
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{in_savepoint, update_with_script};
use crate::queue::lease::claim_values;
use crate::queue::row::CLAIM_IS_VALID;
use crate::topics::{OR_RAISE_VERSION, kind_id, unix_micros};

/// Like [`ACK`], but first raises the queue's version to `?5` if the queue has a policy.
const WAKE_AND_ACK: &str = formatcp!(
    "INSERT INTO __alkstore_topics (kind, name, version) SELECT {}, ?1, ?5 FROM __alkstore_jobs
     WHERE {CLAIM_IS_VALID} AND id = ?4 AND EXISTS (SELECT 1 FROM __alkstore_policies WHERE queue = ?1)
     {OR_RAISE_VERSION};
     {ACK}",
    kind_id(TopicKind::Queue)
);

/// Acks a job for which [`Settlement::is_only_grouped`] holds.
pub(in crate::queue) async fn ack(
    connection: &mut SqliteConnection,
    time: Time,
    ack: &Settlement<'_>,
) -> SqlResult<Results<bool>> {
    let [queue, claims, lease_time, id] = claim_values(&ack.claim, time);
    let values = [queue, claims, lease_time, id, unix_micros().into()];
    if update_with_script(connection, WAKE_AND_ACK, &values).await? {
        return Ok(Results::from_elem(true, 1));
    }
    in_savepoint(connection, time.now, async |conn, _| {
        let mut results = Results::new();
        move_to_done(conn, time, &[*ack], &mut results).await?;
        Ok(results)
    })
    .await
}
