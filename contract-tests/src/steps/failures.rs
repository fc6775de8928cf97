//! Steps that fail, exceed a limit or are called in the wrong place.

use alkstore::engine::{Scope, Transfer as _};
use alkstore::{BoxedEngine, Record, Step, StopToken};

use super::*;
use crate::Extension;
use crate::reference::Reference;

/// A step that has failed or was dropped runs again after a restart. So a handler cannot make up
/// for it, and then get both.
// Guarantees: RU1
pub(super) async fn no_step_builds_on_a_failure<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(1).await;
    let worker = runs.worker(async |mut run, _, log| {
        let dropped = StopToken::new();
        let charge = run.step("charge", async || match log.add("charge") {
            1 => Err("busy".into()),
            2 => {
                dropped.cancel();
                std::future::pending().await
            }
            _ => Ok(()),
        });
        let is_charged = tokio::select! {
            charged = charge => charged.is_ok(),
            () = dropped.cancelled() => false,
        };
        if !is_charged {
            run.sleep("pause", HOUR).await.unwrap_err();
            log.step(&run, "release").await?;
        }
        Ok(())
    });
    let drained = runs.drain(&worker, HOUR).await;
    let is_refusal =
        |error: &&str| error.starts_with(r#"step "release": step "charge" has failed"#);
    assert_eq!(
        (
            errors(&drained).into_iter().filter(is_refusal).count(),
            drained.done
        ),
        (2, 1)
    );
    assert_eq!(runs.log.all(), ["charge"; 3]);
}

/// A step that was refused after a failure has failed too, and waits for the first.
// Guarantees: RU1
pub(super) async fn failed_steps_are_called_again_in_their_order<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(1).await;
    let worker = runs.worker(async |run, _, log| {
        let busy = async || Err::<(), _>("busy".into());
        run.step("charge", busy).await.unwrap_err();
        for _ in 0..2 {
            log.step(&run, "note").await.unwrap_err();
        }
        log.step(&run, "charge").await?;
        log.step(&run, "ship").await.unwrap_err();
        log.step(&run, "note").await?;
        log.step(&run, "ship").await.map(drop)
    });
    assert_eq!(runs.done(&worker, NOW).await, 1);
    assert_eq!(runs.log.all(), ["charge", "note", "ship"]);
}

/// A call that is dropped before its body counts as failed too. One in a task of its own returns
/// when the attempt is over.
// Guarantees: RU1
pub(super) async fn steps_outside_of_the_handlers_flow_do_no_harm<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(1).await;
    let worker = runs.worker(async |mut run, _, log| {
        if run.claims == 1 {
            let sleep =
                async move { log.add(run.sleep("pause", HOUR).await.unwrap_err().message()) };
            tokio::spawn(sleep).await?;
            return Err("the task has returned too early".into());
        }
        run.sleep("pause", HOUR).await?;
        assert!(futures::FutureExt::now_or_never(log.step(&run, "charge")).is_none());
        log.step(&run, "release").await.unwrap_err();
        Ok(())
    });
    assert_eq!(runs.done(&worker, DAY).await, 1);
    eventually(h, async || {
        (runs.log.all() == ["the attempt has ended"]).then_some(())
    })
    .await;
}

/// A step beyond a limit does not run, and those before it are read in pages.
// Guarantees: RU3
pub(super) async fn a_run_has_limits<H: Harness>(h: &H) {
    let runs = open(h).await;
    let large = format!("{:?}", "x".repeat((1 << 20) - 3));
    let error = error_of(runs.queue.workflow(1).signal_untyped("paid", &large).await);
    assert!(
        matches!(error, alkstore::Error::PayloadTooLarge { .. }),
        "{error}"
    );
    fn stored(payload: i64) -> std::ops::RangeInclusive<i64> {
        match payload {
            0 => 1..=1,
            1 => 8_999..=10_000,
            _ => 1..=17,
        }
    }
    for payload in 0..3 {
        let mut job = runs.job(runs.send(payload).await).await;
        job.run_id = Some(job.id);
        let steps = stored(payload).map(|number| {
            let mut step = Step::default();
            (step.run_id, step.number, step.name) = (job.id, number, number.to_string());
            let value = if payload == 2 { &large } else { "7" };
            (step.ended_at, step.value) = (Some(0), Some(value.into()));
            Record::Step(step)
        });
        let records = Vec::from_iter([job.clone().into()].into_iter().chain(steps));
        let engine = runs.store.engine();
        engine.import(Scope::AutoCommit, &records).await.unwrap();
    }
    let worker = runs.worker(async |run, payload, log| {
        for name in stored(payload).map(|number| number.to_string()) {
            let value = run.step(&name, async || Ok(serde_json::Value::Null));
            assert!(!value.await?.is_null(), "{name} wasn't replayed");
        }
        let result = match payload {
            0 => run
                .step("large", async || Ok("x".repeat(1 << 20)))
                .await
                .map(drop),
            _ => log.step(&run, "more").await.map(drop),
        };
        log.add(result.unwrap_err().message());
        Ok(())
    });
    assert_eq!(runs.done(&worker, NOW).await, 3);
    let log = runs.log.all();
    let limits = ["1048576 bytes", "10000 steps", "16 MiB"];
    assert!(
        log.len() == 3 && std::iter::zip(&log, limits).all(|(text, limit)| text.contains(limit)),
        "{log:?}"
    );
}

/// In `handle_tx`, inside another step and with another engine a step fails, and does not hang. So
/// it does if the engine lacks runs.
// Guarantees: RU3
pub(super) async fn steps_are_refused_where_they_cannot_work<H: Harness>(h: &H) {
    let runs = Runs::of(h.open().await, &h.clock());
    let id = runs.send(0).await;
    runs.send(1).await;
    let worker = runs.worker(async |run, is_beside, log| {
        if is_beside == 1 {
            let (first, beside) = futures::join!(log.step(&run, "first"), log.step(&run, "beside"));
            log.add(first.and(beside).unwrap_err().message());
            // The one that was refused would run after a restart.
            log.step(&run, "next").await.unwrap_err();
            return Ok(());
        }
        let nested = run.step("outer", async || insert::<H>(&run, "inner").await);
        log.add(nested.await.unwrap_err().message());
        let boxed = run
            .step_tx("boxed", async |_: &mut Tx<BoxedEngine>| Ok(()))
            .await;
        let reference = run
            .step_tx("reference", async |_: &mut Tx<Reference>| Ok(()))
            .await;
        log.add(format!("{boxed:?} {reference:?}"));
        Ok(())
    });
    assert_eq!(worker.drain_now().await.unwrap().done, 2);
    let log = runs.log.all();
    if !h.has(Extension::Runs) {
        assert!(log[0].contains("has_runs"), "{log:?}");
        error_of(runs.queue.workflow(id).signal_untyped("paid", &1).await);
        return;
    }
    let expected = [
        "another step is running",
        "another engine",
        "first",
        "another step is running",
    ];
    assert!(
        log.len() == 4 && std::iter::zip(&log, expected).all(|(text, part)| text.contains(part)),
        "{log:?}"
    );
    runs.send(2).await;
    let in_tx = runs
        .store
        .worker("w", ())
        .handle_tx(runs.queue.slots(1), async |_, run, _| {
            run.step("inside", async || Ok(())).await
        });
    let drained = in_tx.drain_now().await.unwrap();
    assert!(
        errors(&drained)[0].contains("not `handle_tx`"),
        "{drained:?}"
    );
}

/// A retry would repeat the step's effect, only to fail in the same way.
// Guarantees: RU3
pub(super) async fn a_step_whose_value_cannot_be_stored_is_not_retried<H: Harness>(h: &H) {
    let runs = open(h).await;
    let ids = [runs.send(0).await, runs.send(1).await];
    let worker = runs.worker(async |run, payload, log| {
        let step = run.step("export", async || {
            log.add(payload);
            Ok(match payload {
                0 => serde_json::json!("x".repeat(1_200_000)),
                _ => (0..128).fold(serde_json::Value::Null, |inner, _| vec![inner].into()),
            })
        });
        match step.await {
            Err(failure) if payload == 1 => Err(format!("with context: {failure:?}").into()),
            result => result.map(drop),
        }
    });
    assert_eq!(runs.drain(&worker, HOUR).await.dead, 2);
    assert_eq!(runs.log.all(), ["0", "1"]);
    for (id, context) in std::iter::zip(ids, ["", "with context: "]) {
        let error = runs.job(id).await.last_error.unwrap();
        assert!(
            error.starts_with(&format!("{context}step \"export\"")),
            "{error}"
        );
    }
}
