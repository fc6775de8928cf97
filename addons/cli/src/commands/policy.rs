//! The `policy` command.

use std::time::Duration;

use alkstore::{BoxedStore, Policy};
use alkstore_diagnosis::{label, policy};
use clap::{Args, ValueEnum};

use super::SUCCESS;
use super::arguments::parse_duration;
use super::terminal::Output;
use crate::{BoxError, Result};

/// Changes to a policy.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Rules {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// Maximum number of jobs claimed at once, across all processes
    #[arg(long, value_name = "N")]
    limit: Option<i64>,
    /// Maximum number of jobs claimed per period, such as `5/s` or `100/15m`
    #[arg(long, value_name = "N/PERIOD", value_parser = parse_rate)]
    rate: Option<(i64, Duration)>,
    /// Number of jobs that the rate limit lets through at once after an idle period
    #[arg(long, value_name = "N")]
    burst: Option<i64>,
    /// Maximum number of jobs admitted at once per group; 1 runs each group's jobs in order
    #[arg(long, value_name = "N")]
    group_limit: Option<i64>,
    /// Rate limit for each group, such as `10/m`
    #[arg(long, value_name = "N/PERIOD", value_parser = parse_rate)]
    group_rate: Option<(i64, Duration)>,
    /// Block a group until its dead jobs are requeued or purged
    #[arg(long)]
    hold_on_dead: bool,
    /// Let a group's next job start while a workflow sleeps or waits
    #[arg(long)]
    free_group_on_wait: bool,
    /// Let a group's next job start while a job backs off or is snoozed, which gives up the group's order
    #[arg(long)]
    free_group_on_retry: bool,
    /// Raise a workflow's priority to at least this value when it suspends
    #[arg(long, value_name = "N")]
    resume_priority: Option<i64>,
    /// Keep completed jobs and their outputs for this long, such as `90s` or `1d`
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    keep_done: Option<Duration>,
    /// Remove these settings, and any that depend on them, before applying the other flags
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    remove: Vec<Rule>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Rule {
    Limit,
    Rate,
    Burst,
    GroupLimit,
    GroupRate,
    HoldOnDead,
    FreeGroupOnWait,
    FreeGroupOnRetry,
    ResumePriority,
    KeepDone,
    All,
}

pub(crate) async fn policy(store: &BoxedStore, rules: &Rules, output: &Output) -> Result<u8> {
    let queue = label::queue(store, &rules.queue)?;
    let stored = queue.policy().await?;
    let mut policy = rules.apply(stored);
    if policy != stored {
        queue.set_policy(policy).await.map_err(name_flags)?;
        // Read back what was stored, because a by-key consumer's queue keeps its ordering settings.
        policy = queue.policy().await?;
    }
    output.print(&policy, || {
        if policy.is_empty() {
            "no policy".to_owned()
        } else {
            policy::show(&policy)
        }
    })?;
    Ok(SUCCESS)
}

/// Replaces the names of `Policy`'s methods in an error with their flags.
fn name_flags(error: alkstore::Error) -> BoxError {
    let alkstore::Error::InvalidArgument { .. } = error else {
        return error.into();
    };
    let mut message = error.to_string();
    for rule in Rule::value_variants()
        .iter()
        .filter_map(Rule::to_possible_value)
    {
        let flag = rule.get_name();
        let method = flag.replace('-', "_");
        message = message.replace(&format!("`{method}`"), &format!("`--{flag}`"));
    }
    message.into()
}

impl Rules {
    fn apply(&self, mut policy: Policy) -> Policy {
        for rule in &self.remove {
            match rule {
                Rule::Limit => policy.limit = None,
                Rule::Rate => (policy.rate, policy.burst) = (None, None),
                Rule::Burst => policy.burst = None,
                Rule::GroupLimit => {
                    policy.group_limit = None;
                    policy.hold_on_dead = false;
                    policy.free_group_on_wait = false;
                    policy.free_group_on_retry = false;
                }
                Rule::GroupRate => policy.group_rate = None,
                Rule::HoldOnDead => policy.hold_on_dead = false,
                Rule::FreeGroupOnWait => policy.free_group_on_wait = false,
                Rule::FreeGroupOnRetry => policy.free_group_on_retry = false,
                Rule::ResumePriority => policy.resume_priority = None,
                Rule::KeepDone => policy.keep_done_s = None,
                Rule::All => policy = Policy::default(),
            }
        }
        policy.limit = self.limit.or(policy.limit);
        policy.burst = self.burst.or(policy.burst);
        policy.group_limit = self.group_limit.or(policy.group_limit);
        policy.hold_on_dead |= self.hold_on_dead;
        policy.free_group_on_wait |= self.free_group_on_wait;
        policy.free_group_on_retry |= self.free_group_on_retry;
        policy.resume_priority = self.resume_priority.or(policy.resume_priority);
        if let Some((claims, period)) = self.rate {
            policy = policy.rate(claims, period);
        }
        if let Some((claims, period)) = self.group_rate {
            policy = policy.group_rate(claims, period);
        }
        self.keep_done.map_or(policy, |time| policy.keep_done(time))
    }
}

fn parse_rate(text: &str) -> Result<(i64, Duration), &'static str> {
    const EXPECTED: &str = "expected a whole number and a period, such as 5/s or 100/15m";
    let (claims, period) = text.split_once('/').ok_or(EXPECTED)?;
    let one = if period.starts_with(char::is_alphabetic) {
        "1"
    } else {
        ""
    };
    Ok((
        claims.parse().map_err(|_| EXPECTED)?,
        parse_duration(&format!("{one}{period}"))?,
    ))
}
