//! Payments that arrive by webhook. `Db` is either engine.
//!
//! A workflow can end without receiving a signal, so each payment is kept in a table. Each `UPDATE` checks
//! the payment's state, so a refunded payment can't be taken or refunded again.
//!
//! Send each order with `.unique(order, OnConflict::Keep)` before the customer can pay.
//!
//! `settle` checks each payment hourly until it is taken. It refunds the payment if the order has ended, is
//! dead or has taken another. An order that runs out of attempts keeps a taken payment until you requeue or
//! purge it.
//!
//! If a webhook is lost, replay it, even if the order has ended. Until then, the payment can be neither taken
//! nor refunded. Sending only the signal makes the step "take" fail. If the order has died of that, requeue it
//! within an hour of the replay. To find lost webhooks, compare the table with the provider's records.

#![allow(unreachable_pub, reason = "the recipe is written for a crate of its own")]

use super::{Api, Db, sqlx};

// Recipe

use alkstore::worker::{Attempt, Failure, Outcome, Worker};
use alkstore::{DAY, HOUR, Job, JobState, QueueDef, SignalName, Store, Tx};

pub const TABLE: &str = "
    CREATE TABLE payments (
        id TEXT PRIMARY KEY,
        state TEXT NOT NULL,
        taken_by TEXT UNIQUE,
        order_id BIGINT
    );
    CREATE INDEX payments_by_order ON payments (order_id)";
const PAID: SignalName<String> = SignalName::new("paid");

pub const ORDERS: QueueDef<String> = QueueDef::new("orders");
pub const SETTLEMENTS: QueueDef<String> = QueueDef::new("settlements");
pub const ROLLBACKS: QueueDef<String> = QueueDef::new("rollbacks");
pub const REFUNDS: QueueDef<String> = QueueDef::new("refunds");

#[derive(Clone)]
pub struct Shop {
    pub store: Store<Db>,
    pub api: Api,
}

impl Shop {
    /// Your endpoint. `order` is the workflow's unique key, and `payment` is
    /// the provider's id.
    pub async fn webhook(
        &self,
        order: &str,
        payment: String,
    ) -> Result<(), Failure> {
        let mut tx = self.store.begin_tx().await?;
        let orders = self.store.queue_of(ORDERS);
        let order_id = orders
            .workflow_by_key(order)
            .get_tx(&mut tx)
            .await?
            .as_ref()
            .map(workflow_id);
        let insert = sqlx::query(
            "INSERT INTO payments (id, state, order_id) VALUES ($1, 'new', $2)
             ON CONFLICT DO NOTHING",
        );
        let inserted = insert
            .bind(&payment)
            .bind(order_id)
            .execute(tx.connection())
            .await?;
        if inserted.rows_affected() == 1 {
            let settlements = self.store.queue_of(SETTLEMENTS);
            let settlement = settlements.job(&payment).delay(HOUR);
            settlement.send_tx(&mut tx).await?;
            if let Some(id) = order_id {
                // Ignore the outcome: `settle` refunds the payment unless the
                // workflow takes it.
                orders
                    .workflow(id)
                    .signal_tx(&mut tx, PAID, &payment)
                    .await?;
            }
        }
        Ok(tx.commit().await?)
    }

    /// Add your workflow with
    /// `.handle(store.queue_of(ORDERS).slots(8), checkout)`.
    pub fn worker(&self) -> Worker<Db, Self> {
        let store = &self.store;
        store
            .worker("shop", self.clone())
            .handle_tx(store.queue_of(SETTLEMENTS).slots(4), settle)
            .handle_tx(store.queue_of(ROLLBACKS).slots(4), roll_back)
            .handle(store.queue_of(REFUNDS).slots(4), refund)
    }
}

/// This id survives a requeue, and differs between orders that use the same key.
fn workflow_id(job: &Job) -> i64 {
    job.run_id.unwrap_or(job.id)
}

pub async fn checkout(
    mut run: Attempt<Shop>,
    order: String,
) -> Result<(), Failure> {
    take_payment(&mut run).await?;
    let ship = async || {
        run.state
            .api
            .post(&format!("/ship/{order}"), &run.step_key("ship"))
            .await
    };
    run.point_of_no_return("ship", ship).await
}

pub async fn take_payment(run: &mut Attempt<Shop>) -> Result<(), Failure> {
    // A later workflow can reuse the order's key, but gets its own step keys.
    let key = run.step_key("take");
    let rollbacks = run.state.store.queue_of(ROLLBACKS);
    run.add_compensation("refund", rollbacks.job(&key)).await?;
    let payment = run
        .receive(PAID, DAY)
        .await?
        .ok_or(Failure::permanent("not paid"))?;

    let order_id = workflow_id(run);
    let is_taken = run
        .step_tx("take", async |tx: &mut Tx<Db>| {
            let take = sqlx::query(
                "UPDATE payments SET state = 'taken', taken_by = $1, order_id = $2
                 WHERE id = $3 AND COALESCE(order_id, $2) = $2 AND state = 'new'",
            );
            take.bind(&key)
                .bind(order_id)
                .bind(&payment)
                .execute(tx.connection())
                .await?;
            // After a restart, this workflow may already have the payment.
            let check = sqlx::query_scalar(
                "SELECT state = 'taken' FROM payments
                 WHERE id = $3 AND COALESCE(order_id, $2) = $2
                   AND (taken_by = $1 OR state = 'refunded')",
            );
            let is_taken: Option<bool> = check
                .bind(&key)
                .bind(order_id)
                .bind(&payment)
                .fetch_optional(tx.connection())
                .await?;
            // Fail inside the step, so that nothing is saved and a retry looks
            // again.
            is_taken.ok_or_else(|| {
                format!("this order has no payment {payment}; replay its webhook")
                    .into()
            })
        })
        .await?;
    if is_taken {
        Ok(())
    } else {
        Err(Failure::permanent("already refunded"))
    }
}

async fn settle(
    tx: &mut Tx<Db>,
    attempt: Attempt<Shop>,
    payment: String,
) -> Result<Outcome, Failure> {
    let orders = attempt.state.store.queue_of(ORDERS);
    let unpaid_order = sqlx::query_scalar(
        "SELECT order_id FROM payments p
         WHERE id = $1 AND state = 'new' AND NOT EXISTS (
             SELECT 1 FROM payments WHERE order_id = p.order_id AND state = 'taken'
         )",
    );
    if let Some(Some(id)) = unpaid_order
        .bind(&payment)
        .fetch_optional(tx.connection())
        .await?
        && let Some(order) = orders.workflow(id).get_tx(tx).await?
        && matches!(
            order.state,
            JobState::Pending | JobState::Processing | JobState::Waiting
        )
    {
        // The order may be paused or behind a backlog.
        return Ok(Outcome::Snooze(HOUR));
    }
    let sql = "UPDATE payments SET state = 'refunded'
               WHERE id = $1 AND state = 'new' RETURNING id";
    send_refund(tx, &attempt.state, sql, payment).await?;
    Ok(Outcome::Done)
}

async fn roll_back(
    tx: &mut Tx<Db>,
    attempt: Attempt<Shop>,
    key: String,
) -> Result<(), Failure> {
    let sql = "UPDATE payments SET state = 'refunded'
               WHERE taken_by = $1 AND state = 'taken' RETURNING id";
    send_refund(tx, &attempt.state, sql, key).await
}

async fn send_refund(
    tx: &mut Tx<Db>,
    shop: &Shop,
    update: &'static str,
    value: String,
) -> Result<(), Failure> {
    if let Some(payment) = sqlx::query_scalar(update)
        .bind(value)
        .fetch_optional(tx.connection())
        .await?
    {
        let refunds = shop.store.queue_of(REFUNDS);
        refunds.job(&payment).send_tx(tx).await?;
    }
    Ok(())
}

async fn refund(attempt: Attempt<Shop>, payment: String) -> Result<(), Failure> {
    let path = format!("/refund/{payment}");
    attempt.state.api.post(&path, &payment).await
}

// Tests are in `signals/payment_tests.rs`.
