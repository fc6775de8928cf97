//! Describing queue policies.

use alkstore::{Policy, QueueStats, Rate};

/// Formats a policy using the same names and values as the command-line flags.
pub fn show(policy: &Policy) -> String {
    let rules = [
        policy.limit.map(|claims| format!("limit {claims}")),
        policy.rate.map(|rate| format!("rate {}", show_rate(rate))),
        policy.burst.map(|claims| format!("burst {claims}")),
        policy.group_limit.map(|jobs| format!("group-limit {jobs}")),
        policy
            .group_rate
            .map(|rate| format!("group-rate {}", show_rate(rate))),
        policy.hold_on_dead.then(|| "hold-on-dead".to_owned()),
        policy
            .free_group_on_wait
            .then(|| "free-group-on-wait".to_owned()),
        policy
            .free_group_on_retry
            .then(|| "free-group-on-retry".to_owned()),
        policy
            .resume_priority
            .map(|priority| format!("resume-priority {priority}")),
        policy
            .keep_done_s
            .map(|seconds| format!("keep-done {}", show_duration(i128::from(seconds) * 1000))),
    ];
    Vec::from_iter(rules.into_iter().flatten()).join(", ")
}

/// Returns `true` if a list of queues needs the columns for waiting and done jobs.
pub fn is_used(queues: &[QueueStats]) -> bool {
    queues
        .iter()
        .any(|queue| !queue.policy.is_empty() || queue.waiting.at_least + queue.done.at_least > 0)
}

fn show_rate(rate: Rate) -> String {
    format!("{}/{}", rate.claims, show_duration(rate.period_ms.into()))
}

/// Formats a duration in the largest unit that represents it exactly.
fn show_duration(ms: i128) -> String {
    let units = [
        (86_400_000, "d"),
        (3_600_000, "h"),
        (60_000, "m"),
        (1000, "s"),
    ];
    let (size, unit) = units
        .into_iter()
        .find(|(size, _)| ms % size == 0)
        .unwrap_or((1, "ms"));
    format!("{}{unit}", ms / size)
}
