//! The measured cases: workloads with their parameters.

use std::fmt;
use std::time::Duration;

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
    /// Bytes written to files for each job; less is better.
    Written,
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
    repeats: Repeats,
}

/// Who is measured again after the first round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Repeats {
    /// Every library, because the manual quotes all of their results.
    Everyone,
    /// `ours`, the best other library, and any that came close to it.
    Contenders,
    /// Only `ours`, because the others take too long to enqueue a large backlog.
    Ours,
    /// Nobody, because the case is slow and doesn't measure speed.
    Nobody,
}

/// Id, label, workload, tasks, maximum number of operations, and jobs behind or in front.
type Spec = (&'static str, &'static str, &'static str, usize, u32, u32);

/// All cases. The numbers of operations keep the fastest library busy for about a second. Slower
/// ones stop at the time limit.
#[rustfmt::skip]
const CASES: &[Spec] = &[
    ("enqueue-1", "enqueue, 1 task", "enqueue", 1, 60_000, 0),
    ("enqueue-16", "enqueue, 16 tasks", "enqueue", 16, 120_000, 0),
    ("enqueue-64", "enqueue, 64 tasks", "enqueue", 64, 200_000, 0),
    ("enqueue-16-full", "enqueue, 16 tasks, FULL", "enqueue", 16, 40_000, 0),
    ("enqueue-batch", "enqueue_batch of 1000, rows", "enqueue_batch", 1, 500_000, 0),
    ("claim-1", "claim + ack, 1 task", "claim_ack", 1, 25_000, 0),
    ("claim-8", "claim + ack, 8 tasks", "claim_ack", 8, 40_000, 0),
    ("claim-batch", "claim_batch(100) + ack_batch, jobs", "claim_batch_ack", 1, 200_000, 0),
    ("publish-1", "publish, 1 task", "publish", 1, 80_000, 0),
    ("publish-16", "publish, 16 tasks", "publish", 16, 150_000, 0),
    ("read", "read_since(1000), a call", "read_since", 1, 5_000, 0),
    ("behind-1k", "claim + ack, 1 k ready behind", "claim_with_ready_behind",
        1, 2_000, 1_000),
    ("behind-100k", "claim + ack, 100 k ready behind", "claim_with_ready_behind",
        1, 2_000, 100_000),
    ("behind-1m", "claim + ack, 1 M ready behind", "claim_with_ready_behind",
        1, 2_000, 1_000_000),
    ("front-delayed", "claim + ack, 100 k delayed in front", "claim_with_delayed_in_front",
        1, 2_000, 100_000),
    ("front-dead", "claim + ack, 100 k dead in front", "claim_with_dead_in_front",
        1, 2_000, 100_000),
    ("front-processing", "claim + ack, 100 k processing in front", "claim_with_processing_in_front",
        1, 2_000, 100_000),
    ("front-expired", "claim + ack, 100 k expired in front", "claim_with_expired_in_front",
        1, 2_000, 100_000),
    ("wake-same", "commit to wake, same process", "wake_same_process", 1, 300, 0),
    ("wake-other", "commit to wake, other process", "wake_other_process", 1, 300, 0),
    ("idle", "idle listener, of one core", "idle", 1, 1, 0),
    ("worker-1", "worker, 1 slot", "worker", 1, 100_000, 0),
    ("worker-8", "worker, 8 slots", "worker", 8, 150_000, 0),
    ("worker-64", "worker, 64 slots", "worker", 64, 200_000, 0),
    ("worker-sleep", "worker, 64 slots of 1 ms", "worker_sleep", 64, 100_000, 0),
    ("trickle-1", "trickle, 1 worker process", "trickle", 8, 250, 0),
    ("trickle-8", "trickle, 8 worker processes", "trickle", 8, 250, 0),
    ("fleet-1", "fleet of 1 worker process", "trickle", 8, 100, 0),
    ("fleet-8", "fleet of 8 worker processes", "trickle", 8, 100, 0),
    // A slow start can make our workers race for ten seconds or more, which would fill a shorter round.
    ("fleet-32", "fleet of 32 worker processes", "trickle", 8, 800, 0),
    ("fleet-32-busy", "busy fleet of 32 worker processes", "trickle", 8, 1_000, 0),
    ("worker-idle", "idle worker, 20 queues, of one core", "worker_idle", 1, 1, 0),
    ("enqueue-tail", "enqueue, 16 tasks at half load, p99", "enqueue_at_half_load", 16, 120_000, 0),
    ("claim-tail", "claim + ack, 8 tasks at half load, p99", "claim_at_half_load", 8, 40_000, 0),
    ("cost", "written to files, from enqueue to ack", "cost", 8, 1_500, 0),
];

/// Measured time of wakes, one about every ten milliseconds.
const WAKE_TIME: Duration = Duration::from_millis(4500);

/// Time limit for a trickle, whose jobs normally take five seconds to send.
const TRICKLE_TIME: Duration = Duration::from_secs(10);

/// Time limit for `fleet-32`, whose jobs normally take 40 seconds to send.
const LONG_TRICKLE_TIME: Duration = Duration::from_secs(60);

/// Measured time of an idle listener or worker.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Time limit for the jobs whose cost is measured.
const COST_TIME: Duration = Duration::from_secs(30);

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
        let (id, label, workload, tasks, operations, behind) = *spec;
        let (metric, time, repeats) = match id {
            "idle" | "worker-idle" => (Metric::CpuShare, IDLE_TIME, Repeats::Nobody),
            "wake-same" | "wake-other" => (Metric::Latency, WAKE_TIME, Repeats::Contenders),
            "trickle-1" | "trickle-8" => (Metric::CpuTime, TRICKLE_TIME, Repeats::Contenders),
            "fleet-32" => (Metric::CpuTime, LONG_TRICKLE_TIME, Repeats::Everyone),
            _ if workload == "trickle" => (Metric::CpuTime, TRICKLE_TIME, Repeats::Everyone),
            "cost" => (Metric::Written, COST_TIME, Repeats::Nobody),
            _ => {
                let time = Duration::from_secs_f64(options.seconds);
                let metric = match workload {
                    "read_since" => Metric::Latency,
                    "enqueue_at_half_load" | "claim_at_half_load" => Metric::Tail,
                    _ if behind > 0 => Metric::Latency,
                    _ => Metric::Throughput,
                };
                let repeats = match behind {
                    0..=1_000 => Repeats::Contenders,
                    _ => Repeats::Ours,
                };
                (metric, time, repeats)
            }
        };
        let (processes, per_second) = match id {
            "trickle-8" => (8, 50),
            "fleet-1" => (1, 20),
            "fleet-8" => (8, 20),
            "fleet-32" => (32, 20),
            "fleet-32-busy" => (32, 200),
            _ => (1, 50),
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
            full: id.ends_with("-full"),
            repeats,
        }
    }

    /// Returns the case with another number of operations.
    pub(crate) fn with_operations(&self, operations: usize) -> Self {
        Self {
            operations,
            ..self.clone()
        }
    }

    /// Returns `true` for a trickle that also counts statements on Postgres.
    pub(crate) fn is_fleet(&self) -> bool {
        self.id.starts_with("fleet-")
    }

    /// Returns `true` if the case is measured for this engine and peer.
    pub(crate) fn is_for(&self, engine: Engine, peer: &str) -> bool {
        // The other libraries already trail these with eight processes.
        let is_in_fleet = ["ours", "riverqueue", "sqlxmq"].contains(&peer);
        (!self.full || engine == Engine::Sqlite) && (!self.is_fleet() || is_in_fleet)
    }

    /// Returns `true` if a peer is measured again after the first round.
    pub(crate) fn is_repeated(&self, engine: Engine, peer: &str, results: &Results) -> bool {
        match self.repeats {
            Repeats::Everyone => true,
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
            Self::Written => format!("{:.1} kB", value / 1000.0),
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
            Self::Latency | Self::Tail | Self::CpuTime | Self::CpuShare | Self::Written => {
                other / one
            }
        }
    }
}
