//! The output and the exit status of the commands.

use std::path::Path;
use std::process::{Command, Stdio};

use rstest::rstest;
use serde_json::Value;

use crate::support::{SEED, Target, check, run};

/// Units of ages, which change from day to day.
const UNITS: [&str; 4] = ["s", "min", "h", "d"];

/// Replaces ages.
fn without_ages(text: &str) -> String {
    let mut lines = Vec::new();
    for line in text.lines() {
        let mut words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        for index in 1..words.len() {
            let is_number = words[index - 1].bytes().all(|byte| byte.is_ascii_digit());
            if is_number && UNITS.contains(&&*words[index].replace(',', "")) {
                words[index - 1] = "N".to_owned();
                words[index] = "units".to_owned();
            }
        }
        lines.push(words.join(" "));
    }
    lines.join("\n") + "\n"
}

/// Compares a command's output with a file that both engines share. If `ALKSTORE_BLESS` is
/// set, the file is written instead.
fn assert_golden(target: Target, name: &str, arguments: &[&str]) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/cli/golden")
        .join(name);
    let target = target.seed();
    let output = run(&target.url(), arguments, "");
    let text = String::from_utf8(output.stdout).expect("the output is UTF-8");
    // The facts are those of an engine.
    let text = text.split("\nFACT").next().unwrap_or_default();
    let shown = without_ages(&crate::support::without_urls(text));
    if std::env::var_os("ALKSTORE_BLESS").is_some() {
        std::fs::write(&file, &shown).expect("the file is written");
    }
    let golden = std::fs::read_to_string(&file).unwrap_or_default();
    assert_eq!(shown, golden, "{arguments:?} on {}", target.url());
}

macro_rules! golden {
    ($($name:ident: $arguments:expr;)*) => {$(
        #[rstest]
        #[case::sqlite(Target::sqlite())]
        #[case::postgres(Target::postgres())]
        fn $name(#[case] target: Target) {
            assert_golden(target, concat!(stringify!($name), ".txt"), &$arguments);
        }
    )*};
}

golden! {
    stats: ["stats"];
    pending_jobs: ["jobs", "mail"];
    claimed_jobs: ["jobs", "mail", "--processing"];
    dead_jobs: ["jobs", "mail", "--dead"];
    first_dead_job: ["jobs", "mail", "--dead", "--limit", "1", "--json"];
    one_job: ["job", "7"];
    consumers: ["consumers"];
    schedules: ["schedules"];
    locks: ["locks"];
    tail: ["tail", "orders", "-n", "2"];
    doctor: ["doctor"];
    requeue_shows_the_jobs_first: ["requeue", "mail", "--all"];
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn dead_jobs_are_requeued_and_purged_after_a_yes(#[case] target: Target) {
    let target = target.seed();
    target.run(&["requeue", "mail", "6"]);
    assert!(
        target
            .run(&["jobs", "mail", "--dead"])
            .contains("connection refused")
    );
    assert_eq!(
        target.run(&["requeue", "mail", "6", "--yes"]),
        "requeued 1 job\n"
    );
    assert_eq!(
        target.run(&["requeue", "outbox:invoices", "--error", "500", "--yes"]),
        "requeued 1 job\n"
    );
    assert_eq!(
        target.run(&["purge", "mail", "--all", "--yes"]),
        "purged 1 job\n"
    );
    assert_eq!(target.run(&["jobs", "mail", "--dead"]), "no jobs\n");
    let again = run(&target.url(), &["requeue", "mail", "6", "--yes"], "");
    assert_eq!(again.status.code(), Some(4));
}

#[test]
fn an_empty_error_filter_is_refused() {
    let target = Target::sqlite().seed();
    for command in ["requeue", "purge"] {
        let line = format!("{command} mail --error= --yes");
        check(&target, &line, 2, "a value is required");
        check(&target, "jobs mail --dead", 0, "connection refused");
    }
}

#[test]
fn a_limit_applies_to_ids() {
    for (command, done) in [("requeue", "requeued 1 job"), ("purge", "purged 1 job")] {
        let target = Target::sqlite().seed();
        let line = format!("{command} mail 7 6 --limit 1");
        check(&target, &line, 0, "connection refused");
        check(&target, &format!("{line} --yes"), 0, done);
        let dead = check(&target, "jobs mail --dead", 0, "no such mailbox");
        assert!(!dead.contains("connection refused"), "{dead}");
        let line = format!("{command} mail 6 98 99 --limit 2 --yes");
        check(&target, &line, 4, "0 jobs");
    }
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn a_queue_is_paused_and_resumed(#[case] target: Target) {
    let target = target.seed();
    assert_eq!(target.run(&["pause", "mail"]), "mail is paused\n");
    assert_eq!(target.run(&["pause", "mail"]), "mail is paused already\n");
    let queues: Value = serde_json::from_str(&target.run(&["queues", "--json"])).expect("JSON");
    let mail = queues
        .as_array()
        .expect("a list")
        .iter()
        .find(|queue| queue["name"] == "mail");
    assert_eq!(mail.expect("the queue is listed")["is_paused"], true);
    assert_eq!(target.run(&["resume", "mail"]), "mail is running\n");
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_consumer_is_rewound_after_a_yes(#[case] target: Target) {
    let target = target.seed();
    let orders = target.open().await.stream("orders").expect("a stream");
    orders.save_offset("billing", 3).await.expect("it is saved");
    orders.trim_to(1).await.expect("it is trimmed");
    for (arguments, status, expected, offset) in [
        ("billing 2", 0, "add --yes", 3),
        ("biling 2 --yes", 4, "nothing to rewind", 3),
        ("billing -1 --yes", 2, "-1", 3),
        ("billing 2 --yes", 0, "from offset 3 to 2", 2),
        ("billing 2 --yes", 0, "not past", 2),
        ("billing 3 --yes", 1, "cannot rewind to a later offset", 2),
        ("billing 0 --yes", 0, "up to offset 1 have been trimmed", 0),
    ] {
        check(
            &target,
            &format!("rewind orders {arguments}"),
            status,
            expected,
        );
        assert_eq!(
            orders.get_offset("billing").await.expect("an offset"),
            offset
        );
    }
}

#[test]
fn a_job_is_cancelled() {
    let target = Target::sqlite().seed();
    assert!(target.run(&["cancel", "mail", "1"]).contains("--yes"));
    assert_eq!(
        target.run(&["cancel", "mail", "1", "--yes"]),
        "cancelled 1 job\n"
    );
    assert_eq!(run(&target.url(), &["job", "1"], "").status.code(), Some(4));
}

/// Returns the exported entries without the last ids.
pub(crate) fn entries(target: &Target) -> Vec<String> {
    let lines = target.run(&["export"]);
    lines
        .lines()
        .filter(|line| !line.contains("last_ids"))
        .map(str::to_owned)
        .collect()
}

#[test]
fn a_database_moves_to_postgres_and_back() {
    let (sqlite, postgres, back) = (
        Target::sqlite().seed(),
        Target::postgres(),
        Target::sqlite(),
    );
    let before = entries(&sqlite);
    // The seed has no entry for a stream itself.
    assert_eq!(before.len(), SEED.lines().count() + 1);
    let copied = sqlite.run(&["copy", &sqlite.url(), &postgres.url()]);
    let counts = "copied 8 jobs, 3 events and 4 other entries\n";
    assert!(copied.starts_with(counts), "{copied}");
    assert!(copied.ends_with(":\n  thumbnails\n"), "{copied}");
    postgres.run(&["copy", &postgres.url(), &back.url()]);
    assert_eq!(entries(&postgres), before);
    assert_eq!(entries(&back), before);
    let again = run("", &["copy", &sqlite.url(), &postgres.url()], "");
    assert!(
        String::from_utf8_lossy(&again.stderr).contains("not empty"),
        "{again:?}"
    );
}

#[test]
fn a_service_moves_to_postgres_while_it_runs() {
    let (sqlite, postgres) = (Target::sqlite().seed(), Target::postgres());
    // The copy would wait for this claimed job.
    sqlite.run(&["cancel", "mail", "4", "--yes"]);
    let copied = crate::copy::with_switch(
        &sqlite,
        &["copy", "--follow", &sqlite.url(), &postgres.url()],
    );
    assert!(copied.contains("stay paused"), "{copied}");
    let paused = |target: &Target| target.run(&["queues"]).matches("paused").count();
    assert_eq!((paused(&sqlite), paused(&postgres)), (3, 1));
}

#[test]
fn a_closed_output_ends_the_command() {
    let target = Target::sqlite().seed();
    for arguments in [&["stats"][..], &["export"], &["jobs", "mail", "--json"]] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_alkstore"));
        let command = command.args(arguments).env("ALKSTORE_URL", target.url());
        let piped = command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = piped.spawn().expect("the command starts");
        drop(child.stdout.take());
        let ended = child.wait_with_output().expect("the command ends");
        assert!(
            ended.status.success() && ended.stderr.is_empty(),
            "{ended:?}"
        );
    }
}

#[test]
fn wrong_calls_are_explained() {
    let cases = [
        ("", &["stats"][..], "it is blank"),
        ("missing.db", &["stats"], "no database at missing.db"),
        (
            "redis://app:secret@db",
            &["stats"],
            "no engine is registered for this scheme",
        ),
        (
            "postgres://app:secret@127.0.0.1:1/app",
            &["stats"],
            "127.0.0.1:1",
        ),
    ];
    for (url, arguments, expected) in cases {
        let output = run(url, arguments, "");
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{url}: {error}");
        assert!(
            error.contains(expected) && !error.contains("secret"),
            "{url}: {error}"
        );
    }
    let target = Target::sqlite();
    let imported = run(
        &target.url(),
        &["import"],
        "{\"record\":\"paused\",\"queue\":\"a\"}\nnothing",
    );
    assert!(
        String::from_utf8_lossy(&imported.stderr).contains("line 2"),
        "{imported:?}"
    );
}
