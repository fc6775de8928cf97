//! `alkstore why`: each reason is reported, and following the advice lets the job run.

use std::path::Path;
use std::process::Command;

use alkstore::engine::Operate as _;
use alkstore::worker::{Drained, Failure, StepRetry};
use alkstore::{
    AttemptCounts, BoxedEngine, BoxedStore, DAY, HOUR, JobHandle, JobState, OnConflict, Policy,
    QueueOpts, Result, TypedQueue,
};
use rstest::rstest;
use serde_json::{Value, json};

use crate::site::shows;
use crate::stuck_work::dashboards;
use crate::support::{Target, check, json, run};

type Jobs = TypedQueue<BoxedEngine, u8>;

fn queue(store: &BoxedStore, name: &str) -> Result<Jobs> {
    Ok(store.queue(name, QueueOpts::default())?.typed())
}

/// Returns the answer for a job, after checking its reason and a part of its explanation.
#[track_caller]
fn why(target: &Target, id: i64, reason: &str, expected: &str) -> Value {
    let answer = json(target, &format!("why {id}"))[0].take();
    assert_eq!(answer["reason"], reason, "{answer}");
    let explanation = answer["explanation"].as_str().expect("an explanation");
    assert!(explanation.contains(expected), "{answer}");
    answer
}

#[track_caller]
fn assert_advises(answer: &Value, expected: &str) {
    let advice = answer["advice"].as_str().expect("advice");
    assert!(advice.contains(expected), "{answer}");
}

/// Runs the advised command in a shell, and returns its output.
#[track_caller]
fn follow(target: &Target, answer: &Value) -> String {
    let command = answer["command"].as_str().expect("a command");
    let binary = Path::new(env!("CARGO_BIN_EXE_alkstore"));
    let output = Command::new("/bin/sh")
        .args(["-c", &command.replace("JSON", "250")])
        .env("PATH", binary.parent().expect("a folder"))
        .env("ALKSTORE_URL", target.url())
        .output()
        .expect("the shell starts");
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Claims the queue's next job, which must have this id, or have had it before a requeue.
async fn claim(queue: &Jobs, id: i64) -> Result<JobHandle<BoxedEngine>> {
    let claim = queue.claim_one("w").await?.expect("a claimable job");
    assert_eq!(claim.job().run_id.unwrap_or(claim.id), id);
    Ok(claim)
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_job_is_explained_at_each_stage(#[case] target: Target) -> Result<()> {
    let store = target.open().await;
    let mail = queue(&store, "Ada's $mail")?;
    mail.set_policy(Policy::default().keep_done(HOUR)).await?;
    let job = mail.job(&1).delay(DAY).unique("order-13", OnConflict::Keep);
    let id = job.send().await?.id;
    mail.pause().await?;
    let answer = why(&target, id, "delayed", "is due in");
    assert_eq!(answer["also"][0]["reason"], "paused");
    follow(&target, &answer);
    follow(&target, &why(&target, id, "paused", "paused"));

    let attempt = claim(&mail, id).await?;
    why(&target, id, "running", "Worker \"w\"");
    assert!(attempt.retry("HTTP 503\u{1b}", Some(3600)).await?);
    check(&target, "why order-13", 0, r"HTTP 503\u{1b}");
    follow(&target, &why(&target, id, "backoff", "HTTP 503"));
    assert!(claim(&mail, id).await?.fail(Some("no mailbox")).await?);
    follow(&target, &why(&target, id, "dead", "no mailbox"));
    assert!(claim(&mail, id).await?.ack().await?);
    why(&target, id, "done", "finished");

    let other = queue(&store, "other")?;
    for key in ["order-13", "order-131"] {
        other.job(&1).unique(key, OnConflict::Keep).send().await?;
    }
    for (line, count) in [("why order-13", 2), ("why order-13 --queue other", 1)] {
        assert_eq!(json(&target, line).as_array().map(Vec::len), Some(count));
    }
    check(&target, "why order-1", 4, "no job with this id or key");

    let id = mail.job(&2).delay(DAY).send().await?;
    mail.workflow(id).request_cancel().await?;
    why(&target, id, "cancelled", "on request");
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn policies_and_the_jobs_that_hold_them_are_named(#[case] target: Target) -> Result<()> {
    let store = target.open().await;
    let none = Policy::default();
    for (reason, policy, expected) in [
        ("limit", none.limit(1), "limit of 1 job"),
        ("rate", none.rate(1, DAY), "rate 1/1d"),
        ("group_rate", none.group_rate(1, DAY), "group-rate 1/1d"),
        ("group_held", none.group_limit(1).hold_on_dead(), "\"ada\""),
    ] {
        let jobs = queue(&store, reason)?;
        jobs.set_policy(policy).await?;
        let ids = jobs.each(&[1, 2]).group("ada").send().await?;
        let first = claim(&jobs, ids[0]).await?;
        assert!(jobs.claim_one("w").await?.is_none());
        if reason == "group_held" {
            let full = why(&target, ids[1], "group_full", "admits 1 job");
            assert_eq!(full["jobs"], json!([ids[0]]));
            assert!(follow(&target, &full).contains("claimed the job"));
            assert!(first.fail(None).await?);
        }
        let answer = why(&target, ids[1], reason, expected);
        if !reason.ends_with("rate") {
            assert_eq!(answer["jobs"], json!([ids[0]]));
        }
        follow(&target, &answer);
        if reason == "group_held" {
            assert!(claim(&jobs, ids[0]).await?.ack().await?);
        }
        claim(&jobs, ids[1]).await?;
    }

    let (rows, sums) = (queue(&store, "rows")?, queue(&store, "sums")?);
    let sent = rows.each(&[1]).then(sums.job(&0)).send().await?;
    let answer = why(&target, sent.id, "members", "0 of 1");
    assert!(follow(&target, &answer).contains("in rows"));
    assert!(claim(&rows, sent.members[0]).await?.ack().await?);
    claim(&sums, sent.id).await?;
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_groups_holder_is_unknown_among_too_many_jobs(#[case] target: Target) -> Result<()> {
    let store = target.open().await;
    let jobs = queue(&store, "sync")?;
    let policy = Policy::default().group_limit(1).hold_on_dead();
    jobs.set_policy(policy).await?;
    // `why` only reads the first 500 dead jobs.
    for id in jobs.each(&[0; 500]).send().await? {
        assert!(claim(&jobs, id).await?.fail(None).await?);
    }
    let ids = jobs.each(&[1, 2]).group("ada").send().await?;
    assert!(claim(&jobs, ids[0]).await?.fail(None).await?);
    assert!(jobs.claim_one("w").await?.is_none());
    // Keep one job running and another ahead, so that the answer isn't "no worker" or "about to run".
    let urgent = jobs.each(&[3, 4]).priority(1).send().await?;
    claim(&jobs, urgent[0]).await?;

    let answer = why(&target, ids[1], "unknown", "too many jobs to search");
    assert_advises(&answer, "earlier jobs, including dead ones");
    claim(&jobs, urgent[1]).await?;
    let dead = jobs.jobs(JobState::Dead, None, 1000).await?.jobs;
    let holder = dead.iter().find(|job| job.group.as_deref() == Some("ada"));
    let holder = holder.expect("the group's dead job").id;
    follow(&target, &why(&target, holder, "dead", "The job died"));
    assert!(claim(&jobs, ids[0]).await?.ack().await?);
    claim(&jobs, ids[1]).await?;
    Ok(())
}

/// Runs a workflow in its own queue until it stops for `reason`. Children and compensations go to
/// the queue `REASON-jobs`.
async fn stop_at(store: &BoxedStore, reason: &'static str) -> Result<(Jobs, i64)> {
    let workflows = queue(store, reason)?;
    let others = queue(store, &format!("{reason}-jobs"))?;
    let id = workflows.job(&0).send().await?;
    let worker = store.worker("shop", ());
    let worker = worker.handle(workflows.slots(1), async move |mut run, _: u8| {
        let down = async || Err::<(), _>(Failure::from("<b>secret</b>"));
        let later = StepRetry::attempts(5).backoff(HOUR);
        match reason {
            "sleep" => run.sleep("trial", DAY).await,
            "signal" => run.signal::<u8>("it's paid", DAY).await.map(drop),
            "children" => run.call::<()>("quote", others.job(&1), DAY).await.map(drop),
            "backoff" => run.try_step("pay", later, down).await.map(drop),
            "polling" => {
                let poll = async || Err::<(), _>(Failure::not_yet("exporting"));
                run.try_step("export", later, poll).await.map(drop)
            }
            "failed_step" => {
                let paid = run.try_step("pay", StepRetry::attempts(1), down).await?;
                paid.map_err(Failure::permanent)
            }
            _ => {
                run.add_compensation("refund", others.job(&1)).await?;
                run.add_compensation("release", others.job(&2)).await?;
                Err(Failure::permanent("fraud"))
            }
        }
    });
    worker.drain_now().await?;
    Ok((workflows, id))
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_workflows_waits_and_failures_are_explained(#[case] target: Target) -> Result<()> {
    let store = target.open().await;
    for (reason, expected) in [
        ("sleep", "\"trial\""),
        ("signal", "\"it's paid\""),
        ("backoff", "The step \"pay\" has been failing"),
        ("polling", "\"export\" is polling"),
        ("failed_step", "a requeue would only replay it"),
        ("children", "\"quote\""),
    ] {
        let (workflows, id) = stop_at(&store, reason).await?;
        let answer = why(&target, id, reason, expected);
        follow(&target, &answer);
        if let Some(child) = answer["jobs"][0].as_i64() {
            let children = queue(&store, "children-jobs")?;
            assert!(claim(&children, child).await?.ack().await?);
        }
        let resumed = claim(&workflows, id).await?;
        if reason == "failed_step" {
            assert!(store.steps(resumed.job()).await?.is_empty());
        }
    }

    let (_, id) = stop_at(&store, "rolled_back").await?;
    assert!(why(&target, id, "rolled_back", "fraud")["command"].is_null());
    let parked = queue(&store, "rolled_back-jobs")?;
    let waiting = parked.jobs(JobState::Waiting, None, 1).await?;
    let refund = waiting.jobs[0].id;
    let answer = why(&target, refund, "compensation", "the one before it");
    follow(&target, &answer);
    let release = answer["jobs"][0].as_i64().expect("the first compensation");
    assert!(claim(&parked, release).await?.ack().await?);
    claim(&parked, refund).await?;
    Ok(())
}

/// Runs the sagas in the queue `orders`, which fail at `step` unless it is empty. Their
/// compensations go to the queue `refunds`.
async fn run_sagas(store: &BoxedStore, step: &'static str) -> Result<Drained> {
    let (orders, refunds) = (queue(store, "orders")?, queue(store, "refunds")?);
    let worker = store.worker("shop", ());
    let worker = worker.handle(orders.slots(1), async move |run, order: u8| {
        let [pay, notify, ship] = ["pay", "notify", "ship"].map(|name| {
            if name == step {
                Err(Failure::from("no reply"))
            } else {
                Ok(())
            }
        });
        run.add_compensation("refund", refunds.job(&order)).await?;
        let once = StepRetry::attempts(1);
        let paid = run.try_step("pay", once, async || pay).await?;
        run.step("notify", async || notify).await?;
        paid?;
        run.point_of_no_return("ship", async || ship).await
    });
    worker.drain_now().await
}

/// Returns the id of a saga that has used up its attempts at `step`.
async fn dead_saga(store: &BoxedStore, step: &'static str) -> Result<i64> {
    let orders = queue(store, "orders")?;
    let id = orders.job(&0).max_attempts(1).send().await?;
    assert_eq!(run_sagas(store, step).await?.dead, 1);
    Ok(id)
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn dead_sagas_that_owe_or_are_in_doubt_are_explained(#[case] target: Target) -> Result<()> {
    let store = target.open().await;
    let refunds = queue(&store, "refunds")?;
    let owing = "Deleting it instead runs its compensations";
    let in_doubt = "Check whether the point of no return took effect";
    for (step, advice) in [("notify", owing), ("ship", in_doubt)] {
        let id = dead_saga(&store, step).await?;
        let answer = why(&target, id, "dead", "no reply");
        assert_advises(&answer, advice);
        follow(&target, &answer);
        assert_eq!(run_sagas(&store, "").await?.done, 1);
        assert!(refunds.claim_one("w").await?.is_none());
    }

    // A saga that owes can be deleted instead. A requeue wouldn't help one whose failure is stored.
    for (step, expected, advice) in [
        ("notify", "no reply", owing),
        ("pay", "runs its compensations", "Otherwise delete this job"),
    ] {
        let id = dead_saga(&store, step).await?;
        let answer = why(&target, id, "dead", expected);
        assert_advises(&answer, advice);
        assert_eq!(answer["command"].is_null(), step == "pay", "{answer}");
        let purge = format!("purge orders {id} --yes");
        check(&target, &purge, 0, "purged 1 job");
        let refund = refunds.claim_one("w").await?.expect("the compensation");
        assert_eq!(refund.job().compensates(), Some(id));
        assert!(refund.ack().await?);
    }
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn missing_and_busy_workers_are_inferred(#[case] target: Target) -> Result<()> {
    let source = Target::sqlite();
    let store = source.open().await;
    let idle = queue(&store, "idle")?.job(&0).send().await?;
    let stalled = queue(&store, "stalled")?.job(&0).send().await?;
    let fresh = queue(&store, "fresh")?.job(&0).send().await?;
    let late = queue(&store, "late")?.job(&0).expires(HOUR).send().await?;
    let crashed = queue(&store, "crashed")?.job(&0).send().await?;
    claim(&queue(&store, "crashed")?, crashed).await?;
    let busy = queue(&store, "busy")?.each(&[0; 510]).send().await?;

    // Editing an export is the only portable way to make jobs older.
    let mut export = String::new();
    for line in source.run(&["export"]).lines() {
        let mut record: Value = serde_json::from_str(line).expect("a record");
        let times = [
            "created_at",
            "run_at",
            "expires_at",
            "claimed_at",
            "claim_expires_at",
        ];
        for field in times {
            // This job must still be new when we ask, however slow the machine is.
            let stays_new = record["id"] == fresh && field == "created_at";
            if let Some(at) = record[field].as_i64() {
                record[field] = json!(if stays_new { at + 7200 } else { at - 7200 });
            }
        }
        export += &format!("{record}\n");
    }
    let imported = run(&target.url(), &["import"], export);
    assert!(imported.status.success(), "{imported:?}");
    let store = target.open().await;

    // The advice is to start a worker or to wait for one, and a claim stands in for it.
    for (name, id, reason, expected) in [
        ("idle", idle, "no_worker", "can't be sure"),
        ("fresh", fresh, "just_ready", "about to run"),
        ("crashed", crashed, "lease_expired", "worker \"w\" crashed"),
    ] {
        why(&target, id, reason, expected);
        claim(&queue(&store, name)?, id).await?;
    }

    // Simulate a worker that has finished a job and then stopped.
    let activity = [("stalled", AttemptCounts::new(1, 0, 0))];
    store.engine().record_activity("w", &activity).await?;
    let answer = why(&target, stalled, "unknown", "a worker was active just now");
    assert_advises(&answer, "Check that the worker is still running");
    claim(&queue(&store, "stalled")?, stalled).await?;

    let jobs = queue(&store, "busy")?;
    claim(&jobs, busy[0]).await?;
    why(
        &target,
        busy[509],
        "no_free_slot",
        "at least 500 jobs ahead",
    );
    let answer = why(&target, busy[1], "no_free_slot", "probably");
    assert_eq!(answer["jobs"], json!([busy[0]]));
    claim(&jobs, busy[1]).await?;

    let jobs = queue(&store, "late")?;
    why(&target, late, "expired", "no worker will claim it");
    assert!(jobs.claim_one("w").await?.is_none());
    follow(&target, &why(&target, late, "expired", "has been dead"));
    claim(&jobs, late).await?;
    Ok(())
}

#[tokio::test]
async fn the_page_escapes_errors_and_hides_data() -> Result<()> {
    let target = Target::sqlite();
    let store = target.open().await;
    let [site, hidden] = dashboards(&store);
    for (reason, pointer) in [("backoff", "“Run now”"), ("failed_step", "restart?id=")] {
        let (_, id) = stop_at(&store, reason).await?;
        let path = format!("/job?id={id}");
        let escaped = "Last error: &quot;";
        let page = shows(&site, &path, &[escaped, "&lt;b&gt;secret", pointer]).await;
        assert!(!page.contains("<b>"), "{page}");
        let page = shows(&hidden, &path, &["Last error: (hidden)", pointer]).await;
        assert!(!page.contains("secret"), "{page}");
    }

    let texts = store
        .queue("texts", QueueOpts::default())?
        .typed::<String>();
    for (repeats, is_inline) in [(1, true), (1000, false)] {
        let id = texts.job(&"secret".repeat(repeats)).send().await?;
        let path = format!("/job?id={id}");
        let page = shows(&site, &path, &[]).await;
        assert_eq!(
            page.contains(&"secret".repeat(repeats)),
            is_inline,
            "{page}"
        );
        assert_eq!(page.contains("part=payload"), !is_inline, "{page}");
        assert!(!shows(&hidden, &path, &[]).await.contains("secret"));
    }
    Ok(())
}
