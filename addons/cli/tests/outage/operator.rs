//! An operator who only does what `doctor` and `why` print, and the check that this helps.
//!
//! Advice starts with "fix the cause", so the operator leaves a job alone while its provider is down
//! or its release is bad. A visit starts with `doctor` or with `why`, and goes on with `why`.

use std::collections::{BTreeMap, HashSet};

use serde_json::Value;

use crate::Result;
use crate::advice::{self, names, text};
use crate::delays::failing_child;
use crate::simulation::{Simulation, Unfinished};

/// One repair can make way for another, as with dead jobs that share a unique key.
const MAX_ROUNDS: usize = 6;

/// A command that was run for a job.
struct Repair<'j> {
    target: &'j Unfinished,
    command: String,
    output: Value,
}

impl Repair<'_> {
    /// Returns whether the command said that it left the job alone, and why.
    fn was_skipped(&self) -> bool {
        let by_reason = self.output["skipped_ids"].as_object().into_iter().flatten();
        let mut ids = by_reason.filter_map(|(_, ids)| ids.as_array()).flatten();
        ids.any(|id| *id == self.target.job.id)
    }
}

impl Simulation<'_> {
    pub(crate) async fn operate(&mut self, mut jobs: Vec<Unfinished>) -> Result {
        let mut given_up = HashSet::new();
        let starts_with_doctor = self.rng.u8(..3) > 0;
        for round in 0..MAX_ROUNDS {
            let mut repairs = Vec::new();
            if round == 0 && starts_with_doctor && !jobs.is_empty() {
                repairs = self.follow_doctor(&jobs).await?;
            }
            if repairs.is_empty() {
                repairs = self.follow_why(&jobs, &given_up).await?;
            }
            if repairs.is_empty() {
                break;
            }
            self.drain().await?;
            let after = self.unfinished().await?;
            for repair in repairs {
                if !repair.was_skipped() && !self.has_helped(repair.target, &after) {
                    let Repair {
                        target,
                        command,
                        output,
                    } = repair;
                    let error = target.error.as_deref().unwrap_or_default();
                    let detail =
                        format!("stuck with '{error}' after `{command}`, which printed {output}");
                    self.violation("useless advice", target, &detail);
                    given_up.insert(target.label());
                }
            }
            jobs = after;
        }
        for one in &jobs {
            // Nobody is waiting for a workflow that was rolled back.
            if self.is_repairable(one) && !one.is_rolled_back() && !given_up.contains(&one.label())
            {
                let answer = self.why(&one.job).await?;
                let holds_key = |other: &Unfinished| {
                    !other.is_dead()
                        && other.job.unique_key.is_some()
                        && names(&answer, other.job.id)
                };
                // A requeue has to wait for that job, and a later visit does it.
                if !(one.is_dead() && jobs.iter().any(holds_key)) {
                    self.violation("no advice", one, &format!("`why` says: {answer}"));
                }
            }
        }
        Ok(())
    }

    fn is_repairable(&self, one: &Unfinished) -> bool {
        let is_fixed = |error| self.api.world().is_fixed(&one.job.queue, error);
        one.error.as_deref().is_some_and(is_fixed)
    }

    /// A repair has helped if the job is gone, is healthy, was rolled back or has met another outage.
    fn has_helped(&self, before: &Unfinished, jobs: &[Unfinished]) -> bool {
        let original_id = |one: &Unfinished| one.job.run_id.unwrap_or(one.job.id);
        let Some(after) = jobs
            .iter()
            .find(|one| original_id(one) == original_id(before))
        else {
            return true;
        };
        if after.is_rolled_back() {
            return !before.is_rolled_back();
        }
        after.error != before.error && !self.is_repairable(after)
    }

    async fn execute(&self, command: &str) -> Value {
        let output = self.cli(command).await;
        output.unwrap_or_else(|error| String::from(error).into())
    }

    async fn follow_doctor<'j>(&mut self, jobs: &'j [Unfinished]) -> Result<Vec<Repair<'j>>> {
        let findings: Vec<Value> = serde_json::from_value(self.cli("alkstore doctor").await?)?;
        self.check_findings(&findings, jobs);
        let mut outputs = BTreeMap::<String, Value>::new();
        let mut repairs = Vec::new();
        for finding in &findings {
            let Some(template) = advice::from_doctor(finding, &mut self.rng) else {
                continue;
            };
            for target in jobs
                .iter()
                .filter(|one| names(finding, one.job.id) && self.is_repairable(one))
            {
                let command = advice::fill_in(template, target);
                let output = match outputs.get(&command) {
                    Some(output) => output.clone(),
                    None => self.execute(&command).await,
                };
                outputs.insert(command.clone(), output.clone());
                repairs.push(Repair {
                    target,
                    command,
                    output,
                });
            }
        }
        Ok(repairs)
    }

    async fn follow_why<'j>(
        &mut self,
        jobs: &'j [Unfinished],
        given_up: &HashSet<String>,
    ) -> Result<Vec<Repair<'j>>> {
        let mut repairs = Vec::new();
        for one in jobs {
            // A customer asks about a refund, which waits for a child whose provider is still down.
            let child = failing_child(one, jobs)
                .filter(|child| !self.is_repairable(child) && self.rng.bool());
            let target = child.unwrap_or(one);
            let needs_help = child.is_some() || self.is_repairable(one);
            if !needs_help || given_up.contains(&target.label()) {
                continue;
            }
            let answer = self.why(&one.job).await?;
            if let Some(command) = advice::from_why(&answer) {
                let output = self.execute(&command).await;
                repairs.push(Repair {
                    target,
                    command,
                    output,
                });
            } else if child.is_some() {
                let detail = format!("`why` shows no way out: {}", text(&answer["advice"]));
                self.violation("no advice", one, &detail);
            }
        }
        Ok(repairs)
    }
}
