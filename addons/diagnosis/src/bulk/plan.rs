//! The exact jobs that a preview would change.
//!
//! The preview's filters can match different jobs by the time the user confirms. For example, a transaction that began
//! before the preview can commit after it, or a unique key can become free.

use std::collections::HashSet;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::BoxError;

/// Bounds the memory that a short text can ask for.
const MAX_JOBS: usize = 2_000_000;
/// Proxies commonly allow a request of 1 MB.
const MAX_TEXT_BYTES: usize = 800_000;
const TOO_LARGE: &str =
    "Too many jobs match to change them at once. Narrow the filter, or use the CLI.";

/// Job ids, in the order in which a dry run has taken them.
///
/// Their text is safe in a URL. It has the difference between each id and the one before, with `*` and a count
/// if that repeats.
#[derive(Default, Clone, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Plan {
    ids: Vec<i64>,
    members: HashSet<i64>,
}

impl Plan {
    pub fn ids(&self) -> &[i64] {
        &self.ids
    }

    /// Fails if a form couldn't carry the plan.
    pub fn check_size(&self) -> Result<(), BoxError> {
        let fits = self.ids.len() <= MAX_JOBS && self.text().len() <= MAX_TEXT_BYTES;
        fits.then_some(()).ok_or_else(|| TOO_LARGE.into())
    }

    pub fn text(&self) -> String {
        let earlier = std::iter::once(&0).chain(&self.ids);
        let steps = Vec::from_iter(
            self.ids
                .iter()
                .zip(earlier)
                .map(|(id, earlier)| id.wrapping_sub(*earlier)),
        );
        let runs = steps.chunk_by(i64::eq).map(|run| match run.len() {
            1 => run[0].to_string(),
            count => format!("{}*{count}", run[0]),
        });
        Vec::from_iter(runs).join(".")
    }

    pub(super) fn push(&mut self, id: i64) {
        self.ids.push(id);
        self.members.insert(id);
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.members.contains(&id)
    }

    /// Returns whether the preview had reached its limit before this dead job. Dead jobs are read in order of id.
    pub(super) fn ends_before(&self, id: i64, limit: u64) -> bool {
        self.ids.len() as u64 >= limit && self.ids.last() < Some(&id)
    }
}

impl FromStr for Plan {
    type Err = BoxError;

    fn from_str(text: &str) -> Result<Self, BoxError> {
        let (mut plan, mut id) = (Self::default(), 0_i64);
        for run in text.split_terminator('.') {
            let (step, count) = run.split_once('*').unwrap_or((run, "1"));
            let (step, count): (i64, usize) = (step.parse()?, count.parse()?);
            if count > MAX_JOBS - plan.ids.len() {
                return Err(TOO_LARGE.into());
            }
            for _ in 0..count {
                id = id.wrapping_add(step);
                plan.push(id);
            }
        }
        Ok(plan)
    }
}

impl TryFrom<String> for Plan {
    type Error = BoxError;

    fn try_from(text: String) -> Result<Self, BoxError> {
        text.parse()
    }
}

impl From<Plan> for String {
    fn from(plan: Plan) -> Self {
        plan.text()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_survives_its_text() {
        let mut plan = Plan::default();
        for id in [7, 8, 9, 10, 3, i64::MAX, 1] {
            plan.push(id);
        }
        assert!(plan.text().starts_with("7.1*3.-7."));
        assert_eq!(plan.text().parse::<Plan>().unwrap().ids(), plan.ids());
        assert!("1*2000001".parse::<Plan>().is_err());
    }
}
