//! Drives the demo: starts the workers, ingests deliveries and waits until all are processed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use alkstore::{BoxedStore, QueueDef, SECOND, StopToken, StreamDef};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::task::JoinSet;

use crate::ingest::Work;
use crate::report::Report;
use crate::{BoxError, ingest, workers};

/// Short, so that a killed process's jobs are recovered soon.
const LEASE: Duration = SECOND.saturating_mul(2);

/// Three attempts let the jobs that always fail die during the demo.
pub(crate) const JOBS: QueueDef<Work> = QueueDef::new("webhooks").lease(LEASE).max_attempts(3);
pub(crate) const ACKS: QueueDef<Work> = QueueDef::outbox("acknowledgements").lease(LEASE);
pub(crate) const TICKS: QueueDef<()> = QueueDef::new("ticks");
pub(crate) const EVENTS: StreamDef<Work> = StreamDef::new("deliveries");
pub(crate) const CHANNEL: &str = "deliveries";

/// Maximum duration of the run. Whatever is not processed by then counts as missing.
const TIME_LIMIT: Duration = Duration::from_secs(120);

/// In-memory counters for things that the database doesn't record.
#[derive(Clone, Default)]
pub(crate) struct Counters(Arc<Counts>);

#[derive(Default)]
struct Counts {
    malformed: AtomicU64,
    ingested: AtomicU64,
    rolled_back: AtomicU64,
    retried: AtomicU64,
    reclaimed: AtomicU64,
    lock_refused: AtomicU64,
    /// Set once all lines are ingested.
    is_ingested: AtomicBool,
    /// Owner that is in the guarded section.
    lock_owner: Mutex<Option<String>>,
}

macro_rules! counters {
    ($($name:ident, $read:ident;)*) => {
        impl Counters {
            $(
                pub(crate) fn $name(&self, n: u64) {
                    self.0.$name.fetch_add(n, Ordering::Relaxed);
                }

                pub(crate) fn $read(&self) -> u64 {
                    self.0.$name.load(Ordering::Relaxed)
                }
            )*
        }
    };
}

counters! {
    ingested, total_ingested;
    rolled_back, total_rolled_back;
    retried, total_retried;
    reclaimed, total_reclaimed;
    lock_refused, total_lock_refused;
}

impl Counters {
    pub(crate) fn malformed(&self, line: usize, error: &serde_json::Error) {
        eprintln!("line {line} is not a delivery, skipping it: {error}");
        self.0.malformed.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn total_malformed(&self) -> u64 {
        self.0.malformed.load(Ordering::Relaxed)
    }

    pub(crate) fn set_ingested(&self) {
        self.0.is_ingested.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_ingested(&self) -> bool {
        self.0.is_ingested.load(Ordering::Relaxed)
    }

    /// Records that an owner has entered the guarded section.
    pub(crate) fn enter_section(&self, owner: &str) {
        *self
            .0
            .lock_owner
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = Some(owner.into());
    }

    /// Records that an owner leaves the guarded section. Fails if another owner has entered it.
    pub(crate) fn leave_section(&self, owner: &str) -> Result<(), BoxError> {
        let mut lock_owner = self
            .0
            .lock_owner
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        match lock_owner.take() {
            Some(current) if current == owner => Ok(()),
            _ => Err("two owners were in the guarded section at once".into()),
        }
    }
}

/// State that all tasks and handlers share.
#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) store: BoxedStore,
    pub(crate) counters: Counters,
    pub(crate) stop: StopToken,
}

/// Ingests the lines, and processes everything that they cause.
pub(crate) async fn run(
    store: &BoxedStore,
    lines: impl Iterator<Item = &str>,
) -> Result<Counters, BoxError> {
    let service = Service {
        store: store.clone(),
        counters: Counters::default(),
        stop: StopToken::new(),
    };
    // Spawn separate tasks, so that one with an open transaction never waits on another's work.
    let mut tasks = JoinSet::new();
    tasks.spawn(workers::work(service.clone()));
    tasks.spawn(workers::compete_for_lock(service.clone(), 1));
    tasks.spawn(workers::compete_for_lock(service.clone(), 2));
    ingest::ingest(&service, lines).await?;
    service.counters.set_ingested();
    watch(&service, &mut tasks).await?;
    service.stop.cancel();
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    Ok(service.counters)
}

/// Shows the progress until everything is processed, or until the time limit.
async fn watch(
    service: &Service,
    tasks: &mut JoinSet<Result<(), BoxError>>,
) -> Result<(), BoxError> {
    let style = ProgressStyle::with_template("{msg} [{bar:40}] {pos}/{len} in {elapsed}")?;
    let bar = ProgressBar::new(0).with_style(style);
    bar.set_message("jobs, events and messages");
    let start = Instant::now();
    while start.elapsed() < TIME_LIMIT {
        let report = Report::read(&service.store, &service.counters).await?;
        bar.set_length(report.total_work());
        bar.set_position(report.completed_work());
        if report.is_complete() {
            break;
        }
        if let Some(result) = tasks.try_join_next() {
            result??;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    bar.finish_and_clear();
    Ok(())
}
