//! Policies, groups and done jobs in the command and on the page.

use std::time::Duration;

use alkstore::worker::{Done, Outcome};
use alkstore::{QueueOpts, StopToken};
use alkstore_cli::serve::{PageOpts, router};
use rstest::rstest;

use crate::commands::entries;
use crate::site::get;
use crate::support::{Target, check};

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn flags_change_only_their_rules(#[case] target: Target) {
    let target = target.seed();
    for (flags, expected) in [
        ("--rate 5/s --burst 2", "rate 5/1s, burst 2"),
        ("--rate 100/90s --limit 3", "limit 3, rate 100/90s, burst 2"),
        ("--remove rate,limit --keep-done 1d", "keep-done 1d"),
        (
            "--group-limit 1 --hold-on-dead",
            "group-limit 1, hold-on-dead, keep-done 1d",
        ),
        ("--remove group-limit", "keep-done 1d"),
        ("--remove all", "no policy"),
    ] {
        check(
            &target,
            &format!("policy outbox:invoices {flags}"),
            0,
            expected,
        );
        assert_eq!(target.run(&["policy", "outbox:invoices"]).trim(), expected);
    }
}

#[test]
fn a_senseless_policy_is_refused() {
    let target = Target::sqlite().seed();
    for (flags, status, expected) in [
        ("--limit 0", 1, "limit"),
        ("--group-limit -1", 1, "`--group-limit`"),
        ("--limit 1 --burst 2", 1, "requires `--rate`"),
        ("--hold-on-dead", 1, "requires `--group-limit`"),
        ("--rate 5/0s", 1, "period"),
        ("--rate 5", 2, "5/s"),
        ("--rate 0.5/s", 2, "whole number"),
        ("--keep-done 7", 2, "90s"),
        ("--keep-done=-1d", 2, "90s"),
        ("--keep-done 99999999999999999999d", 2, "90s"),
    ] {
        check(&target, &format!("policy mail {flags}"), status, expected);
    }
    check(&target, "policy mail", 0, "no policy");
}

/// Leaves a done job, a dead one, and one that waits behind it. Returns a function that puts their ids in place
/// of `#1` to `#3`.
pub(crate) async fn hold_a_group(target: &Target) -> impl Fn(&str) -> String {
    let store = target.open().await;
    check(
        target,
        "policy sync --group-limit 1 --hold-on-dead --keep-done 1h",
        0,
        "1h",
    );
    let ids = [("#1", "true"), ("#2", "false"), ("#3", "true")].map(|(mark, payload)| {
        let answer = target.run(&["enqueue", "sync", payload, "--group", "<ada>"]);
        (mark, answer.trim().replace("enqueued job ", ""))
    });
    let sync = store
        .queue("sync", QueueOpts::default())
        .expect("a queue")
        .typed::<bool>();
    let worker = store
        .worker("test", ())
        .handle(sync.slots(1), async |attempt, is_good| {
            attempt.output("<receipt>")?;
            Ok(if is_good {
                Outcome::Done
            } else {
                Outcome::Fail {
                    error: "refused".into(),
                }
            })
        });
    worker.drain_now().await.expect("the jobs run");
    store.close().await;
    move |text| {
        ids.iter()
            .fold(text.to_owned(), |text, (mark, id)| text.replace(mark, id))
    }
}

#[rstest]
#[case::sqlite_to_sqlite(Target::sqlite(), Target::sqlite())]
#[case::sqlite_to_postgres(Target::sqlite(), Target::postgres())]
#[case::postgres_to_sqlite(Target::postgres(), Target::sqlite())]
#[tokio::test]
async fn commands_know_waiting_and_done_jobs_also_after_a_copy(
    #[case] source: Target,
    #[case] target: Target,
) {
    let with_ids = hold_a_group(&source).await;
    let copied = source.run(&["copy", &source.url(), &target.url()]);
    assert!(copied.starts_with("copied 3 jobs"), "{copied}");
    assert_eq!(entries(&source), entries(&target));
    for (line, status, expected) in [
        ("queues", 0, "DEAD WAITING DONE STATE POLICY"),
        ("stats", 0, "0 0 0 1 1 1 group-limit 1"),
        (
            "jobs sync --waiting",
            0,
            "#3 0 0/3 when its group has capacity <ada>",
        ),
        (
            "jobs sync --done",
            0,
            "DONE GROUP LAST ERROR KEY WAITS FOR #1 0 1/3",
        ),
        ("jobs sync --done --json", 0, "<receipt>"),
        ("jobs sync --done --dead", 2, "cannot be used"),
        ("job #1", 0, "output \"<receipt>\""),
        ("job #3", 0, "group <ada>"),
        (
            "doctor",
            3,
            "group <ada> of sync urgent: dead job #2 holds up 1 job",
        ),
        ("cancel sync #1 --yes", 4, "cancelled 0 jobs"),
        ("requeue sync #2 --yes", 0, "requeued 1 job"),
        ("doctor", 0, "nothing found"),
        ("cancel sync #3 --yes", 0, "cancelled 1 job"),
    ] {
        check(&target, &with_ids(line), status, &with_ids(expected));
    }
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn pages_escape_groups_and_hide_outputs(#[case] target: Target) {
    let with_ids = hold_a_group(&target).await;
    let site = router(
        target.open().await,
        PageOpts::default().behind_own_login().allow_changes(true),
    );
    for (path, present, absent) in [
        ("/queue?name=sync", "keep-done 1h", "receipt"),
        ("/queue?name=sync", "is blocking 1 job in group", "<ada>"),
        ("/queue?name=sync&state=waiting", "Select job #3", "<ada>"),
        ("/queue?name=sync&state=done", "job?id=#1", "Cancel"),
        ("/job?id=#1", "&lt;ada&gt;", "Cancel"),
        ("/job?id=#1&output=show", "&lt;receipt&gt;", "<receipt>"),
    ] {
        let (_, page) = get(&site, &with_ids(path)).await;
        // The tab's label would be mistaken for a cancel button.
        let page = page.replacen(">Cancelled<span", "><span", 1);
        assert!(
            page.contains(&with_ids(present)) && !page.contains(absent),
            "{path}: {page}"
        );
    }
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test(flavor = "multi_thread")]
async fn progress_is_shown(#[case] target: Target) {
    let store = target.open().await;
    target.run(&["enqueue", "sync", "null"]);
    let sync = store
        .queue("sync", QueueOpts::default())
        .expect("a queue")
        .typed::<()>();
    let seen = StopToken::new();
    let worker = store
        .worker("test", seen.clone())
        .handle(sync.slots(1), async |attempt, ()| {
            attempt.progress("<half>")?;
            attempt.state.cancelled().await;
            Ok(Done)
        });
    let hiding = router(
        store.clone(),
        PageOpts::default().behind_own_login().hide_data(true),
    );
    let site = router(store, PageOpts::default().behind_own_login());
    let look = async {
        for path in ["/job?id=1", "/queue?name=sync&state=processing"] {
            while !get(&site, path).await.1.contains("&lt;half&gt;") {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            let (_, page) = get(&hiding, path).await;
            assert!(page.contains("test-") && !page.contains("half"), "{page}");
        }
        check(&target, "job 1", 0, "progress \"<half>\"");
        check(&target, "jobs sync --processing", 0, "<half>");
        seen.cancel();
    };
    let both = async {
        tokio::join!(worker.drain_now(), look)
            .0
            .expect("the job runs")
    };
    tokio::time::timeout(Duration::from_secs(30), both)
        .await
        .expect("the progress appears");
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn doctor_asks_for_workers_only_if_the_policy_has_room(#[case] target: Target) {
    let target = target.seed();
    let asks = || check(&target, "doctor", 3, "mail").contains("start a worker");
    // The seed has old ready jobs and one valid claim.
    target.run(&["policy", "mail", "--limit", "1"]);
    assert!(!asks());
    target.run(&["policy", "mail", "--limit", "9", "--rate", "1/h"]);
    assert!(asks());
    let mail = target
        .open()
        .await
        .queue("mail", QueueOpts::default())
        .expect("a queue");
    let claimed = mail.claim_one("test").await.expect("a claim");
    assert!(claimed.is_some() && !asks());
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test(flavor = "multi_thread")]
async fn notices_of_deaths_are_listed_and_deleted(#[case] target: Target) {
    let target = target.seed();
    check(
        &target,
        "deaths",
        0,
        "no queue has dead job notices enabled",
    );
    let store = target.open().await;
    let deaths = store.outbox("invoices").unwrap().typed::<()>().deaths();
    let worker = store.worker("w", ()).handle(deaths, async |_, _| Ok(()));
    worker.drain_now().await.unwrap();
    check(&target, "deaths", 0, "outbox:invoices:deaths");
    check(
        &target,
        "export",
        0,
        r#"{"record":"death_notices","queue":"__alkstore_outbox:invoices""#,
    );
    check(
        &target,
        "deaths --delete outbox:invoices",
        0,
        "disabled dead job notices",
    );
    check(
        &target,
        "deaths --delete outbox:invoices",
        0,
        "notices were not enabled",
    );
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test(flavor = "multi_thread")]
async fn fan_ins_show_their_progress_and_are_cancelled(#[case] target: Target) {
    let target = target.seed();
    check(&target, "fan-ins", 0, "no fan-ins");
    check(
        &target,
        "policy rows --group-rate 10/m",
        0,
        "group-rate 10/1m",
    );
    check(&target, "policy rows --remove group-rate", 0, "no policy");
    let store = target.open().await;
    let [rows, sums] =
        ["rows", "sums"].map(|name| store.queue(name, QueueOpts::default()).unwrap().typed());
    let long_ago = std::time::SystemTime::now() - 60 * alkstore::HOUR;
    let sent = rows
        .each(&[1, 2, 3])
        .then(sums.job(&0).run_at(long_ago))
        .send()
        .await
        .unwrap();
    let (id, member) = (sent.id, sent.members[0]);
    check(
        &target,
        &format!("job {member}"),
        0,
        &format!("member of fan-in {id}: 0 of 3"),
    );
    check(
        &target,
        &format!("cancel rows {member} --yes"),
        0,
        "cancelled 1 job",
    );
    let progress = "1 of 3 members have ended, 1 cancelled";
    check(
        &target,
        "fan-ins",
        0,
        &format!("{id} {id} sums rows {progress}"),
    );
    check(&target, &format!("job {id}"), 0, progress);
    check(&target, "jobs sums --waiting", 0, "after its members");
    check(
        &target,
        "doctor",
        3,
        &format!("fan-in {id} of rows its follow-up has waited for 2 d"),
    );

    let copy = Target::sqlite();
    let imported = crate::support::run(&copy.url(), &["import"], target.run(&["export"]));
    assert!(imported.status.success(), "{imported:?}");
    check(&copy, "fan-ins", 0, progress);

    check(&target, &format!("fan-ins --cancel {id}"), 0, "add --yes");
    check(
        &target,
        &format!("fan-ins --cancel {id} --yes"),
        0,
        "cancelled fan-in",
    );
    check(&target, "jobs rows", 0, "no jobs");
    check(
        &target,
        &format!("fan-ins --cancel {id} --yes"),
        4,
        "there is no fan-in",
    );
}
