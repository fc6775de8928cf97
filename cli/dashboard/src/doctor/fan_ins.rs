//! Detects stuck fan-ins.

use alkstore::{BoxedStore, JobState};

use super::{Finding, NamedJob};
use crate::output::duration;
use crate::{Result, fan_ins, label, sagas};

/// How many fan-ins to check, starting with the oldest.
const MAX_FAN_INS: usize = 100;
/// A follow-up job is reported once it has waited this many seconds.
const STUCK_AFTER_S: i64 = 86_400;

pub(super) async fn examine(store: &BoxedStore, now: i64) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for fan_in in store.fan_ins(0, MAX_FAN_INS).await? {
        let queue = label::queue(store, &label::from_stored(&fan_in.queue))?;
        let Some(job) = queue.get_job(fan_in.job).await? else {
            continue;
        };
        // A compensation may wait for days while its predecessor is retried, and the advice below
        // works neither for it nor for a rolled-back workflow.
        if sagas::orders_compensations(&fan_in, &job) || sagas::is_rolled_back(&job) {
            continue;
        }
        let age = now.saturating_sub(job.run_at);
        let progress = fan_ins::progress(&fan_in);
        let (finding, advice) = match job.state {
            JobState::Dead if !fan_in.is_over() => (
                format!("its follow-up {} is dead; {progress}", job.id),
                "restore the follow-up with `alkstore requeue`, or cancel the members with \
                 `alkstore fan-ins --cancel`",
            ),
            JobState::Waiting if age >= STUCK_AFTER_S => (
                format!("its follow-up has waited for {}; {progress}", duration(age)),
                "run workers for both queues, or cancel the fan-in with `alkstore fan-ins \
                 --cancel`",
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
            sql: None,
            is_hint: false,
            jobs: vec![NamedJob::without_key(job.id)],
        });
    }
    Ok(findings)
}
