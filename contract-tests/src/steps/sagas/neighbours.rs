//! Workflows next to similar ones, and with values that an engine could mistake for its own.

use alkstore::WaitFilter;
use alkstore::engine::{RunFilter, Scope, Workflows as _};

use super::*;
use crate::transfer::records;

/// Repairing, signalling and rolling back workflows changes nothing that others have stored.
// Guarantees: RP1, RU5, SG4
pub(in crate::steps) async fn a_workflow_changes_nothing_of_its_neighbours<H: Harness>(h: &H) {
    let runs = open(h).await;
    let waits: [Script; 4] = [
        &[Owe("refund"), Join(1)],
        &[Owe("refund"), Sleep("wait"), Pivot("ship")],
        &[Owe("refund"), Receive, Pivot("ship")],
        &[Owe("refund"), Poll(HOURLY)],
    ];
    for script in waits {
        runs.start(script).await;
    }
    runs.children().claim_one("w").await.unwrap().unwrap();
    let before = records(&runs.store).await;
    for script in waits {
        let id = runs.start(script).await;
        runs.children().claim_one("w").await.unwrap();
        runs.run_now(id).await;
        runs.pay(id, 5).await;
        runs.play(script, NOW).await;
        runs.cancel(id).await;
        runs.play(script, NOW).await;
        assert!(runs.is_gone(id).await);
    }
    let after = records(&runs.store).await;
    for record in before {
        assert!(after.contains(&record), "{record:?} has changed");
    }
}

/// A suspended workflow gets its own queue's priority, and no other queue lists it.
// Guarantees: WC9, RP9
pub(in crate::steps) async fn a_suspension_belongs_to_its_own_queue<H: Harness>(h: &H) {
    let runs = open(h).await;
    let other = runs.children();
    other
        .set_policy(Policy::default().resume_priority(9))
        .await
        .unwrap();
    runs.set_policy(Policy::default().resume_priority(5)).await;
    let id = runs.start(&[Receive]).await;
    assert_eq!(runs.job(id).await.priority, 5);
    let by_name = WaitFilter::default().name("paid");
    assert_eq!(other.suspended(by_name, None, 9).await.unwrap().jobs, []);
}

/// A lease that never ends is valid for every write of a saga.
// Guarantees: T4, SG2
pub(in crate::steps) async fn a_saga_runs_under_the_greatest_lease<H: Harness>(h: &H) {
    let mut opts = QueueOpts::default();
    opts.visibility_timeout_s = i64::MAX;
    let runs = open(h).await.with_opts(opts);
    runs.start(ORDER).await;
    runs.play(ORDER, 2 * DAY).await;
    assert_eq!(runs.log.all(), SHIPPED);
}

/// A member that a cancel spares isn't counted as cancelled.
// Guarantees: SG7, FI2, FI3
pub(in crate::steps) async fn a_spared_member_has_no_final_state<H: Harness>(h: &H) {
    let runs = open(h).await;
    let follow_ups = runs.children();
    let sent = runs
        .queue
        .each(&[0])
        .then(follow_ups.job(&0))
        .send()
        .await
        .unwrap();
    runs.play(&[Owe("refund"), ShipmentTimesOut], NOW).await;
    runs.store.cancel_members(sent.id).await.unwrap();
    assert_eq!(runs.store.ended_members(sent.id, 0, 9).await.unwrap(), []);

    runs.play(&[Owe("refund"), Pivot("ship")], MINUTE).await;
    // The results also stay readable by the fan-in's id after its follow-up gets a new one.
    let follow_up = follow_ups.claim_one("w").await.unwrap().unwrap();
    assert!(follow_up.fail(None).await.unwrap());
    follow_ups.requeue(sent.id).await.unwrap().unwrap();
    let ended = runs.store.ended_members(sent.id, 0, 9).await.unwrap();
    assert_eq!(
        Vec::from_iter(ended.iter().map(|member| member.end)),
        [alkstore::MemberEnd::Done]
    );
}

/// A finished child holds up neither a restart nor a rollback, even if its output looks like a time.
// Guarantees: SG4, SG9
pub(in crate::steps) async fn a_childs_output_is_not_a_lease<H: Harness>(h: &H) {
    let runs = open(h).await;
    let script = &[Owe("refund"), Join(1), Fail];
    let id = runs.start(script).await;
    let child = async |attempt: Attempt<()>, _| Ok(attempt.output(&(1_i64 << 40))?);
    let worker = runs.deploy(script).handle(runs.children().slots(1), child);
    runs.drain(&worker, MINUTE).await;
    assert!(
        runs.queue
            .workflow(id)
            .plan_restart("join")
            .await
            .unwrap()
            .is_ok()
    );
    assert_eq!(runs.queue.purge_dead(|_| true, 1).await.unwrap().changed, 1);
    assert_eq!(runs.compensate(NOW).await, ["refund"]);
}

/// A deleted child's lease holds up the compensations even if it never ends, until someone calls `run_now`.
// Guarantees: T4, SG4
pub(in crate::steps) async fn compensations_wait_for_a_childs_greatest_lease<H: Harness>(h: &H) {
    let runs = open(h).await;
    let script = &[Owe("refund"), Join(1), FailForGood];
    let id = runs.start(script).await;
    let child = runs.children().claim_one("w").await.unwrap().unwrap();
    assert!(child.heartbeat(i64::MAX).await.unwrap());
    assert!(runs.children().cancel(child.id).await.unwrap());
    runs.play(script, NOW).await;
    assert_eq!(runs.state(id).await, (JobState::Dead, Some(RolledBack)));
    assert!(
        runs.compensate(DAY).await.is_empty(),
        "the child may still be running"
    );
    let undo = runs.undo();
    let delayed = undo.jobs(JobState::Pending, None, 1).await.unwrap();
    undo.run_now(delayed.jobs[0].id).await.unwrap();
    assert_eq!(runs.compensate(NOW).await, ["refund"]);
}

/// Members whose lease never ends are listed as running, and each way of ending is recorded.
// Guarantees: T4, A2, WC6, FI2
pub(in crate::steps) async fn members_are_listed_and_end_under_the_greatest_lease<H: Harness>(
    h: &H,
) {
    let mut opts = QueueOpts::default();
    opts.visibility_timeout_s = i64::MAX;
    let runs = open(h).await.with_opts(opts);
    runs.set_policy(Policy::default().keep_done(DAY)).await;
    let follow_ups = runs.children();
    let sent = runs
        .queue
        .each(&[0; 3])
        .then(follow_ups.job(&0))
        .send()
        .await
        .unwrap();
    let mut claims = runs.claim_all(&sent.members).await;
    assert_eq!(runs.listed(JobState::Processing).await, sent.members);
    assert!(claims.remove(0).ack().await.unwrap());
    assert!(claims.remove(0).fail(None).await.unwrap());
    assert!(claims.remove(0).retry("busy", Some(0)).await.unwrap());
    runs.play(&[Receive], NOW).await;
    runs.cancel(sent.members[2]).await;
    runs.play(&[Receive], NOW).await;
    assert_eq!(runs.listed(JobState::Cancelled).await, sent.members[2..]);
    let ended = runs.store.ended_members(sent.id, 0, 9).await.unwrap();
    let ends = Vec::from_iter(ended.iter().map(|member| member.end.name()));
    assert_eq!(ends, ["done", "dead", "cancelled"]);
}

/// A done or cancelled job whose retention is over doesn't hide its key's dead job, even before a sweep.
// Guarantees: WC3
pub(in crate::steps) async fn a_key_finds_a_kept_job_only_during_its_retention<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().keep_done(DAY)).await;
    let dead = runs.send_keyed(0).await;
    runs.kill_next().await;
    let workflow = runs.queue.workflow_by_key(KEY);
    for is_done in [true, false] {
        let kept = runs.send_keyed(0).await;
        if is_done {
            runs.ack_only(kept).await;
        } else {
            runs.cancel(kept).await;
        }
        for (time, latest) in [(DAY - SECOND, kept), (SECOND, dead)] {
            runs.clock.advance(time);
            assert_eq!(
                workflow.latest().await.unwrap().map(|job| job.id),
                Some(latest)
            );
        }
        let filter = RunFilter::LatestKept {
            queue: "runs",
            key: KEY,
        };
        let kept = runs
            .store
            .engine()
            .find_runs(Scope::AutoCommit, filter)
            .await
            .unwrap();
        assert!(kept.is_empty(), "{kept:?} is past its retention");
    }
}

/// Asking for one workflow's wait doesn't return another's.
// Guarantees: RP9
pub(in crate::steps) async fn only_the_given_workflows_waits_are_found<H: Harness>(h: &H) {
    let runs = open(h).await;
    for id in [runs.start(&[Receive]).await, runs.start(&[Receive]).await] {
        let waits = runs.store.engine().find_waits(&[id]).await.unwrap();
        assert_eq!(Vec::from_iter(waits.iter().map(|wait| wait.run_id)), [id]);
    }
}
