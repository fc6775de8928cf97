//! Checkout as a durable workflow that spans several days.

use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, Engine, SignalName, Tx};
use serde::{Deserialize, Serialize};

use super::{App, MAIL, Mail, ORDERS, Order, PACKING, partner, shop};

/// Sent by the payment webhook.
pub const PAID: SignalName<()> = SignalName::new("paid");

/// A request to charge a card.
#[derive(Debug, Serialize, Deserialize)]
pub struct Charge {
    /// Idempotency key. The partner ignores requests that repeat one.
    pub key: String,
    /// Amount in cents.
    pub cents: i64,
}

/// Saves the order, charges the card and waits up to a day for the payment webhook. If it arrives,
/// enqueues packing and asks for a review three days later.
pub async fn checkout<E: Engine>(
    mut workflow: Attempt<App<E>>,
    mut order: Order,
) -> Result<(), Failure> {
    let App { store, partner } = workflow.state.clone();
    let book = async |tx: &mut Tx<E>| Ok(shop::insert_order(tx, &order).await?);
    order.id = workflow.step_tx("book", book).await?;

    let key = workflow.step_key("charge");
    let cents = order.cents;
    let charge = async || match partner::post(partner, "/charges", &Charge { key, cents }).await? {
        200..300 => Ok(()),
        status => Err(format!("the partner answered {status}").into()),
    };
    workflow.step("charge", charge).await?;

    let text = match workflow.receive(PAID, DAY).await? {
        Some(()) => {
            let (packing, orders) = (store.queue_of(PACKING), store.stream_of(ORDERS));
            workflow
                .step_tx("pack", async |tx| {
                    packing.job(&order).send_tx(tx).await?;
                    let event = orders.event(&order).key(&order.customer);
                    Ok(event.send_tx(tx).await?)
                })
                .await?;
            workflow.sleep("before the review", 3 * DAY).await?;
            "how do you like it?"
        }
        None => "your payment has not arrived",
    };
    let to = order.customer;
    let (mail, text) = (store.queue_of(MAIL), text.to_owned());
    workflow
        .step_tx("mail", async |tx| {
            Ok(mail.job(&Mail { to, text }).send_tx(tx).await?)
        })
        .await?;
    Ok(())
}
