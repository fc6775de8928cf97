//! Finding out what workflows are waiting for.

use super::*;
use alkstore::engine::{Policies as _, Workflows as _};

/// Each kind of wait is listed, but a delayed job isn't, even if it has a signal.
// Guarantees: RP9
pub(in crate::steps) async fn suspended_workflows_are_told_apart_from_delayed_jobs<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let delayed = runs.queue.job(&0).delay(DAY).send().await.unwrap();
    runs.pay(delayed, 5).await;
    let ids = runs.queue.each(&[0, 1, 2, 3]).send().await.unwrap();
    runs.clock.advance(MINUTE);
    let suspended_at = runs.now().await;
    runs.done(&runs.suspending_worker(), MINUTE).await;
    runs.assert_suspended(&ids).await;
    let all = WaitFilter::default();
    assert_eq!(
        runs.children().suspended(all, None, 9).await.unwrap().jobs,
        []
    );
    let counts = runs
        .store
        .engine()
        .count_policy_jobs(&["runs", "children"], 3)
        .await
        .unwrap();
    assert_eq!((counts[0].suspended, counts[1].suspended), (3, 0));

    let mut jobs = runs.queue.suspended(all, None, 9).await.unwrap().jobs;
    jobs.push(runs.job(delayed).await);
    let mut waits = runs.store.waits(&jobs).await.unwrap();
    assert_eq!(waits.pop(), Some(None));
    for (job, wait) in jobs.iter().zip(waits) {
        assert_eq!(*job, runs.job(job.id).await);
        let mut step = runs.store.steps(job).await.unwrap().remove(0);
        assert_eq!(step.suspended_at, Some(suspended_at));
        if step.kind != StepKind::Retry {
            step.value = None;
        }
        assert_eq!(wait, Some(step));
    }
}

/// The order is by suspension time and then by the workflow's original id.
// Guarantees: RP9
pub(in crate::steps) async fn suspended_workflows_are_filtered_and_paged<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(freeing_groups()).await;
    let recent = runs.queue.job(&2).delay(HOUR).send().await.unwrap();
    let original = runs.send_keyed(2).await;
    runs.kill_next().await;
    let sleeping = runs.send(0).await;
    let grouped = runs.send_grouped(2).await;
    let requeued = runs.requeue(original).await;
    runs.done(&runs.suspending_worker(), HOUR).await;

    let all = WaitFilter::default();
    for (filter, expected) in [
        (all, vec![requeued, sleeping, grouped, recent]),
        (all.name("paid"), vec![requeued, grouped, recent]),
        (all.name("paid").min_age(HOUR), vec![requeued, grouped]),
        (
            all.min_age(HOUR + SECOND / 2),
            vec![requeued, sleeping, grouped],
        ),
        (all.min_age(HOUR + SECOND), vec![]),
        (all.min_age(Duration::MAX), vec![]),
        (all.name("pa%"), vec![]),
    ] {
        let mut after = None;
        for id in expected {
            let page = runs.queue.suspended(filter, after, 1).await.unwrap();
            assert_eq!(page.jobs, [runs.job(id).await], "{filter:?}");
            after = Some(page.next.unwrap().to_string().parse().unwrap());
        }
        let page = runs
            .queue
            .suspended(filter, after, usize::MAX)
            .await
            .unwrap();
        assert_eq!((page.jobs, page.next), (vec![], None), "{filter:?}");
    }

    assert_eq!(runs.queue.suspended(all, None, 0).await.unwrap().jobs, []);
    let unnamed = runs.queue.suspended(all.name(""), None, 1).await;
    assert!(matches!(unnamed, Err(Error::InvalidName { .. })));
    let suspended = runs.queue.suspended(all, None, 1).await.unwrap().next;
    let pending = runs
        .queue
        .jobs(JobState::Pending, None, 1)
        .await
        .unwrap()
        .next;
    for mixed_up in [
        runs.queue.suspended(all, pending, 1).await,
        runs.queue.jobs(JobState::Pending, suspended, 1).await,
    ] {
        assert!(matches!(mixed_up, Err(Error::InvalidArgument { .. })));
    }
}

// Guarantees: RP9
pub(in crate::steps) async fn a_page_of_suspended_workflows_is_bounded_in_bytes<H: Harness>(h: &H) {
    let runs = open(h).await;
    let source = other_engine(&runs.clock).await;
    let sent = source.queue.each(&[0; 5]).send().await.unwrap();
    source.done(&source.suspending_worker(), NOW).await;
    let mut records = crate::transfer::records(&source.store).await;
    for record in &mut records {
        if let alkstore::Record::ExtendedJob(job) = record
            && job.id != sent[4]
        {
            job.payload = vec![b'1'; 1 << 20];
        }
    }
    import(&runs.store, &records).await;
    let all = WaitFilter::default();
    let first = runs.queue.suspended(all, None, 9).await.unwrap();
    assert_eq!(ids(&first.jobs), sent[..4]);
    let second = runs.queue.suspended(all, first.next, 9).await.unwrap();
    assert_eq!((&*ids(&second.jobs), second.next), (&sent[4..], None));
}

/// A workflow leaves the list when it is claimed, expires or is deleted. Neither a backoff nor a
/// requeue brings it back.
// Guarantees: RP9
pub(in crate::steps) async fn a_workflow_is_listed_only_while_it_is_suspended<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.suspending_worker();
    let paid = runs.send(2).await;
    let expiring = runs.queue.job(&2).expires(MINUTE).send().await.unwrap();
    let deleted = runs.send(2).await;
    runs.done(&worker, NOW).await;
    runs.pay(paid, 5).await;
    runs.assert_suspended(&[paid, expiring, deleted]).await;
    let claim = runs.claim_only(paid).await;
    runs.assert_suspended(&[expiring, deleted]).await;
    assert!(claim.retry("outage", Some(3600)).await.unwrap());
    assert!(runs.queue.cancel(deleted).await.unwrap());
    runs.assert_suspended(&[expiring]).await;
    runs.drain(&worker, MINUTE).await;
    runs.assert_suspended(&[]).await;
    let jobs = [runs.job(paid).await, runs.job(expiring).await];
    assert_eq!(runs.store.waits(&jobs).await.unwrap(), [None, None]);

    // The new job reaches the claim count at which the old one was suspended.
    let requeued = runs.requeue(expiring).await;
    runs.retry_only(requeued, "outage", 0).await;
    runs.assert_suspended(&[]).await;
    runs.done(&worker, NOW).await;
    runs.assert_suspended(&[requeued]).await;
}

// Guarantees: RP9
pub(in crate::steps) async fn a_workflow_is_listed_under_its_latest_wait<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    runs.done(&runs.suspending_worker(), NOW).await;
    let extended = runs.worker(async |mut run, payload, log| {
        run.sleep("pause", DAY).await?;
        await_payment(run, payload, log).await
    });
    runs.done(&extended, DAY).await;
    runs.assert_suspended(&[id]).await;
    let wait = runs
        .store
        .waits(&[runs.job(id).await])
        .await
        .unwrap()
        .remove(0)
        .unwrap();
    assert_eq!(
        (&*wait.name, wait.suspended_at),
        ("paid", Some(runs.now().await))
    );
    let old = WaitFilter::default().name("pause");
    assert_eq!(runs.queue.suspended(old, None, 9).await.unwrap().jobs, []);
}

// Guarantees: RP10
pub(in crate::steps) async fn unexpected_signals_are_reported_once_per_workflow<H: Harness>(h: &H) {
    let runs = open(h).await;
    let original = runs.send(2).await;
    runs.kill_next().await;
    let misspelled = runs.send(2).await;
    let corrected = runs.send(2).await;
    let cancelled = runs.send(2).await;
    let sleeping = runs.send(0).await;
    let requeued = runs.requeue(original).await;
    runs.done(&runs.suspending_worker(), MINUTE).await;
    let unstarted = runs.send(2).await;
    let sent_at = runs.now().await;
    for id in [misspelled, original, corrected, sleeping, unstarted] {
        runs.signal_live(id, "payed", 5).await;
        runs.signal_live(id, "Paid", 5).await;
    }
    runs.cancel(cancelled).await;
    runs.clock.advance(HOUR);
    runs.pay(corrected, 5).await;
    for (age, limit, expected) in [
        (HOUR, usize::MAX, vec![requeued, misspelled]),
        (NOW, 1, vec![requeued]),
        (NOW, 0, vec![]),
        (HOUR + SECOND, 9, vec![]),
        (Duration::MAX, 9, vec![]),
    ] {
        let signals = runs.store.unexpected_signals(age, limit).await.unwrap();
        assert_eq!(
            Vec::from_iter(signals.iter().map(|signal| signal.job)),
            expected
        );
        for signal in signals {
            assert_eq!(
                [signal.queue, signal.name, signal.awaited],
                ["runs", "payed", "paid"]
            );
            assert_eq!(signal.sent_at, sent_at);
        }
    }
}

/// These lookups let the dashboard link a workflow to its parent and children.
// Guarantees: RP10
pub(in crate::steps) async fn live_members_and_queues_are_found_by_id<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().keep_done(HOUR)).await;
    let follow_ups = runs.children();
    let sent = runs
        .queue
        .each(&[0; 5])
        .then(follow_ups.job(&0))
        .send()
        .await
        .unwrap();
    let members = &sent.members;
    runs.kill_next().await;
    let claim = runs.queue.claim_one("w").await.unwrap().unwrap();
    assert!(claim.ack().await.unwrap());
    runs.cancel(members[2]).await;
    let engine = runs.store.engine();
    let queue_of = async |id| engine.find_queue_of(id).await.unwrap();
    for &id in members {
        assert_eq!(queue_of(id).await.as_deref(), Some("runs"));
    }
    runs.requeue(members[0]).await;
    runs.queue.claim_one("w").await.unwrap().unwrap();
    assert_eq!(
        engine.list_live_members(sent.id, 9).await.unwrap(),
        members[3..]
    );
    assert_eq!(
        engine.list_live_members(sent.id, 1).await.unwrap(),
        [members[3]]
    );
    assert_eq!(queue_of(members[0]).await.as_deref(), Some("runs"));
    assert_eq!(queue_of(sent.id).await.as_deref(), Some("children"));
    runs.clock.advance(HOUR);
    for id in [members[1], members[2], i64::MAX] {
        assert_eq!(queue_of(id).await, None);
    }
}
