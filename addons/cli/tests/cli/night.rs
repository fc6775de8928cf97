//! A payment provider's outage, seen and repaired with the CLI, and what the CLI prints meanwhile.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use alkstore::testing::Clock;
use alkstore::worker::{Attempt, Drained, Failure, StepRetry};
use alkstore::{BoxedStore, DAY, HOUR, MINUTE, OnConflict, QueueOpts, Result, Store};
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::SqliteOptions;
use rstest::rstest;

use crate::support::{Target, check, json, run};

const OUTAGE: &str = "503 Service Unavailable";
/// The one order whose workflow refunds a voucher after its charge has failed.
const REFUNDED: u32 = 503;

#[derive(Default)]
struct Provider {
    is_up: AtomicBool,
    /// Every call that succeeded, with its order.
    effects: Mutex<Vec<(&'static str, u32)>>,
}

impl Provider {
    fn record(&self, effect: &'static str, order: u32) {
        self.effects.lock().expect("no panic").push((effect, order));
    }

    fn orders(&self, effect: &str) -> Vec<u32> {
        let effects = self.effects.lock().expect("no panic");
        let matching = effects.iter().filter(|(name, _)| *name == effect);
        let mut orders = Vec::from_iter(matching.map(|(_, order)| *order));
        orders.sort_unstable();
        orders
    }
}

/// A fifth of the orders have a single try, so they die while the others back off.
async fn checkout(run: Attempt<Arc<Provider>>, order: u32) -> Result<(), Failure> {
    let provider = &run.state;
    let reserve = async || {
        provider.record("reserve", order);
        Ok(())
    };
    run.step("reserve", reserve).await?;
    let retry = StepRetry::attempts(if order % 5 == 3 { 1 } else { 9 }).backoff(HOUR);
    let charge = async || {
        if !provider.is_up.load(Ordering::SeqCst) {
            return Err(Failure::from(format!("{OUTAGE} for order-{order}")));
        }
        provider.record("charge", order);
        Ok(())
    };
    let charged = run.try_step("charge", retry, charge).await?;
    if charged.is_err() && order == REFUNDED {
        let refund = async || {
            provider.record("refund", order);
            Ok(())
        };
        run.step("refund", refund).await?;
    }
    charged.map_err(Failure::permanent)
}

async fn drain(store: &BoxedStore, provider: &Arc<Provider>) -> Result<Drained> {
    let queue = store
        .queue("checkouts", QueueOpts::default())?
        .typed::<u32>();
    let worker = store.worker("shop", Arc::clone(provider));
    worker.handle(queue.slots(32), checkout).drain_now().await
}

/// Starts checkouts while the provider is down, a minute before the CLI's time. Returns their ids.
async fn outage(
    target: &Target,
    orders: impl Iterator<Item = u32>,
) -> Result<(BoxedStore, Arc<Provider>, Vec<i64>)> {
    let clock = Clock::from_offset(Arc::new(AtomicI64::new(-60)));
    let url = target.url();
    let store = match target {
        Target::Sqlite(_) => {
            Store::new(SqliteOptions::new().clock(&clock).open(&url).await?).boxed()
        }
        Target::Postgres(_) => {
            Store::new(PostgresOptions::new().clock(&clock).open(&url).await?).boxed()
        }
    };
    let queue = store
        .queue("checkouts", QueueOpts::default())?
        .typed::<u32>();
    let mut ids = Vec::new();
    for order in orders {
        let key = format!("order-{order}");
        let sent = queue
            .job(&order)
            .unique(&key, OnConflict::Keep)
            .send()
            .await?;
        ids.push(sent.id);
    }
    let provider = Arc::default();
    drain(&store, &provider).await?;
    clock.advance(MINUTE);
    Ok((store, provider, ids))
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn an_outage_is_seen_and_repaired_in_two_commands(#[case] target: Target) -> Result<()> {
    let (store, provider, ids) = outage(&target, (0..500).chain([REFUNDED])).await?;
    let queue = store
        .queue("checkouts", QueueOpts::default())?
        .typed::<u32>();
    // A delay isn't a backoff, so the repair must leave this job alone.
    queue.job(&1000).delay(DAY).send().await?;

    let findings = json(&target, "doctor");
    let shows_outage = |finding: &serde_json::Value| {
        let text = finding.to_string();
        text.contains("--retrying") && text.contains(OUTAGE)
    };
    assert!(
        findings
            .as_array()
            .expect("findings")
            .iter()
            .any(shows_outage),
        "{findings}"
    );
    let answer = check(&target, "why order-13", 0, OUTAGE);
    let numbers = Vec::from_iter(answer.split(|c: char| !c.is_ascii_digit()));
    let names = |order: usize| numbers.contains(&ids[order].to_string().as_str());
    assert!(names(13) && !names(131), "{answer}");

    let listed = check(&target, "jobs checkouts --retrying", 0, OUTAGE);
    assert!(listed.contains("retry \"charge\", failing for"), "{listed}");
    let first = json(&target, "jobs checkouts --retrying --limit 300");
    assert_eq!(first["jobs"][299]["failing"]["step"], "charge");
    let next = first["next"].as_str().expect("a cursor");
    let rest = json(
        &target,
        &format!("jobs checkouts --retrying --limit 300 --after {next}"),
    );
    assert_eq!(rest["jobs"].as_array().expect("jobs").len(), 100);
    for (list, count) in [("retrying", 400), ("dead", 101)] {
        let line = format!("jobs checkouts --{list} --by-error");
        check(&target, &line, 0, &format!("ERROR {count} "));
        assert_eq!(json(&target, &line)["groups"][0]["count"], count);
    }

    provider.is_up.store(true, Ordering::SeqCst);
    for (line, expected) in [
        (
            "requeue checkouts --all",
            "alkstore restart checkouts --failed",
        ),
        ("run-now checkouts --retrying", "400 jobs: add --yes"),
        (
            "run-now checkouts --retrying --error order-131",
            " 1 job: add --yes",
        ),
        (
            "restart checkouts --failed",
            "100 jobs: add --yes to do it 1 skipped: ",
        ),
        (
            "restart checkouts --failed --error 401 --yes",
            "restarted 0 jobs",
        ),
    ] {
        check(&target, line, 0, expected);
    }
    assert_eq!(drain(&store, &provider).await?.done, 0);

    let ran = json(&target, "run-now checkouts --retrying --yes");
    assert_eq!(ran["changed"], 400);
    check(
        &target,
        "restart checkouts --failed --yes",
        0,
        "restarted 100 jobs 1 skipped: ",
    );
    assert_eq!(drain(&store, &provider).await?.done, 500);
    assert_eq!(provider.orders("charge"), Vec::from_iter(0..500));
    assert_eq!(
        provider.orders("reserve"),
        Vec::from_iter((0..500).chain([REFUNDED]))
    );
    assert_eq!(provider.orders("refund"), [REFUNDED]);
    check(
        &target,
        "job --queue checkouts --key order-503",
        0,
        "state dead",
    );
    Ok(())
}

#[tokio::test]
async fn a_requeue_says_that_it_replays_a_failed_step() -> Result<()> {
    let target = Target::sqlite();
    let (store, provider, ids) = outage(&target, [3, 8].into_iter()).await?;
    provider.is_up.store(true, Ordering::SeqCst);
    for (selection, count) in [("--all".to_owned(), 2), (ids[0].to_string(), 1)] {
        let done = run(
            &target.url(),
            &["requeue", "checkouts", &selection, "--yes"],
            "",
        );
        let note = String::from_utf8_lossy(&done.stderr);
        assert!(
            note.contains(&format!("died of a failed step: {count}.")),
            "{note}"
        );
        assert!(note.ends_with(" restart checkouts --failed\n"), "{note}");
        assert_eq!(drain(&store, &provider).await?.dead, count);
    }
    check(
        &target,
        "restart checkouts --failed --yes",
        0,
        "restarted 2 jobs",
    );
    assert_eq!(drain(&store, &provider).await?.done, 2);
    Ok(())
}

#[test]
fn bulk_flags_do_not_mix_with_those_for_one_job() {
    let target = Target::sqlite();
    for line in [
        "jobs mail --by-error",
        "jobs mail --done --by-error",
        "jobs mail --dead --retrying",
        "jobs mail --after nonsense",
        "run-now mail 7 --retrying",
        "run-now mail 7 --error 503",
        "run-now mail --retrying --error=",
        "restart mail --from charge",
        "restart mail --failed --id 7",
        "restart mail --id 7 --from charge --error 503",
    ] {
        check(&target, line, 2, "error:");
    }
}

#[test]
fn a_piped_array_is_one_job_with_a_note() {
    let target = Target::sqlite().seed();
    let array = "[\n  1,\n  2\n]";
    let done = run(&target.url(), &["enqueue", "new"], array);
    assert!(done.stdout.starts_with(b"enqueued job "), "{done:?}");
    let note = String::from_utf8_lossy(&done.stderr);
    assert!(
        note.contains("one job per element") && note.contains("jq -c"),
        "{note}"
    );
    assert_eq!(json(&target, "jobs new")["jobs"][0]["payload"], array);

    for (payload, input) in [("[1, 2]", ""), ("-", "[1]\n[2]"), ("-", "{}")] {
        let done = run(&target.url(), &["enqueue", "new", payload], input);
        assert!(done.status.success() && done.stderr.is_empty(), "{done:?}");
    }
}

#[test]
fn invisible_characters_are_escaped() {
    let target = Target::sqlite().seed();
    let name = "👩\u{200d}💻\u{202e}gpj\u{200b}.exe";
    let shown = "👩\u{200d}💻\\u{202e}gpj\\u{200b}.exe";
    target.run(&["enqueue", name, &format!("\"{name}\"")]);
    let job = &json(&target, &format!("jobs {name}"))["jobs"][0];
    assert_eq!(job["queue"], name);
    for line in [
        "queues".to_owned(),
        format!("job {}", job["id"]),
        format!("pause {name}"),
    ] {
        let text = check(&target, &line, 0, shown);
        assert!(!text.contains(['\u{202e}', '\u{200b}']), "{text}");
    }

    let missing = format!("{}{name}", target.url());
    let refused = run(&missing, &["queues"], "");
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(
        error.contains(r"\u{202e}") && !error.contains('\u{202e}'),
        "{error}"
    );
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn printed_json_escapes_invisible_characters_and_keeps_its_values(#[case] target: Target) {
    let target = target.seed();
    // U+009B starts a terminal command, as ESC [ does.
    let text = "\"注文 e\u{301} 👩\u{200d}💻 \u{9b}2J\u{202e}\u{e0041} a\u{200d}b\u{7f}\"";
    let shown = "注文 e\u{301} 👩\u{200d}💻 \\u009b2J\\u202e\\udb40\\udc41 a\\u200db\\u007f";
    target.run(&["enqueue", "hidden", text]);

    check(&target, "jobs hidden --json", 0, shown);
    assert_eq!(json(&target, "jobs hidden")["jobs"][0]["payload"], text);

    let export = target.run(&["export"]);
    assert!(export.contains(shown), "{export}");
    let copy = Target::sqlite();
    let imported = run(&copy.url(), &["import"], &export);
    assert!(imported.status.success(), "{imported:?}");
    assert_eq!(json(&copy, "jobs hidden")["jobs"][0]["payload"], text);
}
