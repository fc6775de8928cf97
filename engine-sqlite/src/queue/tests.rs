//! Tests that claims use the right indexes and read a bounded number of rows.

use alkstore::engine::ClaimRequest;
use rusqlite::Connection;
use rusqlite::StatementStatus;

use super::claim::candidates::{
    DELAYED_BY_LIFETIME, DELAYED_BY_PRIORITY, DELAYED_EXPIRING_BY_PRIORITY, DUE, DUE_EXPIRING,
    READY, READY_BY_LIFETIME, READY_BY_PRIORITY, READY_EXPIRING_BY_PRIORITY, UNEXPIRED,
};
use super::claim::next_ready::NEXT;
use super::claim::{ANY_EXPIRING, CLAIM, JOB, MANY_EXPIRED, NEXT_UNPAUSED_EXPIRY, OVERVIEW};
use super::end::dead_keys::FREE_KEYS;
use super::end::effects::{CLEAR_FINISHED_KEYS, FREE_KEY, PENDING_EFFECTS, RESERVE_KEY};
use super::end::purge::{PURGE, PURGE_CANCELLED};
use super::end::{
    ACK, ACK_MANY, ALL_EXPIRED, CANCEL_CLAIMED, CANCEL_UNSTARTED, CANCEL_UNSTARTED_MEMBERS,
    EXPIRE_ONE, FAIL, FAIL_EXPIRED_LEASES, UNLEASED_EXPIRED,
};
use super::insert::keyed::{DELETE_RERUN, ENQUEUE_RERUN, HOLDER, REPLACE};
use super::lease::{EXTEND, PARK_RETRY, RECLAIM, RETRY_OR_RELEASE};
use super::workflow::{control, suspension};
use super::*;
use crate::executor::{CHUNKS, run_sync};
use crate::location::{Location, Role};
use crate::schema::{self, Schema};

/// The SQLite VM steps allowed for claiming one job: enough for the statements themselves, but not
/// for scanning other jobs.
const MAX_STEPS: i32 = 600;

// These prefixes also match the `_expiring` indexes.
const READY_INDEX: &str = "__alkstore_jobs_ready";
const DELAYED_INDEX: &str = "__alkstore_jobs_delayed";
const EXPIRY_INDEX: &str = "__alkstore_jobs_expiring";
/// Search by queue and key.
const KEY: &str = "PRIMARY KEY";
const RERUN_KEY: &str = "(queue=? AND unique_key=?)";

fn database() -> Connection {
    let location = Location::parse(":memory:").expect("a location");
    let mut connection = location.connect(Role::Writer).expect("it opens");
    let schema = schema::migrate(&mut connection, None).expect("the schema");
    assert_eq!(schema, Schema::Current);
    connection
}

/// Returns the query plan of a statement, one line for each step.
fn plan(connection: &Connection, sql: &str) -> Vec<String> {
    let mut statement = connection
        .prepare(&format!("EXPLAIN QUERY PLAN {sql}"))
        .expect("a plan");
    statement
        .raw_query()
        .mapped(|row| row.get("detail"))
        .collect::<Result<_, _>>()
        .expect("the steps")
}

#[test]
fn no_statement_of_a_claim_scans_or_sorts() {
    let connection = database();
    for (name, sql, index) in [
        ("overview", OVERVIEW, "__alkstore_jobs_expiring"),
        ("overview", OVERVIEW, "__alkstore_jobs_claimed"),
        ("overview", OVERVIEW, "__alkstore_jobs_due"),
        ("many", MANY_EXPIRED, "__alkstore_jobs_expiring"),
        ("ready", READY, "__alkstore_jobs_ready"),
        ("ready priority", READY_BY_PRIORITY.next, READY_INDEX),
        ("ready jobs", READY_BY_PRIORITY.jobs, READY_INDEX),
        ("delayed priority", DELAYED_BY_PRIORITY.next, DELAYED_INDEX),
        ("delayed jobs", DELAYED_BY_PRIORITY.jobs, DELAYED_INDEX),
        ("due", DUE, "__alkstore_jobs_due"),
        ("ready lifetime", READY_BY_LIFETIME.first, READY_INDEX),
        ("next ready lifetime", READY_BY_LIFETIME.next, READY_INDEX),
        ("ready expiring", READY_BY_LIFETIME.jobs, READY_INDEX),
        ("delayed lifetime", DELAYED_BY_LIFETIME.first, DELAYED_INDEX),
        (
            "next delayed lifetime",
            DELAYED_BY_LIFETIME.next,
            DELAYED_INDEX,
        ),
        ("delayed expiring", DELAYED_BY_LIFETIME.jobs, DELAYED_INDEX),
        ("unexpired", UNEXPIRED, "__alkstore_jobs_expiring"),
        ("job", JOB, "INTEGER PRIMARY KEY"),
        (
            "expired sizes",
            ALL_EXPIRED.sizes,
            "__alkstore_jobs_expiring",
        ),
        ("purge sizes", PURGE.sizes, "__alkstore_dead_jobs_purging"),
        ("all expired", ALL_EXPIRED.remove, EXPIRY_INDEX),
        ("unleased sizes", UNLEASED_EXPIRED.sizes, EXPIRY_INDEX),
        ("unleased", UNLEASED_EXPIRED.remove, EXPIRY_INDEX),
        ("next expiry", NEXT, EXPIRY_INDEX),
        ("next unpaused expiry", NEXT_UNPAUSED_EXPIRY, EXPIRY_INDEX),
        ("lapsed", FAIL_EXPIRED_LEASES, "__alkstore_jobs_claimed"),
        ("reclaim", RECLAIM, "__alkstore_jobs_claimed"),
        ("claim", &CLAIM[CHUNKS.len() - 1], "INTEGER PRIMARY KEY"),
        ("claims", &CLAIM[0], "INTEGER PRIMARY KEY"),
        ("ack", ACK, "INTEGER PRIMARY KEY"),
        ("acks", &ACK_MANY[0], "INTEGER PRIMARY KEY"),
        ("park a retry", PARK_RETRY, "INTEGER PRIMARY KEY"),
        ("return", RETRY_OR_RELEASE, "INTEGER PRIMARY KEY"),
        ("fail", FAIL, "INTEGER PRIMARY KEY"),
        ("extend", EXTEND, "INTEGER PRIMARY KEY"),
        ("next lapse", NEXT, "__alkstore_jobs_claimed"),
        ("next due", NEXT, "__alkstore_jobs_due"),
        ("next expiring", NEXT, "__alkstore_jobs_due_expiring"),
        ("holder", HOLDER, KEY),
        ("expired holder", EXPIRE_ONE, "INTEGER PRIMARY KEY"),
        ("replace", REPLACE, "INTEGER PRIMARY KEY"),
        ("next run", ENQUEUE_RERUN, RERUN_KEY),
        ("dropped run", DELETE_RERUN, RERUN_KEY),
        ("ended", PENDING_EFFECTS, KEY),
        ("free", FREE_KEY, KEY),
        ("keep", RESERVE_KEY, KEY),
        ("followed", CLEAR_FINISHED_KEYS, KEY),
        ("free keys", FREE_KEYS.remove, "__alkstore_unique_keys_kept"),
        ("purge", PURGE.remove, "__alkstore_dead_jobs_purging"),
    ] {
        let plan = plan(&connection, sql);
        assert!(
            plan.iter().any(|step| step.contains(index)),
            "{name}: {plan:#?}"
        );
        for step in &plan {
            // These scans are cheap: subqueries are bounded, `last_job` has one row, and only the
            // first fan-in check is read.
            let is_small = step.contains("subquery")
                || step.ends_with("__alkstore_last_job")
                || step.ends_with("__alkstore_fan_in_checks");
            let harmless = !step.starts_with("SCAN") || is_small;
            assert!(harmless || step == "SCAN CONSTANT ROW", "{name}: {plan:#?}");
            assert!(!step.contains("TEMP B-TREE"), "{name}: {plan:#?}");
        }
    }
}

#[test]
fn no_statement_of_a_run_scans_or_sorts() {
    let connection = database();
    let mut all = [workflow::ALL, suspension::ALL, control::ALL].concat();
    all.extend([workflow::waits::ALL, workflow::saga::ALL, repair::ALL].concat());
    all.extend([
        end::CANCEL_LISTED,
        end::END_LEASE,
        end::STORE_LISTED_CANCELS,
        fan_in::FIRST_LIVE_MEMBERS,
    ]);
    all.extend([PURGE_CANCELLED.sizes, PURGE_CANCELLED.remove]);
    for cancel in [CANCEL_CLAIMED, CANCEL_UNSTARTED, CANCEL_UNSTARTED_MEMBERS] {
        all.extend([
            cancel.end_lease,
            cancel.keep,
            cancel.store_outcomes,
            cancel.delete,
        ]);
    }
    for sql in all {
        let is_slow = |step: &String| {
            let reads_parameters = step == "SCAN CONSTANT ROW" || step.contains("json_each");
            step.starts_with("SCAN") && !reads_parameters || step.contains("TEMP B-TREE")
        };
        let plan = plan(&connection, sql);
        assert!(!plan.iter().any(is_slow), "{sql}: {plan:#?}");
    }
}

/// SQLite copies the pages that a statement changes to a journal if the statement can abort halfway,
/// even in a trigger that never fires.
#[test]
fn saving_a_plain_step_needs_no_statement_journal() -> rusqlite::Result<()> {
    const ON_CONFLICT_ABORT: i64 = 2;
    let connection = database();
    let mut program = connection.prepare(&format!("EXPLAIN {}", workflow::SAVE))?;
    let mut instructions = program.raw_query();
    while let Some(instruction) = instructions.next()? {
        let opcode: String = instruction.get("opcode")?;
        let may_abort = match opcode.as_str() {
            "Halt" | "HaltIfNull" => instruction.get::<_, i64>("p2")? == ON_CONFLICT_ABORT,
            "Function" | "PureFunc" => true,
            _ => false,
        };
        assert!(!may_abort, "{instruction:?}");
    }
    Ok(())
}

/// Inserts `jobs` jobs with these columns.
fn fill(connection: &Connection, jobs: i64, columns: &str) {
    let sql = format!(
        "WITH RECURSIVE n(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE n < ?1)
         INSERT INTO __alkstore_jobs (queue, priority, run_at, max_attempts, created_at,
             visibility_timeout_s, backoff_base_s, payload, claim_expires_at, expires_at)
         SELECT 'q', {columns} FROM n"
    );
    connection.execute(&sql, [jobs]).expect("filled");
}

/// Returns the average VM steps per claim. `found` is the expected job's priority, if any.
fn steps(connection: &mut Connection, now: i64, found: Option<i64>) -> i32 {
    const CLAIMS: i32 = 3;
    let request = ClaimRequest {
        queue: "q",
        worker: "w",
        limit: 1,
    };
    let all = [
        OVERVIEW,
        MANY_EXPIRED,
        READY,
        READY_BY_PRIORITY.next,
        READY_BY_PRIORITY.jobs,
        DELAYED_BY_PRIORITY.next,
        DELAYED_BY_PRIORITY.jobs,
        DUE,
        READY_BY_LIFETIME.first,
        READY_BY_LIFETIME.next,
        READY_BY_LIFETIME.jobs,
        DELAYED_BY_LIFETIME.first,
        DELAYED_BY_LIFETIME.next,
        DELAYED_BY_LIFETIME.jobs,
        UNEXPIRED,
        ANY_EXPIRING,
        DUE_EXPIRING,
        READY_EXPIRING_BY_PRIORITY.next,
        READY_EXPIRING_BY_PRIORITY.jobs,
        DELAYED_EXPIRING_BY_PRIORITY.next,
        DELAYED_EXPIRING_BY_PRIORITY.jobs,
        JOB,
        &CLAIM[CHUNKS.len() - 1],
        ALL_EXPIRED.remove,
        ALL_EXPIRED.sizes,
    ];
    let count = |connection: &Connection, what| {
        let statements = all
            .iter()
            .map(|sql| connection.prepare_cached(sql).expect("cached"));
        statements
            .map(|statement| statement.get_status(what))
            .sum::<i32>()
    };
    let before = count(connection, StatementStatus::VmStep);
    for _ in 0..CLAIMS {
        let claimed = run_sync(claim(
            &mut Executor::Sync(connection),
            at(now),
            &[request.into()],
            &mut Default::default(),
        ))
        .expect("claimed");
        let claimed = claimed.concat();
        assert_eq!(claimed.first().map(|job| job.priority), found);
    }
    for what in [
        StatementStatus::FullscanStep,
        StatementStatus::Sort,
        StatementStatus::RePrepare,
    ] {
        assert_eq!(count(connection, what), 0);
    }
    (count(connection, StatementStatus::VmStep) - before) / CLAIMS
}

/// Returns the VM steps per claim in a queue with many jobs of each kind.
fn steps_with_backlog(kinds: &[&str], found: Option<i64>) -> i32 {
    const JOBS: i64 = 20_000;
    let connection = &mut database();
    for columns in kinds {
        fill(connection, JOBS, columns);
    }
    // Applications may do this, and the plans must not change.
    connection.execute_batch("ANALYZE").expect("analyzed");
    steps(connection, 1_000_000, found)
}

// Columns: priority, run_at, max_attempts, created_at, visibility, back-off, payload, the
// claim's deadline, the expiry.
const READY_LOW: &str = "0, n, 3, n, 30, 5, x'00', NULL, NULL";
const DELAYED: &str = "9, 2000000 + n, 3, 0, 30, 5, x'00', NULL, NULL";
const DELAYED_LEVELS: &str = "n, 2000000 + n, 3, 0, 30, 5, x'00', NULL, NULL";

#[test]
fn a_claim_costs_the_same_beside_other_jobs() {
    let held = "9, n, 3, n, 30, 5, x'00', 2000000 + n, NULL";
    let kinds = [READY_LOW, DELAYED, DELAYED_LEVELS, held];
    let steps = steps_with_backlog(&kinds, Some(0));
    assert!(steps < MAX_STEPS, "{steps} steps");
}

#[test]
fn a_claim_costs_the_same_beside_delayed_jobs_of_many_priorities() {
    for (others, found) in [(None, None), (Some(READY_LOW), Some(0))] {
        let beside = |delayed| {
            let kinds: Vec<_> = others.into_iter().chain([delayed]).collect();
            steps_with_backlog(&kinds, found)
        };
        let one = beside(DELAYED);
        let many = beside(DELAYED_LEVELS);
        assert!(many <= one * 3 / 2, "{one} beside one priority, {many}");
    }
}

#[test]
fn a_claim_of_a_delayed_job_does_not_read_each_priority() {
    // Few jobs are due, and none of them is in the top several hundred priorities.
    let due = "n, CASE WHEN n % 1000 = 1 THEN n ELSE 2000000 END, 3, 0, 30, 5, x'00', NULL, NULL";
    let connection = &mut database();
    fill(connection, 20_000, due);
    let request = ClaimRequest {
        queue: "q",
        worker: "w",
        limit: 3,
    };
    let claimed = run_sync(claim(
        &mut Executor::Sync(connection),
        at(1_000_000),
        &[request.into()],
        &mut Default::default(),
    ))
    .expect("claimed");
    let priorities: Vec<_> = claimed.concat().iter().map(|job| job.priority).collect();
    assert_eq!(priorities, [19_001, 18_001, 17_001]);
    for sql in [DELAYED_BY_PRIORITY.next, DELAYED_BY_PRIORITY.jobs] {
        let statement = connection.prepare_cached(sql).expect("cached");
        assert_eq!(statement.get_status(StatementStatus::Run), 0);
    }
}

#[test]
fn a_claim_costs_the_same_beside_expired_jobs() {
    let expired = "9, n, 3, n, 30, 5, x'00', NULL, n + 100";
    let alone = steps_with_backlog(&[READY_LOW], Some(0));
    let beside = steps_with_backlog(&[READY_LOW, expired], Some(0));
    assert!(
        beside <= alone * 3 / 2,
        "{alone} alone, {beside} beside expired"
    );
    // Jobs with the same lifetime as the expired ones before them.
    let same = "9, 999900 + n, 3, 999900 + n, 30, 5, x'00', NULL, 999900 + n + 100";
    let steps = steps_with_backlog(&[READY_LOW, expired, same], Some(9));
    assert!(steps < 2 * MAX_STEPS, "{steps} steps");
}

#[test]
fn a_claim_costs_the_same_in_a_backlog_with_many_lifetimes() {
    // Jobs without a delay, then delayed jobs that are due.
    for created_at in ["n", "0"] {
        let steps = |expires_at: &str| {
            let jobs = format!("0, n, 3, {created_at}, 30, 5, x'00', NULL, {expires_at}");
            steps_with_backlog(&[&jobs], Some(0))
        };
        let one = steps("2000000 + n");
        let many = steps("2000000");
        assert!(many <= 2 * one, "{one} with one lifetime, {many} with many");
    }
}

#[test]
fn a_step_of_a_sweep_is_bounded() {
    let connection = &mut database();
    fill(connection, 1000, "9, n, 3, n, 30, 5, x'00', NULL, n");
    let large = "9, n, 3, n, 30, 5, zeroblob(1 << 19), NULL, 2000";
    fill(connection, 5, large);
    let mut jobs = 0;
    let mut steps = 0;
    loop {
        let swept = run_sync(sweep(
            &mut Executor::Sync(connection),
            at(5000),
            "q",
            &mut Default::default(),
        ));
        let step = swept.expect("swept");
        // On a slow machine a step has fewer jobs.
        let max_jobs = if jobs < 1000 { 200 } else { 2 };
        assert!(
            step.swept.expired <= max_jobs,
            "{} after {jobs}",
            step.swept.expired
        );
        jobs += step.swept.expired;
        steps += 1;
        if !step.more {
            break;
        }
        assert!(step.swept.expired > 0 || jobs == 1005, "no step is empty");
    }
    assert_eq!(jobs, 1005);
    assert!(steps >= 8, "{steps} steps");
}

#[test]
fn the_time_of_the_next_job_is_exact_beside_few_expired_jobs() {
    let connection = &mut database();
    let next = |connection: &mut Connection| {
        let instant = (1_000_000, Duration::from_millis(300));
        let conn = &mut Executor::Sync(connection);
        run_sync(next_ready(conn, instant, "q")).expect("read")
    };
    fill(connection, 5, READY_LOW);
    assert_eq!(next(connection), Some(Duration::ZERO), "these are ready");
    let connection = &mut database();
    fill(
        connection,
        100,
        "9, 9 + n, 3, 0, 30, 5, x'00', NULL, 200 + n",
    );
    assert_eq!(next(connection), Some(Duration::ZERO), "these have expired");
    let connection = &mut database();
    let expiring = "9, 1000009 + n, 3, 0, 30, 5, x'00', NULL, 3000000";
    fill(connection, 50, expiring);
    assert_eq!(next(connection), Some(Duration::from_millis(9700)));
    fill(connection, 1, "9, n, 3, 0, 30, 5, x'00', 1000004, NULL");
    assert_eq!(next(connection), Some(Duration::from_millis(4700)));
    fill(connection, 1000, expiring);
    assert_eq!(next(connection), Some(Duration::from_millis(4700)));
    fill(
        connection,
        1,
        "9, 2000000, 3, 0, 30, 5, x'00', NULL, 1000002",
    );
    assert_eq!(next(connection), Some(Duration::from_millis(1700)));
    fill(connection, 1, "9, 1000000, 3, 0, 30, 5, x'00', NULL, NULL");
    assert_eq!(next(connection), Some(Duration::ZERO));
}

fn at(now: i64) -> crate::database::Time {
    crate::database::Time {
        now,
        leases: now,
        now_us: now * 1_000_000,
    }
}
