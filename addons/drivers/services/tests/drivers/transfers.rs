//! Transfers happen exactly once, although workers are killed, paused or lose a commit's reply.
//!
//! A transfer appends a debit and a credit to a ledger that has no unique key, so a repeat shows.
//! In each round, a worker process reports when it reaches a chosen point of a chosen transfer, and
//! waits there for the test to inject a fault. Its other slots keep working in the meantime.
//!
//! Nothing depends on timing. Leases last an hour, and each new worker's clock is two hours ahead of
//! the previous one's. A resumed worker therefore believes that its lease is valid, and only the
//! database's claim check can stop it.

mod bank;
mod process;
mod worker;

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use alkstore_test_postgres::{PostgresServer, ServerOptions};
use bank::Bank;
use process::Fleet;
use worker::Point;

const TRANSFERS: usize = 1000;
const PER_ROUND: usize = TRANSFERS / FAULTS.len();

/// Only a failing test waits this long.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Handler {
    /// `step_sql` with tokio-postgres or rusqlite.
    StepSql,
    /// `handle_tx` with SeaORM.
    SeaOrm,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// The worker resumes after another one has completed the job.
    PauseUntilDone,
    /// The worker resumes while another one holds the job.
    PauseUntilClaimed,
    KillBeforeCommit,
    KillAfterCommit,
    LoseCommitReply,
}

const FAULTS: [Fault; 5] = [
    Fault::PauseUntilDone,
    Fault::PauseUntilClaimed,
    Fault::KillBeforeCommit,
    Fault::KillAfterCommit,
    Fault::LoseCommitReply,
];

#[derive(Clone, Copy, PartialEq)]
enum ClaimCheck {
    Intact,
    Removed,
}

/// The transfer that a fault hit didn't happen exactly once.
#[derive(Debug, PartialEq)]
struct Violation {
    fault: Fault,
    times: i64,
}

const REPEATED: Result<(), Violation> = Err(Violation {
    fault: Fault::PauseUntilDone,
    times: 2,
});

async fn run(bank: Bank<'_>, handler: Handler, check: ClaimCheck) -> Result<(), Violation> {
    let mut fleet = Fleet::new(&bank, handler);
    let amounts = Vec::from_iter((1..).take(TRANSFERS));
    for (amounts, fault) in amounts.chunks(PER_ROUND).zip(FAULTS) {
        let jobs = worker::send(&bank.url(), amounts).await;
        let job = jobs[PER_ROUND / 2];
        let victim = inject(&bank, &mut fleet, fault, job, check);
        let _successor = fleet.start(None);
        bank.wait_for_jobs("true");

        let credits = format!("ledger WHERE job = {job} AND amount > 0");
        let times = bank.count(&credits);
        if times != 1 {
            return Err(Violation { fault, times });
        }
        assert_eq!(
            bank.count(&format!("{credits} AND worker = {victim}")) == 1,
            matches!(fault, Fault::KillAfterCommit | Fault::LoseCommitReply),
            "{fault:?} hit the wrong side of the commit"
        );
    }
    // Each transfer has its own amount, so this finds missing, repeated and partial transfers.
    let entries = 2 * TRANSFERS as i64;
    assert_eq!(bank.count("ledger"), entries);
    assert_eq!(
        bank.count("(SELECT DISTINCT amount FROM ledger) AS amounts"),
        entries
    );
    assert_eq!(bank.count("{dead_jobs}"), 0);
    Ok(())
}

/// Starts a worker, injects the fault into its attempt at `job`, and kills it. Returns its number.
fn inject(bank: &Bank, fleet: &mut Fleet, fault: Fault, job: i64, check: ClaimCheck) -> i64 {
    let point = match (fault, bank) {
        (Fault::KillBeforeCommit, _) => Point::BeforeCommit,
        (Fault::KillAfterCommit, _) => Point::AfterCommit,
        (Fault::LoseCommitReply, Bank::Postgres(..)) => Point::BeforeCommit,
        (Fault::LoseCommitReply, Bank::Sqlite(_)) => Point::AfterCommit,
        (_, Bank::Postgres(..)) => Point::BetweenWrites,
        // While an SQLite transaction is open, no other worker could take the job over.
        (_, Bank::Sqlite(_)) => Point::BeforeBegin,
    };
    let url = match (fault, bank) {
        (Fault::LoseCommitReply, Bank::Postgres(database, proxy)) => format!(
            "postgres://postgres@127.0.0.1:{}/{}",
            proxy.port(),
            database.name()
        ),
        _ => bank.url(),
    };
    let mut victim = fleet.start_on(url, Some((job, point)));
    match fault {
        Fault::KillBeforeCommit | Fault::KillAfterCommit => {}
        Fault::PauseUntilDone => {
            bank.without_writers(|| victim.pause());
            let _successor = fleet.start(None);
            bank.wait_for_jobs(&format!("id = {job}"));
            // Opening a store repairs the installed SQL, so we can't alter it any earlier.
            if check == ClaimCheck::Removed {
                bank.remove_claim_check(fleet.handler);
            }
            victim.finish_attempt(worker::PROCEED);
        }
        Fault::PauseUntilClaimed => {
            bank.without_writers(|| victim.pause());
            let _successor = fleet.start(Some((job, point)));
            assert!(!victim.finish_attempt(worker::PROCEED));
        }
        Fault::LoseCommitReply => {
            let succeeded = if let Bank::Postgres(_, proxy) = bank {
                let before = proxy.lost_answers();
                proxy.lose_answer(format!("committing job {job}.").as_bytes());
                let succeeded = victim.finish_attempt(worker::PROCEED);
                assert_eq!(proxy.lost_answers(), before + 1);
                succeeded
            } else {
                // SQLite has no replies, so the worker turns its commit's result into an error.
                victim.finish_attempt(worker::FAIL)
            };
            // Only `step_sql` reads back whether the commit took effect.
            assert_eq!(succeeded, fleet.handler == Handler::StepSql);
        }
    }
    victim.kill();
    victim.number
}

fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(25));
    }
}

async fn check_on_postgres(handler: Handler) {
    // The proxy can't reach an external server.
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let bank = || Bank::postgres(&server);
    assert_eq!(run(bank(), handler, ClaimCheck::Intact).await, Ok(()));
    assert_eq!(run(bank(), handler, ClaimCheck::Removed).await, REPEATED);
}

#[tokio::test]
async fn step_sql_transfers_once_on_postgres() {
    check_on_postgres(Handler::StepSql).await;
}

#[tokio::test]
async fn sea_orm_transfers_once_on_postgres() {
    check_on_postgres(Handler::SeaOrm).await;
}

#[tokio::test]
async fn step_sql_transfers_once_on_sqlite() {
    let run = |check| run(Bank::sqlite(), Handler::StepSql, check);
    assert_eq!(run(ClaimCheck::Intact).await, Ok(()));
    assert_eq!(run(ClaimCheck::Removed).await, REPEATED);
}

/// This claim check is compiled into the engine, so the test can't remove it.
#[tokio::test]
async fn sea_orm_transfers_once_on_sqlite() {
    let result = run(Bank::sqlite(), Handler::SeaOrm, ClaimCheck::Intact).await;
    assert_eq!(result, Ok(()));
}
