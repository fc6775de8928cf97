//! The shop's worker and its handlers.

use alkstore::worker::{Attempt, Failure, Outcome, Received, Worker};
use alkstore::{Death, Engine, MINUTE, SECOND, Tx};

use super::checkout::checkout;
use super::{
    App, BILLS, CHECKOUTS, CLOSING, EXPORTS, Export, IMPORTS, Imported, MAIL, Mail, ORDERS, Order,
    PACKING, ROWS, partner, shop,
};

/// Builds the worker. Any number of instances can run it concurrently.
pub fn worker<E: Engine>(app: &App<E>) -> Worker<E, App<E>> {
    let store = &app.store;
    let (quick, slow) = (10 * SECOND, 10 * MINUTE);
    let totals = store.stream_of(ORDERS).consumer("totals").per_commit(50);
    let checkouts = store.queue_of(CHECKOUTS).slots(8);
    store
        .worker("orders", app.clone())
        .handle_tx(store.queue_of(PACKING).slots(4).run_limit(quick), pack)
        .handle_tx(totals.run_limit(quick), add_to_totals)
        .handle_tx(store.queue_of(ROWS).slots(4).run_limit(quick), import_row)
        .handle_tx(store.queue_of(IMPORTS).slots(1).run_limit(MINUTE), sum_up)
        .handle_tx(store.queue_of(PACKING).deaths().run_limit(quick), refund)
        .handle(checkouts.run_limit(MINUTE), checkout)
        .handle(store.queue_of(MAIL).slots(8).run_limit(MINUTE), send_mail)
        .handle(store.queue_of(BILLS).slots(4).run_limit(MINUTE), bill)
        .handle(store.queue_of(EXPORTS).slots(2).run_limit(slow), export)
        .handle(store.queue_of(CLOSING).slots(1).run_limit(slow), close_day)
}

/// Packs an order. The transaction also completes the job, so the parcel is recorded and the email
/// is enqueued exactly once.
async fn pack<E: Engine>(
    tx: &mut Tx<E>,
    attempt: Attempt<App<E>>,
    order: Order,
) -> Result<(), Failure> {
    shop::add_parcel(tx, order.id).await?;
    // Debounce, so that several parcels share one email. It is sent a minute after the customer's
    // last parcel, but no later than ten minutes after the first.
    let to = order.customer;
    let text = "your parcels are on their way".to_owned();
    let mail = Mail { to, text };
    let queue = attempt.state.store.queue_of(MAIL);
    let job = queue.job(&mail).debounce(&mail.to, MINUTE, 10 * MINUTE);
    job.send_tx(tx).await?;
    Ok(())
}

/// Refunds an order whose packing job died, by inserting a credit for the same amount exactly once.
async fn refund<E: Engine>(
    tx: &mut Tx<E>,
    notice: Attempt<App<E>>,
    dead: Death<Order>,
) -> Result<(), Failure> {
    let store = &notice.state.store;
    let (bills, orders) = (store.queue_of(BILLS), store.stream_of(ORDERS));
    let mut credit = dead.payload;
    credit.cents = -credit.cents;
    credit.id = shop::insert_order(tx, &credit).await?;
    let name = &credit.customer;
    bills.job(&credit).group(name).send_tx(tx).await?;
    orders.event(&credit).key(name).send_tx(tx).await?;
    Ok(())
}

/// Places one order from a bulk import, and saves its price as the job's output for `sum_up`.
async fn import_row<E: Engine>(
    tx: &mut Tx<E>,
    attempt: Attempt<App<E>>,
    mut order: Order,
) -> Result<Outcome, Failure> {
    if !order.is_valid() {
        let error = "the order is not valid".to_owned();
        return Ok(Outcome::Fail { error });
    }
    attempt.state.place(tx, &mut order).await?;
    attempt.output(&order.cents)?;
    Ok(Outcome::Done)
}

/// Emails a summary once every row of an import has finished, successfully or not.
async fn sum_up<E: Engine>(
    tx: &mut Tx<E>,
    attempt: Attempt<App<E>>,
    import: Imported,
) -> Result<(), Failure> {
    let mut cents = 0_i64;
    let mut missing = Vec::new();
    let mut row = 0;
    let mut after = 0;
    while let page @ [.., last] = &tx.ended_members_tx(attempt.id, after, 1000).await?[..] {
        for member in page {
            row += 1;
            match member.output_as::<i64>()? {
                Some(price) => cents = cents.saturating_add(price),
                None => missing.push(row),
            }
        }
        after = last.id;
    }
    let text = format!("imported {cents} cents, skipped rows {missing:?}");
    let mail = Mail {
        to: import.by,
        text,
    };
    let queue = attempt.state.store.queue_of(MAIL);
    queue.job(&mail).send_tx(tx).await?;
    Ok(())
}

/// Sends an email. Mail servers can be slow, so this handler doesn't hold a transaction.
async fn send_mail<E: Engine>(_: Attempt<App<E>>, mail: Mail) -> Result<(), Failure> {
    println!("mail to {}: {}", mail.to, mail.text);
    Ok(())
}

/// Exports a customer's orders, reporting the number read so far as progress.
async fn export<E: Engine>(attempt: Attempt<App<E>>, export: Export) -> Result<(), Failure> {
    let mut orders = Vec::<Order>::new();
    loop {
        let after = orders.last().map_or(0, |order| order.id);
        let page = shop::orders(&attempt.state.store, &export.customer, after).await?;
        if page.is_empty() {
            attempt.output(&orders)?;
            return Ok(());
        }
        orders.extend(page);
        attempt.progress(&orders.len())?;
    }
}

/// Adds an order to the customer's totals. The update commits with the consumer's offset, so each
/// order is counted exactly once.
async fn add_to_totals<E: Engine>(
    tx: &mut Tx<E>,
    _: Received<App<E>>,
    order: Order,
) -> Result<(), Failure> {
    shop::add_to_totals(tx, &order).await?;
    Ok(())
}

/// Sends an order to the billing partner. Delivery is at least once, so the partner deduplicates by
/// order id.
async fn bill<E: Engine>(message: Attempt<App<E>>, order: Order) -> Result<(), Failure> {
    match partner::post(message.state.partner, "/bills", &order).await? {
        200..300 => Ok(()),
        status => Err(format!("the partner answered {status}").into()),
    }
}

/// Does the end-of-day bookkeeping, under a lock so that only one instance does it at a time.
async fn close_day<E: Engine>(attempt: Attempt<App<E>>, (): ()) -> Result<Outcome, Failure> {
    let store = &attempt.state.store;
    let closed = store.run_locked("books", 30 * SECOND, async |lock| {
        // Do slow work, such as building a report, before opening the transaction. If this process
        // stalls and another one closes the day, our fencing token is stale and the write below has
        // no effect.
        let mut tx = store.begin_tx().await?;
        let orders = shop::close_day(&mut tx, lock.token()).await?;
        tx.commit().await?;
        Ok::<_, Failure>(orders)
    });
    let Some(orders) = closed.await? else {
        return Ok(Outcome::Snooze(10 * SECOND));
    };
    println!("the day is closed, with {orders} orders");
    Ok(Outcome::Done)
}
