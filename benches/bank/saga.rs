//! Card purchases, each handled by a saga.
//!
//! The workflow takes the money from the payer, authorizes the purchase with `try_step`, and waits
//! for the customer's confirmation. It then pays the payee, or compensates by paying the money back.
//!
//! The customer is played by a second job, so that killing a client can't lose the decision.

use std::sync::atomic::Ordering::Relaxed;

use alkstore::worker::{Attempt, Failure, StepRetry, Worker};
use alkstore::{BoxedEngine, CancelOutcome, DAY, OnConflict, SECOND, SignalName, TypedQueue};
use fastrand::Rng;

use crate::bank::Bank;
use crate::books::{Entry, Kind, Tx, execute};
use crate::handlers::mostly_done;
use crate::journal::{ack, now};
use crate::load::Load;
use crate::teller::new_id;
use crate::{Plant, Result};

const CONFIRMED: SignalName<()> = SignalName::new("confirmed");

type Queue = TypedQueue<BoxedEngine, Entry>;

/// What will happen to a purchase. Stored as the `serial` of its entry.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Scenario {
    Confirmed,
    /// Every try to authorize it fails.
    Declined,
    /// Tries fail at random, so only the stored result keeps replays on the same branch.
    Unreliable,
    /// The cancellation is requested once the money has been taken.
    CancelledLate,
    /// Like `Unreliable`, and a cancellation races with the start of the workflow.
    CancelledEarly,
}

impl Scenario {
    pub(crate) const ALL: [Self; 5] = [
        Self::Confirmed,
        Self::Declined,
        Self::Unreliable,
        Self::CancelledLate,
        Self::CancelledEarly,
    ];

    pub(crate) fn of(purchase: &Entry) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|scenario| *scenario as i64 == purchase.serial)
    }
}

/// How a purchase ended. Stored as the `serial` of its [`Kind::Settlement`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Ending {
    Paid,
    Declined,
    Cancelled,
    /// Cancelled before the workflow's first step, so no money moved.
    NeverStarted,
}

impl Ending {
    /// Returns the entry that says who gets how much.
    pub(crate) fn settlement(self, purchase: Entry) -> Entry {
        let (payee, value) = match self {
            Self::Paid => (purchase.payee, purchase.value),
            Self::Declined | Self::Cancelled => (purchase.payer, purchase.value),
            Self::NeverStarted => (purchase.payer, 0),
        };
        Entry {
            payee,
            value,
            serial: self as i64,
            ..purchase
        }
    }
}

pub(crate) async fn purchase(bank: &Bank, rng: &mut Rng) -> Result {
    if !bank.is_behind.load(Relaxed) {
        let scenario = Scenario::ALL[rng.usize(..Scenario::ALL.len())];
        let begun = now();
        ack(Kind::Purchase, start(bank, rng, scenario).await?, begun);
    }
    Ok(())
}

/// Books a purchase, enqueues its workflow, and returns the entry's id.
pub(crate) async fn start(bank: &Bank, rng: &mut Rng, scenario: Scenario) -> Result<i64> {
    let accounts = bank.load.accounts;
    let payer = rng.i64(0..accounts);
    let entry = Entry {
        id: new_id(rng),
        payer,
        payee: (payer + rng.i64(1..accounts)) % accounts,
        value: rng.i64(1..10_000),
        serial: scenario as i64,
    };
    let mut tx = bank.begin().await?;
    entry.insert(&mut tx, Kind::Purchase).await?;
    bank.queue(Kind::Purchase)?
        .job(&entry)
        .delay(rng.u32(..2) * SECOND)
        .unique(&entry.id.to_string(), OnConflict::Keep)
        .send_tx(&mut tx)
        .await?;
    if scenario != Scenario::CancelledLate {
        enqueue_decision(&mut tx, &bank.queue(Kind::Decision)?, &entry).await?;
    }
    tx.commit().await?;
    Ok(entry.id)
}

async fn enqueue_decision(tx: &mut Tx, decisions: &Queue, purchase: &Entry) -> Result {
    decisions
        .job(purchase)
        .delay(fastrand::u32(..2) * SECOND)
        .send_tx(tx)
        .await?;
    Ok(())
}

pub(crate) fn register(
    bank: &Bank,
    worker: Worker<BoxedEngine, Load>,
) -> Result<Worker<BoxedEngine, Load>> {
    let purchases = bank.queue(Kind::Purchase)?;
    let decisions = bank.queue(Kind::Decision)?;
    let purchase_slots = purchases.slots(bank.load.slots).no_prefetch();
    let compensates = !bank.config.has(Plant::NoCompensation);
    Ok(worker
        .handle_tx(
            decisions.slots(1).no_prefetch(),
            async move |tx, attempt, purchase| {
                decide(tx, &purchases, purchase).await?;
                mostly_done(attempt.state)
            },
        )
        .handle(purchase_slots, move |run, purchase| {
            saga(run, purchase, decisions, compensates)
        }))
}

/// Confirms or cancels a purchase, whose workflow may be dead at the moment.
async fn decide(tx: &mut Tx, purchases: &Queue, purchase: Entry) -> Result {
    let workflow = purchases.workflow_by_key(&purchase.id.to_string());
    if let Some(Scenario::CancelledEarly | Scenario::CancelledLate) = Scenario::of(&purchase) {
        if workflow.request_cancel_tx(tx).await? == CancelOutcome::Cancelled {
            Ending::NeverStarted
                .settlement(purchase)
                .book(tx, Kind::Settlement)
                .await?;
        }
    } else {
        workflow.signal_tx(tx, CONFIRMED, &()).await?;
    }
    purchase.book(tx, Kind::Decision).await
}

async fn saga(
    mut run: Attempt<Load>,
    purchase: Entry,
    decisions: Queue,
    compensates: bool,
) -> std::result::Result<(), Failure> {
    let load = run.state;
    let scenario = Scenario::of(&purchase).ok_or("unknown scenario")?;
    maybe_die(load)?;
    run.step_tx("hold", async |tx| {
        add_to_balance(tx, purchase.payer, -purchase.value).await?;
        purchase.book(tx, Kind::Hold).await?;
        if scenario == Scenario::CancelledLate {
            enqueue_decision(tx, &decisions, &purchase).await?;
        }
        mostly_done(load).map(drop)
    })
    .await?;

    let authorized = run
        .try_step("authorize", StepRetry::attempts(2), async || {
            load.linger(fastrand::u64(..50)).await;
            match (scenario, fastrand::u8(..4)) {
                (Scenario::Confirmed | Scenario::CancelledLate, _) => Ok(()),
                (Scenario::Declined, _) | (_, 0) => Err("the card network is down".into()),
                (_, 1) => Err(Failure::permanent("the card is blocked")),
                _ => Ok(()),
            }
        })
        .await?;
    let (ending, result) = match authorized {
        Err(_) => (Ending::Declined, Ok(())),
        Ok(()) => match run.receive(CONFIRMED, DAY).await {
            Ok(Some(())) => (Ending::Paid, Ok(())),
            Ok(None) => return Err("no signal".into()),
            Err(error) if error.is_cancelled() => (Ending::Cancelled, Err(error)),
            Err(error) => return Err(error),
        },
    };

    if compensates || ending == Ending::Paid {
        // Each ending has its own step, so a replay that took another branch would pay twice.
        run.step_tx(&format!("{ending:?}"), async |tx| {
            let settlement = ending.settlement(purchase);
            add_to_balance(tx, settlement.payee, settlement.value).await?;
            settlement.book(tx, Kind::Settlement).await?;
            mostly_done(load).map(drop)
        })
        .await?;
    }
    maybe_die(load)?;
    result
}

fn maybe_die(load: Load) -> std::result::Result<(), Failure> {
    if load.once_in(20) {
        return Err(Failure::permanent("a planned death"));
    }
    Ok(())
}

async fn add_to_balance(tx: &mut Tx, account: i64, cents: i64) -> Result {
    let update = format!("UPDATE accounts SET balance = balance + {cents} WHERE id = {account}");
    execute(tx, update).await
}
