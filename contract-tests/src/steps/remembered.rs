//! Steps, their names and their claims.

use tokio::time::sleep;

use super::*;

/// A failure is not stored, a value is decoded the first time too, and keys are stable. Each step
/// that ends gives the job its attempts back.
// Guarantees: RU1, RU4
pub(super) async fn a_step_that_has_ended_is_not_run_again<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    let left = Log::default();
    let worker = runs.worker(async move |run, _, log| {
        // JSON has one `null` for both.
        assert_eq!(
            run.step("first", async || Ok(Some(None::<i64>))).await?,
            None
        );
        for name in ["second", "third"] {
            let fails_twice = async || match log.add(run.step_key(name)) {
                3 => Ok(run.attempts),
                _ => Err(name.into()),
            };
            assert_eq!(run.step(name, fails_twice).await?, 3);
        }
        assert_eq!(log.step(&run, "last").await?, 1);
        // Only the attempt that has ended the steps is the third at its claim and the first now.
        let failed = i64::try_from(left.add("end")).unwrap();
        assert_eq!(run.attempts_left(), 3 - failed);
        Err("at the end".into())
    });
    let drained = runs.drain(&worker, HOUR).await;
    assert_eq!(
        errors(&drained),
        [
            &[r#"step "second": second"#; 2][..],
            &[r#"step "third": third"#; 2],
            &["at the end"; 3]
        ]
        .concat()
    );
    let mut log = runs.log.all();
    log.dedup();
    assert!(
        matches!(&log[..], [one, other, last] if one != other && last == "last"),
        "{log:?}"
    );
    let job = runs.job(id).await;
    assert_eq!(
        (job.state, job.attempts, job.run_id),
        (JobState::Dead, 3, Some(id))
    );
    assert_eq!(runs.names(id).await, ["first", "second", "third", "last"]);
}

#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct Undecodable {
    #[serde(skip_serializing)]
    _required: u8,
}

/// Rows, jobs and the step commit together or not at all. A step may cancel its own job.
// Guarantees: RU2
pub(super) async fn a_step_commits_with_its_effects<H: Harness>(h: &H) {
    let runs = open(h).await;
    let labels = runs
        .store
        .queue("labels", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    let (sent, own) = (labels.clone(), runs.queue.clone());
    runs.send(1).await;
    let worker = runs.worker(async move |run, _, log| {
        let undecodable = async |tx: &mut Tx<H::Engine>| {
            H::insert_row(tx.connection(), "undecodable").await?;
            Ok(Undecodable { _required: 1 })
        };
        if log.all().is_empty() {
            run.step_tx("reserve", undecodable).await.unwrap_err();
        }
        let reserve = async |tx: &mut Tx<H::Engine>| {
            H::insert_row(tx.connection(), "reserved").await?;
            let label = sent.job(&7).send_tx(tx).await?;
            match log.add("reserve") {
                1 => Err("out of stock".into()),
                _ => Ok(label),
            }
        };
        log.add(run.step_tx("reserve", reserve).await?);
        if log.add("after") == 1 {
            return Err("after the step".into());
        }
        let cancel = async |tx: &mut Tx<H::Engine>| {
            H::insert_row(tx.connection(), "cancelled").await?;
            Ok(own.cancel_tx(tx, run.id).await?)
        };
        run.step_tx("cancel", cancel).await?;
        Err("the job is gone".into())
    });
    let drained = runs.drain(&worker, HOUR).await;
    assert_eq!(
        (errors(&drained), drained.done),
        (vec![r#"step "reserve": out of stock"#, "after the step"], 1)
    );
    assert_eq!(count_rows::<H>(&runs.store).await, 2);
    let jobs = labels.claim_batch("w", 9).await.unwrap();
    let [label] = &jobs[..] else {
        panic!("{jobs:?}")
    };
    let id = &*label.id.to_string();
    assert_eq!(
        runs.log.all(),
        ["reserve", "reserve", id, "after", id, "after"]
    );
    assert_eq!(labels.ack_batch(&jobs).await.unwrap(), 1);
    runs.assert_tidy(h).await;
}

/// Runs `late` until it waits for `resume`, lets its claim lapse, runs `other` and then the rest of `late`.
async fn overtake<H: Harness>(
    h: &H,
    runs: &Runs<H::Engine>,
    (late, other): (Worker<H::Engine, ()>, Worker<H::Engine, ()>),
    resume: &Notify,
) {
    let overtaking = async {
        eventually(h, async || {
            runs.log.all().contains(&"waits".into()).then_some(())
        })
        .await;
        runs.clock.advance(2 * MINUTE);
        assert_eq!(Box::pin(other.drain_now()).await.unwrap().failures, []);
        resume.notify_one();
    };
    let (late, ()) = tokio::join!(Box::pin(late.drain_now()), overtaking);
    assert_eq!(late.unwrap().lost, 1);
}

/// Of two workers on one run, the one whose claim has lapsed stores nothing, and its handler gets no error to act on.
// Guarantees: RU2
pub(super) async fn a_lost_claim_stores_no_step<H: Harness>(h: &H) {
    let runs = open(h).await;
    for call in 0..4 {
        let (id, resume) = (runs.send(call).await, Arc::new(Notify::new()));
        let (resumed, children) = (Arc::clone(&resume), runs.queue.clone());
        let late = runs.worker(async move |mut run, call, log| {
            log.step(&run, "first").await?;
            log.add("waits");
            resumed.notified().await;
            let result = match call {
                0 => run.step("late", async || Ok(())).await,
                1 => insert::<H>(&run, "late").await,
                2 => run.signal::<i64>("paid", DAY).await.map(drop),
                _ => run.join("late", children.each(&[9]), DAY).await.map(drop),
            };
            log.add(format!("{result:?}"));
            Ok(())
        });
        let other = runs.worker(async |mut run, _, log| {
            log.step(&run, "first").await?;
            run.sleep("other", DAY).await
        });
        assert!(runs.signal(id, "paid", 1).await);
        overtake(h, &runs, (late, other), &resume).await;
        assert_eq!(
            std::mem::take(&mut *runs.log.0.lock().unwrap()),
            ["first", "waits"]
        );
        assert_eq!(runs.names(id).await, ["first", "other"]);
        assert_eq!(
            runs.store.signals(&runs.job(id).await).await.unwrap().len(),
            1
        );
        assert!(runs.queue.cancel(id).await.unwrap());
    }
    assert_eq!(count_rows::<H>(&runs.store).await, 0);
    runs.assert_tidy(h).await;
}

/// Steps share commits with those of other runs, or travel with their own. One of the runs is cancelled.
// Guarantees: RU2
pub(super) async fn steps_of_many_runs_stay_apart<H: Harness>(h: &H) {
    const NAMES: [&str; 6] = ["first", "b", "c", "it's", r"\'; --", "ü"];
    fn value(payload: i64, step: usize) -> serde_json::Value {
        let text = format!(r"\x{payload}'");
        let values = serde_json::json!([
            payload,
            text,
            null,
            -1.5e300 * payload as f64,
            payload % 2 == 0,
            [text]
        ]);
        values[step].clone()
    }
    let runs = open(h).await;
    let payloads = Vec::from_iter(0..12);
    let ids = runs.queue.each(&payloads).send().await.unwrap();
    let (log, go_on) = (runs.log.clone(), alkstore::StopToken::new());
    let (worker, resumed) = (runs.store.worker("w", ()), go_on.clone());
    let worker = worker.handle(runs.queue.slots(12), async move |mut run, payload| {
        for (step, name) in NAMES.into_iter().enumerate() {
            let value = value(payload, step);
            if step > 1 && payload % 2 == 0 {
                let body = async |_: &mut Tx<H::Engine>| Ok(value);
                run.step_tx(name, body).await?;
            } else {
                run.step(name, async || Ok(value)).await?;
            }
            log.add(payload);
            resumed.cancelled().await;
        }
        run.sleep("pause", DAY).await
    });
    let cancel = async {
        eventually(h, || async { (runs.log.all().len() == 12).then_some(()) }).await;
        assert!(runs.queue.cancel(ids[5]).await.unwrap());
        go_on.cancel();
    };
    let (drained, ()) = tokio::join!(runs.drain(&worker, NOW), cancel);
    assert_eq!((drained.snoozed, drained.lost), (11, 1));
    assert_eq!(runs.log.add(5), 2, "the cancelled run has passed a step");
    for (payload, id) in (0..).zip(ids).filter(|(payload, _)| *payload != 5) {
        let steps = runs.store.steps(&runs.job(id).await).await.unwrap();
        assert_eq!(steps.len(), NAMES.len() + 1);
        for (at, (step, name)) in steps.iter().zip(NAMES).enumerate() {
            let stored = (
                &*step.name,
                step.value_as().unwrap(),
                step.ended_at.is_some(),
            );
            assert_eq!(stored, (name, Some(value(payload, at)), true));
        }
        assert!(runs.queue.cancel(id).await.unwrap());
    }
    runs.assert_tidy(h).await;
}

/// The steps of a run that has ended are gone. An attempt that finds none does not take that for the start.
// Guarantees: RU1
pub(super) async fn a_late_attempt_does_not_start_an_ended_run_again<H: Harness>(h: &H) {
    let runs = open(h).await;
    let charge = async |mut run: Attempt<()>, _, log: Log| {
        log.step(&run, "charge").await?;
        run.sleep("pause", SECOND).await
    };
    runs.send(1).await;
    assert_eq!(runs.done(&runs.worker(charge), NOW).await, 0);
    runs.clock.advance(MINUTE);
    let resume = Arc::new(Notify::new());
    let resumed = Arc::clone(&resume);
    let late = runs.worker(async move |run, payload, log| {
        log.add("waits");
        resumed.notified().await;
        charge(run, payload, log).await
    });
    overtake(h, &runs, (late, runs.worker(charge)), &resume).await;
    assert_eq!(runs.log.all(), ["charge", "waits"]);
}

/// An attempt that was held up between two steps asks before the second, even if no heartbeat was due.
// Guarantees: RU2
pub(super) async fn a_late_attempt_asks_before_its_next_effect<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(1).await;
    let resume = Arc::new(Notify::new());
    let resumed = Arc::clone(&resume);
    let late = runs.worker(async move |run, _, log| {
        log.step(&run, "first").await?;
        log.add("waits");
        tokio::join!(resumed.notified(), sleep(SECOND + SECOND / 10));
        log.step(&run, "charge").await.map(drop)
    });
    let other = runs.worker(async |run, _, log| {
        log.step(&run, "first").await?;
        log.step(&run, "charge").await.map(drop)
    });
    overtake(h, &runs, (late, other), &resume).await;
    assert_eq!(runs.log.all(), ["first", "waits", "charge"]);
}

/// A new version of a handler reorders the stored steps and adds others. A name that it can't use fails, and is in the error.
// Guarantees: RU3
pub(super) async fn steps_go_by_name<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(1).await;
    let old = runs.worker(async |mut run, _, log| {
        for name in ["kept", "moved"] {
            log.step(&run, name).await?;
        }
        run.sleep("deploy", HOUR).await
    });
    assert_eq!(runs.done(&old, NOW).await, 0);
    let new = runs.worker(async |mut run, _, log| {
        for name in ["moved", "kept"] {
            assert_eq!(log.step(&run, name).await?, 1);
        }
        run.sleep("deploy", HOUR).await?;
        log.step(&run, "added").await?;
        let failures = [
            ("kept", "repeated", log.step(&run, "kept").await.map(drop)),
            ("added", "repeated", log.step(&run, "added").await.map(drop)),
            (" ", "blank", log.step(&run, " ").await.map(drop)),
            ("moved", "has a step", run.sleep("moved", DAY).await),
        ];
        for (name, reason, result) in failures {
            let text = result.unwrap_err().to_string();
            assert!(
                text.starts_with(&format!("step {name:?}: ")) && text.contains(reason),
                "{text}"
            );
        }
        // A step that has failed has not ended.
        run.step::<(), _>("retried", async || Err("busy".into()))
            .await
            .unwrap_err();
        log.step(&run, "retried").await.map(drop)
    });
    assert_eq!(runs.done(&new, HOUR).await, 1);
    assert_eq!(runs.log.all()[2..], ["added", "retried"]);
    runs.assert_tidy(h).await;
}
