//! A run through the life of its job.

use alkstore::{EnqueueOutcome, Record};

use alkstore::engine::{Scope, Transfer as _};

use super::*;
use crate::Extension;
use crate::sql::SqlCall;
use crate::transfer::{copy, records, reference};

/// Steps, keys and signals outlast two requeues, also those of a run whose first step has never ended.
// Guarantees: RU7
pub(super) async fn a_requeue_keeps_the_run<H: Harness>(h: &H) {
    let runs = open(h).await;
    let first = runs.queue.job(&1).max_attempts(1).send().await.unwrap();
    let worker = runs.worker(async |mut run, _, log| {
        let charge = async || match log.add(run.step_key("charge")) {
            1 => Err("declined".into()),
            _ => Ok(()),
        };
        run.step("charge", charge).await?;
        insert::<H>(&run, "reserve").await?;
        if log.add("reserved") == 1 {
            return Err("again".into());
        }
        let mut paid = Vec::new();
        for _ in 0..3 {
            paid.extend(run.signal::<i64>("paid", DAY).await?);
        }
        assert_eq!(paid, [1, 2, 3]);
        Ok(())
    });
    assert!(runs.signal(first, "paid", 1).await);
    let mut id = first;
    for _ in 0..2 {
        assert_eq!(runs.drain(&worker, NOW).await.dead, 1);
        assert!(!runs.signal(first, "other", 9).await);
        id = runs.queue.requeue(id).await.unwrap().unwrap();
        assert_eq!(runs.job(id).await.run_id, Some(first));
    }
    for (address, value) in [(first, 2), (id, 3)] {
        assert_eq!(runs.done(&worker, NOW).await, 0);
        assert!(runs.signal(address, "paid", value).await);
    }
    assert_eq!(runs.done(&worker, NOW).await, 1);
    let log = runs.log.all();
    assert_eq!((&log[0], &*log[2]), (&log[1], "reserved"));
    assert_eq!(count_rows::<H>(&runs.store).await, 1);

    // No claim has seen this signal.
    let expiring = runs.queue.job(&2).expires(SECOND).send().await.unwrap();
    assert!(runs.signal(expiring, "paid", 4).await);
    runs.clock.advance(MINUTE);
    runs.queue.sweep_expired().await.unwrap();
    let again = runs.queue.requeue(expiring).await.unwrap().unwrap();
    assert_eq!(
        runs.store.signals(&runs.job(again).await).await.unwrap()[0].value,
        b"4"
    );
    assert!(runs.queue.cancel(again).await.unwrap());
    runs.assert_tidy(h).await;
}

/// For its key, a sleeper counts as processing: in the library, in SQL, and after a requeue. A
/// signal alone begins no run.
// Guarantees: RU7
pub(super) async fn a_begun_run_keeps_its_payload<H: Harness>(h: &H) {
    let runs = open(h).await;
    let send = async |payload, on_conflict| {
        let job = runs
            .queue
            .job(&payload)
            .max_attempts(1)
            .unique("order", on_conflict);
        job.send().await.unwrap()
    };
    let id = send(1, OnConflict::Keep).await.id;
    assert!(runs.signal(id, "other", 1).await);
    // The job is as it would arrive in a copy.
    let mut job = runs.job(id).await;
    job.run_id = Some(id);
    let (engine, records) = (runs.store.engine(), [job.into()]);
    engine.import(Scope::AutoCommit, &records).await.unwrap();
    assert_eq!(
        send(2, OnConflict::Replace).await.outcome,
        EnqueueOutcome::Replaced
    );
    let worker = runs.worker(async |mut run, payload, log| {
        run.step("first", async || Ok(log.add(payload))).await?;
        run.sleep("pause", HOUR).await?;
        if log.add("end") == 1 {
            Err("once".into())
        } else {
            Ok(())
        }
    });
    assert_eq!(runs.done(&worker, NOW).await, 0);
    assert_eq!(
        send(3, OnConflict::Replace).await.outcome,
        EnqueueOutcome::Kept
    );
    if h.has(Extension::SqlProducers) {
        let call = SqlCall::enqueue("runs", "4")
            .with("unique_key", "order")
            .with("on_conflict", "replace");
        let mut tx = runs.store.begin_tx().await.unwrap();
        H::call_sql(tx.connection(), &call).await.unwrap();
        tx.commit().await.unwrap();
    }
    assert_eq!(runs.drain(&worker, HOUR).await.dead, 1);
    let again = runs.queue.requeue(id).await.unwrap().unwrap();
    let mut tx = runs.store.begin_tx().await.unwrap();
    let next = runs.queue.job(&5).unique("order", OnConflict::RunAgain);
    assert_eq!(
        next.send_tx(&mut tx).await.unwrap().outcome,
        EnqueueOutcome::WillRunAgain
    );
    tx.commit().await.unwrap();
    assert_eq!(runs.job(again).await.payload, b"2");
    assert_eq!(runs.done(&worker, DAY).await, 2);
    assert_eq!(runs.log.all(), ["2", "end", "end", "5", "end"]);
}

/// The next job of its group waits for the end of the run, and a job of another group takes its place in the limit.
// Guarantees: RU7
pub(super) async fn a_sleeper_keeps_its_group_and_frees_a_limit<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.queue
        .set_policy(Policy::default().limit(1).group_limit(1))
        .await
        .unwrap();
    let mut ids = Vec::new();
    for (payload, group) in [(1, "ada"), (2, "ada"), (3, "bob")] {
        ids.push(runs.queue.job(&payload).group(group).send().await.unwrap());
    }
    let worker = runs.worker(async |mut run, payload, log| {
        if payload == 1 {
            run.signal::<i64>("paid", DAY).await?;
        }
        log.add(payload);
        Ok(())
    });
    assert_eq!(runs.done(&worker, HOUR).await, 1);
    assert!(runs.signal(ids[0], "paid", 1).await);
    assert_eq!(runs.done(&worker, NOW).await, 2);
    assert_eq!(runs.log.all(), ["3", "1", "2"]);
}

/// Steps, signals and joins stay with a dead or a kept job. They go with an ack, a cancel, a purge
/// and a retention, also if the job has only had a signal.
// Guarantees: RU8
pub(super) async fn a_run_goes_with_the_last_trace_of_its_job<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs.queue.clone();
    let worker = runs.worker(async move |mut run, payload, log| {
        if payload > 0 {
            log.step(&run, "first").await?;
            run.join("children", children.each(&[0]), DAY).await?;
        }
        match payload {
            ..=1 => Ok(()),
            2 => Err("declined".into()),
            _ => run.sleep("for ever", Duration::MAX).await,
        }
    });
    let opts = QueueOpts::default()
        .max_attempts(1)
        .dead_letter_retention(DAY);
    let brief = runs.store.queue("runs", opts).unwrap().typed::<i64>();
    for keeps_done in [false, true] {
        let policy = Policy::default();
        runs.queue
            .set_policy(if keeps_done {
                policy.keep_done(DAY)
            } else {
                policy
            })
            .await
            .unwrap();
        let mut ids = brief.each(&[0, 1, 2, 2, 3]).send().await.unwrap();
        ids.push(brief.job(&3).expires(MINUTE).send().await.unwrap());
        for id in &ids {
            assert!(runs.signal(*id, "unused", 1).await);
        }
        runs.drain(&worker, HOUR).await;
        runs.queue.sweep_expired().await.unwrap();
        for id in &ids[2 - usize::from(keeps_done)..] {
            assert_eq!(runs.names(*id).await[..2], ["first", "children"]);
            assert_eq!(
                runs.store
                    .signals(&runs.job(*id).await)
                    .await
                    .unwrap()
                    .len(),
                1
            );
        }
        assert_eq!(
            runs.queue
                .purge_dead(|job| job.id == ids[2], 9)
                .await
                .unwrap()
                .changed,
            1
        );
        assert!(runs.queue.cancel(ids[4]).await.unwrap());
        runs.clock.advance(2 * DAY);
        runs.queue.sweep_expired().await.unwrap();
        runs.queue.set_policy(policy).await.unwrap();
        runs.assert_tidy(h).await;
    }
}

/// A run moves to this engine and back in the middle of its steps, and repeats none.
// Guarantees: RU8
pub(super) async fn runs_are_copied_or_refused<H: Harness>(h: &H) {
    fn worker<E: Engine>(runs: &Runs<E>, log: &Log) -> Worker<E, ()> {
        let (children, log) = (runs.queue.clone(), log.clone());
        runs.worker(async move |mut run, payload, _| {
            if payload == 0 {
                return run.signal::<()>("child", DAY).await.map(drop);
            }
            let key = run.step_key("reserve");
            let reserve = async |_: &mut Tx<E>| Ok((log.add("reserve"), format!("\0é{key}")));
            assert_eq!(
                run.step_tx("reserve", reserve).await?,
                (1, format!("\0é{key}"))
            );
            if log.add("reserved") == 1 {
                return Err("once".into());
            }
            assert_eq!(run.signal::<i64>("paid", DAY).await?, Some(1));
            assert_eq!(run.join("ship", children.each(&[0]), DAY).await?.done, 1);
            assert_eq!(run.signal::<i64>("rated", NOW).await?, Some(2));
            Ok(())
        })
    }
    let [source, back] = [(); 2].map(|()| Runs::of(reference(), &h.clock()));
    let (target, log) = (Runs::of(h.open().await, &h.clock()), Log::default());
    let first = source.queue.job(&1).max_attempts(1).send().await.unwrap();
    assert_eq!(worker(&source, &log).drain_now().await.unwrap().dead, 1);
    source.queue.requeue(first).await.unwrap().unwrap();
    assert_eq!(worker(&source, &log).drain_now().await.unwrap().snoozed, 1);
    assert!(source.signal(first, "rated", 2).await);
    let before = records(&source.store).await;
    let read: Vec<Record> = serde_json::from_str(&serde_json::to_string(&before).unwrap()).unwrap();
    if let Err(error) = target
        .store
        .import("test")
        .await
        .unwrap()
        .write(&read)
        .await
    {
        assert!(!h.has(Extension::Runs), "{error}");
        return;
    }
    copy(&source.store, &target.store).await;
    let is_of_run = |record: &Record| !matches!(record, Record::LastIds(_));
    assert!(
        records(&target.store)
            .await
            .into_iter()
            .filter(is_of_run)
            .eq(before.into_iter().filter(is_of_run))
    );
    assert!(target.signal(first, "paid", 1).await);
    let drained = worker(&target, &log).drain_now().await.unwrap();
    assert_eq!((errors(&drained), drained.snoozed), (vec![], 2));
    let jobs = target
        .queue
        .jobs(JobState::Pending, None, 9)
        .await
        .unwrap()
        .jobs;
    let child = jobs.iter().find(|job| job.member_of.is_some()).unwrap();
    // No claim sees this signal before the copy.
    let child = target.queue.workflow(child.id);
    let sent = child.signal_untyped("child", &()).await;
    assert_eq!(sent.unwrap(), SignalOutcome::Live);
    copy(&target.store, &back.store).await;
    let drained = worker(&back, &log).drain_now().await.unwrap();
    assert_eq!((errors(&drained), drained.done), (vec![], 2));
}
