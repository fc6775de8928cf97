//! The report: counts of all results, and a check that they add up.

use std::fmt;

use alkstore::{BoxedStore, JobState};

use crate::ingest::Work;
use crate::run::{Counters, EVENTS, JOBS};
use crate::{BoxError, business};

/// This process's counters, plus database totals that include other and earlier processes.
#[derive(Default)]
pub(crate) struct Report {
    counters: Counters,
    deliveries: u64,
    done: u64,
    dead: u64,
    events: u64,
    sent: u64,
    guarded: u64,
    fired: u64,
    /// Number of deliveries whose job, event or message is missing.
    missing: u64,
    /// Number of jobs, events, messages and effects without a delivery.
    unexpected: u64,
}

impl Report {
    /// Reads the counts from the database.
    pub(crate) async fn read(store: &BoxedStore, counters: &Counters) -> Result<Self, BoxError> {
        let mut report = Self {
            counters: counters.clone(),
            ..Self::default()
        };
        for (count, name) in business::counts(store).await? {
            let field = match name.as_str() {
                "deliveries" => &mut report.deliveries,
                "seen" => &mut report.events,
                "sent" => &mut report.sent,
                "fired" => &mut report.fired,
                "guarded" => &mut report.guarded,
                "missing" => &mut report.missing,
                _ => &mut report.unexpected,
            };
            *field = u64::try_from(count)?;
        }
        report.count_jobs(store).await?;
        report.count_unexpected_events(store).await?;
        Ok(report)
    }

    /// Counts jobs by outcome. Each should be either deleted with a row in `handled`, or dead
    /// without one.
    async fn count_jobs(&mut self, store: &BoxedStore) -> Result<(), BoxError> {
        let queue = store.queue_of(JOBS);
        for (job, is_handled) in business::jobs(store).await? {
            let state = queue.get_job(job).await?.map(|job| job.state);
            match (state, is_handled) {
                (None, true) => self.done += 1,
                (Some(JobState::Dead), false) => self.dead += 1,
                (Some(_), true) => self.unexpected += 1,
                (Some(_) | None, false) => self.missing += 1,
            }
        }
        Ok(())
    }

    /// Checks for one event per delivery. An extra event would mean that it survived a rollback.
    async fn count_unexpected_events(&mut self, store: &BoxedStore) -> Result<(), BoxError> {
        let mut events = 0;
        for event in store.stream_of(EVENTS).read_since(0, i64::MAX).await? {
            event.payload_as::<Work>()?;
            events += 1;
        }
        self.unexpected += u64::abs_diff(events, self.deliveries);
        Ok(())
    }

    /// Returns the number of jobs, events and messages.
    pub(crate) fn total_work(&self) -> u64 {
        self.deliveries * 3
    }

    /// Returns the number of processed jobs, events and messages.
    pub(crate) fn completed_work(&self) -> u64 {
        self.done + self.dead + self.events + self.sent
    }

    /// Returns `true` if everything is processed, and nothing is missing or unexpected.
    pub(crate) fn is_complete(&self) -> bool {
        self.missing == 0
            && self.unexpected == 0
            && self.done + self.dead == self.deliveries
            && self.events == self.deliveries
            && self.sent == self.deliveries
            && self.guarded > 0
            && self.fired > 0
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counters = &self.counters;
        let this_run = [
            ("deliveries ingested", counters.total_ingested()),
            (
                "repeated deliveries rolled back",
                counters.total_rolled_back(),
            ),
            ("malformed lines skipped", counters.total_malformed()),
            ("attempts retried", counters.total_retried()),
            ("abandoned jobs reclaimed", counters.total_reclaimed()),
            ("lock refused", counters.total_lock_refused()),
        ];
        let all_runs = [
            ("deliveries", self.deliveries),
            ("jobs done", self.done),
            ("jobs dead", self.dead),
            ("events processed", self.events),
            ("messages sent", self.sent),
            ("scheduled jobs done", self.fired),
            ("writes under the lock", self.guarded),
            ("missing", self.missing),
            ("unexpected", self.unexpected),
        ];
        for (title, rows) in [
            ("this run", &this_run[..]),
            ("in the database", &all_runs[..]),
        ] {
            writeln!(f, "{title}")?;
            for (name, count) in rows {
                writeln!(f, "  {name:<34}{count:>8}")?;
            }
        }
        write!(
            f,
            "{}",
            if self.is_complete() {
                "complete"
            } else {
                "NOT COMPLETE"
            }
        )
    }
}
