//! The statements that `end` builds and the SQL function `end_job` must leave the same rows.
//!
//! Each case copies a database, finishes its jobs with a statement in one copy and with the function
//! in the other, and compares all tables. `end_job` can't fail a job, so only the expiry cases compare
//! dead jobs. Bulk cancels also use `end`, including for unique jobs, but have no case here.

use alkstore::engine::{ClaimId, Outcome, Policies as _, Queues as _, Scope, Settlement};
use alkstore::testing::Clock;
use alkstore::{HOUR, Job, OnConflict, Policy, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use rstest::rstest;

use crate::support::{database, open_with, queue};

#[derive(Clone, Copy, PartialEq)]
enum Ending {
    Ack,
    AckWithOutput,
    /// A batch with other outcomes has a statement of its own.
    AckInMixedBatch,
    ExpiryWhileClaimed,
    ExpiryWhilePending,
    /// Cancelling a fan-in's members uses `end`, whereas cancelling one job calls `end_job`.
    CancelOfMembers,
}

/// Fills the optional columns, asks for dead job notices, and turns two jobs into workflows with a
/// step and a signal. The second is a child that was requeued after it had died.
const DETAILS: &str = "
    UPDATE alkstore.jobs SET progress = '50', dead_letter_retention_s = 60, backoff_max_s = 70;
    INSERT INTO alkstore.death_notices VALUES (300, 3, 5, NULL, NULL, 'work');
    UPDATE alkstore.jobs SET has_begun = true, run_id = id WHERE payload = '\"workflow\"';
    UPDATE alkstore.jobs SET has_begun = true, run_id = id - 1 WHERE payload = '\"requeued child\"';
    INSERT INTO alkstore.requeued_runs SELECT run_id, id FROM alkstore.jobs WHERE run_id <> id;
    INSERT INTO alkstore.ended_members SELECT 0, run_id, 'dead' FROM alkstore.jobs WHERE run_id <> id;
    INSERT INTO alkstore.steps (run_id, number, name, kind, ended_at)
    SELECT run_id, 1, 'charge', 'step', 0 FROM alkstore.jobs WHERE has_begun;
    INSERT INTO alkstore.signals SELECT run_id, 1, 0, queue, 'paid', '1' FROM alkstore.jobs WHERE has_begun";

/// Returns one job of each kind, in its second attempt so that it has an error history.
async fn prepare(store: &Store<Postgres>, ending: Ending, keeps_done: bool) -> Vec<Job> {
    let work = queue(store, "work").typed::<&str>();
    let next = queue(store, "next").typed::<&str>();
    if keeps_done {
        let policy = Policy::default().keep_done(HOUR);
        work.set_policy(policy).await.unwrap();
    }
    for job in [
        work.job(&"plain").header("trace", "1"),
        work.job(&"grouped").group("a"),
        work.job(&"requeued child"),
    ] {
        job.send().await.unwrap();
    }
    for (key, job) in [
        ("freed", work.job(&"unique")),
        ("reserved", work.job(&"unique").unique_for(HOUR)),
        ("rerun", work.job(&"unique").group("b")),
        ("workflow", work.job(&"workflow")),
    ] {
        job.unique(key, OnConflict::Keep).send().await.unwrap();
    }
    let members = work.each(&["first member", "second member"]);
    let members = members.group_by(|name| *name).then(next.job(&"waiting"));
    members.send().await.unwrap();
    let follow_up = work.each(&[]).then(work.job(&"follow-up"));
    follow_up.send().await.unwrap();

    for job in work.claim_batch("w", 100).await.unwrap() {
        assert!(job.retry("timeout", Some(0)).await.unwrap());
    }
    let claimed = work.claim_batch("w", 100).await.unwrap();
    assert_eq!(claimed.len(), 10);
    let rerun = work.job(&"again").group("b");
    let rerun = rerun.unique("rerun", OnConflict::RunAgain);
    rerun.send().await.unwrap();

    let mut jobs = Vec::from_iter(claimed.iter().map(|job| job.job().clone()));
    if ending == Ending::ExpiryWhilePending {
        for job in claimed {
            assert!(job.release().await.unwrap());
        }
    }
    jobs.retain(|job| ending != Ending::CancelOfMembers || job.member_of.is_some());
    jobs
}

async fn end_by_statement(store: &Store<Postgres>, job: &Job, ending: Ending) {
    let claim = ClaimId {
        queue: "work",
        id: job.id,
        claims: job.claims,
    };
    let mut ack = Settlement::release(claim);
    ack.outcome = Outcome::Done;
    // This rules out the fast path, which doesn't use `end`.
    ack.has_effects = true;
    let mut batch = Vec::new();
    match ending {
        Ending::Ack => {}
        Ending::AckWithOutput => ack.output = Some(b"42"),
        Ending::AckInMixedBatch => batch.push(Settlement::release(ClaimId { id: 0, ..claim })),
        Ending::ExpiryWhileClaimed | Ending::ExpiryWhilePending => {
            // A sweep would also process the checks that we want to compare.
            store.engine().expire_job("work", job.id).await.unwrap();
            return;
        }
        Ending::CancelOfMembers => {
            store.cancel_members(job.member_of.unwrap()).await.unwrap();
            return;
        }
    }
    batch.push(ack);
    let settled = store.engine().settle_claims(Scope::AutoCommit, &batch);
    assert_eq!(settled.await.unwrap().last(), Some(&true));
}

fn end_by_function(database: &Database<'_>, job: &Job, ending: Ending, now: i64) {
    let Job { id, claims, .. } = job;
    let how = match ending {
        Ending::Ack | Ending::AckInMixedBatch => format!("'done', {claims}"),
        Ending::AckWithOutput => format!("'done', {claims}, '42'"),
        Ending::ExpiryWhileClaimed | Ending::ExpiryWhilePending => "'expired'".to_owned(),
        Ending::CancelOfMembers => "'cancelled'".to_owned(),
    };
    let call = format!("SELECT has_ended::int FROM alkstore.end_job({now}, 'work', {id}, {how})");
    assert_eq!(database.sql(&call), "1");
}

/// Returns every row of every table. It omits the ids of checks and notices, because `end` and
/// `end_job` allocate them in different orders.
fn rows(database: &Database<'_>) -> Vec<String> {
    let tables = database.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'alkstore' AND tablename <> 'step_key_salt'");
    let selects = tables.lines().map(|table| {
        format!(
            "SELECT '{table} ' || CASE WHEN '{table}' = 'group_checks' OR fields ->> 'queue' = 'work:deaths'
                THEN fields - 'id' ELSE fields END::text
            FROM alkstore.{table} AS stored, to_jsonb(stored) AS fields"
        )
    });
    let all = Vec::from_iter(selects).join(" UNION ALL ") + " ORDER BY 1";
    database.sql(&all).lines().map(str::to_owned).collect()
}

#[rstest]
#[case::ack(Ending::Ack)]
#[case::ack_with_output(Ending::AckWithOutput)]
#[case::ack_in_mixed_batch(Ending::AckInMixedBatch)]
#[case::expiry_while_claimed(Ending::ExpiryWhileClaimed)]
#[case::expiry_while_pending(Ending::ExpiryWhilePending)]
#[case::cancel_of_members(Ending::CancelOfMembers)]
#[tokio::test]
async fn the_statements_and_the_function_leave_the_same_rows(
    #[case] ending: Ending,
    #[values(false, true)] keeps_done: bool,
) {
    let clock = Clock::stopped();
    let (now, _) = clock.stands_at().unwrap();
    let options = PostgresOptions::new().clock(&clock);
    let by_function = database();
    let store = open_with(&by_function, options.clone()).await;
    let jobs = prepare(&store, ending, keeps_done).await;
    store.close().await;
    by_function.sql(DETAILS);
    let by_statement = by_function.duplicate();

    let store = open_with(&by_statement, options).await;
    for job in &jobs {
        if let Ending::ExpiryWhileClaimed | Ending::ExpiryWhilePending = ending {
            let id = job.id;
            let expire = format!("UPDATE alkstore.jobs SET expires_at = {now} WHERE id = {id}");
            by_statement.sql(&expire);
            by_function.sql(&expire);
        }
        end_by_statement(&store, job, ending).await;
        end_by_function(&by_function, job, ending, now);
    }

    // Only an enqueue calls `end_job` for an expired job. It takes the key next, so nothing needs to remember it.
    let forget = format!(
        "DELETE FROM alkstore.unique_keys WHERE free_at = {}",
        i64::MIN
    );
    by_statement.sql(&forget);
    let (left, right) = (rows(&by_statement), rows(&by_function));
    assert!(left.iter().any(|row| row.starts_with("ended_members ")));
    let only_in = |these: &[String], those: &[String]| {
        let count = |rows: &[String], row: &String| rows.iter().filter(|it| *it == row).count();
        let extra = (these.iter()).filter(|row| count(these, row) > count(those, row));
        Vec::from_iter(extra.cloned()).join("\n")
    };
    assert!(
        left == right,
        "only after the statement:\n{}\nonly after the function:\n{}",
        only_in(&left, &right),
        only_in(&right, &left)
    );
}
