//! The course of a run: warm-up, rounds of faults, the remaining work, and the audit.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use fastrand::Rng;

use alkstore_sql::{Dialect, query_scalar};

use crate::audit::{self, Findings};
use crate::bank::{Bank, CHANNEL};
use crate::books::{Books, Kind};
use crate::client::{Order, pause};
use crate::faults::{Fault, System};
use crate::fleet::{CLIENTS, Fleet, TIMEOUT};
use crate::journal::{Epoch, Note};
use crate::resources::{self, Sample};
use crate::{Arguments, EngineName, Result, block_on};

pub(crate) fn run(arguments: &Arguments) -> Result<Findings> {
    println!("{arguments:?}");
    let available = Fault::round(arguments, true, &mut Rng::new());
    if let Some(fault) = arguments
        .only
        .iter()
        .find(|fault| !available.contains(fault))
    {
        return Err(format!("{fault:?} needs the other engine or --long-faults").into());
    }
    let (mut system, mut findings) = (System::new(arguments)?, Findings::default());
    let first = block_on(Bank::create(&system.fleet.config))?;
    system.power_on()?;
    system.fleet.wait_for("every mechanism to work", |notes| {
        Kind::ALL.into_iter().all(|kind| {
            notes.iter().any(|note| match kind {
                Kind::Transfer | Kind::Lock | Kind::Output => note.acks(kind),
                // `Bank::create` has booked the first ones.
                Kind::Purchase => true,
                _ => matches!(note, Note::Attempted(of) if *of == kind),
            })
        })
    })?;
    let samples = inject_faults(&mut system, arguments)?;
    for left in &system.held_up {
        findings.require(left.is_empty(), "work waits for an absent client", left);
    }
    let (books, next) = block_on(settle(&mut system.fleet, &mut findings))?;
    let notes = std::mem::take(&mut system.fleet.notes);
    system.epochs.push(Epoch {
        notes,
        may_lose_after: None,
        lags: std::mem::take(&mut system.lags),
    });

    audit::check(&books, &system.epochs, &mut findings);
    audit::schedules(&books, first[0]..next[0], first[1]..next[1], &mut findings);
    resources::check(&samples, arguments.engine, &mut findings);
    print!("\n{findings}");
    Ok(findings)
}

fn inject_faults(system: &mut System, arguments: &Arguments) -> Result<Vec<Sample>> {
    let (begun, time) = (
        Instant::now(),
        Duration::from_secs(arguments.seconds.into()),
    );
    let mut rng = Rng::with_seed(arguments.seed);
    let (mut samples, mut counts) = (Vec::new(), BTreeMap::<_, u32>::new());
    // A long run lets the clients catch up between faults.
    let max_pause_ms = if arguments.seconds < 60 { 1000 } else { 5000 };
    while counts.is_empty() || begun.elapsed() < time {
        // A power cut ends all clients. The second half has none, so that a leak can show.
        let cuts_power =
            counts.is_empty() || begun.elapsed() < time / 2 || !arguments.only.is_empty();
        for fault in Fault::round(arguments, cuts_power, &mut rng) {
            std::thread::sleep(Duration::from_millis(rng.u64(..max_pause_ms)));
            samples.push(Sample::take(system, begun.elapsed().as_secs())?);
            *counts.entry(fault).or_default() += system.inject(fault, &mut rng)?;
            system.fleet.collect()?;
            system
                .fleet
                .wait_for(&format!("a transfer after {fault:?}"), |notes| {
                    notes.iter().any(|note| note.acks(Kind::Transfer))
                })?;
        }
    }
    println!("faults in {} s: {counts:?}", begun.elapsed().as_secs());
    if arguments.engine == EngineName::Sqlite {
        let [default, normal] = system.shortening_cuts;
        println!("cuts that shortened the log: {default} with the default, {normal} with Normal");
    }
    Ok(samples)
}

/// Lets the clients finish, without a restart that could hide a stuck one. Returns the books, and
/// the next boundaries of both schedules.
async fn settle(fleet: &mut Fleet, findings: &mut Findings) -> Result<(Books, Vec<i64>)> {
    fleet.order(Order::Close)?;
    fleet.wait_for("the end of new business", |notes| {
        notes
            .iter()
            .filter(|note| matches!(note, Note::Closed))
            .count()
            == CLIENTS
    })?;
    let bank = Bank::open(&fleet.config, 0).await?;
    let mut next = Vec::new();
    for name in [Kind::Interval, Kind::Cron].map(Kind::name) {
        bank.store.pause_schedule(&name).await?;
        let mut schedules = bank.store.schedules("", 2).await?.into_iter();
        next.push(
            schedules
                .find(|one| one.name == name)
                .ok_or("a schedule is gone")?
                .next_at,
        );
    }
    let (begun, mut idle_reads) = (Instant::now(), 0);
    let mut unwoken: Vec<_> = (0..CLIENTS).map(|client| fleet.process(client)).collect();
    // Statistics are no snapshot, so one read can miss a job that moves.
    while (idle_reads < 3 || !unwoken.is_empty()) && begun.elapsed() < TIMEOUT {
        let from = fleet.notes.len();
        bank.store.notify(CHANNEL, &0).await?;
        pause(200).await;
        fleet.collect()?;
        for note in &fleet.notes[from..] {
            unwoken.retain(|id| !matches!(note, Note::Woken { process } if process == id));
        }
        idle_reads = if bank.backlog().await?.is_empty() {
            idle_reads + 1
        } else {
            0
        };
    }
    println!("the remaining work took {} s", begun.elapsed().as_secs());
    fleet.kill(0..CLIENTS)?;
    let backlog = bank.backlog().await?;
    findings.require(backlog.is_empty(), "work is stuck", backlog);
    findings.require(unwoken.is_empty(), "a listener is never woken", unwoken);
    let mut tx = bank.store.begin_tx().await?;
    if Dialect::of(&bank.store)? == Dialect::Sqlite {
        let check = "SELECT count(*) FROM pragma_integrity_check WHERE integrity_check <> 'ok'";
        let errors: i64 = query_scalar(check).fetch_one(&mut tx).await?;
        findings.require(errors == 0, "the file is corrupt", errors);
    }
    let books = Books::read(&mut tx).await?;
    tx.rollback().await?;
    bank.store.close().await;
    Ok((books, next))
}
