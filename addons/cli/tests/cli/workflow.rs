//! Workflows in the CLI and the dashboard.

use alkstore::worker::{Failure, StepRetry};
use alkstore::{BoxedEngine, BoxedStore, DAY, OnConflict, QueueOpts, Tx, TypedQueue};
use alkstore_cli::serve::{PageOpts, router};
use rstest::rstest;

use crate::site::get;
use crate::support::{Target, check, run};

fn checkouts(store: &BoxedStore) -> TypedQueue<BoxedEngine, ()> {
    let queue = store.queue("checkouts", QueueOpts::default());
    queue.expect("a queue").typed()
}

/// Runs the checkouts, whose first step works only in the first database. Returns the number that are done.
async fn drain(store: &BoxedStore, is_first: bool) -> u64 {
    let worker = store.worker("w", ());
    let worker = worker.handle(checkouts(store).slots(1), async move |mut run, ()| {
        let reserve = async |_: &mut Tx<BoxedEngine>| match is_first {
            true => Ok("<secret>".to_owned()),
            false => Err(Failure::from("the step is repeated")),
        };
        run.step_tx("<reserve>\u{1b}", reserve).await?;
        assert_eq!(run.signal("paid", DAY).await?, Some(-250));
        assert_eq!(run.signal("rated", DAY).await?, Some(()));
        Ok(())
    });
    let drained = worker.drain_now().await.expect("a drain");
    assert_eq!(drained.failures, []);
    drained.done
}

#[rstest]
#[case::sqlite_to_sqlite(Target::sqlite(), Target::sqlite())]
#[case::sqlite_to_postgres(Target::sqlite(), Target::postgres())]
#[case::postgres_to_sqlite(Target::postgres(), Target::sqlite())]
#[tokio::test]
async fn a_run_is_shown_signalled_and_moved_to_another_database(
    #[case] target: Target,
    #[case] other: Target,
) {
    let store = target.open().await;
    let queue = checkouts(&store);
    let sent = queue
        .job(&())
        .unique("order", OnConflict::Keep)
        .send()
        .await;
    let id = sent.expect("a job").id;
    assert_eq!(drain(&store, true).await, 0);
    check(&target, "signal checkouts rated --key order", 0, "sent");
    check(
        &target,
        "signal checkouts rated --key other",
        4,
        "no matching unfinished job",
    );
    check(&target, "signal checkouts rated", 2, "--id");
    check(
        &target,
        &format!("signal checkouts paid x --id {id}"),
        1,
        "not JSON",
    );
    let shown = check(
        &target,
        &format!("job {id}"),
        0,
        "waits for the signal \"paid\", until",
    );
    assert!(
        shown.contains("<secret>") && shown.contains("not consumed") && !shown.contains('\u{1b}'),
        "{shown}"
    );
    check(
        &target,
        &format!("job {id} --json"),
        0,
        "\"kind\": \"signal\"",
    );
    for hides in [false, true] {
        let site = router(
            store.clone(),
            PageOpts::default().behind_own_login().hide_data(hides),
        );
        let (_, page) = get(&site, &format!("/job?id={id}")).await;
        assert!(
            page.contains("&lt;reserve&gt;") && page.contains("Waits for"),
            "{page}"
        );
        assert_eq!(page.contains("secret"), !hides, "{page}");
    }

    check(
        &target,
        &format!("signal checkouts paid -250 --id {id}"),
        0,
        "sent",
    );
    let imported = run(&other.url(), &["import"], target.run(&["export"]));
    assert!(imported.status.success(), "{imported:?}");
    assert_eq!(drain(&other.open().await, false).await, 1);
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_signal_to_a_dead_workflow_waits_for_a_requeue(
    #[case] target: Target,
) -> alkstore::Result<()> {
    let store = target.open().await;
    let queue = checkouts(&store);
    let job = queue.job(&()).unique("order", OnConflict::Keep);
    let id = job.send().await?.id;
    let job = queue.claim_one("w").await?.expect("the job");
    assert!(job.fail(None).await?);
    let by_id = format!("signal checkouts paid -250 --id {id}");
    check(&target, &by_id, 0, "requeue or restart it");
    let by_key = "signal checkouts rated --key order --json";
    check(&target, by_key, 0, "\"dead\": true");
    queue.requeue(id).await?;
    assert_eq!(drain(&store, true).await, 1);
    Ok(())
}

/// Fails a step. The second job then waits to retry it, and the third dies before any step.
async fn drain_failing(store: &BoxedStore) {
    let worker = store.worker("w", ());
    let worker = worker.handle(checkouts(store).slots(1), async |mut run, ()| {
        if run.id == 3 {
            return Err(Failure::permanent("invalid"));
        }
        let retry = StepRetry::attempts(run.id).backoff(DAY).backoff_max(DAY);
        let charge = async || Err::<(), _>("secret".into());
        assert!(run.try_step("charge", retry, charge).await?.is_err());
        run.sleep("nap", DAY).await
    });
    worker.drain_now().await.expect("a drain");
}

#[tokio::test]
async fn failed_parked_cancelled_and_requeued_jobs_are_shown() -> alkstore::Result<()> {
    let target = Target::sqlite();
    let store = target.open().await;
    let shows = |line: &str, expected: &str| check(&target, line, 0, expected);
    let rules = "group-limit 1, free-group-on-wait, resume-priority 2";
    shows(
        "policy checkouts --group-limit 1 --free-group-on-wait --resume-priority 2",
        rules,
    );
    shows("policy checkouts --keep-done 1d", rules);

    let queue = checkouts(&store);
    queue.job(&()).group("ada").send().await?;
    queue.each(&[(), ()]).send().await?;
    drain_failing(&store).await;
    let parked = shows("job 1", "waits for the end of the sleep \"nap\"");
    for expected in ["state waiting", "charge step failed", "try 1: secret"] {
        assert!(parked.contains(expected), "{parked}");
    }
    shows("job 2", "waits for the next try of \"charge\"");

    queue.workflow(1).request_cancel().await?;
    drain_failing(&store).await;
    let cancelled = shows("job 1", "nap sleep cancelled");
    assert!(
        cancelled.contains("state cancelled") && !cancelled.contains("done"),
        "{cancelled}"
    );
    shows("jobs checkouts --cancelled", "ada");
    shows("jobs checkouts --done", "no jobs");
    check(&target, "cancel checkouts 1", 4, "no jobs");
    for hides in [false, true] {
        let opts = PageOpts::default()
            .behind_own_login()
            .allow_changes(true)
            .hide_data(hides);
        let site = router(store.clone(), opts);
        for (path, is_live) in [("/job?id=1", false), ("/job?id=2", true)] {
            let (_, page) = get(&site, path).await;
            assert_eq!(page.contains("secret"), !hides, "{page}");
            assert_eq!(page.contains("action=\"cancel\""), is_live, "{page}");
        }
        let (_, page) = get(&site, "/queue?name=checkouts&state=cancelled").await;
        assert!(page.contains("job?id=1"), "{page}");
    }

    let requeued = queue.requeue(3).await?.expect("a dead job");
    shows(&format!("job {requeued}"), "original id 3");
    let other = Target::sqlite();
    let copied = target.run(&["copy", &target.url(), &other.url()]);
    assert!(copied.contains("copied 3 jobs"), "{copied}");
    check(&other, "job 1", 0, "state cancelled");
    let policy = shows(
        "policy checkouts --remove group-limit,resume-priority",
        "keep-done",
    );
    assert_eq!(policy, "keep-done 1d");
    Ok(())
}
