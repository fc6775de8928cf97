//! What a trial observes. Unlike the database, this memory is never rewound.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

use alkstore::{SECOND, StopToken};
use sqlx::postgres::{PgPoolOptions, PgRow};
use sqlx::{FromRow, PgPool};
use tokio::time::{sleep, timeout};

#[derive(Default)]
pub(crate) struct Memory {
    /// The order for each job id that a send has returned.
    pub(crate) jobs: BTreeMap<i64, i64>,
    /// Orders that a non-transactional handler has finished.
    pub(crate) handled: BTreeSet<i64>,
    /// Orders that have had their planned failure.
    pub(crate) failed: BTreeSet<i64>,
    pub(crate) highest_token: i64,
    pub(crate) violations: Vec<String>,
}

pub(crate) struct Record {
    pub(crate) observer: PgPool,
    /// Ends the delay in [`Record::call_service`].
    pub(crate) service_is_fast: StopToken,
    memory: Mutex<Memory>,
}

impl Record {
    pub(crate) fn new(url: &str) -> Self {
        let pool = PgPoolOptions::new()
            .max_connections(1)
            .test_before_acquire(false);
        Self {
            observer: pool.connect_lazy(url).unwrap(),
            service_is_fast: StopToken::new(),
            memory: Mutex::default(),
        }
    }

    pub(crate) fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap()
    }

    /// Fails the trial unless `holds`. A panic in a handler would only cause a retry.
    pub(crate) fn require(&self, holds: bool, violation: impl Into<String>) {
        if !holds {
            self.memory().violations.push(violation.into());
        }
    }

    pub(crate) fn note_job(&self, id: i64, order: i64) {
        let first = *self.memory().jobs.entry(id).or_insert(order);
        self.require(first == order, format!("job id {id} was issued twice"));
    }

    /// Runs a query, and repeats it if the rewind ends its session.
    pub(crate) async fn rows<T>(&self, query: &'static str) -> Vec<T>
    where
        T: for<'r> FromRow<'r, PgRow> + Send + Unpin,
    {
        for _ in 0..50 {
            if let Ok(rows) = sqlx::query_as(query).fetch_all(&self.observer).await {
                return rows;
            }
            sleep(SECOND / 20).await;
        }
        let rows = sqlx::query_as(query).fetch_all(&self.observer).await;
        rows.unwrap()
    }

    pub(crate) async fn texts(&self, query: &'static str) -> Vec<String> {
        let rows = self.rows(query).await;
        rows.into_iter().map(|(text,)| text).collect()
    }

    /// Returns the stored orders, in the order in which they were sent.
    pub(crate) async fn orders(&self) -> Vec<i64> {
        let rows = self.rows("SELECT number FROM orders ORDER BY position");
        rows.await.into_iter().map(|(order,)| order).collect()
    }

    pub(crate) async fn effects(&self) -> Vec<(i64, String)> {
        let query = "SELECT number, name FROM effects ORDER BY position";
        self.rows(query).await
    }

    pub(crate) async fn is_rewound(&self) -> bool {
        let query = "SELECT rewound_by IS NOT NULL FROM rewind.plan";
        self.rows::<(bool,)>(query).await[0].0
    }

    /// Gives the search a point to rewind at, where alkstore itself commits nothing.
    pub(crate) async fn commit_unrelated(&self) {
        let insert = "INSERT INTO unrelated SELECT FROM rewind.plan WHERE rewound_by IS NULL";
        self.rows::<()>(insert).await;
    }

    /// In a slow trial, keeps a handler busy from the rewind until new work has begun. Its next
    /// write then meets reused claim counts and offsets, instead of missing rows.
    pub(crate) async fn call_service(&self) {
        if !self.service_is_fast.is_cancelled() && self.is_rewound().await {
            // The new work may be waiting for this job's unique key.
            let recovered = self.service_is_fast.cancelled();
            timeout(2 * SECOND, recovered).await.ok();
        }
    }
}
