//! Card purchases, each handled by a saga.
//!
//! The workflow stores a refund, charges the payer while it authorizes the purchase with `try_step`, and waits
//! for the customer's confirmation. Its point of no return is the shipment, which pays the payee.
//! Meanwhile the [operator](crate::operator) interferes, and each process runs another [`Version`].
//!
//! The customer is played by a second job, so that killing a client can't lose the decision.

use std::sync::atomic::Ordering::Relaxed;

use alkstore::worker::{Attempt, Failure, StepRetry, Worker};
use alkstore::{BoxedEngine, DAY, OnConflict, SECOND, SignalName, StopToken, TypedQueue};
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::bank::{Bank, queue_opts};
use crate::books::{Entry, Kind, Tx};
use crate::handlers::mostly_done;
use crate::journal::{ack, now};
use crate::load::Load;
use crate::provider::{self, Charge};
use crate::teller::new_id;
use crate::{Plant, Result};

const CONFIRMED: SignalName<()> = SignalName::new("confirmed");

/// What will happen to a purchase, unless the operator ends it. Stored as the `serial` of its entry.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Scenario {
    Confirmed,
    /// Every try to authorize it fails.
    Declined,
    /// Tries to authorize it fail at random.
    Unreliable,
    /// The cancellation is requested once the money has been taken.
    CancelledLate,
    /// Like `Unreliable`, and a cancellation races with the start of the workflow.
    CancelledEarly,
    /// Confirmed, but [`Version::FraudCheck`] rejects it.
    Suspicious,
    /// Confirmed, but the point of no return fails permanently.
    Undeliverable,
}

impl Scenario {
    pub(crate) const ALL: [Self; 7] = [
        Self::Confirmed,
        Self::Declined,
        Self::Unreliable,
        Self::CancelledLate,
        Self::CancelledEarly,
        Self::Suspicious,
        Self::Undeliverable,
    ];

    pub(crate) fn of(purchase: &Entry) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|scenario| *scenario as i64 == purchase.serial)
    }
}

/// The code of the handler. No version ships outside the point of no return.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Version {
    Original,
    /// Adds a check that fails permanently.
    FraudCheck,
    /// Adds a sleep before the shipment.
    CoolingOff,
    /// Returns `Ok` after the charge.
    EarlyExit,
}

impl Version {
    pub(crate) fn next(self) -> Self {
        match self {
            Self::Original => Self::FraudCheck,
            Self::FraudCheck => Self::CoolingOff,
            Self::CoolingOff => Self::EarlyExit,
            Self::EarlyExit => Self::Original,
        }
    }
}

/// How a charge ended. Stored as the `serial` of its [`Kind::Settlement`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Ending {
    Shipped,
    Refunded,
}

impl Ending {
    /// Returns the entry that says who gets the money.
    pub(crate) fn settlement(self, purchase: Entry) -> Entry {
        let payee = match self {
            Self::Shipped => purchase.payee,
            Self::Refunded => purchase.payer,
        };
        Entry {
            payee,
            serial: self as i64,
            ..purchase
        }
    }
}

/// Returns whether the operator may cancel or delete this purchase. The others must end as their
/// scenario says, so a library that rolled back everything would fail the audit.
pub(crate) fn is_disputed(purchase: &Entry) -> bool {
    purchase.id & 1 == 1
}

pub(crate) async fn purchase(bank: &Bank, rng: &mut Rng) -> Result {
    if !bank.is_behind.load(Relaxed) {
        let scenario = Scenario::ALL[rng.usize(..Scenario::ALL.len())];
        let (disputed, begun) = (rng.bool(), now());
        let id = start(bank, rng, scenario, disputed).await?;
        ack(Kind::Purchase, id, begun);
    }
    Ok(())
}

/// Books a purchase, enqueues its workflow, and returns the entry's id.
pub(crate) async fn start(
    bank: &Bank,
    rng: &mut Rng,
    scenario: Scenario,
    disputed: bool,
) -> Result<i64> {
    let accounts = bank.load.accounts;
    let payer = rng.i64(0..accounts);
    let entry = Entry {
        id: (new_id(rng) & !1) | i64::from(disputed),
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
        // So few that workflows die while they owe, and while they are in doubt.
        .max_attempts(rng.i64(1..=2))
        .unique(&entry.id.to_string(), OnConflict::Keep)
        .send_tx(&mut tx)
        .await?;
    if scenario != Scenario::CancelledLate {
        enqueue_decision(bank, &mut tx, &entry).await?;
    }
    tx.commit().await?;
    Ok(entry.id)
}

pub(crate) async fn enqueue_decision(bank: &Bank, tx: &mut Tx, purchase: &Entry) -> Result {
    let decisions = bank.queue(Kind::Decision)?;
    decisions
        .job(purchase)
        .delay(fastrand::u32(..2) * SECOND)
        .send_tx(tx)
        .await?;
    Ok(())
}

fn refunds(bank: &Bank) -> Result<TypedQueue<BoxedEngine, Charge>> {
    let name = Kind::Compensation.name();
    Ok(bank.store.queue(&name, queue_opts())?.typed())
}

pub(crate) fn register(
    bank: &Bank,
    closed: &StopToken,
    worker: Worker<BoxedEngine, Load>,
) -> Result<Worker<BoxedEngine, Load>> {
    let purchases = bank.queue(Kind::Purchase)?;
    let purchase_slots = purchases.slots(bank.load.slots).no_prefetch();
    let decision_slots = bank.queue(Kind::Decision)?.slots(1).no_prefetch();
    let refund_slots = refunds(bank)?.slots(bank.load.slots).no_prefetch();
    let pays_back = !bank.config.has(Plant::NoCompensation);
    let (bank, closed) = (bank.clone(), closed.clone());
    Ok(worker
        .handle_tx(decision_slots, async move |tx, attempt, purchase| {
            decide(tx, &purchases, purchase).await?;
            mostly_done(attempt.state)
        })
        .handle_tx(refund_slots, async move |tx, attempt, charge: Charge| {
            charge.purchase.book(tx, Kind::Compensation).await?;
            if pays_back {
                provider::refund(tx, &charge).await?;
            }
            mostly_done(attempt.state)
        })
        .handle(purchase_slots, move |run, purchase| {
            // Some versions can't finish some workflows, so the run ends by reverting all deploys.
            let version = match closed.is_cancelled() {
                true => Version::Original,
                false => bank.config.version,
            };
            saga(run, purchase, bank, version)
        }))
}

/// Confirms or cancels a purchase, whose workflow may be dead or gone.
async fn decide(
    tx: &mut Tx,
    purchases: &TypedQueue<BoxedEngine, Entry>,
    purchase: Entry,
) -> Result {
    let workflow = purchases.workflow_by_key(&purchase.id.to_string());
    if let Some(Scenario::CancelledEarly | Scenario::CancelledLate) = Scenario::of(&purchase) {
        workflow.request_cancel_tx(tx).await?;
    } else {
        workflow.signal_tx(tx, CONFIRMED, &()).await?;
    }
    purchase.book(tx, Kind::Decision).await
}

async fn saga(
    mut run: Attempt<Load>,
    purchase: Entry,
    bank: Bank,
    version: Version,
) -> std::result::Result<(), Failure> {
    let (load, begun) = (run.state, now());
    let scenario = Scenario::of(&purchase).ok_or("unknown scenario")?;
    mostly_done(load)?;
    let (key, refunds) = (run.step_key("charge"), refunds(&bank)?);
    let charge = Charge { key, purchase };
    run.add_compensation("refund", refunds.job(&charge)).await?;
    let charging = run.step("charge", async || {
        Ok(provider::charge(&bank, begun, &charge).await?)
    });
    let authorizing = run.try_step("authorize", StepRetry::attempts(2), async || {
        load.linger(fastrand::u64(..50)).await;
        authorize(scenario)
    });
    let ((), authorized) = run.all((charging, authorizing)).await?;

    match version {
        Version::FraudCheck if scenario == Scenario::Suspicious => {
            return Err(Failure::permanent("the purchase looks like fraud"));
        }
        Version::EarlyExit => return Ok(()),
        _ => {}
    }
    authorized.map_err(Failure::permanent)?;
    run.receive(CONFIRMED, DAY).await?.ok_or("no signal")?;
    // Once a process has stored the sleep, every version must replay it.
    let steps = bank.store.steps(&run).await?;
    if version == Version::CoolingOff || steps.iter().any(|step| step.name == "cooling off") {
        run.sleep("cooling off", SECOND).await?;
    }

    let key = run.step_key("ship");
    if bank.config.has(Plant::EarlyShipment) {
        provider::ship(&bank, begun, &key, purchase).await?;
    }
    run.point_of_no_return("ship", async || {
        // A permanent failure says that no attempt has shipped, so it can't be random.
        if scenario == Scenario::Undeliverable {
            return Err(Failure::permanent("there is no such address"));
        }
        Ok(provider::ship(&bank, begun, &key, purchase).await?)
    })
    .await?;
    if load.once_in(10) {
        return Err(Failure::permanent("a planned death after the shipment"));
    }
    Ok(())
}

fn authorize(scenario: Scenario) -> std::result::Result<(), Failure> {
    let is_unreliable = matches!(scenario, Scenario::Unreliable | Scenario::CancelledEarly);
    match (scenario, is_unreliable.then(|| fastrand::u8(..4))) {
        (Scenario::Declined, _) | (_, Some(0)) => Err("the card network is down".into()),
        (_, Some(1)) => Err(Failure::permanent("the card is blocked")),
        _ => Ok(()),
    }
}
