//! Acking jobs.
//!
//! Most jobs only need deleting, and a statement that handles every case takes over twice as long.
//! [`AckStatement::choose`] therefore picks the cheapest statement that suits a batch.
//!
//! Three other paths also ack jobs. `tx/last_writes.rs` sends a handler's single plain ack with its `COMMIT`,
//! `claim/hand_over.rs` sends acks with a claim, and `lease.rs` settles batches that mix acks with other outcomes.

mod choice;
mod statements;

use std::collections::HashSet;

use alkstore::Result;
use alkstore::engine::{ClaimId, Results, Settlement, outlined};

use crate::Postgres;
use crate::queue::lease::add_claims;
use crate::sql::{Columns, changed};
use crate::statement::{Scope, Statement, arguments, reborrow};
use choice::{AckStatement, IfLocked, is_plain};
pub(in crate::queue) use statements::Acks;

impl Postgres {
    /// Acks claims. If a claim appears twice, only the first ack succeeds.
    pub(in crate::queue) async fn ack(
        &self,
        mut scope: Scope<'_>,
        acks: &[Settlement<'_>],
    ) -> Result<Results<bool>> {
        let Some(first) = acks.first() else {
            return Ok(Results::new());
        };
        let inner = self.inner();
        let ClaimId { queue, id, claims } = first.claim;
        // `ack_gated` blocks the queue's claims until it commits. Behind a pooler, the commit is a
        // separate message, which a frozen process would never send.
        let can_use_gated = || {
            inner.settings.begin_statement.is_none() && inner.features.known_queues.is_gated(queue)
        };
        let take_purge_quota = || self.purge_quota(queue, acks.len());
        let choice = AckStatement::choose(&scope, acks, can_use_gated, take_purge_quota);

        // The slower paths are boxed, so that they don't enlarge the fast paths' future.
        let sql = &self.sql().acks;
        let (statement, purge_quota) = match choice {
            AckStatement::Fast => {
                let arguments = || arguments![inner.arguments(); id, queue, claims];
                return Ok([inner.returns_row(scope, &sql.fast, arguments).await?].into());
            }
            AckStatement::FastBatch => {
                return self.ack_plain_batch(scope, &sql.fast_batch, acks).await;
            }
            AckStatement::FastHandlerBatch => {
                return self
                    .ack_plain_batch(scope, &sql.fast_handler_batch, acks)
                    .await;
            }
            AckStatement::OneInTx { purge_quota } => {
                return Ok([outlined(self.ack_one_in_tx(scope, first, purge_quota)).await?].into());
            }
            AckStatement::Gated { purge_quota } => {
                return Ok([outlined(self.ack_gated(scope, first, purge_quota)).await?].into());
            }
            AckStatement::HandlerBatch { purge_quota } => (&sql.handler_batch, purge_quota),
            AckStatement::General { purge_quota } => {
                if purge_quota > 0 {
                    let arguments = || arguments![inner.arguments(); queue, purge_quota];
                    outlined(inner.run(reborrow(&mut scope), &sql.purge, arguments)).await?;
                }
                (&sql.general, 0)
            }
        };
        outlined(self.ack_any_batch(scope, statement, acks, purge_quota)).await
    }

    /// Runs a statement that takes the jobs' ids, and their common queue and claim count.
    async fn ack_plain_batch(
        &self,
        scope: Scope<'_>,
        statement: &Statement,
        acks: &[Settlement<'_>],
    ) -> Result<Results<bool>> {
        let inner = self.inner();
        let ClaimId { queue, claims, .. } = acks[0].claim;
        let arguments = || {
            let ids = inner
                .arguments()
                .add_column("ids", acks, |ack| ack.claim.id);
            arguments![ids; queue, claims]
        };
        let acked = inner.read(scope, statement, arguments, |row| {
            Columns::new(row).get("id")
        });
        let mut acked = HashSet::<i64>::from_iter(acked.await?);
        Ok(acks.iter().map(|ack| acked.remove(&ack.claim.id)).collect())
    }

    async fn ack_one_in_tx(
        &self,
        scope: Scope<'_>,
        ack: &Settlement<'_>,
        purge_quota: i64,
    ) -> Result<bool> {
        let inner = self.inner();
        let ClaimId { queue, id, claims } = ack.claim;
        let backs_off = IfLocked::of(ack) == IfLocked::BackOff;
        let arguments = || arguments![inner.arguments(); id, queue, claims, output = ack.output, purge_quota, backs_off];
        let queues: &[&str] = if is_plain(ack) { &[] } else { &[queue] };
        let rows = self.run_waking(scope, &self.sql().acks.one_in_tx, queues, arguments);
        Ok(!rows.await?.is_empty())
    }

    async fn ack_gated(
        &self,
        scope: Scope<'_>,
        ack: &Settlement<'_>,
        purge_quota: i64,
    ) -> Result<bool> {
        let ClaimId { queue, id, claims } = ack.claim;
        let arguments = || arguments![self.inner().arguments(); id, queue, claims, purge_quota];
        let gated = &self.sql().acks.gated;
        let rows = self.run_waking(scope, gated, &[queue], arguments).await?;
        Ok(!rows.is_empty())
    }

    /// Runs a statement that takes a queue, claim count and output for each job.
    async fn ack_any_batch(
        &self,
        scope: Scope<'_>,
        statement: &Statement,
        acks: &[Settlement<'_>],
        purge_quota: i64,
    ) -> Result<Results<bool>> {
        let inner = self.inner();
        // Omit trailing null outputs, because Postgres takes linear time to index this array.
        let outputs = acks
            .iter()
            .rposition(|ack| ack.output.is_some())
            .map_or(0, |last| last + 1);
        let arguments = || {
            let claims = add_claims(inner.arguments(), acks, |ack| &ack.claim);
            claims
                .add_column("outputs", &acks[..outputs], |ack| ack.output)
                .add("purge_quota", purge_quota)
        };
        let woken = acks.iter().filter(|ack| !is_plain(ack));
        let queues: Results<_> = woken.map(|ack| ack.claim.queue).collect();
        let rows = self
            .run_waking(scope, statement, &queues, arguments)
            .await?;
        changed(&rows, acks.len())
    }
}
