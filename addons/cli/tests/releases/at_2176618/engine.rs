//! Frozen: an engine with every method of the release, around another engine.
//!
//! It takes batches apart and decodes groups, so the inner engine gets only values that the release
//! could express. It refuses to end a job whose key, group or policy the store has not announced.

use std::any::Any;
use std::collections::HashSet;
use std::mem::discriminant;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::engine::{
    Backend, Background, Batch, BatchError, Batches, Batching, ClaimId, ClaimRequest, Completion,
    NewGroup, NewJob, Outcome, Progress, Queues, Results, Scope, Streams, SweepStep, Topic,
    TopicSet, Transaction, UniqueJob, Write, Written, locked,
};
use alkstore::{
    BoxedEngine, BoxedStore, BoxedTx, Enqueued, Error, Headers, Job, Policy, Result, Store,
};

#[derive(Clone)]
pub(crate) struct Strict {
    pub(super) inner: BoxedEngine,
    /// Id and number of the claims whose end needs [`Completion::unique`].
    unique: Arc<Mutex<HashSet<(i64, i64)>>>,
}

impl Strict {
    pub(super) fn around(store: &BoxedStore) -> Store<Self> {
        Store::new(Self {
            inner: store.engine().clone(),
            unique: Arc::default(),
        })
    }

    fn check_ends(&self, ends: &[Completion<'_>]) -> Result<()> {
        for end in ends {
            let is_final = matches!(end.outcome, Outcome::Done | Outcome::Dead { .. });
            let claim = (end.claim.id, end.claim.claims);
            if is_final && !end.unique && locked(&self.unique).contains(&claim) {
                return Err(Error::database(
                    "ending a job failed",
                    "`unique` is not set",
                ));
            }
        }
        Ok(())
    }

    /// Commits writes of one kind.
    async fn write_alike(&self, mut tx: BoxedTx, writes: &[Write<'_>]) -> Result<Vec<Written>> {
        let (mut written, mut requests, mut wakes) = (Vec::new(), Vec::new(), TopicSet::default());
        for write in writes {
            let scope = Scope::InTx(tx.conn());
            match *write {
                Write::Insert(job) => {
                    wakes.add(Topic::queue(job.queue));
                    written.push(Written::Inserted(self.insert_jobs(scope, &[job]).await?[0]));
                }
                Write::Append(event) => {
                    wakes.add(Topic::stream(event.stream));
                    written.push(Written::Appended(
                        self.append_events(scope, &[event]).await?[0],
                    ));
                }
                Write::Complete(end) => {
                    wakes.add(Topic::queue(end.claim.queue));
                    written.push(Written::Completed(
                        self.complete_claims(scope, &[end]).await?[0],
                    ));
                }
                Write::Claim(request) => requests.push(request),
            }
        }
        tx.commit(wakes).await?;
        if !requests.is_empty() {
            let claimed = self.claim_jobs(&requests).await?;
            written.extend(claimed.into_iter().map(Written::Claimed));
        }
        Ok(written)
    }
}

/// Decodes the group and the headers of a job, and encodes them for the inner engine.
fn recode(job: &NewJob<'_>) -> Option<String> {
    let (group, headers) = job.group_and_headers();
    if let Some(text) = headers {
        serde_json::from_str::<Headers>(text).expect("headers are JSON");
    }
    let headers = headers.map(str::to_owned);
    let Some(NewGroup { name, place, .. }) = group else {
        return headers;
    };
    let mut group = NewGroup::new(name);
    group.place = place;
    Some(group.before(headers))
}

pub(crate) struct StrictTx {
    engine: Strict,
    inner: BoxedTx,
    /// Queue, id and number of the claim that the commit acks.
    ack: Option<(String, i64, i64)>,
}

impl Transaction for StrictTx {
    type Conn = dyn Any + Send;

    fn conn(&mut self) -> &mut Self::Conn {
        self.inner.conn()
    }

    fn check_open(&self) -> Result<()> {
        self.inner.check_open()
    }

    fn ack_with_commit(&mut self, claim: &ClaimId<'_>) -> bool {
        self.ack = Some((claim.queue.to_owned(), claim.id, claim.claims));
        true
    }

    async fn commit(mut self, wakes: TopicSet) -> Result<()> {
        if let Some((ref queue, id, claims)) = self.ack {
            let ack = Completion {
                claim: ClaimId { queue, id, claims },
                outcome: Outcome::Done,
                unique: false,
            };
            let scope = Scope::InTx(self.inner.conn());
            if !self.engine.complete_claims(scope, &[ack]).await?[0] {
                return Err(Error::database("the commit failed", "the claim is lost"));
            }
        }
        self.inner.commit(wakes).await
    }

    async fn rollback(self) -> Result<()> {
        self.inner.rollback().await
    }
}

impl Backend for Strict {
    type Conn = dyn Any + Send;
    type Tx = StrictTx;

    async fn begin(&self) -> Result<Self::Tx> {
        Ok(StrictTx {
            engine: self.clone(),
            inner: self.inner.begin().await?,
            ack: None,
        })
    }

    fn downcast(connection: &mut (dyn Any + Send)) -> Option<&mut Self::Conn> {
        Some(connection)
    }

    fn upcast(connection: &mut Self::Conn) -> &mut (dyn Any + Send) {
        connection
    }

    fn hears_all_wakes(&self) -> bool {
        self.inner.hears_all_wakes()
    }

    fn background(&self) -> Option<Background> {
        self.inner.background()
    }

    fn max_transactions(&self) -> Option<usize> {
        self.inner.max_transactions()
    }

    fn leases_are_paused(&self) -> bool {
        self.inner.leases_are_paused()
    }

    fn reread_interval(&self) -> Duration {
        self.inner.reread_interval()
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}

impl Queues for Strict {
    async fn insert_jobs(
        &self,
        scope: Scope<'_, Self::Conn>,
        jobs: &[NewJob<'_>],
    ) -> Result<Results<i64>> {
        let (headers, mut jobs) = (Vec::from_iter(jobs.iter().map(recode)), jobs.to_vec());
        for (job, headers) in jobs.iter_mut().zip(&headers) {
            job.headers = headers.as_deref();
        }
        self.inner.insert_jobs(scope, &jobs).await
    }

    async fn insert_unique(
        &self,
        scope: Scope<'_, Self::Conn>,
        jobs: &[UniqueJob<'_>],
    ) -> Result<Results<Enqueued>> {
        let headers = Vec::from_iter(jobs.iter().map(|unique| recode(&unique.job)));
        let mut jobs = jobs.to_vec();
        for (unique, headers) in jobs.iter_mut().zip(&headers) {
            unique.job.headers = headers.as_deref();
        }
        self.inner.insert_unique(scope, &jobs).await
    }

    async fn claim_jobs(&self, requests: &[ClaimRequest<'_>]) -> Result<Vec<Vec<Job>>> {
        let claimed = self.inner.claim_jobs(requests).await?;
        for job in claimed.iter().flatten() {
            if job.unique_key.is_some() || job.group.is_some() || job.has_policy {
                locked(&self.unique).insert((job.id, job.claims));
            }
        }
        Ok(claimed)
    }

    async fn complete_claims(
        &self,
        scope: Scope<'_, Self::Conn>,
        ends: &[Completion<'_>],
    ) -> Result<Results<bool>> {
        self.check_ends(ends)?;
        self.inner.complete_claims(scope, ends).await
    }

    async fn extend_claims(&self, claims: &[ClaimId<'_>], extend: i64) -> Result<Results<bool>> {
        self.inner.extend_claims(claims, extend).await
    }

    async fn next_ready(&self, queue: &str) -> Result<Option<Duration>> {
        self.inner.next_ready(queue).await
    }

    async fn cancel_job(&self, queue: &str, id: i64) -> Result<bool> {
        self.inner.cancel_job(queue, id).await
    }

    async fn cancel_job_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        id: i64,
    ) -> Result<bool> {
        self.inner.cancel_job_in(scope, queue, id).await
    }

    async fn find_unique(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        key: &str,
    ) -> Result<Option<i64>> {
        self.inner.find_unique(scope, queue, key).await
    }

    async fn find_job(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        id: i64,
    ) -> Result<Option<Job>> {
        self.inner.find_job(scope, queue, id).await
    }

    async fn read_jobs(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        after: i64,
        limit: i64,
    ) -> Result<Vec<Job>> {
        self.inner.read_jobs(scope, queue, after, limit).await
    }

    async fn sweep_jobs(&self, queue: &str) -> Result<SweepStep> {
        self.inner.sweep_jobs(queue).await
    }

    fn has_policies(&self) -> bool {
        true
    }

    async fn set_policy(&self, queue: &str, policy: Policy) -> Result<()> {
        self.inner.set_policy(queue, policy).await
    }

    async fn read_policy(&self, queue: &str) -> Result<Policy> {
        self.inner.read_policy(queue).await
    }

    async fn ack_with_outputs(
        &self,
        scope: Scope<'_, Self::Conn>,
        acks: &[Completion<'_>],
        outputs: &[Option<&[u8]>],
    ) -> Result<Results<bool>> {
        assert_eq!(acks.len(), outputs.len());
        assert!(acks.iter().all(|ack| ack.outcome == Outcome::Done));
        self.check_ends(acks)?;
        self.inner.ack_with_outputs(scope, acks, outputs).await
    }

    async fn save_progress(&self, reports: &[Progress<'_>]) -> Result<Results<bool>> {
        self.inner.save_progress(reports).await
    }

    async fn ended_jobs(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        self.inner.ended_jobs(queue, ids).await
    }
}

impl Batches for Strict {
    fn batching(&self) -> Batching {
        Batching {
            inline: false,
            ..self.inner.batching()
        }
    }

    fn lane(&self, write: &Write<'_>) -> u64 {
        self.inner.lane(write)
    }

    fn timeout_error(&self, write: &Write<'_>) -> Error {
        self.inner.timeout_error(write)
    }

    async fn write_batch(&self, mut batch: Batch<'_>) -> Result<Vec<Written>, BatchError> {
        let tx = self
            .inner
            .begin()
            .await
            .map_err(|error| match error.is_transient() {
                true => BatchError::Blocked(error),
                false => BatchError::Failed(error),
            })?;
        let writes = batch.begin(|first, write| discriminant(first) == discriminant(write));
        self.write_alike(tx, &writes)
            .await
            .map_err(BatchError::Failed)
    }

    async fn release_claims(&self, claims: &[ClaimId<'_>]) -> Result<()> {
        self.inner.release_claims(claims).await
    }
}
