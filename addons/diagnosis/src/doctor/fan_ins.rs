//! Detects stuck fan-ins.

use alkstore::{BoxedStore, FanIn, Job, JobState, QueueStats};

use super::{Command, Finding, NamedJob, Remedy};
use crate::output::duration;
use crate::{Result, fan_ins, label, sagas};

/// How many of each queue's fan-ins to check, starting with the oldest.
const MAX_FAN_INS: usize = 100;
/// A follow-up job is reported once it has waited this many seconds.
const STUCK_AFTER_S: i64 = 86_400;

pub(super) async fn examine(
    store: &BoxedStore,
    queues: &[QueueStats],
    now: i64,
) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for fan_in in fan_ins::oldest_by_queue(store, MAX_FAN_INS, |_| true).await? {
        let queue = label::queue(store, &label::from_stored(&fan_in.queue))?;
        let Some(job) = queue.get_exact_job(fan_in.job).await? else {
            continue;
        };
        findings.extend(paused_compensation(&fan_in, &job, queues));
        // A compensation may wait for days while its predecessor is retried, and the advice below
        // works neither for it nor for a rolled-back workflow.
        if sagas::orders_compensations(&fan_in, &job) || sagas::is_rolled_back(&job) {
            continue;
        }
        let age = now.saturating_sub(job.run_at);
        let progress = fan_ins::progress(&fan_in);
        let (finding, advice, remedy, command) = match job.state {
            JobState::Dead if !fan_in.is_over() => (
                format!("its follow-up {} is dead; {progress}", job.id),
                "restore the follow-up with `alkstore requeue QUEUE ID`, or cancel the members with \
                 `alkstore fan-ins --cancel FAN_IN`",
                "requeue the follow-up, or cancel the members",
                Command::new(
                    "requeue",
                    &[&label::from_stored(&fan_in.queue), &job.id.to_string()],
                ),
            ),
            JobState::Waiting if age >= STUCK_AFTER_S => (
                format!("its follow-up has waited for {}; {progress}", duration(age)),
                "run workers for both queues, or cancel the fan-in with `alkstore fan-ins \
                 --cancel FAN_IN`",
                "run workers for both queues, or cancel the members",
                Command::new("fan-ins", &[]),
            ),
            _ => continue,
        };
        let subject = format!(
            "fan-in {} of {}",
            fan_in.id,
            label::from_stored(&fan_in.member_queue)
        );
        findings.push(Finding {
            subject,
            finding,
            advice,
            queue: Some(label::from_stored(&fan_in.queue)),
            fan_in: Some(fan_in.id),
            command: Some(command),
            remedy: Some(Remedy::job(remedy, job.id)),
            jobs: vec![NamedJob::without_key(job.id)],
            ..Finding::default()
        });
    }
    Ok(findings)
}

/// Reports a compensation that can't start, because the jobs that it waits for are in a paused queue.
fn paused_compensation(fan_in: &FanIn, job: &Job, queues: &[QueueStats]) -> Option<Finding> {
    let name = label::from_stored(&fan_in.member_queue);
    let is_paused = |queue: &QueueStats| queue.is_paused && label::from_stats(queue) == name;
    let is_blocked = sagas::orders_compensations(fan_in, job)
        && job.state == JobState::Waiting
        && !fan_in.is_over()
        && queues.iter().any(is_paused);
    is_blocked.then(|| Finding {
        is_urgent: true,
        subject: format!("compensation in {}", label::from_stored(&fan_in.queue)),
        finding: format!("waits for jobs in the paused queue {name}"),
        advice: "an effect has not been undone: resume that queue with `alkstore resume QUEUE`",
        queue: Some(name.clone()),
        command: Some(Command::new("resume", &[&name])),
        remedy: Some(Remedy::jobs(
            "an effect has not been undone: resume that queue",
            &name,
            "pending",
        )),
        jobs: vec![NamedJob::without_key(job.id)],
        ..Finding::default()
    })
}
