//! The rows of the table, with their baselines and targets.
//!
//! Targets catch regressions. To allow for noise, each one in [`ROWS`] is about 10% or more below our lowest measured ratio.

use std::fmt;

use peer_disk::Disk;
use transactions_harness::Kind;
use transactions_harness::Workload::{self, *};

use super::Setup;
use crate::case::Metric;

/// The other libraries. They run on Postgres. On SQLite, the main comparison measures other libraries.
pub(super) const PEERS: [&str; 3] = ["riverqueue", "graphile_worker", "pgmq"];

/// The rows on the real disk: group, id, label, workload, processes and tasks in each, and the targets
/// for SQLite, local and hosted Postgres.
#[rustfmt::skip]
const ROWS: &[Row] = &[
    row("enqueue", "enqueue-1", "row + job, 1 task", Enqueue, (1, 1), Some([0.55, 0.5, 0.8])),
    row("enqueue", "enqueue-10", "row + job, 10 tasks", Enqueue, (1, 10), Some([0.75, 0.5, 0.8])),
    row("enqueue", "join-10", "row + job by `join_tx`, 10 tasks", Join, (1, 10), Some([0.65, 0.5, 0.8])),
    row("enqueue", "enqueue-32", "row + job, 32 tasks in 4 processes", Enqueue, (4, 8), Some([0.6, 0.55, 0.55])),
    row("event", "event-10", "row + event, 10 tasks", Event, (1, 10), Some([0.65, 0.65, 0.85])),
    row("handle-tx", "handle-tx-default", "`handle_tx`, 8 slots", QueueTx, (1, 8), Some([0.65, 0.55, 0.9])),
    row("handle-tx", "handle-tx-shared", "`handle_tx`, `per_commit(10)`", QueueTxShared, (1, 8), Some([1.45, 1.4, 1.55])),
    row("handle-tx", "handle-tx-interleaved", "`handle_tx`, 1,000 groups, interleaved", QueueTxInterleaved, (1, 8), Some([0.35, 0.3, 0.5])),
    row("handle-tx", "handle-tx-set", "`handle_tx`, `batches(100)`", QueueTxSet, (1, 8), Some([5.0, 4.4, 10.0])),
    row("consumer", "consumer-default", "consumer", Consumer, (1, 1), None),
    row("consumer", "consumer-batch", "consumer, `per_commit(50)`", ConsumerBatch, (1, 1), Some([0.5, 0.35, 0.45])),
    row("consumer", "consumer-set", "consumer, `batches(500)`", ConsumerSet, (1, 1), Some([8.0, 7.4, 43.0])),
    row("handle", "handle-default", "`handle`, 8 slots", Worker, (1, 8), None),
    row("handle", "handle-interleaved", "`handle`, 1,000 groups, interleaved", WorkerInterleaved, (1, 8), Some([0.15, 0.18, 0.25])),
    row("handle", "handle-limit", "`handle`, under a limit it never reaches", WorkerLimit, (1, 8), Some([0.13, 0.15, 0.07])),
    row("start", "start-begin", "commit to start, `begin_tx`", Start, (1, 8), None),
    row("start", "start-join", "commit to start, `join_tx`", StartJoin, (1, 8), None),
];

/// The rows on the simulated disks: group, id, label, workload, tasks, the minimum ratios to the baseline
/// on the slow and the fast disk, and the maximum flushes per operation on the slow disk.
#[rustfmt::skip]
const SIMULATED_ROWS: &[Row] = &[
    simulated("send", "send-1", "`send`, 1 task", Send, 1, [Some(0.9), Some(0.9)], Some(1.05)),
    simulated("send", "send-16", "`send`, 16 tasks", Send, 16, [Some(12.0), Some(8.0)], Some(0.08)),
    simulated("enqueue", "enqueue-1", "row + job, 1 task", Enqueue, 1, [Some(0.9), Some(0.8)], Some(1.05)),
    simulated("enqueue", "enqueue-2", "row + job, 2 tasks", Enqueue, 2, [None, None], Some(0.6)),
    simulated("enqueue", "enqueue-10", "row + job, 10 tasks", Enqueue, 10, [Some(5.0), Some(1.5)], Some(0.15)),
    simulated("handle-tx", "handle-tx-default", "`handle_tx`, 8 slots", QueueTx, 8, [Some(4.0), Some(1.2)], Some(0.2)),
    simulated("handle", "handle-default", "`handle`, 8 slots", Worker, 8, [None, None], Some(0.015)),
    simulated("handle", "workflow", "workflow steps, 8 slots", Workflow, 8, [None, None], Some(0.2)),
    simulated("claim", "claim-1", "`claim_one` + `ack`, 1 task", ClaimAck, 1, [Some(0.9), None], None),
    simulated("consumer", "consumer-empty-1", "empty handler, 1 consumer", ConsumerEmpty, 1, [Some(0.9), None], None),
    simulated("consumer", "consumer-empty-4", "empty handler, 4 consumers", ConsumerEmpty, 4, [None, None], Some(0.3)),
    simulated("read", "read-1", "`get_job` while nothing writes", Read, 1, [None, None], Some(0.0)),
    simulated("start", "start-send", "`send` to start", StartSend, 8, [None, None], None),
];

/// Milliseconds from `send` to the handler's start, in addition to the flushes of the send and the claim.
const START_OVERHEAD: f64 = 1.5;

/// Returns the rows of a set-up.
pub(super) fn of(setup: Setup) -> &'static [Row] {
    match setup.disk() {
        Disk::Real => ROWS,
        Disk::Slow | Disk::Fast => SIMULATED_ROWS,
    }
}

/// A row of the table.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) group: &'static str,
    pub(super) id: &'static str,
    pub(super) label: &'static str,
    pub(super) ours: Run,
    /// Minimum ratios to the baseline, in the order of [`Setup`].
    targets: [Option<f64>; 5],
    max_flushes: Option<f64>,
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
    let targets = match targets {
        Some([sqlite, local, hosted]) => [Some(sqlite), None, None, Some(local), Some(hosted)],
        None => [None; 5],
    };
    Row {
        group,
        id,
        label,
        ours,
        targets,
        max_flushes: None,
    }
}

const fn simulated(
    group: &'static str,
    id: &'static str,
    label: &'static str,
    workload: Workload,
    tasks: usize,
    [slow, fast]: [Option<f64>; 2],
    max_flushes: Option<f64>,
) -> Row {
    Row {
        targets: [None, slow, fast, None, None],
        max_flushes,
        ..row(group, id, label, workload, (1, tasks), None)
    }
}

impl Row {
    /// Returns the minimum ratio to the baseline.
    pub(super) fn target(&self, setup: Setup) -> Option<f64> {
        self.targets[setup as usize]
    }

    /// Returns the maximum flushes per operation.
    pub(super) fn flush_target(&self, setup: Setup) -> Option<f64> {
        self.max_flushes.filter(|_| setup == Setup::Slow)
    }

    /// Returns the maximum latency in milliseconds.
    pub(super) fn latency_target(&self, setup: Setup) -> Option<f64> {
        let flush = setup.disk().flush_time()?.as_secs_f64() * 1000.0;
        (setup == Setup::Slow && self.ours.workload == StartSend)
            .then_some(2.0 * flush + START_OVERHEAD)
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
        let workload = self.ours.workload;
        match workload.kind() {
            _ if workload == Workflow || (workload == ConsumerEmpty && self.ours.tasks > 1) => None,
            _ if matches!(workload, Send | ClaimAck | ConsumerEmpty) => {
                Some(self.with("sqlx", workload))
            }
            Kind::Writes => Some(self.with("sqlx", Enqueue)),
            Kind::TxJobs => Some(self.with("sqlx", QueueTx)),
            Kind::Events => Some(self.with("sqlx", ConsumerBatch)),
            Kind::Jobs if workload != Worker => Some(self.with("ours", Worker)),
            Kind::Jobs | Kind::Reads | Kind::Latency => None,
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
