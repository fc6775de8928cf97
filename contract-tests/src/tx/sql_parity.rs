//! The same calls in SQL on one database and through the API on another.
//!
//! `ALKSTORE_SEED` and `ALKSTORE_SIZE` set the seed and the number of random calls.

use alkstore::engine::{Queues as _, Record, Scope};
use alkstore::{Engine, Job, QueueOpts, Store};
use fastrand::Rng;

use super::sql::commit_sql;
use crate::sql::{SqlCall, SqlValue, call_api};
use crate::support::{abridged, assert_eq_abridged, since_epoch};
use crate::{Extension, Harness, dials};

const MAX: i64 = i64::MAX;
/// Times that do not depend on the second of a call.
const FIXED_TIMES: &[i64] = &[i64::MIN, 7, 1 << 40, MAX];

/// Valid values of the integer arguments. None of their deadlines passes during a test.
const INTEGERS: [(&str, &[i64]); 9] = [
    ("delay_s", &[i64::MIN, -5, 0, 90_000, MAX]),
    ("run_at", FIXED_TIMES),
    ("priority", &[i64::MIN, -1, 4, MAX]),
    ("expires_s", &[i64::MIN, 0, 90_001, MAX]),
    ("max_attempts", &[1, 8, MAX]),
    ("visibility_timeout_s", &[90_002, MAX]),
    ("backoff_base_s", &[0, 11, MAX]),
    ("backoff_max_s", &[0, 12, MAX]),
    ("dead_letter_retention_s", &[90_003, MAX]),
];

struct Pair<H: Harness> {
    /// The store of the calls in SQL, and that of the calls of the API.
    stores: [Store<H::Engine>; 2],
    second: H,
}

impl<H: Harness> Pair<H> {
    async fn new(h: &H) -> Self {
        let database = H::new().await;
        Self {
            stores: [h.open().await, database.open().await],
            second: database,
        }
    }

    /// Makes a call in both ways, which must agree, and returns the error of SQL.
    async fn call(&self, call: &SqlCall) -> Option<String> {
        let sql = commit_sql::<H>(&self.stores[0], call).await;
        let api = call_api(&self.stores[1], call).await;
        assert_eq!(
            sql.is_ok(),
            api.is_ok(),
            "{}",
            abridged(&(&sql, &api, call))
        );
        sql.err().map(|error| format!("{error:#}"))
    }

    async fn assert_equal(&self) {
        let (sql, api) = (stored(&self.stores[0]).await, stored(&self.stores[1]).await);
        for nth in 0..sql.len().max(api.len()) {
            assert_eq_abridged(sql.get(nth), api.get(nth));
        }
    }
}

pub(super) async fn exported<E: Engine>(store: &Store<E>) -> Vec<Record> {
    let (mut export, mut records) = (store.export(), Vec::new());
    while let Some(page) = export.next().await.unwrap() {
        records.extend(page);
    }
    records.retain(|record| !matches!(record, Record::StepKeySalt { .. }));
    records
}

/// Returns all records, without the second in which they were written.
async fn stored<E: Engine>(store: &Store<E>) -> Vec<Record> {
    let mut records = exported(store).await;
    for record in &mut records {
        match record {
            Record::Job(job) | Record::ExtendedJob(job) => make_relative(job),
            Record::Event(event) => event.created_at = days_from_now(event.created_at),
            Record::Key(key) => {
                key.free_at = key.free_at.map(days_from_now);
                key.next_run.iter_mut().for_each(make_relative);
            }
            _ => {}
        }
    }
    records
}

fn days_from_now(time: i64) -> i64 {
    ((time - since_epoch().as_secs().cast_signed()) / 86_400).min(9)
}

fn make_relative(job: &mut Job) {
    for time in job.expires_at.iter_mut().chain([&mut job.run_at]) {
        if !FIXED_TIMES.contains(time) {
            // A replaced job can keep a `run_at` near `i64::MIN` while its `created_at` advances.
            *time = time.saturating_sub(job.created_at);
        }
    }
    // A replaced job keeps the `run_at` of an earlier call, which may have been some seconds ago.
    // `FIXED_TIMES` has past times to check that rule exactly.
    if job.unique_key.is_some() && (-3600..0).contains(&job.run_at) {
        job.run_at = 0;
    }
    job.created_at = days_from_now(job.created_at);
    job.joined_at = job.joined_at.map(days_from_now);
    for error in &mut job.errors {
        error.at = days_from_now(error.at);
    }
    for time in [
        &mut job.claimed_at,
        &mut job.claim_expires_at,
        &mut job.died_at,
    ] {
        *time = time.map(days_from_now);
    }
}

/// Returns the generator and the number of calls.
pub(super) fn seeded() -> (Rng, u64) {
    (
        Rng::with_seed(dials::seed().unwrap_or(1)),
        dials::size(150, 1500),
    )
}

pub(super) fn random_text(rng: &mut Rng) -> String {
    let parts = [
        "a",
        "Z",
        "é",
        "🦀",
        "'",
        "\"",
        "\\",
        " ",
        "\n",
        "\u{1f}",
        "\u{2003}",
        "\u{ffff}",
        "__alkstore_",
    ];
    (0..rng.u8(1..4))
        .filter_map(|_| rng.choice(parts))
        .collect()
}

fn with_random_content(call: SqlCall, rng: &mut Rng) -> SqlCall {
    let text = serde_json::Value::from(random_text(rng));
    let call = call.with(
        "payload",
        &*format!(r#"{{"z": {text},"a":{}.10}}"#, rng.u64(..)),
    );
    let headers = (0..rng.u8(..3)).map(|_| (random_text(rng), random_text(rng)));
    call.with(
        "headers",
        &*format!("{:#}", serde_json::Value::from_iter(headers)),
    )
}

fn random_enqueue(queue: &str, rng: &mut Rng) -> SqlCall {
    let mut call = with_random_content(SqlCall::enqueue(queue, ""), rng);
    for (name, values) in INTEGERS {
        if rng.u8(..3) == 0 {
            call = call.with(name, *rng.choice(values).unwrap());
        }
    }
    call
}

/// Random names, payloads and options are stored or refused alike.
// Guarantees: SQL1
pub(super) async fn sql_stores_the_same_rows_as_the_api<H: Harness>(h: &H) {
    let (pair, (mut rng, calls)) = (Pair::new(h).await, seeded());
    let mut accepted = 0;
    for _ in 0..calls {
        let (name, key) = (random_text(&mut rng), random_text(&mut rng));
        let call = match rng.u8(..6) {
            0 => with_random_content(SqlCall::append(&name, ""), &mut rng),
            1 => SqlCall::append("s", "1").with("key", &*key),
            2 => random_enqueue(&name, &mut rng).with("unique_key", &*key),
            3 => random_enqueue(&name, &mut rng)
                .with(rng.choice(&INTEGERS[2..]).unwrap().0, rng.i64(-1..2)),
            4 if h.has(Extension::Policies) => {
                random_enqueue(&name, &mut rng).with("group_key", &*key)
            }
            _ => random_enqueue(&name, &mut rng),
        };
        accepted += u64::from(pair.call(&call).await.is_none());
    }
    assert!(
        (calls / 2..calls).contains(&accepted),
        "most calls must be accepted, but not all: {accepted} of {calls}"
    );
    pair.assert_equal().await;
}

/// Each policy acts alike on a key whose job is pending, claimed, retried, expired or done.
// Guarantees: SQL1
pub(super) async fn sql_resolves_unique_keys_like_the_api<H: Harness>(h: &H) {
    let (pair, (mut rng, calls)) = (Pair::new(h).await, seeded());
    for round in 0..calls / 4 {
        let (name, mut claims) = (round.to_string(), [None, None]);
        for _ in 0..rng.u8(2..7) {
            let policy = rng
                .choice(["keep", "replace", "run_again", "run_again"])
                .unwrap();
            let call = random_enqueue(&name, &mut rng)
                .with("unique_key", "k")
                .with("on_conflict", policy)
                .with("unique_for_s", rng.choice([0, 0, 90_000, MAX]).unwrap());
            let call = match rng.u8(..4) {
                group @ 0..2 if h.has(Extension::Policies) => {
                    call.with("group_key", &*group.to_string())
                }
                _ => call,
            };
            assert_eq!(pair.call(&call).await, None);
            let step = rng.u8(..4);
            for (store, claim) in pair.stores.iter().zip(&mut claims) {
                let queue = store.queue(&name, QueueOpts::default()).unwrap();
                match (claim.take(), step) {
                    (None, 0..3) => *claim = queue.claim_one("w").await.unwrap(),
                    (Some(job), 0) => assert!(job.ack().await.unwrap()),
                    (Some(job), 1) => assert!(job.retry("later", Some(MAX)).await.unwrap()),
                    (kept, _) => *claim = kept,
                }
            }
        }
    }
    pair.assert_equal().await;
}

/// The expiry of a claimed job starts its next run, which may have expired as well.
// Guarantees: SQL1
pub(super) async fn sql_ends_an_expired_job_that_has_its_key<H: Harness>(h: &H) {
    let pair = Pair::new(h).await;
    let clocks = [h, &pair.second];
    for (name, expires_s) in [("live", MAX), ("expired", 0)] {
        let call = |payload| SqlCall::enqueue(name, payload).with("unique_key", "k");
        // SQL reads the real clock, so the API writes the past.
        for (store, clock) in pair.stores.iter().zip(clocks) {
            clock.advance(-100);
            call_api(store, &call("1").with("expires_s", 50))
                .await
                .unwrap();
            let queue = store.queue(name, QueueOpts::default()).unwrap();
            queue.claim_one("w").await.unwrap().unwrap();
            let next = call("2")
                .with("on_conflict", "run_again")
                .with("expires_s", expires_s);
            call_api(store, &next).await.unwrap();
            clock.advance(100);
        }
        assert_eq!(pair.call(&call("3")).await, None);

        pair.assert_equal().await;
        let live = pair.stores[0]
            .engine()
            .read_jobs(Scope::AutoCommit, name, 0, 9)
            .await
            .unwrap();
        assert_eq!(live[0].payload, if name == "live" { b"2" } else { b"3" });
    }
}

/// Values on both sides of each limit have the same result, and a refused call stores nothing.
// Guarantees: SQL4
pub(super) async fn sql_refuses_the_same_arguments_as_the_api<H: Harness>(h: &H) {
    let pair = Pair::new(h).await;
    let (job, event) = (SqlCall::enqueue("q", "1"), SqlCall::append("s", "1"));
    let unique = job.clone().with("unique_key", "k");
    let mut calls: Vec<(_, _, SqlValue, _)> = Vec::new();
    let mut add = |call, name, valid: &[&str], invalid: &[&str]| {
        calls.extend(valid.iter().map(|&text| (call, name, text.into(), true)));
        calls.extend(invalid.iter().map(|&text| (call, name, text.into(), false)));
    };
    let blank = String::from_iter(('\0'..='\u{3000}').filter(|c| c.is_whitespace()));
    let (longest, too_long) = ("é".repeat(127) + "a", "a".repeat(254) + "é");
    for (call, name) in [(&job, "queue"), (&event, "stream"), (&job, "unique_key")] {
        add(
            call,
            name,
            &[&longest, "\u{200b}", "__ALKSTORE_"],
            &["", &blank, &too_long, "a\0b"],
        );
    }
    let header = |bytes: usize| format!(r#"{{"a": "{}"}}"#, "b".repeat(bytes - 8));
    for (call, name) in [(&job, "queue"), (&event, "stream")] {
        add(call, name, &["__alkstore"], &["__alkstore_outbox:a"]);
        add(
            call,
            "payload",
            &["null", r#""\u0000""#],
            &["", "ada", "{a:1}", "[1,]", "1 2", "01", "NaN", "1\0"],
        );
        add(
            call,
            "headers",
            &["{}", &header(16_384)],
            &[
                "",
                "[]",
                "null",
                r#"{"a":1}"#,
                r#"{"a":["b"]}"#,
                r#"{"a":"\ud800"}"#,
                &header(16_385),
            ],
        );
    }
    let key = "é".repeat(1 << 19);
    add(
        &event,
        "key",
        &[" ", &key],
        &["", "a\0", &format!("{key}a")],
    );
    add(&job, "on_conflict", &[], &["keep"]);
    add(&unique, "on_conflict", &["keep"], &["", "hold", "Keep"]);
    add(&job, "delay_s", &[], &["soon", "1.5"]);
    calls.push((&job, "unique_for_s", 0.into(), false));
    for (name, least) in [
        ("max_attempts", 1),
        ("visibility_timeout_s", 1),
        ("backoff_base_s", 0),
        ("backoff_max_s", 0),
        ("dead_letter_retention_s", 0),
        ("unique_for_s", 0),
    ] {
        calls.push((&unique, name, least.into(), true));
        let error = pair
            .call(&unique.clone().with(name, least - 1))
            .await
            .expect(name);
        assert!(error.contains(name.trim_end_matches("_s")), "{error}");
    }
    for (call, name, value, is_valid) in calls {
        let call = call.clone().with(name, value);
        let error = pair.call(&call).await;
        assert_eq!(error.is_none(), is_valid, "{}", abridged(&(&error, &call)));
    }
    pair.assert_equal().await;
}
