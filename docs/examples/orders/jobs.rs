//! The background work of the service.

use std::sync::Arc;
use std::time::Duration;

use alkstore::worker::{Attempt, ConsumerOpts, Done, Failure, Outcome, Received, Worker};
use alkstore::{EnqueueOpts, OnConflict, Tx};

use super::{App, Order, Shop, partner};

/// Creates the worker of the service. Any number of instances may run it.
pub fn worker<E: Shop>(app: &Arc<App<E>>) -> Worker<E, Arc<App<E>>> {
    let batched = ConsumerOpts::default().batch(50);
    app.store
        .worker("orders", Arc::clone(app))
        .queue_tx(&app.packing, 4, pack)
        .queue(&app.mail, 8, mail)
        .queue(&app.exports, 2, export)
        .queue(&app.closing, 1, close_day)
        .stream_with(&app.orders, "totals", batched, add_to_totals)
        .outbox(&app.bills, 4, bill)
        .schedules()
        .sweep(Duration::from_secs(600))
        .run_limit(Duration::from_secs(60))
        .grace(Duration::from_secs(20))
}

/// Packs an order. The parcel and the customer's mail commit with the end of the job: exactly once.
async fn pack<E: Shop>(
    tx: &mut Tx<E>,
    attempt: Attempt<Arc<App<E>>>,
    order: Order,
) -> Result<Done, Failure> {
    E::add_parcel(tx.connection(), order.id).await?;
    // One mail for all parcels of a customer, a minute after the last one.
    let (mail, to) = (&attempt.state.mail, &order.customer);
    let opts = EnqueueOpts::default().delay(Duration::from_secs(60));
    mail.enqueue_unique_tx(tx, to, to, opts, OnConflict::RunAgain)
        .await?;
    Ok(Done)
}

/// Mails a customer. It has no transaction, because a mail server may take its time.
async fn mail<E: Shop>(_: Attempt<Arc<App<E>>>, customer: String) -> Result<Done, Failure> {
    println!("mail to {customer}: your parcels are on their way");
    Ok(Done)
}

/// Exports the orders of a customer. Its progress is their number so far.
async fn export<E: Shop>(attempt: Attempt<Arc<App<E>>>, customer: String) -> Result<Done, Failure> {
    let mut orders = Vec::<Order>::new();
    loop {
        let after = orders.last().map_or(0, |order| order.id);
        let page = E::orders(&attempt.state.pool, &customer, after).await?;
        if page.is_empty() {
            attempt.output(&orders)?;
            return Ok(Done);
        }
        orders.extend(page);
        attempt.progress(&orders.len())?;
    }
}

/// Adds an order to the totals of its customer. The totals commit with the consumer's offset: exactly
/// once.
async fn add_to_totals<E: Shop>(
    tx: &mut Tx<E>,
    _: Received<Arc<App<E>>>,
    order: Order,
) -> Result<Done, Failure> {
    E::add_to_totals(tx.connection(), &order).await?;
    Ok(Done)
}

/// Sends an order to the partner, who may get it twice and knows it by its id.
async fn bill<E: Shop>(message: Attempt<Arc<App<E>>>, order: Order) -> Result<Done, Failure> {
    match partner::post(message.state.partner, "/bills", &order).await? {
        200..300 => Ok(Done),
        status => Err(format!("the partner answered {status}").into()),
    }
}

/// Closes the day, one instance at a time.
async fn close_day<E: Shop>(attempt: Attempt<Arc<App<E>>>, (): ()) -> Result<Outcome, Failure> {
    let store = &attempt.state.store;
    let closed = store.with_lock("books", 30, async |lock| {
        // Slow work, such as a report, belongs here. If this process is suspended meanwhile and another
        // closes the day, the token of this one is too old, and its write changes nothing.
        let mut tx = store.begin_tx().await?;
        let orders = E::close_day(tx.connection(), lock.token()).await?;
        tx.commit().await?;
        Ok::<_, Failure>(orders)
    });
    let Some(orders) = closed.await? else {
        return Ok(Outcome::Snooze(Duration::from_secs(10)));
    };
    println!("the day is closed, with {orders} orders");
    Ok(Outcome::Done)
}
