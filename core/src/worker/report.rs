//! Buffering the output and progress that handlers report.
//!
//! Reporting never waits for the database. An output is held until the ack. For progress, we keep
//! the latest value per claim, and a background task saves all of them in one commit.

use std::collections::HashMap;
use std::panic::RefUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use serde::Serialize;
use tokio::sync::{Notify, RwLock};
use tokio::time::{sleep, timeout};

use crate::engine::policy::lacks_policies;
use crate::engine::{Backoff, ClaimProof, Engine, Job, Progress, locked};
use crate::error::Result;
use crate::outlined::outlined;
use crate::payload;
use crate::store::Store;
use crate::worker::{Failure, catch_engine_panic};

/// How long progress updates accumulate before they are saved together.
const INTERVAL: Duration = Duration::from_millis(250);

/// Timeout for saving an attempt's final progress before its outcome is written.
const LAST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for saving the remaining progress on shutdown, before the jobs are released.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// An encoded progress value must be smaller than this.
const PROGRESS_LIMIT: usize = 16 << 10;

/// The reports of one attempt.
#[derive(Debug)]
pub(crate) struct Reports {
    pub(crate) reporter: Arc<Reporter>,
    /// The queue's name as stored in the database.
    pub(crate) queue: Arc<str>,
    pub(crate) output: Mutex<Option<Vec<u8>>>,
    /// The error from the first output that couldn't be encoded.
    output_error: OnceLock<String>,
    pub(crate) has_progress: AtomicBool,
    has_skipped_progress: AtomicBool,
}

/// The progress buffer that all of a worker's attempts share.
#[derive(Debug)]
pub(crate) struct Reporter {
    has_policies: bool,
    output_limit: usize,
    unsaved: Mutex<HashMap<Claim, Vec<u8>>>,
    changed: Notify,
    /// Write-locked during a bulk save, so that `save_last` waits for any value already in flight.
    saving: RwLock<()>,
}

// Keeps `Attempt` unwind safe. Tokio's `RwLock` isn't, but this one guards no data.
impl RefUnwindSafe for Reporter {}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Claim {
    queue: Arc<str>,
    id: i64,
    proof: ClaimProof,
}

impl Reports {
    pub(crate) fn new(reporter: &Arc<Reporter>, queue: &Arc<str>) -> Self {
        Self {
            reporter: Arc::clone(reporter),
            queue: Arc::clone(queue),
            output: Mutex::default(),
            output_error: OnceLock::new(),
            has_progress: AtomicBool::new(false),
            has_skipped_progress: AtomicBool::new(false),
        }
    }

    /// Creates reports that are never saved, for calling a handler directly in a test.
    pub(crate) fn without_store(queue: &str) -> Self {
        Self::new(&Reporter::with(true, payload::DEFAULT_LIMIT), &queue.into())
    }

    pub(crate) fn set_output<T: Serialize + ?Sized>(&self, value: &T) -> Result<()> {
        self.reporter.check_support()?;
        self.store_output(payload::encode(value, self.reporter.output_limit))
    }

    fn store_output(&self, value: Result<Vec<u8>>) -> Result<()> {
        if let Err(error) = &value {
            self.output_error.get_or_init(|| error.to_string());
        }
        *locked(&self.output) = Some(value?);
        Ok(())
    }

    /// Makes a failure permanent if it passes on an output's error. A retry would repeat the job's
    /// work, and then fail in the same way.
    pub(crate) fn permanent_if_from_output(&self, failure: Failure) -> Failure {
        match self.output_error.get() {
            Some(error) if failure.message().contains(error) => Failure::permanent(failure),
            _ => failure,
        }
    }

    pub(crate) fn set_progress<T: Serialize + ?Sized>(&self, job: &Job, value: &T) -> Result<()> {
        self.reporter.check_support()?;
        self.store_progress(job, payload::encode(value, PROGRESS_LIMIT));
        Ok(())
    }

    /// Progress is only informative, so a value that can't be encoded must not fail the job.
    fn store_progress(&self, job: &Job, value: Result<Vec<u8>>) {
        let value = match value {
            Ok(value) => value,
            Err(error) => {
                if !self.has_skipped_progress.swap(true, Ordering::Relaxed) {
                    let (queue, error) = (&*job.queue, format!("{error:#}"));
                    tracing::warn!(
                        queue,
                        job = job.id,
                        error,
                        "skipped a progress value that can't be stored"
                    );
                }
                return;
            }
        };
        locked(&self.reporter.unsaved).insert(self.claim(job), value);
        self.has_progress.store(true, Ordering::Release);
        self.reporter.changed.notify_one();
    }

    fn claim(&self, job: &Job) -> Claim {
        Claim {
            queue: Arc::clone(&self.queue),
            id: job.id,
            proof: ClaimProof::of(job),
        }
    }

    pub(crate) fn unsaved_progress(&self, job: &Job) -> Option<Vec<u8>> {
        let claim = self.claim(job);
        locked(&self.reporter.unsaved).get(&claim).cloned()
    }

    /// Saves a finished attempt's final progress. Call this before writing the outcome, because the
    /// engine only accepts progress while the claim is valid.
    pub(crate) async fn save_last<E: Engine>(&self, job: &Job, store: &Store<E>) {
        if !self.has_progress.load(Ordering::Acquire) {
            return;
        }
        let reporter = &self.reporter;
        let claim = self.claim(job);
        let save = async {
            loop {
                let saving = reporter.saving.read().await;
                let last = locked(&reporter.unsaved).remove_entry(&claim);
                let saved = reporter.save(Vec::from_iter(last), store).await;
                let is_final = saved.unwrap_or_else(|error| !error.is_transient());
                if is_final {
                    return;
                }
                drop(saving);
                sleep(INTERVAL).await;
            }
        };
        timeout(LAST_TIMEOUT, outlined(save)).await.ok();
    }
}

impl Reporter {
    pub(crate) fn new<E: Engine>(store: &Store<E>) -> Arc<Self> {
        Self::with(store.engine().has_policies(), store.payload_limit())
    }

    fn with(has_policies: bool, output_limit: usize) -> Arc<Self> {
        Arc::new(Self {
            has_policies,
            output_limit,
            unsaved: Mutex::default(),
            changed: Notify::new(),
            saving: RwLock::default(),
        })
    }

    fn check_support(&self) -> Result<()> {
        if self.has_policies {
            Ok(())
        } else {
            Err(lacks_policies("reporting an output or progress failed"))
        }
    }

    /// Saves progress on the background runtime until the returned guard is dropped.
    pub(crate) fn start<E: Engine>(
        self: &Arc<Self>,
        store: &Store<E>,
    ) -> Result<impl Send + use<E>> {
        Ok(store
            .background()
            .spawner()?
            .run(Arc::clone(self).save_all(store.clone())))
    }

    async fn save_all<E: Engine>(self: Arc<Self>, store: Store<E>) {
        let mut failures = Backoff::new(INTERVAL, INTERVAL);
        loop {
            self.changed.notified().await;
            sleep(INTERVAL).await;
            let saved = self.save_unsaved(&store).await;
            if saved.is_ok() || !store.engine().leases_are_paused() {
                failures.note(
                    &saved,
                    |error| tracing::warn!(%error, "saving progress failed"),
                );
            }
        }
    }

    /// Saves the progress of attempts that were dropped during shutdown.
    pub(crate) async fn flush<E: Engine>(&self, store: &Store<E>) {
        timeout(FLUSH_TIMEOUT, self.save_unsaved(store)).await.ok();
    }

    async fn save_unsaved<E: Engine>(&self, store: &Store<E>) -> Result<bool> {
        let _saving = self.saving.write().await;
        let unsaved = Vec::from_iter(std::mem::take(&mut *locked(&self.unsaved)));
        self.save(unsaved, store).await
    }

    /// Saves progress values, and returns `false` if the engine skipped a locked row. Skipped
    /// values, and all values after a transient error, are buffered again unless a newer one
    /// exists.
    async fn save<E: Engine>(
        &self,
        values: Vec<(Claim, Vec<u8>)>,
        store: &Store<E>,
    ) -> Result<bool> {
        if values.is_empty() {
            return Ok(true);
        }
        let reports = Vec::from_iter(values.iter().map(|(claim, value)| Progress {
            claim: claim.proof.claim_id(&claim.queue, claim.id),
            value,
        }));
        let postponed =
            catch_engine_panic(async { store.engine_if_open()?.save_progress(&reports).await })
                .await;
        for (n, (claim, value)) in values.into_iter().enumerate() {
            let should_retry = match &postponed {
                Ok(postponed) => postponed.get(n) == Some(&true),
                Err(error) => error.is_transient(),
            };
            if should_retry {
                locked(&self.unsaved).entry(claim).or_insert(value);
                self.changed.notify_one();
            }
        }
        postponed.map(|postponed| !postponed.contains(&true))
    }
}
