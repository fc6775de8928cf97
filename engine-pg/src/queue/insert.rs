//! Enqueues.

mod statements;

use alkstore::Result;
use alkstore::engine::{NewJob, Results, RunAt, Topic};

use crate::Postgres;
use crate::notify::OperationWakes;
use crate::sql::get;
use crate::statement::{Arguments, Scope};

pub(super) use statements::{ENQUEUEING, Extra, IDS_PER_DRAW, Inserts, insert_grouped};

/// Limit for durations whose sums cannot overflow: 34 thousand years.
const MAX_PLAIN_S: i64 = 1 << 40;

impl Postgres {
    pub(crate) async fn insert(
        &self,
        scope: Scope<'_>,
        jobs: &[NewJob<'_>],
    ) -> Result<Results<i64>> {
        let Some(first) = jobs.first() else {
            return Ok(Results::new());
        };
        if jobs.iter().any(|job| job.group_and_headers().0.is_some()) {
            return Box::pin(self.insert_grouped(scope, jobs)).await;
        }
        let (inner, statements) = (self.inner(), &self.inner().statements.queue);
        let offset = inner.clock_offset();
        let uniform = is_plain(first, offset) && jobs.iter().all(|job| is_alike(job, first));
        let has_extra = match uniform {
            true => has_extra(first),
            false => jobs.iter().any(has_extra),
        };
        let topics = if uniform { &jobs[..1] } else { jobs };
        let topics = topics.iter().map(|job| Topic::queue(job.queue));
        let wakes = OperationWakes::new(inner, &scope, topics);
        let arguments = |wakes: &[String]| {
            let arguments = Arguments::default().add(offset);
            let arguments = if uniform {
                let wake = wakes.first().map_or("", String::as_str);
                add_uniform(arguments, first, jobs).add(wake)
            } else {
                add_columns(arguments, jobs).add(wakes)
            };
            match (has_extra, uniform) {
                (false, _) => arguments,
                (true, true) => arguments
                    .add(first.settings.backoff_max_s)
                    .add(first.headers),
                (true, false) => arguments
                    .add_column(jobs, |job| job.settings.backoff_max_s)
                    .add_column(jobs, |job| job.headers),
            }
        };
        let inserts = match has_extra {
            false => &statements.plain_inserts,
            true => &statements.full_inserts,
        };
        let statement = match jobs {
            [_] if uniform => &inserts.one,
            _ if uniform => &inserts.uniform,
            _ => &inserts.any,
        };
        let rows = wakes.run(scope, &[statement], arguments).await?;
        let ids = rows.iter().map(|row| get(row, "id"));
        if !uniform {
            return ids.collect();
        }
        let heads = ids.collect::<Result<Results<i64>>>()?;
        let blocks = std::iter::zip(heads, jobs.chunks(IDS_PER_DRAW));
        Ok(blocks
            .flat_map(|(head, block)| std::iter::zip(head.., block))
            .map(|(id, _)| id)
            .collect())
    }

    async fn insert_grouped(&self, scope: Scope<'_>, jobs: &[NewJob<'_>]) -> Result<Results<i64>> {
        let (inner, insert) = (self.inner(), &self.inner().statements.queue.insert_grouped);
        let wakes = OperationWakes::new(
            inner,
            &scope,
            jobs.iter().map(|job| Topic::queue(job.queue)),
        );
        let arguments = |wakes: &[String]| {
            add_columns(inner.arguments(), jobs)
                .add(wakes)
                .add_column(jobs, |job| job.settings.backoff_max_s)
                .add_column(jobs, |job| job.group_and_headers().1)
                .add_column(jobs, |job| Some(job.group_and_headers().0?.name))
                .add_column(jobs, |job| job.group_and_headers().0?.place)
        };
        wakes
            .run(scope, &[insert], arguments)
            .await?
            .iter()
            .map(|row| get(row, "id"))
            .collect()
    }
}

/// Returns whether two jobs differ at most in their payloads.
fn is_alike(a: &NewJob<'_>, b: &NewJob<'_>) -> bool {
    fn without_payload<'a>(job: &NewJob<'a>) -> NewJob<'a> {
        let payload = &[];
        NewJob { payload, ..*job }
    }
    without_payload(a) == without_payload(b)
}

/// Returns whether the job has a value of [`Extra`].
fn has_extra(job: &NewJob<'_>) -> bool {
    job.headers.is_some() || job.settings.backoff_max_s.is_some()
}

/// Returns whether no sum of the job's times can overflow.
fn is_plain(job: &NewJob<'_>, offset: i64) -> bool {
    let plain = |seconds: i64| (-MAX_PLAIN_S..=MAX_PLAIN_S).contains(&seconds);
    let (is_relative, time) = run_at(job);
    plain(offset) && (!is_relative || plain(time)) && job.expires.is_none_or(plain)
}

/// Adds the arguments of jobs that differ at most in their payloads.
fn add_uniform(arguments: Arguments, first: &NewJob<'_>, jobs: &[NewJob<'_>]) -> Arguments {
    let (is_relative, time) = run_at(first);
    let arguments = arguments.add(first.queue);
    let arguments = match jobs {
        [job] => arguments.add(job.payload),
        _ => arguments.add_column(jobs, |job| job.payload),
    };
    arguments
        .add(is_relative)
        .add(time)
        .add(first.priority)
        .add(first.expires)
        .add(first.settings.visibility_timeout_s)
        .add(first.settings.max_attempts)
        .add(first.settings.backoff_base_s)
        .add(first.settings.dead_letter_retention_s)
}

/// Adds the arguments of any jobs.
fn add_columns(arguments: Arguments, jobs: &[NewJob<'_>]) -> Arguments {
    arguments
        .add_column(jobs, |job| job.queue)
        .add_column(jobs, |job| job.payload)
        .add_column(jobs, |job| run_at(job).0)
        .add_column(jobs, |job| run_at(job).1)
        .add_column(jobs, |job| job.priority)
        .add_column(jobs, |job| job.expires)
        .add_column(jobs, |job| job.settings.visibility_timeout_s)
        .add_column(jobs, |job| job.settings.max_attempts)
        .add_column(jobs, |job| job.settings.backoff_base_s)
        .add_column(jobs, |job| job.settings.dead_letter_retention_s)
}

/// Returns the time at which the job is ready, and before it whether that counts from now.
pub(super) fn run_at(job: &NewJob<'_>) -> (bool, i64) {
    match job.run_at {
        RunAt::Now => (true, 0),
        RunAt::After(delay) => (true, delay),
        RunAt::At(run_at) => (false, run_at),
    }
}
