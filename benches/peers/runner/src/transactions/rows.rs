//! The rows of the table, with their baselines and targets.

use std::fmt;

use transactions_harness::Kind;
use transactions_harness::Workload::{self, *};

use crate::case::Metric;

/// The other libraries. They run on Postgres, and this library is to be ahead of all of them.
pub(super) const PEERS: [&str; 3] = ["riverqueue", "graphile_worker", "pgmq"];

/// All rows: group, id, label, workload, processes and tasks in each, and target.
#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    row("enqueue", "enqueue-1", "row + `enqueue_tx`, 1 task", Enqueue, (1, 1), Some(0.95)),
    row("enqueue", "enqueue-10", "row + `enqueue_tx`, 10 tasks", Enqueue, (1, 10), Some(0.9)),
    row("enqueue", "join-10", "row + `enqueue_tx` by `join_tx`, 10 tasks", Join, (1, 10), Some(0.85)),
    row("event", "publish-10", "row + `publish_tx`, 10 tasks", Publish, (1, 10), None),
    row("event", "append-10", "row + `append_tx`, 10 tasks", Append, (1, 10), Some(0.8)),
    row("enqueue", "enqueue-32", "row + `enqueue_tx`, 32 tasks in 4 processes", Enqueue, (4, 8), Some(0.9)),
    row("queue-tx", "queue-tx-default", "`queue_tx`, 8 slots", QueueTx, (1, 8), Some(0.9)),
    row("queue-tx", "queue-tx-auto", "`queue_tx`, 8 slots, `prefetch_auto`", QueueTxAuto, (1, 8), Some(0.9)),
    row("consumer", "consumer-default", "consumer, defaults", Consumer, (1, 1), None),
    row("consumer", "consumer-batch", "consumer, `batch(50)`", ConsumerBatch, (1, 1), Some(0.95)),
    row("consumer", "consumer-set", "consumer, `batch(50)`, set-based", ConsumerSet, (1, 1), Some(5.0)),
    row("worker", "worker-prefetch", "worker, 8 slots, `prefetch(100)`", WorkerPrefetch, (1, 8), None),
    row("worker", "worker-auto", "worker, 8 slots, `prefetch_auto`", WorkerAuto, (1, 8), Some(0.8)),
    row("worker", "worker-default", "worker, 8 slots, defaults", Worker, (1, 8), None),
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
    /// Minimum ratio to the baseline.
    pub(super) target: Option<f64>,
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
    target: Option<f64>,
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
        target,
    }
}

impl Row {
    /// Returns the run that the target refers to.
    pub(super) fn baseline(&self) -> Option<Run> {
        match self.ours.workload.kind() {
            Kind::Writes => Some(self.with("sqlx", Enqueue)),
            Kind::TxJobs => Some(self.with("sqlx", QueueTx)),
            Kind::Events => Some(self.with("sqlx", ConsumerBatch)),
            Kind::Jobs => Some(self.with("ours", WorkerPrefetch)),
            Kind::Latency => None,
        }
    }

    /// Returns the run of an earlier release, unless the row needs a newer call.
    pub(super) fn before(&self) -> Option<Run> {
        match self.ours.workload {
            Append | QueueTxAuto | ConsumerBatch | ConsumerSet | WorkerAuto => None,
            workload => Some(self.with("before", workload)),
        }
    }

    /// Returns the run of another library, if it can do the same work.
    pub(super) fn peer(&self, peer: &'static str) -> Option<Run> {
        match self.ours.workload {
            Enqueue | Join => Some(self.with(peer, Enqueue)),
            QueueTx | QueueTxAuto if peer != "graphile_worker" => Some(self.with(peer, QueueTx)),
            Worker | WorkerPrefetch | WorkerAuto => Some(self.with(peer, Worker)),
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
