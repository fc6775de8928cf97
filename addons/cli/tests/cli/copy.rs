//! The pauses of a copy.

use std::process::{Command, Stdio};

use rstest::rstest;
use serde_json::{Value, json};

use crate::browser::Process;
use crate::support::{Target, check, run};

/// Runs a command, and tells it to switch.
pub(crate) fn with_switch(target: &Target, arguments: &[&str]) -> String {
    let output = run(&target.url(), arguments, "switch\n");
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn following_without_an_operator_fails_and_pauses_nothing(#[case] from: Target) {
    let (from, to) = (from.seed(), Target::sqlite());
    from.run(&["cancel", "mail", "4", "--yes"]);
    let paused = || from.run(&["queues"]).matches("paused").count();
    let before = paused();
    let copy = ["copy", "--follow", &from.url(), &to.url()];
    // The later inputs are the rest of a script that the shell reads from standard input.
    for input in ["", "systemctl start shop\n", "\nsystemctl start shop\n"] {
        let output = run(&from.url(), &copy, input);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("ssh -t"));
        assert_eq!(paused(), before);
    }
    assert!(with_switch(&from, &copy).contains("stay paused"));
}

/// util-linux's `script` provides the terminal.
#[cfg(target_os = "linux")]
#[test]
fn in_a_terminal_following_asks_again_after_other_text() {
    use std::io::{BufRead as _, BufReader, Write as _};

    let (from, to) = (Target::sqlite().seed(), Target::sqlite());
    from.run(&["cancel", "mail", "4", "--yes"]);
    let paused = || from.run(&["queues"]).matches("paused").count();
    let before = paused();
    let mut script = Command::new("script");
    script
        .args([
            "-qfc",
            r#"exec "$CLI" copy --follow "$FROM" "$TO""#,
            "/dev/null",
        ])
        .env("CLI", env!("CARGO_BIN_EXE_alkstore"))
        .envs([("FROM", from.url()), ("TO", to.url())])
        .env("SHELL", "/bin/sh");
    let script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut script = Process(script.expect("`script` is installed"));
    let mut keyboard = script.0.stdin.take().expect("a pipe");
    let screen = BufReader::new(script.0.stdout.take().expect("a pipe")).lines();
    let mut screen = screen.map_while(Result::ok);
    for line in ["", "systemctl start shop"] {
        writeln!(keyboard, "{line}").expect("it is open");
        assert!(screen.any(|line| line.contains("nothing was paused")));
        assert_eq!(paused(), before);
    }
    writeln!(keyboard, "switch").expect("it is open");
    assert!(screen.any(|line| line.contains("start the service")));
    assert!(paused() > before);
}

#[test]
fn following_ends_after_a_postgres_error_while_its_input_is_open() {
    use std::io::{BufRead as _, BufReader};

    let (from, to) = (Target::postgres().seed(), Target::sqlite());
    let mut copy = Command::new(env!("CARGO_BIN_EXE_alkstore"));
    copy.args(["copy", "--follow", &from.url(), &to.url()]);
    let copy = copy.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut copy = Process(copy.expect("it starts"));
    let mut errors = BufReader::new(copy.0.stderr.take().expect("a pipe")).lines();
    assert!(errors.any(|line| line.expect("UTF-8").contains("copying events")));
    if let Target::Postgres(database) = &from {
        database.sql("ALTER TABLE alkstore.streams RENAME TO gone");
    }
    // `wait` would close the input.
    for _ in 0..1200 {
        if let Some(status) = copy.0.try_wait().expect("it is our child") {
            return assert_eq!(status.code(), Some(1));
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    panic!("the command hangs");
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_source_with_an_active_worker_is_only_copied_by_following(#[case] from: Target) {
    use alkstore::engine::Operate as _;

    let (store, to) = (from.open().await, Target::sqlite());
    let counts = [("mail", alkstore::AttemptCounts::new(1, 0, 0))];
    let recorded = store.engine().record_activity("shop-1", &counts).await;
    recorded.expect("it is recorded");
    let line = format!("copy {} {}", from.url(), to.url());
    assert!(check(&from, &line, 1, "shop-1").contains("--follow"));
    assert!(!std::path::Path::new(&to.url()).exists());
    with_switch(&from, &["copy", "--follow", &from.url(), &to.url()]);
    store.close().await;
}

/// Leaves the databases as `copy --follow` does if it is interrupted after it has paused the queues.
async fn interrupted() -> (Target, Target) {
    let (from, to) = (Target::sqlite().seed(), Target::sqlite());
    from.run(&["cancel", "mail", "4", "--yes"]);
    let (old, new) = (from.open().await, to.open().await);
    let mut copy = old.copy_to(&new, &from.url()).await.expect("it begins");
    copy.copy_events(drop).await.expect("they are copied");
    old.close().await;
    new.close().await;
    from.run(&["pause", "mail"]);
    from.run(&["pause", "outbox:invoices"]);
    (from, to)
}

#[tokio::test]
async fn a_repeated_copy_names_the_queues_that_stay_paused() {
    for follow in [&["--follow"][..], &[]] {
        let (from, to) = interrupted().await;
        let text = with_switch(&from, &[&["copy", &from.url(), &to.url()], follow].concat());
        let names = "\n  mail\n  outbox:invoices\n  thumbnails\n";
        assert!(text.ends_with(names), "{text}");

        let (from, to) = interrupted().await;
        let text = with_switch(
            &from,
            &[&["copy", "--json", &from.url(), &to.url()], follow].concat(),
        );
        let answer: Value = serde_json::from_str(&text).expect("JSON");
        let names = json!(["mail", "outbox:invoices", "thumbnails"]);
        assert_eq!(answer["paused_in_target"], names);
        check(&to, "resume outbox:invoices", 0, "is running");
    }
}

#[test]
fn a_copy_pauses_more_queues_than_the_statistics_list() {
    const QUEUES: usize = 1001;
    let (from, to) = (Target::sqlite(), Target::sqlite());
    let first = crate::support::SEED.lines().next().expect("a line");
    let mut job: Value = serde_json::from_str(first).expect("a job");
    let jobs = (1..=QUEUES).map(|id| {
        (job["id"], job["queue"]) = (json!(id), json!(format!("q{id}")));
        format!("{job}\n")
    });
    let imported = run(&from.url(), &["import"], String::from_iter(jobs));
    assert!(imported.status.success(), "{imported:?}");
    with_switch(&from, &["copy", "--follow", &from.url(), &to.url()]);
    let pauses = |target: &Target| {
        let entries = target.run(&["export"]);
        entries.matches(r#""record":"paused""#).count()
    };
    assert_eq!((pauses(&from), pauses(&to)), (QUEUES, 0));
}
