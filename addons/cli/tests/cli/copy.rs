//! The pauses of a copy.

use serde_json::{Value, json};

use crate::support::{Target, check, run};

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
        let text = from.run(&[&["copy", &from.url(), &to.url()], follow].concat());
        let names = "\n  mail\n  outbox:invoices\n  thumbnails\n";
        assert!(text.ends_with(names), "{text}");

        let (from, to) = interrupted().await;
        let text = from.run(&[&["copy", "--json", &from.url(), &to.url()], follow].concat());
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
    from.run(&["copy", "--follow", &from.url(), &to.url()]);
    let pauses = |target: &Target| {
        let entries = target.run(&["export"]);
        entries.matches(r#""record":"paused""#).count()
    };
    assert_eq!((pauses(&from), pauses(&to)), (QUEUES, 0));
}
