//! Payments that arrive by webhook. `Db` is either engine.

#![allow(unreachable_pub, reason = "the recipe is written for a crate of its own")]

use super::{Api, Db, sqlx};

// Recipe

use alkstore::worker::{Attempt, Failure, Worker};
use alkstore::{DAY, HOUR, QueueOpts, SignalName, Store, Tx, TypedQueue};

pub const TABLE: &str = "CREATE TABLE payments (id TEXT PRIMARY KEY, state TEXT NOT NULL, taken_by TEXT UNIQUE)";
const PAID: SignalName<String> = SignalName::new("paid");

#[derive(Clone)]
pub struct Shop {
    pub store: Store<Db>,
    pub api: Api,
    pub opts: QueueOpts, // Such as `QueueOpts::default().retry_for(3 * DAY)`.
}

impl Shop {
    pub fn queue(&self, name: &str) -> alkstore::Result<TypedQueue<Db, String>> {
        Ok(self.store.queue(name, self.opts.clone())?.typed())
    }

    /// Your endpoint. `order` is the workflow's unique key, and `payment` is the provider's id.
    pub async fn webhook(&self, order: &str, payment: String) -> Result<(), Failure> {
        let mut tx = self.store.begin_tx().await?;
        let insert = sqlx::query("INSERT INTO payments (id, state) VALUES ($1, 'new') ON CONFLICT DO NOTHING");
        if insert.bind(&payment).execute(tx.connection()).await?.rows_affected() == 1 {
            self.queue("settlements")?.job(&payment).delay(HOUR).send_tx(&mut tx).await?;
            // Ignore the outcome: `settle` refunds the payment unless a workflow takes it.
            self.queue("orders")?.workflow_by_key(order).signal_tx(&mut tx, PAID, &payment).await?;
        }
        Ok(tx.commit().await?)
    }

    /// Add your workflow with `.handle(shop.queue("orders")?.slots(8).strict_steps(), checkout)`.
    pub fn worker(&self) -> alkstore::Result<Worker<Db, Self>> {
        Ok(self.store.worker("shop", self.clone())
            .handle_tx(self.queue("settlements")?.slots(4), settle)
            .handle_tx(self.queue("rollbacks")?.slots(4), roll_back)
            .handle(self.queue("refunds")?.slots(4), async |attempt, payment| {
                attempt.state.api.post(&format!("/refund/{payment}"), &payment).await
            }))
    }
}

pub async fn checkout(mut run: Attempt<Shop>, order: String) -> Result<(), Failure> {
    take_payment(&mut run).await?;
    let ship = async || run.state.api.post(&format!("/ship/{order}"), &run.step_key("ship")).await;
    run.point_of_no_return("ship", ship).await
}

pub async fn take_payment(run: &mut Attempt<Shop>) -> Result<(), Failure> {
    let key = run.step_key("take"); // Unlike the order's key, this is never reused.
    run.add_compensation("refund", run.state.queue("rollbacks")?.job(&key)).await?;
    let payment = run.receive(PAID, DAY).await?.ok_or(Failure::permanent("not paid"))?;

    let is_taken = run.step_tx("take", async |tx: &mut Tx<Db>| {
        let take = sqlx::query("UPDATE payments SET state = 'taken', taken_by = $1 WHERE id = $2 AND state = 'new'");
        Ok(take.bind(&key).bind(&payment).execute(tx.connection()).await?.rows_affected() == 1)
    }).await?;
    if is_taken { Ok(()) } else { Err(Failure::permanent("already refunded")) }
}

async fn settle(tx: &mut Tx<Db>, attempt: Attempt<Shop>, payment: String) -> Result<(), Failure> {
    let sql = "UPDATE payments SET state = 'refunded' WHERE id = $1 AND state = 'new' RETURNING id";
    send_refund(tx, &attempt.state, sql, payment).await
}

async fn roll_back(tx: &mut Tx<Db>, attempt: Attempt<Shop>, key: String) -> Result<(), Failure> {
    let sql = "UPDATE payments SET state = 'refunded' WHERE taken_by = $1 AND state = 'taken' RETURNING id";
    send_refund(tx, &attempt.state, sql, key).await
}

async fn send_refund(tx: &mut Tx<Db>, shop: &Shop, update: &'static str, value: String) -> Result<(), Failure> {
    if let Some(payment) = sqlx::query_scalar(update).bind(value).fetch_optional(tx.connection()).await? {
        shop.queue("refunds")?.job(&payment).send_tx(tx).await?;
    }
    Ok(())
}

// Tests are in `signals/payment_tests.rs`.
