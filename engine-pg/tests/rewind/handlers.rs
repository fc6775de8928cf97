//! Workers and low-level clients for jobs, streams, locks and schedules.

use alkstore::worker::{Failure, Outcome, TrimOpts};
use alkstore::{BoxedEngine, BoxedStore, Lock, SECOND};
use tokio::time::sleep;

use crate::app::{App, Attempt, LEASE, NAME, Result, Tx, Worker, book, queue_opts};

async fn book_all(tx: &mut Tx, app: &App, orders: &[i64]) -> Result {
    app.handle(orders).await?;
    for &order in orders {
        book(tx, order, "done").await?;
    }
    Ok(())
}

async fn book_job(tx: &mut Tx, attempt: Attempt, order: i64) -> Result {
    attempt.state.record.call_service().await;
    book(tx, order, "done").await
}

pub(crate) async fn book_task(tx: &mut Tx, attempt: Attempt, order: i64) -> Result {
    attempt.state.record.call_service().await;
    book(tx, order, "task").await
}

pub(crate) fn plain(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(2), async |attempt, order| {
        attempt.progress(&order)?;
        attempt.state.handle(&[order]).await
    })
}

pub(crate) fn in_tx(app: &App) -> Worker {
    app.worker().handle_tx(app.orders.slots(2), book_job)
}

/// Odd orders fail once, and even ones snooze once.
pub(crate) fn retries(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(2), async |attempt, order| {
        attempt.state.record.call_service().await;
        match attempt.state.fail_once(order) {
            Err(_) if order % 2 == 0 => return Ok(Outcome::Snooze(SECOND)),
            result => result?,
        }
        attempt.state.record.memory().handled.insert(order);
        Ok(Outcome::Done)
    })
}

pub(crate) fn per_commit(app: &App) -> Worker {
    (app.worker()).handle_tx(app.orders.slots(1).per_commit(3), book_job)
}

pub(crate) fn batches(app: &App) -> Worker {
    (app.worker()).handle(app.orders.batches(3), async |batch, orders| {
        batch.state.handle(&orders).await
    })
}

pub(crate) fn batches_in_tx(app: &App) -> Worker {
    (app.worker()).handle_tx(app.orders.batches(3), async |tx, batch, orders| {
        book_all(tx, &batch.state, &orders).await
    })
}

pub(crate) fn fan_in(app: &App) -> Worker {
    in_tx(app).handle_tx(app.tasks.slots(2), book_task)
}

pub(crate) fn deaths(app: &App) -> Worker {
    let worker = (app.worker()).handle(app.orders.slots(1), async |attempt, _| {
        attempt.state.record.call_service().await;
        Err::<(), _>(Failure::permanent("planned"))
    });
    let deaths = app.orders.deaths().opts(queue_opts());
    worker.handle_tx(deaths, async |tx, _, death| {
        book(tx, death.payload, "done").await
    })
}

/// Claims with both stores. If they get the same job, the first claim must be void.
pub(crate) async fn claim_one(app: &App) -> Result {
    let Some(first) = app.orders.claim_one("app").await? else {
        return Ok(());
    };
    let queue = app.peer.queue("orders", queue_opts())?;
    let second = queue.claim_one("app").await?;
    let is_lost = second.as_ref().is_some_and(|second| second.id == first.id);
    app.record.memory().handled.insert(first.payload_as()?);
    let is_accepted = first.heartbeat(3).await? | first.ack().await?;
    (app.record).require(!(is_lost && is_accepted), "a lost claim was accepted");
    if let Some(second) = second {
        second.release().await?;
    }
    Ok(())
}

pub(crate) fn consumer(app: &App) -> Worker {
    (app.worker()).handle(app.events.consumer(NAME), async |event, order| {
        event.state.handle(&[order]).await
    })
}

pub(crate) fn consumer_in_tx(app: &App) -> Worker {
    (app.worker()).handle_tx(app.events.consumer(NAME), async |tx, event, order| {
        book_all(tx, &event.state, &[order]).await
    })
}

/// Keeps an event in memory between two attempts, which it counts in the database.
pub(crate) fn consumer_retries(app: &App) -> Worker {
    let source = app.events.consumer(NAME).stop_after(100);
    app.worker().handle_tx(source, async |tx, event, order| {
        if order == 2 {
            event.state.fail_once(order)?;
        }
        book(tx, order, "done").await
    })
}

pub(crate) fn consumer_per_commit(app: &App) -> Worker {
    let source = app.events.consumer(NAME).per_commit(3);
    app.worker().handle_tx(source, async |tx, event, order| {
        book_all(tx, &event.state, &[order]).await
    })
}

pub(crate) fn consumer_batches(app: &App) -> Worker {
    let source = app.events.consumer(NAME).batches(3);
    (app.worker()).handle(source, async |batch, orders| {
        batch.state.handle(&orders).await
    })
}

pub(crate) fn consumer_batches_in_tx(app: &App) -> Worker {
    let source = app.events.consumer(NAME).batches(3);
    app.worker().handle_tx(source, async |tx, batch, orders| {
        book_all(tx, &batch.state, &orders).await
    })
}

pub(crate) fn consumer_with_trim(app: &App) -> Worker {
    consumer_in_tx(app).trim(
        &app.events,
        TrimOpts::default().max_events(1).interval(SECOND),
    )
}

pub(crate) fn by_key(app: &App) -> Worker {
    (app.worker()).handle_tx(app.events.by_key(app.tasks.slots(2)), book_job)
}

/// Events wait to be forwarded, so the rewind can happen meanwhile.
pub(crate) fn by_key_with_backlog(app: &App) -> Worker {
    let source = app.events.by_key(app.tasks.slots(2)).max_backlog(1);
    app.worker().handle_tx(source, book_job)
}

/// Keeps its receiver after errors, because a new one would remember nothing.
pub(crate) async fn receiver(app: &App) -> Result {
    let mut receiver = app.store.stream("events")?.subscribe(NAME).await?;
    loop {
        tokio::select! {
            event = receiver.recv() => match event.ok_or("the store is closed")? {
                Ok(event) => app.handle(&[event.payload_as()?]).await?,
                Err(error) => app.record.require(error.is_transient(), format!("{error:?}")),
            },
            // The last save may have failed or been lost.
            () = sleep(SECOND) => {}
        }
        receiver.save_offset().await.ok();
    }
}

async fn acquire(app: &App, store: &BoxedStore, owner: &str) -> Result<Option<Lock<BoxedEngine>>> {
    let highest = app.record.memory().highest_token;
    // An owner could take its own lock again, so each call is a new one.
    let owner = format!("{owner} {}", fastrand::u64(..));
    let lock = store.try_lock(NAME, &owner, 3).await?;
    Ok(lock.inspect(|lock| check_token(app, highest, lock.token())))
}

fn check_token(app: &App, earlier: i64, token: i64) {
    let violation = format!("fencing token {token} came after {earlier}");
    app.record.require(token > earlier, violation);
    let mut memory = app.record.memory();
    memory.highest_token = memory.highest_token.max(token);
}

/// Locks with both stores. If both succeed, the first lock must be void.
pub(crate) fn try_lock(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(1), async |attempt, order| {
        let app = &attempt.state;
        let first = acquire(app, &app.store, "first").await?;
        let first = first.ok_or("the lock is taken")?;
        let second = acquire(app, &app.peer, "second").await?;
        let is_held = first.renew(3).await? | first.release().await?;
        if let Some(second) = second {
            app.record.require(!is_held, "a lost lock was accepted");
            second.release().await?;
        }
        app.handle(&[order]).await
    })
}

pub(crate) fn run_locked(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(1), async |run, order| {
        let app = &run.state;
        let highest = app.record.memory().highest_token;
        let locked = app.store.run_locked(NAME, LEASE, async |lock| {
            check_token(app, highest, lock.token());
            app.record.call_service().await;
            let guarded = async |tx: &mut Tx| match tx.assert_lock(lock).await? {
                true => book(tx, order, "done").await,
                false => Err("the lock was lost".into()),
            };
            run.step_tx("guarded", guarded).await
        });
        Ok(locked.await?.ok_or("the lock is taken")?)
    })
}

pub(crate) fn scheduler(app: &App) -> Worker {
    let worker = app.worker().schedules();
    worker.handle_tx(app.tasks.slots(1), async |tx, attempt, order| {
        let tick = attempt.boundary().ok_or("not a tick")?;
        book(tx, order, &tick.to_string()).await
    })
}
