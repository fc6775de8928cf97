//! The `/metrics` endpoint, which reports statistics as Prometheus gauges.

use std::collections::BTreeMap;
use std::fmt::Display;

use alkstore::Stats;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};

use super::overview::{self, Overview};
use super::page::RequestContext;

pub(super) const PATH: &str = "/metrics";

/// The name of a gauge without its prefix, and its help text.
type Gauge = (&'static str, &'static str);

const FINDINGS: Gauge = (
    "findings",
    "Findings of the last check by doctor, without hints.",
);
const TRUNCATED: Gauge = (
    "list_truncated",
    "1 if the other gauges omit some names of this kind.",
);
const JOBS: Gauge = ("queue_jobs", "Jobs by state, counted up to a limit.");
const CAPPED: Gauge = (
    "queue_jobs_capped",
    "1 if the queue has more jobs than were counted.",
);
const OLDEST: Gauge = (
    "queue_oldest_ready_seconds",
    "How long the oldest ready job has waited.",
);
const SUSPENDED: Gauge = (
    "queue_suspended_workflows",
    "Suspended workflows, counted up to a limit. They are also in alkstore_queue_jobs.",
);
const PAUSED: Gauge = ("queue_paused", "1 if the queue is paused.");
const ATTEMPTS: Gauge = (
    "queue_recent_attempts",
    "Attempts recorded in the last full minute.",
);
const IDLE: Gauge = (
    "queue_idle_seconds",
    "Time since a worker last recorded attempts.",
);
const HEAD: Gauge = ("stream_head", "Offset of the last event.");
const LAG: Gauge = ("consumer_lag", "Events after the saved offset.");
const NEXT: Gauge = (
    "schedule_next_timestamp_seconds",
    "Next scheduled time, unless paused.",
);
const FACT: Gauge = (
    "database_fact",
    "A statistic reported by the database engine.",
);

pub(super) async fn show(RequestContext { dashboard, .. }: RequestContext) -> Response {
    let read = async { tokio::try_join!(dashboard.store.stats(), dashboard.store.activity()) };
    let (report, read) = tokio::join!(dashboard.report(), read);
    let (stats, activity) = match read {
        Ok(read) => read,
        Err(error) => {
            return (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}")).into_response();
        }
    };
    let mut samples = Samples::default();
    if let Some(Ok(findings)) = report.as_ref().map(|report| &report.findings) {
        samples.add(
            FINDINGS,
            &[],
            alkstore_diagnosis::doctor::count_problems(findings),
        );
    }
    let (queues, is_cut) = overview::join(&stats, &activity);
    samples.add(TRUNCATED, &[("list", "queues")], u8::from(is_cut));
    for (name, queue) in queues {
        samples.add_queue(&name, &queue);
    }
    samples.add_others(&stats);
    let kind = [(
        header::CONTENT_TYPE,
        "text/plain; version=0.0.4; charset=utf-8",
    )];
    (kind, String::from_iter(samples.0.into_values().flatten())).into_response()
}

/// Output lines grouped by gauge, because Prometheus requires a metric's samples to be contiguous.
#[derive(Default)]
struct Samples(BTreeMap<&'static str, Vec<String>>);

impl Samples {
    fn add_queue(&mut self, name: &str, queue: &Overview<'_>) {
        let label = ("queue", name);
        let counts = [
            ("ready", queue.count(|jobs| jobs.ready)),
            ("delayed", queue.count(|jobs| jobs.delayed)),
            ("waiting", queue.count(|jobs| jobs.waiting)),
            ("processing", queue.count(|jobs| jobs.processing)),
            ("lapsed", queue.count(|jobs| jobs.lapsed)),
            ("dead", queue.count(|jobs| jobs.dead)),
            ("done", queue.count(|jobs| jobs.done)),
        ];
        for (state, count) in counts {
            self.add(JOBS, &[label, ("state", state)], count.at_least);
        }
        let suspended = queue.count(|jobs| jobs.suspended);
        self.add(SUSPENDED, &[label], suspended.at_least);
        let is_capped = suspended.is_more || counts.iter().any(|(_, count)| count.is_more);
        self.add(CAPPED, &[label], u8::from(is_capped));
        self.add(OLDEST, &[label], queue.oldest_ready_s().unwrap_or(0));
        self.add(PAUSED, &[label], u8::from(queue.is_paused()));
        let minute = queue
            .activity
            .and_then(|activity| activity.minutes.iter().nth_back(1));
        let minute = minute.copied().unwrap_or_default();
        for (outcome, count) in [
            ("done", minute.done),
            ("retried", minute.retried),
            ("dead", minute.dead),
        ] {
            self.add(ATTEMPTS, &[label, ("outcome", outcome)], count);
        }
        if let Some(idle_s) = queue.idle_s() {
            self.add(IDLE, &[label], idle_s);
        }
    }

    fn add_others(&mut self, stats: &Stats) {
        for list in ["streams", "consumers", "schedules"] {
            self.add(
                TRUNCATED,
                &[("list", list)],
                u8::from(stats.truncated.contains(&list)),
            );
        }
        for stream in &stats.streams {
            let label = ("stream", &*stream.name);
            self.add(HEAD, &[label], stream.head);
            for consumer in &stream.consumers {
                self.add(LAG, &[label, ("consumer", &consumer.name)], consumer.lag);
            }
        }
        for schedule in stats.schedules.iter().filter(|one| !one.is_paused) {
            self.add(NEXT, &[("schedule", &schedule.name)], schedule.next_at);
        }
        for (name, value) in &stats.facts {
            self.add(FACT, &[("name", name)], value);
        }
    }

    fn add(&mut self, (name, help): Gauge, labels: &[(&str, &str)], value: impl Display) {
        let escaped = |text: &str| {
            text.replace('\\', r"\\")
                .replace('"', "\\\"")
                .replace('\n', r"\n")
        };
        let labels = Vec::from_iter(
            labels
                .iter()
                .map(|(label, text)| format!("{label}=\"{}\"", escaped(text))),
        );
        let labels = if labels.is_empty() {
            String::new()
        } else {
            format!("{{{}}}", labels.join(","))
        };
        let head = || {
            vec![format!(
                "# HELP alkstore_{name} {help}\n# TYPE alkstore_{name} gauge\n"
            )]
        };
        self.0
            .entry(name)
            .or_insert_with(head)
            .push(format!("alkstore_{name}{labels} {value}\n"));
    }
}
