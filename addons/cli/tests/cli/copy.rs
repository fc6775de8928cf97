//! The pauses of a copy.

use rstest::rstest;
use serde_json::{Value, json};

use crate::support::{Target, check, run};

/// Runs a command, and presses Enter.
pub(crate) fn with_enter(target: &Target, arguments: &[&str]) -> String {
    let output = run(&target.url(), arguments, "\n");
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
    // The second input is the rest of a script that the shell reads from standard input.
    for input in ["", "systemctl start shop\n"] {
        let output = run(&from.url(), &copy, input);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("ssh -t"));
        assert_eq!(paused(), before);
    }
    assert!(with_enter(&from, &copy).contains("stay paused"));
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
        let text = with_enter(&from, &[&["copy", &from.url(), &to.url()], follow].concat());
        let names = "\n  mail\n  outbox:invoices\n  thumbnails\n";
        assert!(text.ends_with(names), "{text}");

        let (from, to) = interrupted().await;
        let text = with_enter(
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
    with_enter(&from, &["copy", "--follow", &from.url(), &to.url()]);
    let pauses = |target: &Target| {
        let entries = target.run(&["export"]);
        entries.matches(r#""record":"paused""#).count()
    };
    assert_eq!((pauses(&from), pauses(&to)), (QUEUES, 0));
}
