//! Processing of jobs and events. No handler is idempotent.

use std::time::Duration;

use alkstore::worker::{Attempt, AttemptResult, ConsumerOpts, Outcome, Received, TrimOpts, Worker};
use alkstore::{BoxedEngine, DAY, StreamEvent};

use crate::Result;
use crate::bank::{Bank, KEPT_EVENTS};
use crate::books::{Entry, Kind, Tx};
use crate::client::pause;
use crate::journal::{Note, SECOND, now};
use crate::teller::new_id;

pub(crate) fn worker(bank: &Bank) -> Result<Worker<BoxedEngine, ()>> {
    let (transfers, published) = (bank.stream(Kind::Transfer)?, bank.stream(Kind::Published)?);
    let batch = || ConsumerOpts::default().batch(20);
    let trim = || {
        TrimOpts::default()
            .max_events(KEPT_EVENTS)
            .interval(Duration::from_secs(2))
    };
    let mut worker = bank
        .store
        .worker("bank", ())
        .schedules()
        .sweep(Duration::from_secs(10))
        .outbox(&bank.outbox()?, 2, deliver)
        .stream(&transfers, &Kind::Consumer.name(), book_event)
        .stream_with(&published, &Kind::Published.name(), batch(), book_event)
        .stream_batch(
            &transfers,
            &Kind::BatchConsumer.name(),
            batch(),
            book_events,
        )
        .stream_by_key_tx(&transfers, &bank.queue(Kind::KeyConsumer)?, 2, book_job)
        .trim(&transfers, trim())
        .trim(&published, trim());
    let wires = bank.queue(Kind::Debit)?;
    worker = worker
        .queue_tx(&bank.queue(Kind::Grouped)?, 2, book_job)
        .handle(wires.slots(2), wire)
        .handle_tx(
            bank.queue(Kind::Fee)?.slots(2),
            async move |tx, attempt, entry| {
                let key = entry.id.to_string();
                wires
                    .signal_unique_tx(tx, &key, "cleared", &entry.value)
                    .await?;
                book_job(tx, attempt, entry).await
            },
        );
    for kind in [
        Kind::UniqueKeep,
        Kind::UniqueRunAgain,
        Kind::Request,
        Kind::Interval,
        Kind::Cron,
    ] {
        worker = worker.queue_tx(&bank.queue(kind)?, 1, book_job);
    }
    Ok(worker)
}

/// Books a job. Some attempts then fail, and some grouped jobs die.
async fn book_job(tx: &mut Tx, attempt: Attempt<()>, mut entry: Entry) -> AttemptResult {
    let kind = Kind::ALL
        .into_iter()
        .find(|kind| kind.name() == attempt.queue)
        .ok_or("unknown queue")?;
    match kind {
        Kind::Interval => entry.id = attempt.id,
        Kind::Cron => entry.id = attempt.boundary().ok_or("no boundary")?,
        Kind::Request => {
            let output = Entry::new(new_id(&mut fastrand::Rng::new()));
            output.book(tx, Kind::Output).await?;
            attempt.output(&output.id)?;
        }
        _ => {}
    }
    entry.book(tx, kind).await?;
    pause(fastrand::u64(..5)).await;
    match (fastrand::u8(..50), kind) {
        (0, _) => Err("a planned failure".into()),
        (1, Kind::Grouped | Kind::KeyConsumer) => Ok(Outcome::Fail {
            error: "a planned death".into(),
        }),
        _ => Ok(Outcome::Done),
    }
}

/// Books a transfer in steps. Its fee sends the signal with the amount, and some runs die after that.
async fn wire(mut run: Attempt<()>, entry: Entry) -> AttemptResult {
    let book = async |run: &Attempt<()>, entry: Entry, kind: Kind| {
        run.step_tx(&kind.name(), async |tx| {
            entry.book(tx, kind).await?;
            mostly_done().map(drop)
        })
        .await
    };
    book(&run, entry, Kind::Debit).await?;
    let value = run.signal("cleared", DAY).await?.ok_or("no signal")?;
    if fastrand::u8(..50) == 0 {
        let error = "a planned death".into();
        return Ok(Outcome::Fail { error });
    }
    book(&run, Entry { value, ..entry }, Kind::Credit).await?;
    mostly_done()
}

async fn book_event(tx: &mut Tx, event: Received<()>, entry: Entry) -> AttemptResult {
    let is_transfer = *event.stream == Kind::Transfer.name();
    entry
        .book(
            tx,
            if is_transfer {
                Kind::Consumer
            } else {
                Kind::Published
            },
        )
        .await?;
    mostly_done()
}

async fn book_events(tx: &mut Tx, (): (), events: Vec<(StreamEvent, Entry)>) -> AttemptResult {
    for (_, entry) in events {
        entry.book(tx, Kind::BatchConsumer).await?;
    }
    mostly_done()
}

async fn deliver(_: Attempt<()>, entry: Entry) -> AttemptResult {
    mostly_done()?;
    pause(10).await;
    Note::Delivered(entry.id).send();
    Ok(Outcome::Done)
}

fn mostly_done() -> AttemptResult {
    match fastrand::u8(..100) {
        0 => Err("a planned failure".into()),
        _ => Ok(Outcome::Done),
    }
}

/// Claims without a worker, to know bounds of each claim's time.
pub(crate) async fn claim(bank: &Bank, kind: Kind) -> Result {
    let asked = now();
    let claims = bank
        .queue(kind)?
        .claim_batch("bank", fastrand::i64(1..=6))
        .await?;
    let claimed = now();
    for claim in claims {
        let entry: Entry = claim.payload_as()?;
        if kind == Kind::Rated {
            Note::Claimed(asked..claimed).send();
        } else {
            pause(100).await;
            let deadline = claim.job().claim_expires_at.ok_or("no deadline")? * SECOND;
            Note::Held {
                group: entry.payer,
                during: claimed..now().min(deadline),
            }
            .send();
        }
        let mut tx = bank.store.begin_tx().await?;
        entry.book(&mut tx, kind).await?;
        if tx.ack_tx(&claim).await? {
            tx.commit().await?;
        }
    }
    Ok(())
}

/// Requeues the dead jobs that hold up their groups, and dead runs.
pub(crate) async fn requeue(bank: &Bank) -> Result {
    for kind in [Kind::Grouped, Kind::KeyConsumer, Kind::Debit] {
        Note::Requeued(bank.queue(kind)?.requeue_where(|_| true, 100).await?).send();
    }
    Ok(())
}
