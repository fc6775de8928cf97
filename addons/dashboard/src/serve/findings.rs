//! Shows `doctor` results on the dashboard.
//!
//! A check can take seconds, so only one runs at a time, on a separate task, and all requests share
//! the cached report. See `docs/decisions/operating.md`.

use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use alkstore_diagnosis::doctor::{Finding, count_problems, examine_expecting};
use alkstore_diagnosis::output::duration;
use maud::{Markup, html};
use tokio::task::{AbortHandle, JoinHandle};

use super::Dashboard;
use super::page::job_link;
use super::widgets::cut_list;
use crate::Result;

/// A request starts a new check if the previous one started at least this long ago.
const INTERVAL: Duration = Duration::from_secs(15);
/// The interval is at least this many times a check's duration, which bounds the load on a large store.
const MIN_INTERVAL_FACTOR: u32 = 5;
/// How long the request that starts a check waits before falling back to the cached report.
const MAX_WAIT: Duration = Duration::from_millis(200);
/// Findings beyond this many are collapsed. So are all others while any is urgent.
const MAX_EXPANDED: usize = 5;
/// Keeps the page small if thousands of names have a problem.
const MAX_COLLAPSED: usize = 1000;

/// The result of a check.
pub(super) struct Report {
    finished_at: Instant,
    took: Duration,
    pub(super) findings: Result<Vec<Finding>, String>,
}

#[derive(Default)]
pub(super) struct Checks {
    report: Option<Arc<Report>>,
    started: Option<Instant>,
    task: Option<AbortHandle>,
    /// Whether a check reads more names than a page does. Requests then don't wait for it.
    pub(super) has_many_names: bool,
}

impl Checks {
    /// Marks the report as stale, so that the next request starts a check.
    pub(super) fn invalidate(&mut self) {
        self.started = None;
    }
}

impl Dashboard {
    pub(super) fn checks(&self) -> MutexGuard<'_, Checks> {
        alkstore::engine::locked(&self.checks)
    }

    /// Returns the latest report; `None` during the first check.
    pub(super) async fn report(self: &Arc<Self>) -> Option<Arc<Report>> {
        let may_wait = !self.checks().has_many_names;
        if let Some(check) = self.start_due_check()
            && may_wait
        {
            tokio::time::timeout(MAX_WAIT, check).await.ok();
        }
        self.checks().report.clone()
    }

    fn start_due_check(self: &Arc<Self>) -> Option<JoinHandle<()>> {
        let mut checks = self.checks();
        let is_running = checks.task.as_ref().is_some_and(|task| !task.is_finished());
        let took = checks.report.as_ref().map(|report| report.took);
        let interval = INTERVAL.max(took.unwrap_or_default() * MIN_INTERVAL_FACTOR);
        if is_running || checks.started.is_some_and(|at| at.elapsed() < interval) {
            return None;
        }
        let dashboard = Arc::clone(self);
        let task = tokio::spawn(async move {
            let started = Instant::now();
            let findings = examine_expecting(
                &dashboard.store,
                dashboard.opts.privacy,
                &dashboard.opts.expect_deaths,
            )
            .await;
            let findings = findings.map_err(|error| format!("{error:#}"));
            dashboard.checks().report = Some(Arc::new(Report {
                finished_at: Instant::now(),
                took: started.elapsed(),
                findings,
            }));
        });
        checks.started = Some(Instant::now());
        checks.task = Some(task.abort_handle());
        Some(task)
    }
}

pub(super) fn show(report: Option<&Report>) -> Markup {
    let Some(report) = report else {
        return html! { section.findings { "Checking for problems…" } };
    };
    let age = duration(i64::try_from(report.finished_at.elapsed().as_secs()).unwrap_or(i64::MAX));
    let findings = report.findings.as_deref().unwrap_or_default();
    let urgent = findings.iter().filter(|one| one.is_urgent).count();
    let first = if urgent > 0 { urgent } else { findings.len() };
    let (expanded, collapsed) = findings.split_at(first.min(MAX_EXPANDED));
    let (class, title) = match report.findings.as_deref() {
        Ok([]) => ("healthy", "No problems found".to_owned()),
        Ok(all) if count_problems(all) == 0 => ("hints", "Worth a look".to_owned()),
        Ok([_]) if urgent > 0 => ("urgent", "1 urgent finding".to_owned()),
        Ok(all) if urgent > 0 => ("urgent", format!("{} findings, {urgent} urgent", all.len())),
        Ok([_]) => ("unhealthy", "1 finding".to_owned()),
        Ok(all) => ("unhealthy", format!("{} findings", all.len())),
        Err(error) => ("unhealthy", format!("The check failed: {error}")),
    };
    html! { section.findings.(class) aria-label="Findings" {
        h2 { (title) " " span.note { "checked " (age) " ago" } }
        @if !expanded.is_empty() { (list(expanded)) }
        @if !collapsed.is_empty() { details #more-findings {
            summary { (collapsed.len()) " more" }
            @if collapsed.len() > MAX_COLLAPSED { (cut_list("findings", "doctor")) }
            (list(&collapsed[..collapsed.len().min(MAX_COLLAPSED)]))
        } }
    } }
}

fn list(findings: &[Finding]) -> Markup {
    html! { ul { @for one in findings { li.urgent[one.is_urgent].hints[one.is_hint].unhealthy[!one.is_urgent && !one.is_hint] {
        span {
            @if one.is_urgent { span.badge { "urgent" } " " } @else if one.is_hint { span.badge { "hint" } " " }
            strong { bdi { (one.subject) } } ": " bdi dir="ltr" { (one.finding) }
            @for job in &one.jobs { " · " a href=(job_link(job.id)) { "job " bdi dir="ltr" { (job.name()) } } }
        }
        span.note {
            @let remedy = one.remedy.as_ref();
            @for (index, part) in remedy.map_or(one.advice, |remedy| remedy.advice).split('`').enumerate() {
                @if index % 2 == 1 { code { (part) } } @else { (part) }
            }
            @if let Some(sql) = &one.sql { ": " code { (sql) } }
            @if let Some((label, target)) = remedy.and_then(|remedy| remedy.link.as_ref()) { " · " a href=(target) { (label) } }
        }
    } } } }
}
