//! The measured cases: workloads with their parameters.

use std::fmt;
use std::time::Duration;

use peer_disk::Disk;

use crate::options::Options;
use crate::peers::Engine;
use crate::results::Results;

/// The unit of a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Metric {
    /// Operations per second; more is better.
    Throughput,
    /// Milliseconds per operation; less is better.
    Latency,
    /// Milliseconds that 99 % of the calls do not exceed; less is better.
    Tail,
    /// Per cent of a core; less is better.
    CpuShare,
    /// Milliseconds of CPU time per job: the server's on Postgres, and the clients' on SQLite.
    CpuTime,
}

/// A workload with its parameters. Cases are ordered as in [`CASES`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Case {
    index: usize,
    /// Name in targets and on the command line.
    pub(crate) id: &'static str,
    label: &'static str,
    pub(crate) workload: &'static str,
    pub(crate) metric: Metric,
    pub(crate) tasks: usize,
    /// Number of worker processes that receive a trickle.
    pub(crate) processes: usize,
    /// Jobs per second in a trickle.
    pub(crate) per_second: u32,
    /// Maximum number of operations.
    pub(crate) operations: usize,
    /// Number of jobs behind the claimed ones, or in front of them.
    pub(crate) behind: usize,
    /// Maximum measured time.
    pub(crate) time: Duration,
    /// `true` if each commit waits for the disk. On a server it always does.
    pub(crate) full: bool,
    pub(crate) disk: Disk,
    /// Size of the JSON objects that replace the plain payload.
    pub(crate) object_bytes: Option<usize>,
    /// The libraries besides `ours`.
    peers: &'static [&'static str],
    repeats: Repeats,
}

/// Who is measured again after the first round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Repeats {
    /// `ours`, the best other library, and any that came close to it.
    Contenders,
    /// Only `ours`, because targets compare other cases with this result.
    Ours,
    /// Nobody, because the case is slow, or its result is already a median.
    Nobody,
}

/// Id, label, workload, tasks, maximum number of operations, jobs behind or in front, and the
/// libraries besides `ours`.
type Spec = (Name, Name, Name, usize, u32, u32, &'static [Name]);
type Name = &'static str;

/// Every library. To save time, most cases list only those that beat us or come closest.
const ALL: &[Name] = &[
    "honker",
    "effectum",
    "raw",
    "pgmq",
    "published",
    "apalis",
    "riverqueue",
    "underway",
    "graphile_worker",
    "sqlxmq",
];
const CLAIMS: &[Name] = &["raw", "honker", "pgmq", "graphile_worker", "apalis"];
const WORKERS: &[Name] = &["graphile_worker", "riverqueue"];
/// The fastest libraries with `synchronous=NORMAL`. effectum and `published` have no other setting.
const NORMAL: &[Name] = &["honker", "effectum", "raw", "published"];

/// All cases. The numbers of operations keep the fastest library busy for up to a second, and
/// limit a queue of large payloads to 80 MB. Slower libraries stop at the time limit.
///
/// SQLite uses `synchronous=FULL` on the real disk, unless the id ends with `-normal`, `-slow` or `-fast`.
#[rustfmt::skip]
const CASES: &[Spec] = &[
    ("enqueue-1", "enqueue, 1 task", "enqueue", 1, 60_000, 0, ALL),
    ("enqueue-16", "enqueue, 16 tasks", "enqueue", 16, 120_000, 0, ALL),
    ("enqueue-batch", "enqueue, batches of 1,000", "enqueue_batch", 1, 500_000, 0, &["raw", "honker", "pgmq"]),
    ("claim-1", "claim + ack, 1 task", "claim_ack", 1, 25_000, 0, CLAIMS),
    ("claim-8", "claim + ack, 8 tasks", "claim_ack", 8, 40_000, 0, CLAIMS),
    ("claim-batch", "claim + ack, batches of 100", "claim_batch_ack", 1, 200_000, 0, ALL),
    ("claim-batch-250b", "claim + ack, batches of 100, 250 B JSON", "claim_batch_ack", 1, 100_000, 0, &["pgmq"]),
    ("claim-batch-8kb", "claim + ack, batches of 100, 8 kB JSON", "claim_batch_ack", 1, 10_000, 0, &["pgmq"]),
    ("worker-8", "worker, 8 slots", "worker", 8, 150_000, 0, ALL),
    ("worker-8-250b", "worker, 8 slots, 250 B JSON", "worker", 8, 100_000, 0, WORKERS),
    ("worker-8-8kb", "worker, 8 slots, 8 kB JSON", "worker", 8, 10_000, 0, WORKERS),
    ("worker-64", "worker, 64 slots", "worker", 64, 200_000, 0, WORKERS),
    ("publish-16", "publish, 16 tasks", "publish", 16, 150_000, 0, ALL),
    ("read", "read 1,000 events", "read_since", 1, 5_000, 0, ALL),
    ("enqueue-16-slow", "enqueue, 16 tasks, slow disk", "enqueue", 16, 120_000, 0, ALL),
    ("enqueue-16-fast", "enqueue, 16 tasks, fast disk", "enqueue", 16, 120_000, 0, ALL),
    ("worker-8-slow", "worker, 8 slots, slow disk", "worker", 8, 150_000, 0, ALL),
    ("worker-8-fast", "worker, 8 slots, fast disk", "worker", 8, 150_000, 0, ALL),
    ("row-10-slow", "row + job, 10 tasks, slow disk", "enqueue_with_row", 10, 20_000, 0, ALL),
    ("enqueue-1-normal", "enqueue, 1 task, NORMAL", "enqueue", 1, 60_000, 0, NORMAL),
    ("enqueue-16-normal", "enqueue, 16 tasks, NORMAL", "enqueue", 16, 120_000, 0, NORMAL),
    ("worker-8-normal", "worker, 8 slots, NORMAL", "worker", 8, 150_000, 0, NORMAL),
    ("behind-1k", "claim + ack, 1 k ready behind", "claim_with_ready_behind", 1, 2_000, 1_000, &["graphile_worker", "apalis"]),
    ("behind-100k", "claim + ack, 100 k ready behind", "claim_with_ready_behind", 1, 2_000, 100_000, &["graphile_worker"]),
    ("behind-1m", "claim + ack, 1 M ready behind", "claim_with_ready_behind", 1, 2_000, 1_000_000, &[]),
    ("front-delayed", "claim + ack, 100 k delayed in front", "claim_with_delayed_in_front", 1, 2_000, 100_000, &[]),
    ("front-dead", "claim + ack, 100 k dead in front", "claim_with_dead_in_front", 1, 2_000, 100_000, &[]),
    ("front-processing", "claim + ack, 100 k processing in front", "claim_with_processing_in_front", 1, 2_000, 100_000, &[]),
    ("front-expired", "claim + ack, 100 k expired in front", "claim_with_expired_in_front", 1, 2_000, 100_000, &[]),
    ("enqueue-tail", "enqueue p99, 16 tasks at half load", "enqueue_at_half_load", 16, 120_000, 0, &["honker", "published", "pgmq"]),
    ("claim-tail", "claim + ack p99, 8 tasks at half load", "claim_at_half_load", 8, 40_000, 0, &["honker", "pgmq"]),
    ("wake-other", "commit to wake in another process", "wake_other_process", 1, 150, 0, ALL),
    ("idle", "idle listener, share of a core", "idle", 1, 1, 0, &["honker", "published"]),
    ("worker-idle", "idle worker with 20 queues, share of a core", "worker_idle", 1, 1, 0, &["sqlxmq"]),
    ("fleet-1", "1 process", "trickle", 8, 160, 0, &["riverqueue", "sqlxmq"]),
    ("fleet-8", "8 processes", "trickle", 8, 110, 0, &["honker", "riverqueue", "sqlxmq"]),
    // A slow start can make our workers race for ten seconds or more, which would fill a shorter round.
    ("fleet-32", "32 processes", "trickle", 8, 300, 0, &["riverqueue", "sqlxmq"]),
    ("fleet-32-busy", "32 busy processes", "trickle", 8, 600, 0, &["riverqueue"]),
];

/// Time limit for wakes, which come about every ten milliseconds.
const WAKE_TIME: Duration = Duration::from_secs(3);

/// Time limit for a trickle, whose jobs normally take at most 15 seconds to send.
const TRICKLE_TIME: Duration = Duration::from_secs(20);

/// Measured time of an idle listener or worker.
const IDLE_TIME: Duration = Duration::from_secs(10);

impl Case {
    /// Returns the selected cases.
    pub(crate) fn all(options: &Options) -> Vec<Self> {
        CASES
            .iter()
            .enumerate()
            .filter(|(_, (id, _, workload, ..))| options.includes_workload(workload, id))
            .map(|(index, spec)| Self::new(index, spec, options))
            .collect()
    }

    fn new(index: usize, spec: &Spec, options: &Options) -> Self {
        let (id, label, workload, tasks, operations, behind, peers) = *spec;
        let (metric, time, repeats) = match id {
            "idle" | "worker-idle" => (Metric::CpuShare, IDLE_TIME, Repeats::Nobody),
            "wake-other" => (Metric::Latency, WAKE_TIME, Repeats::Nobody),
            _ if workload == "trickle" => (Metric::CpuTime, TRICKLE_TIME, Repeats::Nobody),
            _ => {
                let time = Duration::from_secs_f64(options.seconds);
                let metric = match workload {
                    "read_since" => Metric::Latency,
                    "enqueue_at_half_load" | "claim_at_half_load" => Metric::Tail,
                    _ if behind > 0 => Metric::Latency,
                    _ => Metric::Throughput,
                };
                let repeats = match behind {
                    0 if id != "read" => Repeats::Contenders,
                    1_000 => Repeats::Ours,
                    _ => Repeats::Nobody,
                };
                (metric, time, repeats)
            }
        };
        let (processes, per_second) = match id {
            "fleet-8" => (8, 20),
            "fleet-32" => (32, 20),
            "fleet-32-busy" => (32, 200),
            _ => (1, 20),
        };
        Self {
            index,
            id,
            label,
            workload,
            metric,
            tasks,
            processes,
            per_second,
            operations: scaled(operations, options.scale),
            behind: scaled(behind, options.scale),
            time: time.mul_f64(options.scale),
            full: !id.ends_with("-normal"),
            disk: match id.rsplit('-').next() {
                Some("slow") => Disk::Slow,
                Some("fast") => Disk::Fast,
                _ => Disk::Real,
            },
            object_bytes: match id.rsplit('-').next() {
                Some("250b") => Some(250),
                Some("8kb") => Some(8_000),
                _ => None,
            },
            peers,
            repeats,
        }
    }

    /// Returns `true` for a trickle, which also counts statements on Postgres.
    pub(crate) fn is_fleet(&self) -> bool {
        self.id.starts_with("fleet-")
    }

    /// Returns `true` if the case is measured for this engine and peer.
    pub(crate) fn is_for(&self, engine: Engine, peer: &str) -> bool {
        let is_sqlite_only = !self.full || self.disk != Disk::Real || self.id == "fleet-32-busy";
        (peer == "ours" || self.peers.contains(&peer))
            && (!is_sqlite_only || engine == Engine::Sqlite)
    }

    /// Returns `true` if a peer is measured again after the first round.
    pub(crate) fn is_repeated(&self, engine: Engine, peer: &str, results: &Results) -> bool {
        match self.repeats {
            Repeats::Contenders => peer == "ours" || results.is_contender(engine, self.id, peer),
            Repeats::Ours => peer == "ours",
            Repeats::Nobody => false,
        }
    }
}

/// Multiplies a number by the scale. The result is at least 1.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the conversion of a float saturates"
)]
fn scaled(number: u32, scale: f64) -> usize {
    ((f64::from(number) * scale) as usize).max(1)
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label)
    }
}

impl Metric {
    /// Formats a value with its unit.
    pub(crate) fn format(self, value: f64) -> String {
        match self {
            Self::Throughput if value >= 100_000.0 => format!("{:.0} k/s", value / 1000.0),
            Self::Throughput if value >= 1000.0 => format!("{:.1} k/s", value / 1000.0),
            Self::Throughput => format!("{value:.0} /s"),
            Self::Latency | Self::Tail | Self::CpuTime if value >= 100.0 => {
                format!("{value:.0} ms")
            }
            Self::Latency | Self::Tail | Self::CpuTime if value >= 1.0 => format!("{value:.1} ms"),
            Self::Latency | Self::Tail | Self::CpuTime => format!("{value:.3} ms"),
            Self::CpuShare => format!("{value:.3} %"),
        }
    }

    /// Formats a range, with the unit only once if both ends have the same.
    pub(crate) fn format_range(self, min: f64, max: f64) -> String {
        let (min, max) = (self.format(min), self.format(max));
        match min.split_once(' ').zip(max.split_once(' ')) {
            Some(((number, unit), (_, other))) if unit == other => format!("{number} to {max}"),
            _ => format!("{min} to {max}"),
        }
    }

    /// Returns the factor by which one value is better than another.
    pub(crate) fn improvement(self, one: f64, other: f64) -> f64 {
        match self {
            Self::Throughput => one / other,
            Self::Latency | Self::Tail | Self::CpuTime | Self::CpuShare => other / one,
        }
    }
}
