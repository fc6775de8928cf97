//! Exporting and copying the state that workflow control adds.

use alkstore::engine::Workflows as _;
use alkstore::{EnqueueOutcome, Record};

use super::*;
use crate::reference::ReferenceHarness;
use crate::transfer::{assert_same, copy, records, reference};

/// A workflow in each new state is copied to another engine and back, and carries on from there.
// Guarantees: WC10
pub(super) async fn workflow_control_survives_a_copy<H: Harness>(h: &H) {
    async fn handler(mut run: Attempt<()>, payload: i64, log: Log) -> Result<(), Failure> {
        match payload {
            1 | 2 => {
                let retry = if payload == 1 {
                    HOURLY
                } else {
                    StepRetry::attempts(1)
                };
                let book = async || fail(&log.add(payload).to_string());
                run.try_step("book", retry, book).await?.unwrap_err();
            }
            3 => return run.continue_with(&0).await,
            _ => {}
        }
        let key = run.step_key("key");
        assert_eq!(run.step("key", async || Ok(key.clone())).await?, key);
        let paid = run.receive(PAID, DAY).await;
        if payload == 4 {
            run.sleep("clean up", HOUR).await?;
        }
        paid.map(drop)
    }
    let source = open(h).await;
    source
        .set_policy(freeing_groups().resume_priority(1).keep_done(7 * DAY))
        .await;
    let dead = source.send(0).await;
    source.kill_next().await;
    source.pay(dead, 5).await;
    source.queue.each(&[1, 2, 3]).send().await.unwrap();
    let cleaning = source.send(4).await;
    let cancelled = source.send(0).await;
    let requested = source.send(0).await;
    let parked = source.send_grouped(0).await;
    let worker = source.worker(handler);
    source.done(&worker, SECOND).await;
    for id in [cleaning, cancelled, cleaning] {
        source.cancel(id).await;
        source.done(&worker, NOW).await;
    }
    source.cancel(requested).await;

    let before = records(&source.store).await;
    assert_export_file_keeps(&before);
    let other = ReferenceHarness::new()
        .await
        .open_with_stopped_clock(&source.clock)
        .await;
    copy(&source.store, &other).await;
    let database = H::new().await;
    let target = Runs::of(
        database.open_with_stopped_clock(&source.clock).await,
        &source.clock,
    );
    // The copy has to clear what this unfinished import leaves behind.
    target
        .store
        .import("test")
        .await
        .unwrap()
        .write(&before)
        .await
        .unwrap();
    copy(&other, &target.store).await;
    assert_eq!(records(&target.store).await.len(), before.len());
    assert_eq!(target.job(cancelled).await, source.job(cancelled).await);
    assert_eq!(
        target.kinds(cancelled).await,
        [StepKind::Step, StepKind::Cancelled]
    );
    assert_eq!(target.listed(JobState::Waiting).await, [parked]);
    assert_eq!(
        target.queue.policy().await.unwrap(),
        source.queue.policy().await.unwrap()
    );

    target.requeue(dead).await;
    target.pay(parked, 5).await;
    let worker = target.worker(handler);
    for (time, done) in [(NOW, 2), (2 * DAY, 3)] {
        let drained = target.drain(&worker, time).await;
        assert_eq!(
            (errors(&drained), drained.done, drained.cancelled),
            (vec![], done, 1)
        );
    }
    assert_eq!(target.log.all(), ["1", "1"], "only the remaining tries ran");
}

fn assert_export_file_keeps(records: &[Record]) {
    let mut file = Vec::new();
    let mut writer = alkstore::ExportWriter::new(&mut file);
    writer.write(records).unwrap();
    writer.finish().unwrap();
    let file = String::from_utf8(file).unwrap();
    for (line, record) in file.lines().zip(records) {
        assert_eq!(&serde_json::from_str::<Record>(line).unwrap(), record);
    }
}

/// A requeued job that never began a workflow can be copied to any engine, whether it is live or
/// dead. With workflows it keeps its original id, and can still be replaced.
// Guarantees: WC3, WC10
pub(super) async fn a_plain_requeue_stays_plain_in_a_copy<H: Harness>(h: &H) {
    let [source, back] = [(); 2].map(|()| Runs::of(reference(), &h.clock()));
    let dead = source.send_keyed(1).await;
    source.kill_next().await;
    source.requeue(dead).await;
    source.kill_next().await;
    let live = source.send_keyed(2).await;
    source.kill_next().await;
    let new_id = source.requeue(live).await;

    let target = Runs::of(h.open().await, &h.clock());
    copy(&source.store, &target.store).await;
    assert_eq!(target.listed(JobState::Pending).await, [new_id]);
    if !h.has(crate::Extension::Runs) {
        return;
    }
    copy(&target.store, &back.store).await;
    assert_same(&records(&back.store).await, &records(&source.store).await);
    assert_eq!(target.cancel(live).await, CancelOutcome::Cancelled);
    target.requeue(dead).await;
    let replaced = target
        .queue
        .job(&3)
        .unique(KEY, OnConflict::Replace)
        .send()
        .await
        .unwrap();
    assert_eq!(replaced.outcome, EnqueueOutcome::Replaced);
}

/// An import rejects an inconsistent step, and an engine without workflows rejects all of
/// their state.
// Guarantees: WC10
pub(super) async fn an_import_refuses_workflow_state_that_it_cannot_keep<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut step = alkstore::Step::default();
    step.run_id = 1;
    step.number = 1;
    step.name = "book".into();
    step.ended_at = Some(1);
    let mut refused = Vec::new();
    for kind in [StepKind::Retry, StepKind::Cancelled, StepKind::Failed] {
        step.kind = kind;
        refused.push(Record::Step(step.clone()));
    }
    if !store.engine().has_runs() {
        step.value = Some(br#"{"tries":1,"error":"busy"}"#.to_vec());
        refused.push(Record::Step(step));
        let source = Runs::of(reference(), &h.clock());
        source.set_policy(freeing_groups().keep_done(DAY)).await;
        let dead = source.send(1).await;
        source.kill_next().await;
        source.cancel(dead).await;
        source.cancel(source.send(2).await).await;
        refused.extend(records(&source.store).await);
        refused.retain(|record| !matches!(record, Record::ExtendedJob(job) if job.id == dead));
    }
    let import = store.import("test").await.unwrap();
    for record in refused {
        let error = error_of(import.write(&[record]).await);
        assert!(
            matches!(error, alkstore::Error::InvalidArgument { .. }),
            "{error}"
        );
    }
}
