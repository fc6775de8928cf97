//! `doctor`'s findings about outages, and the edge cases of bulk repairs.

use std::time::UNIX_EPOCH;

use alkstore::__tools::Totals;
use alkstore::worker::{Failure, StepRetry};
use alkstore::{BoxedEngine, BoxedStore, DAY, OnConflict, Queue, QueueOpts};
use alkstore_diagnosis::bulk::{Action, BulkOpts, Request, Selection, SkipReason};
use alkstore_diagnosis::doctor::examine;
use alkstore_diagnosis::outages::{self, Depth, GroupId};
use alkstore_diagnosis::output::store_now;
use alkstore_diagnosis::privacy::Privacy;
use alkstore_diagnosis::timeline;
use alkstore_diagnosis::workflows::Workflow;
use rstest::rstest;
use serde_json::{Value, json};

use crate::support::{Target, check, run};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const PATIENT: StepRetry = StepRetry::attempts(9).backoff(DAY).backoff_max(DAY);

fn orders(store: &BoxedStore) -> Queue<BoxedEngine> {
    store
        .queue("orders", QueueOpts::default())
        .expect("a queue")
}

/// Enqueues a workflow for each role, and runs them while the provider is down.
async fn play(store: &BoxedStore, roles: &[&str]) -> Result {
    let queue = orders(store).typed::<String>();
    for role in roles {
        queue.job(&(*role).to_owned()).send().await?;
    }
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.slots(4), async |mut run, role: String| {
        let error = format!("HTTP 503 for order-{}", run.id);
        let (retry, failure) = match &*role {
            "sleeps" => return run.sleep("nap", DAY).await,
            "invalid" => return Err(Failure::permanent("invalid")),
            "polls" => (PATIENT, Failure::not_yet("running")),
            "retries" => (PATIENT, error.into()),
            _ => (PATIENT, Failure::permanent(error)),
        };
        let charge = async || Err::<(), _>(failure);
        let charged = run.try_step("charge", retry, charge).await?;
        if role == "refunds" {
            let refund = async || Err::<(), _>(Failure::permanent("no reply"));
            run.step("refund", refund).await?;
        }
        charged
    });
    worker.drain_now().await?;
    Ok(())
}

fn bulk(store: &BoxedStore, action: Action, is_dry_run: bool) -> Request<'_> {
    Request {
        store,
        label: "orders",
        opts: BulkOpts {
            is_dry_run,
            ..BulkOpts::new(action)
        },
        selection: Selection::default(),
    }
}

async fn finish(bulk: Request<'_>) -> Result<Totals> {
    Ok(bulk.run().await?.totals)
}

/// Imports jobs that failed `age_s` ago. They are dead, or will be retried in the far future.
async fn import_failed(target: &Target, state: &str, count: i64, age_s: i64) -> Result<BoxedStore> {
    let at = i64::try_from(UNIX_EPOCH.elapsed()?.as_secs())? - age_s;
    let seed = crate::support::SEED.lines().next().expect("a job");
    let mut lines = String::new();
    for id in 1..=count {
        let mut job: Value = serde_json::from_str(seed)?;
        let fields = json!({
            "id": id, "queue": "orders", "state": state, "run_at": 4_000_000_000_i64, "claims": 1,
            "attempts": 1, "claimed_at": at, "last_error": "refused",
            "died_at": (state == "dead").then_some(at),
            "errors": [{ "attempt": 1, "at": at, "worker": "w", "message": "refused" }],
        });
        for (name, value) in fields.as_object().expect("an object") {
            job[name] = value.clone();
        }
        lines += &format!("{job}\n");
    }
    let imported = run(&target.url(), &["import"], lines);
    assert!(imported.status.success(), "{imported:?}");
    Ok(target.open().await)
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn doctor_reports_many_retries_but_not_a_few_or_polls(#[case] target: Target) -> Result {
    let store = target.open().await;
    play(&store, &["polls"; 10]).await?;
    play(&store, &["retries"; 9]).await?;
    check(&target, "doctor", 0, "nothing found");
    play(&store, &["retries"]).await?;
    let text = check(
        &target,
        "doctor",
        3,
        "10 jobs have been retrying step \"charge\"",
    );
    assert!(text.contains("HTTP 503"), "{text}");

    let hidden = examine(&store, Privacy::Hidden).await?.remove(0);
    assert!(!hidden.finding.contains("HTTP"), "{hidden:?}");
    assert_eq!(hidden.jobs.len(), 3);
    let link = hidden.remedy.and_then(|remedy| remedy.link);
    assert_eq!(link.expect("a link").1, "queue?name=orders&state=retrying");

    let poll = orders(&store).get_job(1).await?.expect("a job");
    let workflow = Workflow::of(&store, &poll).await?;
    let entries = timeline::of(&poll, &workflow, Privacy::Shown);
    assert_eq!(entries[0].value, "poll 1: running");
    Ok(())
}

#[tokio::test]
async fn doctor_reports_one_job_that_has_failed_for_long() -> Result {
    let target = Target::sqlite();
    import_failed(&target, "pending", 1, 3600).await?;
    check(&target, "doctor", 3, "1 job has been retrying for 6");
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_bulk_run_now_only_ends_backoffs(#[case] target: Target) -> Result {
    let store = target.open().await;
    play(&store, &["sleeps", "polls", "retries"]).await?;
    let queue = orders(&store);
    let typed = queue.clone().typed::<i64>();
    typed.job(&0).delay(DAY).send().await?;
    typed.job(&1).expires(7 * DAY).send().await?;
    typed.job(&2).group("ada").send().await?;
    for _ in 0..2 {
        let job = queue.claim_one("w").await?.expect("a job");
        assert!(job.retry("refused", Some(3600)).await?);
    }

    let now = store_now(&store).await?;
    let groups = outages::retrying_groups(&store, "orders", now, Depth::Quick).await?;
    assert_eq!(groups.total.to_string(), "3");
    assert_eq!(groups.groups[0].id, GroupId::of("refused"));
    let first = outages::retrying(&store, "orders", None, 2, now).await?;
    let second = outages::retrying(&store, "orders", first.next, 2, now).await?;
    assert_eq!(
        (first.jobs.len(), second.jobs.len(), second.next),
        (2, 1, None)
    );

    assert_eq!(finish(bulk(&store, Action::RunNow, true)).await?.changed, 3);
    let mut selected = bulk(&store, Action::RunNow, false);
    selected.selection.error_group = Some(groups.groups[0].id);
    assert_eq!(finish(selected).await?.changed, 2);
    assert_eq!(
        finish(bulk(&store, Action::RunNow, false)).await?.changed,
        1
    );
    assert_eq!(store.stats().await?.queues[0].delayed.at_least, 3);
    Ok(())
}

#[rstest]
#[case::run_now(Action::RunNow, "pending")]
#[case::requeue(Action::Requeue, "dead")]
#[tokio::test]
async fn a_job_that_fails_again_is_not_repaired_twice(
    #[case] repair: Action,
    #[case] state: &str,
) -> Result {
    let target = Target::sqlite();
    let store = import_failed(&target, state, 201, 0).await?;
    let mut bulk = bulk(&store, repair, false);
    bulk.opts.max_pages = 2;
    let first = bulk.run().await?;
    assert_eq!(first.totals.changed, 200);
    let job = orders(&store).claim_one("w").await?.expect("a job");
    // Either way, the job ends up after the cursor.
    assert!(match repair {
        Action::RunNow => job.retry("refused", Some(4_000_000_000)).await?,
        _ => job.fail(Some("refused")).await?,
    });
    (bulk.opts.resume, bulk.opts.max_pages) = (first.next, u64::MAX);
    let second = bulk.run().await?;
    assert_eq!((second.totals.changed, second.next), (201, None));
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_bulk_restart_only_retries_failed_steps(#[case] target: Target) -> Result {
    let store = target.open().await;
    play(&store, &["dies", "dies"]).await?;
    let text = check(&target, "doctor", 3, "2 workflows died of a failed step");
    assert!(
        text.contains("restart orders --failed") && !text.contains("alkstore requeue"),
        "{text}"
    );

    play(&store, &["refunds", "invalid"]).await?;
    let requeue = bulk(&store, Action::Requeue, true).run().await?;
    assert_eq!((requeue.totals.changed, requeue.replays_failure), (4, 3));
    for is_dry_run in [true, false] {
        let restart = finish(bulk(&store, Action::Restart, is_dry_run)).await?;
        assert_eq!(restart.changed, 2);
        assert_eq!(
            Vec::from_iter(restart.skipped.values().map(|jobs| jobs.count)),
            [1, 1]
        );
    }
    let stats = store.stats().await?.queues.remove(0);
    assert_eq!((stats.ready.at_least, stats.dead.at_least), (2, 2));
    Ok(())
}

#[tokio::test]
async fn a_bulk_requeue_skips_a_job_whose_key_is_taken() -> Result {
    let target = Target::sqlite();
    let store = target.open().await;
    let queue = orders(&store);
    let typed = queue.clone().typed::<i64>();
    for _ in 0..2 {
        typed
            .job(&0)
            .unique("order", OnConflict::Keep)
            .send()
            .await?;
        let job = queue.claim_one("w").await?.expect("a job");
        assert!(job.fail(Some("refused")).await?);
    }
    let progress = finish(bulk(&store, Action::Requeue, false)).await?;
    assert_eq!(progress.changed, 0);
    assert_eq!(progress.skipped[&SkipReason::KeyWasReused].count, 1);
    assert_eq!(progress.skipped[&SkipReason::KeyIsTaken].count, 1);
    Ok(())
}

#[tokio::test]
async fn the_timeline_names_the_child_of_a_call() -> Result {
    let target = Target::sqlite();
    let store = target.open().await;
    let queue = orders(&store).typed::<i64>();
    let children = store.queue("children", QueueOpts::default())?;
    let id = queue.job(&0).send().await?;
    let shipments = children.clone().typed::<i64>();
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.slots(1), async move |mut run, order: i64| {
        let shipped = run.call::<()>("ship", shipments.job(&order), DAY).await?;
        shipped.map_err(Failure::permanent)?;
        Ok::<_, Failure>(())
    });
    worker.drain_now().await?;
    let child = children
        .jobs(alkstore::JobState::Pending, None, 1)
        .await?
        .jobs[0]
        .id;
    let shown = check(&target, &format!("job {id}"), 0, "ship call waiting");
    assert!(shown.contains(&format!("job {child}")), "{shown}");
    Ok(())
}

/// The failure and the next claim are usually in the same second.
#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn running_retries_now_never_ends_a_snooze(#[case] target: Target) -> Result {
    let store = target.open().await;
    let queue = orders(&store).typed::<i64>();
    for snoozes in [true, false] {
        queue.job(&0).send().await?;
        let first = queue.claim_one("w").await?.ok_or("no job")?;
        assert!(first.retry("503", Some(0)).await?);
        let second = queue.claim_one("w").await?.ok_or("no job")?;
        assert!(match snoozes {
            true => second.snooze(3600).await?,
            false => second.retry("503", Some(3600)).await?,
        });
        let repaired = finish(bulk(&store, Action::RunNow, false)).await?;
        assert_eq!(repaired.changed, u64::from(!snoozes));
    }
    Ok(())
}
