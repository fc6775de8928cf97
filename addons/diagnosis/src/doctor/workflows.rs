//! Points out workflows whose signal may have been misspelled or lost, or whose signals pile up.
//!
//! The database can't prove a mistake: a signal may arrive early for a later wait, and one customer
//! may be slow to pay. So these findings are only hints.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use alkstore::{BoxedStore, Job, QueueActivity, QueueStats, Step, StepKind, WaitFilter};

use super::{Command, Finding, MAX_NAMED, NamedJob, Remedy};
use crate::output::duration;
use crate::privacy::Privacy;
use crate::{Result, label, waits};

/// Younger signals and waits are never reported.
const MIN_AGE_S: i64 = 300;
/// How many unexpected signals, and how many of each queue's longest waits, are examined.
const MAX_EXAMINED: usize = 1000;
/// The most hints about unexpected signals.
const MAX_HINTS: usize = 10;
/// A wait stands out if it is this many times as long as the median for its signal.
const OUTLIER_FACTOR: i64 = 4;
/// The fewest finished jobs that show that a queue is making progress.
const OVERTAKEN_BY: i64 = 20;
/// This many unconsumed signals are a pile. A few may just be early for a later wait.
const PILE: usize = 10;
/// How many workflows are checked for a pile, at a query each: in one queue, and at waits with one name.
const MAX_PILE_LOOKUPS: usize = 100;
const MAX_PILE_LOOKUPS_PER_WAIT: usize = 20;

pub(super) async fn examine(
    store: &BoxedStore,
    queues: &[QueueStats],
    now: i64,
    privacy: Privacy,
) -> Result<Vec<Finding>> {
    if !waits::are_used(queues) {
        return Ok(Vec::new());
    }
    let mut findings = unexpected_signals(store, now, privacy).await?;
    let reported: HashSet<_> = findings
        .iter()
        .flat_map(|one| &one.jobs)
        .map(|job| job.id)
        .collect();
    let activity = label::index_activity(store.activity().await?);
    for queue in queues {
        if queue.suspended.at_least == 0 {
            continue;
        }
        let name = label::from_stats(queue);
        let activity = activity.get(&name);
        let (suspended, is_complete) = longest_waits(store, &name, now).await?;
        let unreported = Vec::from_iter(
            suspended
                .iter()
                .filter(|(job, _)| !reported.contains(&job.id)),
        );
        findings.extend(piling_signals(store, &name, &unreported, now, privacy).await?);
        // Without the recent waits, any large and busy queue would look stuck.
        let activity = activity.filter(|_| is_complete);
        for (signal, mut waits) in by_signal(&suspended, now, privacy) {
            waits.retain(|wait| !reported.contains(&wait.job.id));
            findings.extend(long_waits(&name, &signal, waits, |age_s| {
                done_within(activity, age_s)
            }));
        }
    }
    Ok(findings)
}

async fn unexpected_signals(
    store: &BoxedStore,
    now: i64,
    privacy: Privacy,
) -> Result<Vec<Finding>> {
    let min_age = Duration::from_secs(MIN_AGE_S.unsigned_abs());
    let signals = store.unexpected_signals(min_age, MAX_EXAMINED).await?;
    let mut alike = BTreeMap::<_, Vec<_>>::new();
    for signal in &signals {
        alike
            .entry((&signal.queue, &signal.name, &signal.awaited))
            .or_default()
            .push(signal);
    }
    // Rarest first, so that signals which routinely arrive early don't hide a typo.
    let mut alike = Vec::from_iter(alike.into_values());
    alike.sort_by_key(Vec::len);
    let mut findings = Vec::new();
    for signals in &alike {
        if findings.len() == MAX_HINTS {
            break;
        }
        let name = label::from_stored(&signals[0].queue);
        let queue = label::queue(store, &name)?;
        let mut jobs = Vec::new();
        let mut first = None;
        let mut unchecked = signals.iter();
        while jobs.len() < MAX_NAMED
            && let Some(signal) = unchecked.next()
        {
            if let Some(job) = queue.get_exact_job(signal.job).await?
                && !has_moved_on(store, &job, signal.sent_at).await?
            {
                first.get_or_insert(signal);
                jobs.push(NamedJob::new(&job, privacy));
            }
        }
        let Some(first) = first else { continue };
        let at_least = if unchecked.next().is_some() {
            "at least "
        } else {
            ""
        };
        findings.push(Finding {
            subject: format!("{at_least}{}", subject(jobs.len(), &name)),
            finding: format!(
                "waiting for the signal \"{}\", but got \"{}\" {} ago",
                first.awaited,
                first.name,
                duration(now.saturating_sub(first.sent_at))
            ),
            advice: "if the name is misspelled, send the right signal with the command that `alkstore why ID` prints",
            remedy: Some(Remedy::job(
                "if the name is misspelled, send the right signal from the job's page",
                first.job,
            )),
            is_hint: true,
            jobs,
            ..Finding::default()
        });
    }
    Ok(findings)
}

/// Whether a signal wait has ended since `sent_at`. A misspelled signal stays stored after its
/// repair, and advice to resend it would then fake the signal for an unrelated wait.
async fn has_moved_on(store: &BoxedStore, job: &Job, sent_at: i64) -> Result<bool> {
    let steps = store.steps(job).await?;
    Ok(steps
        .iter()
        .any(|step| step.kind == StepKind::Signal && step.ended_at >= Some(sent_at)))
}

/// Reports the first workflow that holds many old signals, whatever it is waiting for.
async fn piling_signals(
    store: &BoxedStore,
    queue: &str,
    suspended: &[&(Job, Step)],
    now: i64,
    privacy: Privacy,
) -> Result<Option<Finding>> {
    let mut lookups = BTreeMap::<&str, usize>::new();
    let mut sample = suspended.to_vec();
    sample.retain(|(_, wait)| {
        let count = lookups.entry(&wait.name).or_default();
        *count += 1;
        *count <= MAX_PILE_LOOKUPS_PER_WAIT
    });
    for (job, wait) in sample.into_iter().take(MAX_PILE_LOOKUPS) {
        let mut signals = store.signals(job).await?;
        signals.retain(|signal| now.saturating_sub(signal.sent_at) >= MIN_AGE_S);
        if signals.len() < PILE {
            continue;
        }
        return Ok(Some(Finding {
            subject: subject(1, queue),
            finding: format!(
                "at least {} signals have piled up, starting with \"{}\"; it is at the {}",
                signals.len(),
                signals[0].name,
                waits::describe(wait, now)
            ),
            advice: "if the handler no longer receives these signals, stop sending them",
            command: Some(Command::new("job", &[&job.id.to_string()])),
            is_hint: true,
            jobs: vec![NamedJob::new(job, privacy)],
            ..Finding::default()
        }));
    }
    Ok(None)
}

struct Wait {
    job: NamedJob,
    age_s: i64,
}

/// Returns a queue's suspended workflows with their waits, longest first. The flag is `false` if
/// the list was truncated.
async fn longest_waits(
    store: &BoxedStore,
    name: &str,
    now: i64,
) -> Result<(Vec<(Job, Step)>, bool)> {
    let queue = label::queue(store, name)?;
    let page = queue
        .suspended(WaitFilter::default(), None, MAX_EXAMINED)
        .await?;
    let mut jobs = page.jobs;
    // A workflow that is due only needs a worker.
    jobs.retain(|job| job.run_at > now);
    let steps = store.waits(&jobs).await?;
    let suspended = std::iter::zip(jobs, steps).filter_map(|(job, step)| Some((job, step?)));
    Ok((suspended.collect(), page.next.is_none()))
}

fn by_signal(suspended: &[(Job, Step)], now: i64, privacy: Privacy) -> BTreeMap<String, Vec<Wait>> {
    let mut waits = BTreeMap::<_, Vec<_>>::new();
    for (job, step) in suspended {
        if step.kind == StepKind::Signal {
            waits.entry(step.name.clone()).or_default().push(Wait {
                job: NamedJob::new(job, privacy),
                age_s: now.saturating_sub(step.suspended_at.unwrap_or(now)).max(0),
            });
        }
    }
    waits
}

fn long_waits(
    queue: &str,
    signal: &str,
    mut waits: Vec<Wait>,
    done_within: impl Fn(i64) -> i64,
) -> Option<Finding> {
    let median_s = waits.get(waits.len() / 2)?.age_s;
    let ages = Vec::from_iter(waits.iter().map(|wait| wait.age_s));
    let is_outlier = |age_s| age_s / OUTLIER_FACTOR >= median_s;
    // If most waits are stuck, the median is too, so also compare with the jobs that finished. In a
    // queue that is merely slow, about as many new waits pile up as jobs finish.
    let is_overtaken = |age_s: i64| {
        let recent = ages.len() - ages.partition_point(|&other| other >= age_s / 2);
        let [all, recent] = [ages.len(), recent].map(|count| i64::try_from(count).unwrap_or(0));
        done_within(age_s) >= OVERTAKEN_BY.max(all).max(recent * OUTLIER_FACTOR)
    };
    waits.retain(|wait| {
        wait.age_s >= MIN_AGE_S && (is_outlier(wait.age_s) || is_overtaken(wait.age_s))
    });
    let longest_s = waits.first()?.age_s;
    let comparison = if is_outlier(longest_s) {
        format!("most others have waited {} or less", duration(median_s))
    } else {
        format!("at least {} other jobs finished", done_within(longest_s))
    };
    Some(Finding {
        subject: subject(waits.len(), queue),
        finding: format!(
            "no signal \"{signal}\" after {}, while {comparison}",
            duration(longest_s)
        ),
        advice: "if a webhook was lost, replay the webhook; if only the signal is missing, send it with the command that `alkstore why ID` prints",
        remedy: Some(Remedy::job(
            "if a webhook was lost, replay the webhook; if only the signal is missing, send it from the job's page",
            waits.first()?.job.id,
        )),
        is_hint: true,
        jobs: waits
            .into_iter()
            .take(MAX_NAMED)
            .map(|wait| wait.job)
            .collect(),
        ..Finding::default()
    })
}

/// Counts the jobs that finished in the last `age_s` seconds, looking back at most an hour.
fn done_within(activity: Option<&QueueActivity>, age_s: i64) -> i64 {
    let count = usize::try_from(age_s / 60 + 1).unwrap_or(usize::MAX);
    let minutes = activity.iter().flat_map(|activity| &activity.minutes);
    minutes.rev().take(count).map(|minute| minute.done).sum()
}

fn subject(count: usize, queue: &str) -> String {
    match count {
        1 => format!("workflow in {queue}"),
        _ => format!("{count} workflows in {queue}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_waits_that_stand_out_are_reported() {
        let reported = |ages: &[i64], done| {
            let waits = ages.iter().map(|&age_s| Wait {
                job: NamedJob::without_key(1),
                age_s,
            });
            long_waits("q", "paid", waits.collect(), |_| done).map_or(0, |hint| hint.jobs.len())
        };
        assert_eq!(reported(&[9000, 8000, 60, 50, 40], 0), 2);
        assert_eq!(reported(&[9000, 7000, 5000, 3000, 1000], 5), 0);
        assert_eq!(reported(&[9000, 7000, 5000, 3000, 1000], 500), MAX_NAMED);
        assert_eq!(reported(&[86_400; 5], 295), MAX_NAMED);
        assert_eq!(reported(&[86_400; 100], 200), MAX_NAMED);
        assert_eq!(reported(&[600; 270], 30), 0);
        assert_eq!(reported(&[200, 1, 1], 500), 0);
        assert_eq!(reported(&[9000], 0), 0);
        assert_eq!(reported(&[9000], 500), 1);
        assert_eq!(reported(&[], 500), 0);
    }
}
