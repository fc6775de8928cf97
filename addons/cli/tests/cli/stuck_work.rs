//! Finding stuck work, running it now and restarting it.

use alkstore::worker::Failure;
use alkstore::{BoxedStore, DAY, OnConflict, QueueOpts, Result};
use alkstore_cli::serve::{PageOpts, router};
use axum::Router;
use rstest::rstest;

use crate::checkouts;
use crate::site::{assert_guarded, get, post, shows, wait_for};
use crate::support::{Target, check, json};

pub(crate) fn dashboards(store: &BoxedStore) -> [Router; 2] {
    let opts = PageOpts::default().behind_own_login().allow_changes(true);
    [false, true].map(|hide| router(store.clone(), opts.clone().hide_data(hide)))
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_cli_finds_and_repairs_three_of_300_checkouts(#[case] target: Target) -> Result<()> {
    let store = checkouts::fill(&target, 300).await?;
    let ok = |line: &str, expected: &str| check(&target, line, 0, expected);
    check(&target, "doctor", 3, "(order-6)");
    let findings = json(&target, "doctor");
    let findings = findings.as_array().expect("a list");
    let [dead, misspelled, lost] =
        ["1 dead job", "got \"payed\"", "no signal \"paid\""].map(|text| {
            let found = findings.iter().find(|one| {
                one["finding"]
                    .as_str()
                    .is_some_and(|all| all.contains(text))
            });
            let jobs = &found.expect(text)["jobs"];
            assert!(jobs[1].is_null(), "{jobs}");
            &jobs[0]["id"]
        });
    ok("queues", "checkouts 0 - 0 0 0 1 299");
    ok(
        "jobs checkouts --limit 300",
        "order-2 signal \"paid\", 24 h so far",
    );
    ok("jobs checkouts --wait payed", "no jobs");
    let old = &json(&target, "jobs checkouts --wait paid --older-than 12h")["jobs"];
    assert!(
        old[0]["id"] == *lost && old[0]["wait"]["name"] == "paid" && old[1].is_null(),
        "{old}"
    );
    ok(
        &format!("job {misspelled}"),
        "\"payed\" signal sent, not consumed",
    );
    ok(&format!("job {dead}"), "attempt 1 error on shop");

    let restart = format!("restart checkouts --id {dead} --from paid");
    let confirmation = format!("--dead-job {dead} --yes");
    ok(&restart, &confirmation);
    ok(
        &format!("{restart} --discard-signals {confirmation}"),
        "restarted",
    );
    // Hints alone don't fail the check.
    ok("doctor", "hint:");
    for id in [dead, misspelled, lost] {
        ok(&format!("signal checkouts paid 250 --id {id}"), "sent");
    }
    checkouts::assert_repaired(&store).await?;
    ok("doctor", "nothing found");
    Ok(())
}

#[tokio::test]
async fn a_restart_applies_only_to_the_dead_job_that_was_previewed() -> Result<()> {
    let target = Target::sqlite();
    let store = checkouts::fill(&target, 7).await?;
    let [site, hidden] = dashboards(&store);
    let before = target.run(&["export"]);
    let form = "queue=checkouts&id=7&step=2";
    let preview = format!("/restart?{form}");
    shows(&site, &preview, &["&lt;b&gt;250", "Discard the signals"]).await;
    assert!(!shows(&hidden, &preview, &["paid"]).await.contains("250"));
    assert_guarded(&store, "/restart", form).await;
    for (fields, status) in [
        ("id=7&step=9", 400),
        ("id=7&step=x", 422),
        ("id=1&step=1", 409),
    ] {
        assert_eq!(
            post(&site, "/restart", &[], &format!("queue=checkouts&{fields}")).await,
            status
        );
    }
    for (flags, status, expected) in [
        ("--id 7 --from x --yes", 1, "no such stored step"),
        ("--id 7 --from payed", 1, "1 reserve 2 paid"),
        ("--id 7 --yes", 2, "--from"),
        ("--id 1 --from paid --yes", 4, "no such dead workflow"),
        ("--key order-6 --from-number 1", 0, "reserve runs again"),
    ] {
        check(
            &target,
            &format!("restart checkouts {flags}"),
            status,
            expected,
        );
    }
    check(&target, "run-now checkouts --id 1", 1, "Send the signal");
    assert_eq!(
        post(&site, "/run-now", &[], "queue=checkouts&id=1&claims=1").await,
        409
    );
    assert_eq!(target.run(&["export"]), before);

    // The bad signal is delivered again, so the workflow dies under a new id.
    assert_eq!(post(&site, "/restart", &[], form).await, 303);
    assert_eq!(checkouts::drain(&store).await?.dead, 1);
    assert_eq!(post(&site, "/restart", &[], form).await, 409);
    check(
        &target,
        "restart checkouts --id 7 --from paid --dead-job 7 --yes",
        1,
        "preview the restart again",
    );

    let signal = "queue=checkouts&id=7&name=<i>&value=1";
    assert_eq!(post(&site, "/signal", &[], signal).await, 303);
    check(&target, "request-cancel checkouts --id 7 --yes", 0, "dead");
    shows(
        &site,
        "/job?id=7",
        &["&quot;&lt;i&gt;&quot;", "pending until a wait"],
    )
    .await;
    check(&target, "requeue checkouts 7", 0, "order-6");
    check(&target, "requeue checkouts 7 --yes", 0, "job 7 is now");
    check(&target, "cancel checkouts 7 --yes", 0, "cancelled 1 job");
    Ok(())
}

#[tokio::test]
async fn suspended_workflows_are_listed_counted_and_redacted() -> Result<()> {
    let target = Target::sqlite();
    let store = checkouts::fill(&target, 60).await?;
    let [site, hidden] = dashboards(&store);
    let list = "/queue?name=checkouts&state=suspended";
    let page = shows(
        &site,
        &format!("{list}&wait=paid"),
        &["times out in", "wait=paid\">Next page"],
    )
    .await;
    assert!(!page.contains("Run now"));
    let old = shows(&site, &format!("{list}&older_than=43200"), &["order-2"]).await;
    assert!(!old.contains("order-4"));
    shows(
        &site,
        &format!("{list}&wait=%22%3E"),
        &["&quot;&gt;", "No workflows match"],
    )
    .await;
    assert_eq!(get(&site, &format!("{list}&older_than=x")).await.0, 400);
    let metrics = wait_for(&site, "/metrics", "\nalkstore_findings 1\n").await;
    assert!(metrics.contains("alkstore_queue_suspended_workflows{queue=\"checkouts\"} 59"));
    for path in ["/", list, "/cancel-jobs?queue=checkouts"] {
        let page = wait_for(&hidden, path, "job?id=3").await;
        assert!(!page.contains("order"), "{page}");
    }
    check(
        &target,
        "cancel checkouts --all --limit 2",
        0,
        "among them: 2.",
    );
    check(&target, "cancel checkouts --all", 0, "among them: 59");
    shows(&site, "/cancel-jobs?queue=checkouts", &["among them: 59"]).await;
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_job_runs_early_and_keeps_its_first_error(#[case] target: Target) -> Result<()> {
    let store = target.open().await;
    let [site, hidden] = dashboards(&store);
    let queue = store.queue("mail", QueueOpts::default())?.typed();
    let id = queue
        .job(&())
        .delay(DAY)
        .unique("<k>", OnConflict::Keep)
        .send()
        .await?
        .id;
    let form = &format!("queue=mail&id={id}&claims=0");
    let path = &format!("/job?id={id}");
    assert_guarded(&store, "/run-now", form).await;
    shows(&site, path, &["&lt;k&gt;", "Run now"]).await;
    assert_eq!(post(&site, "/run-now", &[], form).await, 303);
    check(&target, "run-now mail --key <k>", 0, "already due");
    for error in ["<key expired>\u{1b}", "rate limited"] {
        let worker = store.worker("w", ());
        let worker = worker.handle(queue.slots(1), async move |_, ()| {
            Err::<(), _>(Failure::permanent(error))
        });
        assert_eq!(worker.drain_now().await?.dead, 1);
        check(&target, "run-now mail --key <k>", 4, "requeue it");
        assert_eq!(post(&site, "/run-now", &[], form).await, 404);
        check(&target, &format!("requeue mail {id} --yes"), 0, "1 job");
    }
    check(&target, &format!("job {id}"), 0, r"<key expired>\u{1b}");
    assert_eq!(
        json(&target, &format!("job {id}"))["errors"][1]["message"],
        "rate limited"
    );
    shows(&site, "/queue?name=mail&search=key+expired", &["in 1 of 1"]).await;
    let page = shows(&site, path, &["&lt;key expired&gt;", "rate limited"]).await;
    assert!(!page.contains("Delete without clean-up"));
    let page = shows(&hidden, path, &["attempt 1"]).await;
    assert!(!page.contains("key expired") && !page.contains("rate limited"));

    let id = queue.job(&()).delay(DAY).send().await?;
    assert_eq!(
        json(&target, &format!("run-now mail --id {id}"))["changed"],
        true
    );
    Ok(())
}

#[tokio::test]
async fn a_parent_and_its_children_link_to_each_other() -> Result<()> {
    let target = Target::sqlite();
    let store = target.open().await;
    let albums = store.queue("albums", QueueOpts::default())?.typed();
    let photos = store.queue("photos", QueueOpts::default())?.typed();
    let parent = albums.job(&()).send().await?;
    let worker = store.worker("w", ());
    let worker = worker.handle(albums.slots(1), async move |mut run, ()| {
        run.join("<resize>", photos.each(&[(), ()]), DAY).await?;
        Ok(())
    });
    // Enough other joins that finding a dead child's parent takes a search.
    albums.each(&[(); 50]).send().await?;
    worker.drain_now().await?;
    let children = json(&target, "jobs photos");
    let [live, cancelled] = [0, 1].map(|index| &children["jobs"][index]["id"]);
    check(
        &target,
        &format!("cancel photos {cancelled} --yes"),
        0,
        "1 job",
    );
    check(
        &target,
        &format!("job {parent}"),
        0,
        &format!("{live} (live), {cancelled} (cancelled)"),
    );
    check(
        &target,
        &format!("job {live}"),
        0,
        &format!("parent {parent}"),
    );
    let [site, _] = dashboards(&store);
    shows(
        &site,
        &format!("/job?id={parent}"),
        &[&format!("job?id={live}"), "&lt;resize&gt;"],
    )
    .await;
    shows(
        &site,
        &format!("/job?id={live}"),
        &[&format!("job?id={parent}")],
    )
    .await;

    let photos = store.queue("photos", QueueOpts::default())?;
    photos
        .claim_one("w")
        .await?
        .expect("a child")
        .fail(None)
        .await?;
    shows(
        &site,
        &format!("/job?id={live}"),
        &[&format!("Workflow {parent}")],
    )
    .await;
    let ok = |line: String, expected: &str| check(&target, &line, 0, expected);
    let mut last = 0;
    while let Some(child) = photos.claim_one("w").await? {
        last = child.id;
        child.fail(None).await?;
    }
    assert_eq!(json(&target, &format!("job {last}"))["parent"], parent + 50);
    ok(format!("requeue photos {live} --yes"), "1 job");
    ok(format!("job {live}"), &format!("parent {parent}"));
    ok(
        format!("job {parent}"),
        "dead for this join; requeued as job",
    );
    photos
        .claim_one("w")
        .await?
        .expect("a child")
        .fail(None)
        .await?;
    ok(format!("purge photos {live} --yes"), "purged 1 job");
    Ok(())
}

#[tokio::test]
async fn a_stale_run_now_leaves_the_next_sleep_alone() -> Result<()> {
    let target = Target::sqlite();
    let store = target.open().await;
    let [site, _] = dashboards(&store);
    let queue = store.queue("trials", QueueOpts::default())?.typed();
    queue.job(&()).send().await?;
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.slots(1), async |mut run, ()| {
        run.sleep("remind", DAY).await?;
        run.sleep("charge", DAY).await?;
        Ok(())
    });
    worker.drain_now().await?;
    shows(&site, "/job?id=1", &[r#"name="claims" value="1""#]).await;
    for status in [303, 409] {
        assert_eq!(
            post(&site, "/run-now", &[], "queue=trials&id=1&claims=1").await,
            status
        );
        assert_eq!(worker.drain_now().await?.done, 0);
    }
    queue.job(&()).send().await?;
    assert!(!check(&target, "queues", 0, "trials").contains('+'));
    check(&target, "run-now trials 1", 0, "due now");
    Ok(())
}

#[tokio::test]
async fn a_misspelling_hint_ends_with_its_repair() -> Result<()> {
    let target = Target::sqlite();
    let store = checkouts::fill(&target, 7).await?;
    check(&target, "doctor", 3, "payed");
    check(
        &target,
        "signal checkouts paid 250 --key order-4",
        0,
        "sent",
    );
    let queue = store.queue("checkouts", QueueOpts::default())?.typed();
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.slots(1), async |mut run, _: serde_json::Value| {
        run.step("reserve", async || Ok(true)).await?;
        for name in ["paid", "balance paid"] {
            assert_eq!(run.signal(name, DAY).await?, Some(250));
        }
        Ok(())
    });
    worker.drain_now().await?;
    check(&target, "jobs checkouts", 0, "balance paid");
    assert!(!check(&target, "doctor", 3, "dead").contains("payed"));
    Ok(())
}
