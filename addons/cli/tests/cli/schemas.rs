//! Printed commands act on the store that they were printed for.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use alkstore::worker::{Attempt, Failure};
use alkstore::{BoxedStore, HOUR, Policy, QueueOpts, Result, SignalName};
use serde_json::Value;

use crate::deleting::{complete, days_ago};
use crate::support::{Target, check, json, run};

/// Commands that only show something.
const READS: [&str; 6] = ["why", "job", "jobs", "consumers", "schedules", "fan-ins"];

/// Runs a line in a shell that knows the database, but not the schema.
fn shell(target: &Target, line: &str) -> Output {
    let binary = Path::new(env!("CARGO_BIN_EXE_alkstore"));
    Command::new("/bin/sh")
        .args(["-c", line])
        .env("PATH", binary.parent().expect("a folder"))
        .env("ALKSTORE_URL", target.url())
        .output()
        .expect("the shell starts")
}

fn stdout(output: Output) -> String {
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Long enough that no wait or backoff ends during the test.
const LONG: Duration = Duration::from_secs(10 * 86_400);

fn queue(store: &BoxedStore, name: &str) -> Result<Jobs> {
    let opts = QueueOpts::default().backoff_base(LONG).backoff_max(LONG);
    Ok(store.queue(name, opts)?.typed())
}

/// Runs workflows whose payload says how they go wrong.
async fn run_orders(store: &BoxedStore) -> Result<()> {
    let order = async |mut run: Attempt<BoxedStore>, fate: String| {
        let (children, refunds) = (
            queue(&run.state, "children")?,
            queue(&run.state, "refunds")?,
        );
        match &*fate {
            "waits" => run.signal::<i64>("paid", LONG).await.map(drop),
            "sleeps" => run.sleep("rest", LONG).await,
            "declined" => {
                let once = alkstore::worker::StepRetry::attempts(1);
                let charge = async || Err::<(), _>("declined".into());
                Ok(run.try_step("charge", once, charge).await??)
            }
            _ => {
                run.add_compensation("refund", refunds.job(&fate)).await?;
                run.join("pay", children.each(&[fate]), HOUR).await?;
                Err(Failure::permanent("not paid"))
            }
        }
    };
    let child = async |run: Attempt<_>, fate: String| match &*fate {
        "child dies" => Err(Failure::permanent("404")),
        _ => {
            run.step("reserve", async || Ok(())).await?;
            Err::<(), _>("503".into())
        }
    };
    let worker = store.worker("w", store.clone());
    let worker = worker.handle(queue(store, "orders")?.slots(1), order);
    let worker = worker.handle(queue(store, "children")?.slots(1), child);
    worker.drain_now().await.map(drop)
}

/// Returns a store with something for each kind of advice.
async fn troubled() -> Result<Target> {
    let target = Target::sqlite().seed();
    complete(&days_ago(&target, 365).await?, "old", "ada").await?;
    let (store, blank) = (days_ago(&target, 3).await?, String::new());
    let orders = queue(&store, "orders")?;
    let sleeping = orders.job(&"sleeps".to_owned()).send().await?;
    for fate in ["waits", "declined", "child dies", "child retries"] {
        orders.job(&fate.to_owned()).send().await?;
    }
    run_orders(&store).await?;
    for _ in 0..10 {
        let workflow = orders.workflow(sleeping);
        workflow.signal(SignalName::new("usage"), &()).await?;
    }
    let reports = queue(&store, "reports")?;
    let parts = reports.each(std::slice::from_ref(&blank));
    parts.then(reports.job(&blank)).send().await?;
    reports.job(&blank).every("hourly", HOUR).await?;
    // The joins time out, which leaves compensations waiting for the children.
    run_orders(&days_ago(&target, 2).await?).await?;

    let store = target.open().await;
    let held = queue(&store, "held")?;
    held.set_policy(Policy::default().group_limit(1).hold_on_dead())
        .await?;
    for group in (0..42).map(|job| (job / 2).to_string()) {
        held.job(&blank).group(&group).send().await?;
    }
    let dies = async |_, _| Err::<(), _>(Failure::permanent("400"));
    let worker = store.worker("w", ()).handle(held.slots(1), dies);
    worker.drain_now().await?;
    let limited = queue(&store, "limited")?;
    limited.set_policy(Policy::default().limit(1)).await?;
    limited.each(&[String::new(), String::new()]).send().await?;
    limited.claim_one("w").await?;
    queue(&store, "thumbnails")?.job(&blank).send().await?;
    store.close().await;
    Ok(target)
}

type Jobs = alkstore::TypedQueue<alkstore::BoxedEngine, String>;

/// Imports the same data into two schemas. Asks about one, and runs every command of each answer.
/// Returns the commands' names.
fn follow(data: &str, questions: impl IntoIterator<Item = String>) -> BTreeSet<String> {
    let target = Target::postgres();
    let export = |schema| target.run(&["--schema", schema, "export"]);
    for schema in ["acme", "alkstore"] {
        let imported = run(&target.url(), &["--schema", schema, "import"], data);
        assert!(imported.status.success(), "{imported:?}");
    }
    let untouched = export("alkstore");
    let mut names = BTreeSet::new();
    for question in questions {
        let ask = |flag| {
            stdout(shell(
                &target,
                &format!("alkstore --schema acme {question}{flag}"),
            ))
        };
        let text = ask("");
        let is_confirmed = |line: &str| line.contains("alkstore -") && line.contains("--yes");
        assert!(!text.lines().any(is_confirmed), "{text}");
        let answers: Vec<Value> = serde_json::from_str(&ask(" --json")).unwrap_or_default();
        for command in answers.iter().filter_map(|one| one["command"].as_str()) {
            let name = command
                .split(' ')
                .skip(1)
                .find(|word| !word.starts_with('-'));
            let name = name.expect("a name").to_owned();
            // Only the first of each kind must change something, because two findings can give the same repair.
            let must_change = !READS.contains(&&*name) && !names.contains(&name);
            let before = must_change.then(|| export("acme"));
            let command = command.replace("JSON", "1");
            let mut output = shell(&target, &command);
            if String::from_utf8_lossy(&output.stdout).contains("--yes to do it") {
                output = shell(&target, &format!("{command} --yes"));
            }
            assert!(output.status.success(), "{command}: {output:?}");
            assert!(command.contains("--schema=acme"), "{command}");
            let is_unchanged = before.is_some_and(|before| export("acme") == before);
            assert!(!is_unchanged, "{command} changed nothing");
            names.insert(name);
        }
    }
    assert_eq!(export("alkstore"), untouched, "another store was changed");
    names
}

#[tokio::test]
async fn on_postgres_printed_commands_change_only_the_schema_that_was_asked_about() -> Result<()> {
    let data = troubled().await?.run(&["export"]);
    let records = data
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let jobs = records.filter(|record| record.get("claims").is_some() && record["queue"] != "held");
    // Children and compensations come first, because repairing their parents changes their advice.
    let questions = jobs.rev().map(|job| format!("why {}", job["id"]));
    assert_eq!(
        Vec::from_iter(follow(&data, questions)).join(" "),
        "cancel policy purge requeue restart resume run-now signal why"
    );
    assert_eq!(
        Vec::from_iter(follow(&data, ["doctor".to_owned()])).join(" "),
        "consumers fan-ins job jobs requeue restart resume run-now schedules sweep why"
    );
    Ok(())
}

/// Returns the command that `why` prints for a job that needs one.
fn advised_command(shells_own: &Target, start: &str) -> String {
    let answer = stdout(shell(shells_own, &format!("{start} why 3 --json")));
    let answer: Value = serde_json::from_str(&answer).expect("JSON");
    answer[0]["command"].as_str().expect("a command").to_owned()
}

#[test]
fn a_command_names_its_sqlite_database() {
    for start in ["alkstore --url {}", "ALKSTORE_URL={} alkstore"] {
        let (asked, other) = (Target::sqlite().seed(), Target::sqlite().seed());
        let before = other.run(&["export"]);
        let command = advised_command(&other, &start.replace("{}", &asked.url()));
        assert!(shell(&other, &command).status.success(), "{command}");
        assert_eq!(other.run(&["export"]), before, "{command}");
        assert_ne!(asked.run(&["export"]), before, "{command}");
    }
}

#[test]
fn a_command_for_another_postgres_database_fails() {
    let (asked, other) = (Target::postgres().seed(), Target::postgres().seed());
    let before = other.run(&["export"]);
    for start in ["alkstore --url '{}'", "ALKSTORE_URL='{}' alkstore"] {
        let command = advised_command(&other, &start.replace("{}", &asked.url()));
        assert!(!shell(&other, &command).status.success(), "{command}");
        assert_eq!(other.run(&["export"]), before, "{command}");
    }
    let (before, command) = (asked.run(&["export"]), advised_command(&asked, "alkstore"));
    assert!(shell(&asked, &command).status.success(), "{command}");
    assert_ne!(asked.run(&["export"]), before, "{command}");
}

#[test]
fn only_json_confirms_a_command_that_repeats_work() {
    let target = Target::sqlite().seed();
    let text = check(&target, "why 6", 0, "alkstore requeue mail 6");
    assert!(!text.contains("requeue mail 6 --yes"), "{text}");
    let command = &json(&target, "why 6")[0]["command"];
    let expected = format!("alkstore --url={} requeue mail 6 --yes", target.url());
    assert_eq!(command, &expected);
}
