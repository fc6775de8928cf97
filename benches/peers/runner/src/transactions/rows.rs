//! The rows of the table, with their baselines and targets.
//!
//! Targets catch regressions. To allow for noise, each is about 10% or more below our lowest measured ratio.

use std::fmt;

use transactions_harness::Kind;
use transactions_harness::Workload::{self, *};

use super::Setup;
use crate::case::Metric;

/// The other libraries. They run on Postgres.
pub(super) const PEERS: [&str; 3] = ["riverqueue", "graphile_worker", "pgmq"];

/// All rows: group, id, label, workload, processes and tasks in each, and the targets for SQLite,
/// local and hosted Postgres.
#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    row("enqueue", "enqueue-1", "row + job, 1 task", Enqueue, (1, 1), Some([0.95, 0.5, 0.8])),
    row("enqueue", "enqueue-10", "row + job, 10 tasks", Enqueue, (1, 10), Some([0.75, 0.5, 0.8])),
    row("enqueue", "join-10", "row + job by `join_tx`, 10 tasks", Join, (1, 10), Some([0.65, 0.5, 0.8])),
    row("enqueue", "enqueue-32", "row + job, 32 tasks in 4 processes", Enqueue, (4, 8), Some([0.6, 0.55, 0.55])),
    row("event", "event-10", "row + event, 10 tasks", Event, (1, 10), Some([0.65, 0.65, 0.85])),
    row("handle-tx", "handle-tx-default", "`handle_tx`, 8 slots", QueueTx, (1, 8), Some([0.65, 0.55, 0.9])),
    row("handle-tx", "handle-tx-shared", "`handle_tx`, `per_commit(10)`", QueueTxShared, (1, 8), Some([1.45, 1.4, 1.55])),
    row("handle-tx", "handle-tx-interleaved", "`handle_tx`, 1,000 groups, interleaved", QueueTxInterleaved, (1, 8), Some([0.35, 0.3, 0.5])),
    row("handle-tx", "handle-tx-set", "`handle_tx`, `batches(100)`", QueueTxSet, (1, 8), Some([5.0, 4.4, 10.0])),
    row("consumer", "consumer-default", "consumer", Consumer, (1, 1), None),
    row("consumer", "consumer-batch", "consumer, `per_commit(50)`", ConsumerBatch, (1, 1), Some([0.6, 0.35, 0.45])),
    row("consumer", "consumer-set", "consumer, `batches(500)`", ConsumerSet, (1, 1), Some([8.0, 7.4, 43.0])),
    row("handle", "handle-default", "`handle`, 8 slots", Worker, (1, 8), None),
    row("handle", "handle-interleaved", "`handle`, 1,000 groups, interleaved", WorkerInterleaved, (1, 8), Some([0.18, 0.18, 0.25])),
    row("handle", "handle-limit", "`handle`, under a limit it never reaches", WorkerLimit, (1, 8), Some([0.25, 0.15, 0.07])),
    row("start", "start-begin", "commit to start, `begin_tx`", Start, (1, 8), None),
    row("start", "start-join", "commit to start, `join_tx`", StartJoin, (1, 8), None),
];

/// A row of the table.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) group: &'static str,
    pub(super) id: &'static str,
    pub(super) label: &'static str,
    pub(super) ours: Run,
    targets: Option<[f64; 3]>,
}

/// A workload with one library.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Run {
    pub(super) library: &'static str,
    pub(super) workload: Workload,
    pub(super) processes: usize,
    /// Number of tasks or slots in each process.
    pub(super) tasks: usize,
}

const fn row(
    group: &'static str,
    id: &'static str,
    label: &'static str,
    workload: Workload,
    (processes, tasks): (usize, usize),
    targets: Option<[f64; 3]>,
) -> Row {
    let ours = Run {
        library: "ours",
        workload,
        processes,
        tasks,
    };
    Row {
        group,
        id,
        label,
        ours,
        targets,
    }
}

impl Row {
    /// Returns the minimum ratio to the baseline.
    pub(super) fn target(&self, setup: Setup) -> Option<f64> {
        Some(self.targets?[setup as usize])
    }

    /// Returns the minimum ratio to the best other library.
    pub(super) fn peer_target(&self) -> f64 {
        match self.ours.workload.kind() {
            Kind::Writes if self.ours.workload == Join => 0.7,
            Kind::Writes => 0.75,
            Kind::Jobs => 1.05,
            _ => 1.5,
        }
    }

    /// Returns the run that the target refers to.
    pub(super) fn baseline(&self) -> Option<Run> {
        match self.ours.workload.kind() {
            Kind::Writes => Some(self.with("sqlx", Enqueue)),
            Kind::TxJobs => Some(self.with("sqlx", QueueTx)),
            Kind::Events => Some(self.with("sqlx", ConsumerBatch)),
            Kind::Jobs if self.ours.workload != Worker => Some(self.with("ours", Worker)),
            Kind::Jobs | Kind::Latency => None,
        }
    }

    /// Returns the run of the last release.
    pub(super) fn before(&self) -> Run {
        self.with("before", self.ours.workload)
    }

    /// Returns the run of another library, if it can do the same work.
    pub(super) fn peer(&self, peer: &'static str) -> Option<Run> {
        match self.ours.workload {
            // graphile_worker enqueues more slowly than the others, but has the fastest worker.
            Enqueue | Join if peer != "graphile_worker" => Some(self.with(peer, Enqueue)),
            QueueTx | QueueTxShared if peer != "graphile_worker" => Some(self.with(peer, QueueTx)),
            Worker if peer == "graphile_worker" => Some(self.with(peer, Worker)),
            _ => None,
        }
    }

    fn with(&self, library: &'static str, workload: Workload) -> Run {
        Run {
            library,
            workload,
            ..self.ours
        }
    }
}

impl Run {
    /// Returns `false` for runs that are measured only once: slow ones, latencies, which are
    /// already medians, and those with several processes.
    pub(super) fn is_repeated(self) -> bool {
        !self.workload.has_groups() && self.workload.kind() != Kind::Latency && self.processes == 1
    }

    pub(super) fn metric(self) -> Metric {
        match self.workload.kind() {
            Kind::Latency => Metric::Latency,
            _ => Metric::Throughput,
        }
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tasks = self.processes * self.tasks;
        write!(f, "{:?} × {tasks}, {}", self.workload, self.library)
    }
}
