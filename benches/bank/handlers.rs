//! Processing of jobs and events. No handler is idempotent.

use std::time::Duration;

use alkstore::worker::{
    Attempt, AttemptBatch, AttemptResult, Failure, Outcome, Received, ReceivedBatch, TrimOpts,
    Worker,
};
use alkstore::{BoxedEngine, DAY, SignalName, StopToken};

use crate::bank::{Bank, KEPT_EVENTS, queue_opts};
use crate::books::{Entry, Kind, Tx};
use crate::client::pause;
use crate::journal::{Note, SECOND, now};
use crate::load::Load;
use crate::teller::new_id;
use crate::{Result, lag, saga};

const CLEARED: SignalName<i64> = SignalName::new("cleared");

pub(crate) fn worker(bank: &Bank, closed: &StopToken) -> Result<Worker<BoxedEngine, Load>> {
    let (transfers, published) = (bank.stream(Kind::Transfer)?, bank.stream(Kind::Published)?);
    let consumer = |kind: Kind| transfers.consumer(&kind.name());
    let slots = |kind| bank.queue(kind).map(|queue| queue.slots(bank.load.slots));
    let trim = || {
        TrimOpts::default()
            .max_events(KEPT_EVENTS)
            .interval(Duration::from_secs(2))
    };
    let (wires, salaries) = (bank.queue(Kind::Debit)?, bank.queue(Kind::Salary)?);
    let mut worker = bank
        .store
        .worker("bank", bank.load)
        .schedules()
        .sweep(Duration::from_secs(10))
        .handle(bank.outbox()?.slots(bank.load.slots), deliver)
        .handle_tx(consumer(Kind::Consumer), book_event)
        .handle_tx(
            published.consumer(&Kind::Published.name()).per_commit(20),
            book_event,
        )
        .handle_tx(consumer(Kind::BatchConsumer).batches(20), book_events)
        .handle_tx(transfers.by_key(slots(Kind::KeyConsumer)?), book_job)
        .trim(&transfers, trim())
        .trim(&published, trim())
        .handle_tx(slots(Kind::Grouped)?, book_job)
        .handle_tx(slots(Kind::UniqueRunAgain)?, book_job)
        .handle_tx(salaries.batches(10), book_salaries)
        .handle_tx(
            salaries.deaths().opts(queue_opts()),
            async |tx, attempt, death| {
                death.payload.book(tx, Kind::Refund).await?;
                mostly_done(attempt.state)
            },
        )
        .handle(slots(Kind::Debit)?.no_prefetch(), wire)
        .handle_tx(slots(Kind::Fee)?, async move |tx, attempt, entry| {
            let workflow = wires.workflow_by_key(&entry.id.to_string());
            workflow.signal_tx(tx, CLEARED, &entry.value).await?;
            book_job(tx, attempt, entry).await
        });
    for kind in [
        Kind::UniqueKeep,
        Kind::Statement,
        Kind::Request,
        Kind::Payslip,
        Kind::Interval,
        Kind::Cron,
    ] {
        worker = worker.handle_tx(bank.queue(kind)?.slots(1).no_prefetch(), book_job);
    }
    saga::register(bank, closed, worker)
}

/// Books a job. Some attempts then fail, and some grouped jobs die.
async fn book_job(tx: &mut Tx, attempt: Attempt<Load>, mut entry: Entry) -> AttemptResult {
    let kind = Kind::ALL
        .into_iter()
        .find(|kind| kind.name() == attempt.queue)
        .ok_or("unknown queue")?;
    match kind {
        Kind::Interval => entry.id = attempt.id,
        Kind::Cron => entry.id = attempt.boundary().ok_or("no boundary")?,
        Kind::Payslip => {
            let members = tx.fan_in_tx(attempt.id).await?.ok_or("no fan-in")?;
            (entry.value, entry.serial) = (members.done, members.dead);
        }
        Kind::Request => {
            let output = Entry::new(new_id(&mut fastrand::Rng::new()));
            output.book(tx, Kind::Output).await?;
            attempt.output(&output.id)?;
        }
        Kind::Fee | Kind::Grouped | Kind::KeyConsumer | Kind::UniqueRunAgain | Kind::Statement => {
            Note::Received(kind, entry.id).send();
        }
        _ => {}
    }
    entry.book(tx, kind).await?;
    let load = attempt.state;
    load.linger(fastrand::u64(..5)).await;
    match kind {
        _ if load.once_in(50) => Err("a planned failure".into()),
        Kind::Grouped | Kind::KeyConsumer if load.once_in(50) => Ok(death()),
        _ => Ok(Outcome::Done),
    }
}

/// Books salaries, of which the first of each payroll dies.
async fn book_salaries(
    tx: &mut Tx,
    batch: AttemptBatch<Load>,
    entries: Vec<Entry>,
) -> std::result::Result<Vec<Outcome>, Failure> {
    let mut outcomes = Vec::new();
    for entry in entries {
        outcomes.push(match entry.serial {
            0 => death(),
            _ => entry.book(tx, Kind::Salary).await.map(|()| Outcome::Done)?,
        });
    }
    mostly_done(batch.state).map(|_| outcomes)
}

/// Books a transfer in steps. Its fee sends the signal with the amount, and some runs die after that.
async fn wire(mut run: Attempt<Load>, entry: Entry) -> AttemptResult {
    Note::Received(Kind::Debit, entry.id).send();
    let load = run.state;
    let book = async |run: &Attempt<Load>, entry: Entry, kind: Kind| {
        run.step_tx(&kind.name(), async |tx| {
            entry.book(tx, kind).await?;
            mostly_done(load).map(drop)
        })
        .await
    };
    book(&run, entry, Kind::Debit).await?;
    let value = run.receive(CLEARED, DAY).await?.ok_or("no signal")?;
    if load.once_in(50) {
        return Ok(death());
    }
    lag::straddle(&run, book(&run, Entry { value, ..entry }, Kind::Credit)).await?;
    mostly_done(load)
}

async fn book_event(tx: &mut Tx, event: Received<Load>, entry: Entry) -> AttemptResult {
    if *event.stream == Kind::Transfer.name() {
        Note::Received(Kind::Consumer, entry.id).send();
        entry.book(tx, Kind::Consumer).await?;
    } else {
        entry.book(tx, Kind::Published).await?;
    }
    mostly_done(event.state)
}

async fn book_events(
    tx: &mut Tx,
    batch: ReceivedBatch<Load>,
    entries: Vec<Entry>,
) -> AttemptResult {
    for entry in entries {
        Note::Received(Kind::BatchConsumer, entry.id).send();
        entry.book(tx, Kind::BatchConsumer).await?;
    }
    mostly_done(batch.state)
}

/// Reads events without a consumer, so that no claim or commit waits for the disk on our behalf.
pub(crate) async fn read_transfers(bank: &Bank) -> Result {
    for event in bank.stream(Kind::Transfer)?.read_since(0, 1000).await? {
        Note::Received(Kind::Transfer, event.payload_as::<Entry>()?.id).send();
    }
    Ok(())
}

async fn deliver(attempt: Attempt<Load>, entry: Entry) -> AttemptResult {
    mostly_done(attempt.state)?;
    pause(10).await;
    Note::Delivered(entry.id).send();
    Ok(Outcome::Done)
}

pub(crate) fn mostly_done(load: Load) -> AttemptResult {
    match load.once_in(100) {
        true => Err("a planned failure".into()),
        false => Ok(Outcome::Done),
    }
}

fn death() -> Outcome {
    let error = "a planned death".into();
    Outcome::Fail { error }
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
        let mut tx = bank.begin().await?;
        entry.book(&mut tx, kind).await?;
        if tx.ack_tx(&claim).await? {
            tx.commit().await?;
        }
    }
    Ok(())
}

/// Requeues the dead jobs that hold up their groups, and dead wires. The operator looks after sagas.
pub(crate) async fn requeue(bank: &Bank) -> Result {
    for kind in [Kind::Grouped, Kind::KeyConsumer, Kind::Debit] {
        Note::Requeued(
            bank.queue(kind)?
                .requeue_where(|_| true, 100)
                .await?
                .changed,
        )
        .send();
    }
    Ok(())
}
