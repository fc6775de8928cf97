//! Commands, as `Queues::apply_statement` specifies them.

use std::collections::BTreeMap;

use alkstore::{Error, JobState, Result, Step, StepKind};
use serde::Deserialize;
use serde_json::Value;

use super::ReferenceConn;
use crate::reference::Fault;
use crate::reference::database::Work;
use crate::sql::{SqlCall, SqlValue};

/// The producers' argument names, which a [`SqlCall`] needs as static strings.
const NAMES: &str = "queue stream payload headers key delay_s run_at priority expires_s group_key \
    visibility_timeout_s max_attempts backoff_base_s backoff_max_s dead_letter_retention_s \
    unique_key on_conflict unique_for_s";

type Arguments = BTreeMap<String, Value>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Command {
    version: i64,
    jobs: Option<Vec<Arguments>>,
    events: Option<Vec<Arguments>>,
    step: Option<Checkpoint>,
}

#[derive(Deserialize)]
struct Checkpoint {
    queue: String,
    job: i64,
    claims: i64,
    worker: String,
    number: i64,
    name: String,
    value: String,
}

impl ReferenceConn {
    /// Applies a command. As on Postgres, any error fails the whole transaction.
    pub(in crate::reference) async fn apply_command(&mut self, command: &str) -> Result<()> {
        let applied = self.try_apply(command).await;
        if applied.is_err() && self.database.fault != Some(Fault::FailedCommandCommits) {
            self.has_failed = true;
        }
        applied
    }

    async fn try_apply(&mut self, command: &str) -> Result<()> {
        let command: Command =
            serde_json::from_str(command).map_err(|_| refused("it is malformed"))?;
        if command.version != 1 {
            return Err(refused("its version is unknown"));
        }
        let (function, calls) = match (command.jobs, command.events, command.step) {
            (Some(jobs), None, None) => ("enqueue", jobs),
            (None, Some(events), None) => ("append", events),
            (None, None, Some(step)) => return self.run(|work| work.store_checkpoint(step)),
            _ => return Err(refused("it needs exactly one of jobs, events and step")),
        };
        for arguments in calls {
            let call = sql_call(function, arguments);
            self.call_sql(&call.ok_or_else(|| refused("an argument is invalid"))?)
                .await?;
        }
        Ok(())
    }
}

fn sql_call(function: &'static str, given: Arguments) -> Option<SqlCall> {
    let mut arguments = BTreeMap::new();
    for (name, value) in given {
        let value = match value {
            Value::Null => continue,
            Value::String(text) => SqlValue::Text(text),
            number => SqlValue::Integer(number.as_i64()?),
        };
        arguments.insert(NAMES.split(' ').find(|known| *known == name)?, value);
    }
    arguments.contains_key("payload").then_some(SqlCall {
        function,
        arguments,
    })
}

impl Work<'_> {
    fn store_checkpoint(&mut self, checkpoint: Checkpoint) -> Result<()> {
        let rules = self.rules;
        let job = self.state.jobs.get_mut(&checkpoint.job).filter(|job| {
            job.queue == checkpoint.queue
                && job.state == JobState::Processing
                && job.worker_id.as_ref() == Some(&checkpoint.worker)
                && (job.claims == checkpoint.claims || rules.breaks(Fault::CheckpointIgnoresClaim))
        });
        let job = job.ok_or_else(|| refused("the claim was lost"))?;
        let key = (job.run_id.unwrap_or(job.id), checkpoint.number);
        let stored = self.state.steps.get(&key);
        if stored.is_some_and(|step| step.ended_at.is_some())
            && !rules.breaks(Fault::CheckpointRepeats)
        {
            return Err(refused("the step is already stored"));
        }
        if job.claim_expires_at <= Some(rules.after(job.visibility_timeout_s / 2)) {
            job.claim_expires_at = Some(rules.after(job.visibility_timeout_s));
        }
        job.attempts = 1;
        job.last_error = None;
        let mut step = Step::default();
        (step.run_id, step.number) = key;
        step.name = checkpoint.name;
        step.kind = StepKind::Step;
        step.value = Some(checkpoint.value.into_bytes());
        step.ended_at = Some(rules.now);
        self.state.steps.insert(key, step);
        Ok(())
    }
}

fn refused(reason: &'static str) -> Error {
    Error::database("applying a command failed", reason)
}
