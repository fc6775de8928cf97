//! Compatibility between the superseded engine methods and their replacements.
//!
//! The older argument types are exhaustive, and engines construct them with struct literals, so
//! adding a field would be a breaking change. Newer information is packed into existing fields
//! instead: the group becomes a prefix of the headers, and `Completion::unique` covers every side
//! effect of finishing a job.
//!
//! Only this file knows that encoding. The rest of the library uses [`Enqueue`], [`KeyedEnqueue`]
//! and [`Settlement`]. See `docs/decisions/engines.md`.

use std::iter::zip;

use super::{
    Batch, BoundedClaim, Change, ClaimId, ClaimRequest, Enqueue, Enqueued, Job, JobSettings,
    KeyedEnqueue, NewEvent, OnConflict, Outcome, Queues, Results, RunAt, Scope, Settlement,
};
use crate::error::{Error, Result};
use crate::outlined::outlined;

/// A job to insert. This is the older form of [`Enqueue`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewJob<'a> {
    /// The queue.
    pub queue: &'a str,
    /// The encoded payload, stored as it is.
    pub payload: &'a [u8],
    /// Time at which the job is ready.
    pub run_at: RunAt,
    /// Priority; higher is claimed first.
    pub priority: i64,
    /// Seconds from the enqueue to the job's expiry; `None` is never.
    pub expires: Option<i64>,
    /// Settings that the job carries from its queue's options.
    pub settings: JobSettings,
    /// The encoded headers, if any, to store unchanged. An engine that supports policies must read
    /// them through [`NewJob::group_and_headers`].
    pub headers: Option<&'a str>,
}

/// A job to insert unless its unique key is taken. This is the older form of [`KeyedEnqueue`].
///
/// A key is taken while its job is live, and for `unique_for_s` seconds afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UniqueJob<'a> {
    /// The job.
    pub job: NewJob<'a>,
    /// The key within the job's queue.
    pub key: &'a str,
    /// What to do if the key is taken.
    pub on_conflict: OnConflict,
    /// Seconds for which the key stays taken after the job has ended.
    pub unique_for_s: i64,
}

/// A request to end a claim and record its outcome. This is the older form of [`Settlement`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Completion<'a> {
    /// The claim to end.
    pub claim: ClaimId<'a>,
    /// The attempt's outcome.
    pub outcome: Outcome<'a>,
    /// Whether finishing the job affects other rows, such as a unique key that must be freed.
    /// Despite the name, this has the same meaning as [`Settlement::has_effects`], so it is also
    /// set for a job with a group, policy or fan-in.
    pub unique: bool,
}

/// One write of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Write<'a> {
    /// Inserts a job.
    Insert(NewJob<'a>),
    /// Appends an event.
    Append(NewEvent<'a>),
    /// Ends a claim.
    Complete(Completion<'a>),
    /// Claims jobs.
    Claim(ClaimRequest<'a>),
}

impl Write<'_> {
    /// Returns the operation's name for error messages.
    ///
    /// ```
    /// # use alkstore::engine::{ClaimRequest, Write};
    /// let request = ClaimRequest { queue: "mail", worker: "worker-1", limit: 1 };
    /// assert_eq!(Write::Claim(request).operation(), "claiming");
    /// ```
    #[must_use]
    pub fn operation(&self) -> &'static str {
        match self {
            Self::Insert(_) => "enqueueing",
            Self::Append(_) => "publishing",
            Self::Complete(_) => "ending a claim",
            Self::Claim(_) => "claiming",
        }
    }
}

/// Separates the group of a new job from its headers. Neither a name nor JSON contains it.
const SEPARATOR: char = '\0';

/// The group of a new job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewGroup<'a> {
    /// Name of the group.
    pub name: &'a str,
    /// The job's [`Job::place`](super::Job::place).
    pub place: Option<i64>,
}

impl<'a> NewGroup<'a> {
    /// Creates the group of a job that is enqueued for the first time.
    #[must_use]
    pub fn new(name: &'a str) -> Self {
        Self { name, place: None }
    }

    /// Prefixes `headers` with this group, producing a value for [`NewJob::headers`].
    /// [`NewJob::group_and_headers`] reverses this.
    #[must_use]
    pub fn before(self, headers: Option<String>) -> String {
        let place = self
            .place
            .map(|place| place.to_string())
            .unwrap_or_default();
        let name = self.name;
        let headers = headers.unwrap_or_default();
        format!("{SEPARATOR}{name}{SEPARATOR}{place}{SEPARATOR}{headers}")
    }
}

impl<'a> NewJob<'a> {
    /// Splits [`NewJob::headers`] into the job's group and the headers to store.
    ///
    /// An engine that [supports policies](Queues::has_policies) must use this instead of reading
    /// the field. Other engines never receive a group.
    #[must_use]
    pub fn group_and_headers(&self) -> (Option<NewGroup<'a>>, Option<&'a str>) {
        let Some(text) = self.headers.and_then(|text| text.strip_prefix(SEPARATOR)) else {
            return (None, self.headers);
        };
        let mut parts = text.splitn(3, SEPARATOR);
        let name = parts.next().unwrap_or_default();
        let place = parts.next().and_then(|place| place.parse().ok());
        (
            Some(NewGroup { name, place }),
            parts.next().filter(|headers| !headers.is_empty()),
        )
    }
}

/// Implements the superseded [`Queues`] methods by calling their replacements.
///
/// The engine must override the replacement, whose default would call the superseded method again.
/// Each method has the same errors and cancel safety as the one that it calls.
///
/// ```
/// # use alkstore::engine::{Adapter, NewJob, Queues, Results, Scope};
/// # async fn insert_jobs<E: Queues>(engine: &E, scope: Scope<'_, E::Conn>, jobs: &[NewJob<'_>]) -> alkstore::Result<Results<i64>> {
/// Adapter(engine).insert_jobs(scope, jobs).await
/// # }
/// ```
#[derive(Debug)]
pub struct Adapter<'e, E>(pub &'e E);

impl<E: Queues> Adapter<'_, E> {
    /// Implements [`Queues::insert_jobs`] by calling [`Queues::enqueue_jobs`].
    pub async fn insert_jobs(
        self,
        scope: Scope<'_, E::Conn>,
        jobs: &[NewJob<'_>],
    ) -> Result<Results<i64>> {
        let jobs: Results<_> = jobs.iter().map(unpack).collect();
        self.0.enqueue_jobs(scope, &jobs).await
    }

    /// Implements [`Queues::insert_unique`] by calling [`Queues::enqueue_keyed`].
    pub async fn insert_unique(
        self,
        scope: Scope<'_, E::Conn>,
        jobs: &[UniqueJob<'_>],
    ) -> Result<Results<Enqueued>> {
        let jobs = Vec::from_iter(jobs.iter().map(|unique| KeyedEnqueue {
            job: unpack(&unique.job),
            key: unique.key,
            on_conflict: unique.on_conflict,
            unique_for_s: unique.unique_for_s,
            longest_s: None,
            gives_way: false,
        }));
        self.0.enqueue_keyed(scope, &jobs).await
    }

    /// Implements [`Queues::claim_jobs`] by calling [`Queues::claim_bounded`].
    pub async fn claim_jobs(self, requests: &[ClaimRequest<'_>]) -> Result<Vec<Vec<Job>>> {
        let claims = Results::from_iter(requests.iter().copied().map(BoundedClaim::from));
        self.0.claim_bounded(&claims).await
    }

    /// Implements [`Queues::complete_claims`] by calling [`Queues::settle_claims`]. `outputs` has
    /// the output of each completion, and is empty if there are none.
    pub async fn complete_claims(
        self,
        scope: Scope<'_, E::Conn>,
        ends: &[Completion<'_>],
        outputs: &[Option<&[u8]>],
    ) -> Result<Results<bool>> {
        let settlements = Results::from_iter(ends.iter().enumerate().map(|(n, end)| Settlement {
            claim: end.claim,
            outcome: end.outcome,
            output: outputs.get(n).copied().flatten(),
            has_effects: end.unique,
            is_only_grouped: false,
            was_requeued: false,
            gives_way: false,
        }));
        self.0.settle_claims(scope, &settlements).await
    }
}

fn unique_job<'a>(keyed: &KeyedEnqueue<'a>, packed: &'a Option<String>) -> UniqueJob<'a> {
    UniqueJob {
        job: new_job(&keyed.job, packed),
        key: keyed.key,
        on_conflict: keyed.on_conflict,
        unique_for_s: keyed.unique_for_s,
    }
}

fn unpack<'a>(job: &NewJob<'a>) -> Enqueue<'a> {
    let (group, headers) = job.group_and_headers();
    Enqueue {
        run_at: job.run_at,
        priority: job.priority,
        expires: job.expires,
        headers,
        group: group.map(|group| group.name),
        requeued_to: group.and_then(|group| group.place),
        ..Enqueue::new(job.queue, job.payload, job.settings)
    }
}

pub(super) async fn enqueue_jobs<E: Queues>(
    engine: &E,
    scope: Scope<'_, E::Conn>,
    jobs: &[Enqueue<'_>],
) -> Result<Results<i64>> {
    let packed: Results<_> = jobs.iter().map(pack).collect();
    let jobs = Results::from_iter(zip(jobs, &packed).map(|(job, packed)| new_job(job, packed)));
    engine.insert_jobs(scope, &jobs).await
}

pub(super) async fn enqueue_keyed<E: Queues>(
    engine: &E,
    scope: Scope<'_, E::Conn>,
    jobs: &[KeyedEnqueue<'_>],
) -> Result<Results<Enqueued>> {
    if jobs.iter().any(|keyed| keyed.longest_s.is_some()) {
        return Err(Error::unsupported(
            "debouncing a job failed",
            "the engine lacks `Queues::enqueue_keyed`",
        ));
    }
    let packed: Results<_> = jobs.iter().map(|keyed| pack(&keyed.job)).collect();
    let jobs =
        Results::from_iter(zip(jobs, &packed).map(|(keyed, packed)| unique_job(keyed, packed)));
    engine.insert_unique(scope, &jobs).await
}

pub(super) async fn claim_bounded<E: Queues>(
    engine: &E,
    claims: &[BoundedClaim<'_>],
) -> Result<Vec<Vec<Job>>> {
    let requests = Results::from_iter(claims.iter().map(|claim| claim.request));
    engine.claim_jobs(&requests).await
}

pub(super) async fn settle_claims<E: Queues>(
    engine: &E,
    scope: Scope<'_, E::Conn>,
    settlements: &[Settlement<'_>],
) -> Result<Results<bool>> {
    let ends: Results<_> = settlements.iter().map(completion).collect();
    if settlements.iter().all(|end| end.output.is_none()) {
        return engine.complete_claims(scope, &ends).await;
    }
    let outputs: Vec<_> = settlements.iter().map(|end| end.output).collect();
    outlined(engine.ack_with_outputs(scope, &ends, &outputs)).await
}

impl<'b> Batch<'b> {
    /// Selects the batch's calls and returns their writes. New engines should use [`Batch::take`],
    /// which also provides claim bounds and workflow steps.
    ///
    /// Calls are selected as in [`Batch::take`], except that a call joins if `can_share` accepts
    /// each of its writes together with the batch's first write.
    #[doc(hidden)]
    pub fn begin(&mut self, can_share: impl Fn(&Write<'_>, &Write<'_>) -> bool) -> Vec<Write<'_>> {
        self.0.calls.begin(&|first, other| {
            first.with_write(|first| other.with_write(|other| can_share(first, other)))
        });
        let changes = self.0.calls.writes();
        self.0.packed = changes.iter().map(Change::pack).collect();
        zip(&changes, &self.0.packed)
            .map(|(change, packed)| change.as_write(packed))
            .collect()
    }
}

impl<'a> Change<'a> {
    /// Calls a function with this as a [`Write`].
    #[inline]
    pub(crate) fn with_write<T>(&self, call: impl FnOnce(&Write<'_>) -> T) -> T {
        call(&self.as_write(&self.pack()))
    }

    #[inline]
    fn pack(&self) -> Option<String> {
        match self {
            Self::Enqueue(job) => pack(job),
            _ => None,
        }
    }

    #[inline]
    fn as_write(&self, packed: &'a Option<String>) -> Write<'a> {
        match self {
            Self::Enqueue(job) => Write::Insert(new_job(job, packed)),
            Self::Append(event) => Write::Append(*event),
            Self::Settle(settlement) => Write::Complete(completion(settlement)),
            Self::Claim(claim) => Write::Claim(claim.request),
            // `Write` has no variant for steps. This stand-in is only used for timeout messages.
            Self::Save(step) => Write::Complete(completion(&Settlement::release(step.claim))),
        }
    }
}

/// Returns the text for [`NewJob::headers`] if the job has a group.
#[inline]
fn pack(job: &Enqueue<'_>) -> Option<String> {
    let name = job.group?;
    let place = job.requeued_to;
    Some(NewGroup { name, place }.before(job.headers.map(str::to_owned)))
}

#[inline]
fn new_job<'a>(job: &Enqueue<'a>, packed: &'a Option<String>) -> NewJob<'a> {
    NewJob {
        queue: job.queue,
        payload: job.payload,
        run_at: job.run_at,
        priority: job.priority,
        expires: job.expires,
        settings: job.settings,
        headers: packed.as_deref().or(job.headers),
    }
}

#[inline]
fn completion<'a>(settlement: &Settlement<'a>) -> Completion<'a> {
    Completion {
        claim: settlement.claim,
        outcome: settlement.outcome,
        unique: settlement.has_effects,
    }
}
