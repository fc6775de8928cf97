//! Checks that work starts promptly, unless the tools give a true and acceptable reason.

use std::collections::HashSet;
use std::time::Duration;

use alkstore::MINUTE;
use serde_json::Value;

use crate::Result;
use crate::advice::{names, text};
use crate::simulation::{Simulation, Unfinished};
use crate::world::outage_in;

/// Healthy work and rollbacks must start within this time.
const DEADLINE: Duration = MINUTE;
/// `doctor` must report a compensation that has waited this many seconds for a child.
const REPORT_AFTER_S: i64 = 600;

/// The situations that `why` has already been asked about. Asking at every tick would be slow.
pub(crate) type Explained = HashSet<String>;

impl Simulation<'_> {
    /// Checks the jobs that idle workers have left, and returns them.
    pub(crate) async fn check_delays(
        &mut self,
        explained: &mut Explained,
    ) -> Result<Vec<Unfinished>> {
        let jobs = self.unfinished().await?;
        let mut suspects = Vec::new();
        for one in jobs.iter().filter(|one| !one.is_dead()) {
            let facts = (self.is_due(one), self.is_paid(one), one.has_request);
            let situation = format!("{} {:?} {facts:?}", one.job.id, one.error);
            // What holds up a due job can change without any change to that job.
            let others = Vec::from_iter(
                jobs.iter()
                    .filter(|_| self.is_due(one))
                    .map(|other| other.job.id),
            );
            if explained.insert(format!("{situation} {others:?}"))
                && self.judge(one, &jobs).await?.is_some()
            {
                suspects.push(one.job.id);
            }
        }
        if suspects.is_empty() {
            return Ok(jobs);
        }
        self.advance(DEADLINE);
        self.drain().await?;
        let jobs = self.unfinished().await?;
        for one in jobs
            .iter()
            .filter(|one| !one.is_dead() && suspects.contains(&one.job.id))
        {
            if let Some((kind, answer)) = self.judge(one, &jobs).await? {
                self.violation(kind, one, &format!("`why` says: {answer}"));
            }
        }
        Ok(jobs)
    }

    fn is_due(&self, one: &Unfinished) -> bool {
        one.job.run_at <= self.now()
    }

    fn is_paid(&self, one: &Unfinished) -> bool {
        let world = self.api.world();
        world
            .orders
            .get(&one.name)
            .is_some_and(|order| !order.payments.is_empty())
    }

    /// Returns the kind of violation and `why`'s explanation, unless that excuses the live job.
    async fn judge(
        &self,
        one: &Unfinished,
        jobs: &[Unfinished],
    ) -> Result<Option<(&'static str, String)>> {
        let answer = self.why(&one.job).await?;
        let (reason, explanation) = (text(&answer["reason"]), text(&answer["explanation"]));
        let mentions_error = |other: &Unfinished| {
            let outage = other.error.as_deref().and_then(outage_in);
            outage.is_none_or(|outage| explanation.contains(&outage))
        };
        let is_true = match reason {
            "backoff" | "failed_step" => one.error.is_some() && mentions_error(one),
            // These jobs get their own check.
            "children" | "compensation" => jobs
                .iter()
                .any(|other| !other.is_dead() && names(&answer, other.job.id)),
            "signal" => one.error.is_none() && !self.is_paid(one),
            "sleep" | "delayed" => one.error.is_none(),
            _ => false,
        };
        let child = failing_child(one, jobs).filter(|child| names(&answer, child.job.id));
        let kind = if one.must_roll_back() {
            "late rollback"
        } else if self.is_due(one) && reason != "compensation" {
            // Workers are idle, and neither waits nor backoffs may fill a group.
            "late start"
        } else if !is_true {
            "wrong answer"
        } else if child.is_some_and(|child| !mentions_error(child)) {
            "unexplained compensation"
        } else {
            return Ok(None);
        };
        Ok(Some((kind, explanation.to_owned())))
    }

    /// Checks that `doctor` reports the refunds that only an operator can speed up.
    pub(crate) fn check_findings(&self, findings: &[Value], jobs: &[Unfinished]) {
        let is_reported = |words| {
            findings
                .iter()
                .any(|one| text(&one["finding"]).contains(words))
        };
        for one in jobs {
            if one.is_dead() && one.must_roll_back() && !is_reported("cancellation request") {
                self.violation(
                    "unreported",
                    one,
                    "dead with a pending cancellation request",
                );
            }
            if let Some(child) = failing_child(one, jobs)
                && self.now() - one.job.created_at >= REPORT_AFTER_S
                && !is_reported("child")
            {
                self.violation("unreported", child, "a child that holds up a refund");
            }
        }
    }
}

/// For a compensation, returns the child that it undoes, if that is still retrying and owes nothing.
pub(crate) fn failing_child<'j>(
    compensation: &Unfinished,
    jobs: &'j [Unfinished],
) -> Option<&'j Unfinished> {
    jobs.iter().find(|child| {
        compensation.name == format!("/{}/{}", child.job.queue, child.name)
            && !child.is_dead()
            && child.error.is_some()
            && child.job.saga_state().is_none()
    })
}
