//! Ranking a queue's groups, which usually stand for tenants, by their errors and their backlog.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use alkstore::{BoxedStore, Count};
use serde::Serialize;

use crate::Result;
use crate::output::truncate;
use crate::scan::{Sample, Status};

/// How many groups to list for their errors, and how many more for their backlog.
const MAX_RANKED: usize = 5;

/// A group's jobs in a sample. Not redacted.
#[derive(Default, Serialize)]
pub struct Tenant {
    pub group: String,
    /// The jobs that are due, but not running.
    pub backlog: u64,
    pub live: u64,
    pub retrying: u64,
    pub dead: u64,
    /// The error of a retrying job, or else of a dead one.
    pub error: Option<String>,
}

#[derive(Serialize)]
pub struct Ranking {
    pub groups: Vec<Tenant>,
    /// How many groups the sample has.
    pub total: usize,
    /// How many jobs were examined. Has `is_more` if the queue has others.
    pub examined: Count,
}

impl Ranking {
    pub async fn read(store: &BoxedStore, label: &str, now: i64) -> Result<Self> {
        Ok(Self::of(
            &Sample::of_queue(store, label, Sample::JOBS, now).await?,
        ))
    }

    pub fn of(sample: &Sample) -> Self {
        let mut tenants = BTreeMap::<&str, Tenant>::new();
        for listed in &sample.jobs {
            let Some(group) = &listed.job.group else {
                continue;
            };
            let tenant = tenants.entry(group).or_default();
            tenant.backlog += u64::from(matches!(listed.status, Status::Ready | Status::Waiting));
            tenant.live += u64::from(listed.status.is_live());
            tenant.retrying += u64::from(listed.status == Status::Retrying);
            tenant.dead += u64::from(listed.status == Status::Dead);
            let is_first_retry = listed.status == Status::Retrying && tenant.retrying == 1;
            if is_first_retry || tenant.error.is_none() {
                tenant.error = listed.error().map(|error| truncate(&error, 200));
            }
        }
        let total = tenants.len();
        let mut groups = Vec::from_iter(tenants);
        groups.sort_by_key(|(_, one)| Reverse((one.retrying, one.dead)));
        let failing = groups
            .iter()
            .take(MAX_RANKED)
            .filter(|(_, one)| one.error.is_some());
        let failing = failing.count();
        groups[failing..].sort_by_key(|(_, one)| Reverse((one.backlog, one.live)));
        groups.truncate(failing + MAX_RANKED);
        let named = |(group, tenant): (&str, Tenant)| Tenant {
            group: group.to_owned(),
            ..tenant
        };
        Self {
            groups: groups.into_iter().map(named).collect(),
            total,
            examined: Count {
                at_least: sample.jobs.len() as u64,
                is_more: !sample.is_complete(),
            },
        }
    }

    /// Says what the ranking is based on.
    pub fn basis(&self) -> String {
        let (shown, total, examined) = (self.groups.len(), self.total, self.examined.at_least);
        if self.examined.is_more {
            format!(
                "{shown} of the {total} groups in a sample of {examined} jobs. The queue has more jobs, and may have other groups."
            )
        } else {
            format!("Showing {shown} of the {total} groups that have live or dead jobs.")
        }
    }
}
