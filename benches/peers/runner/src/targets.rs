//! Performance targets of this library. Most are ratios of two results of the same run, because
//! absolute values differ between machines.
//!
//! Targets catch regressions. Each timing target is looser than our worst result on either of two
//! machines. Some margins are within the noise, so repeat a narrow miss.

use crate::peers::Engine;
use crate::peers::Engine::{Postgres, Sqlite};
use crate::results::Results;

/// The condition of a target, on the result of `ours`.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Rule {
    /// At least this multiple of a peer's result.
    AtLeast(f64, &'static str),
    /// At least this multiple of the best result of all other libraries.
    AtLeastBest(f64),
    /// Better than the results of all other libraries.
    BetterThanBest,
    /// At most a peer's result divided by this number.
    AtMostOneNth(&'static str, f64),
    /// At most this multiple of a peer's result.
    AtMost(f64, &'static str),
    /// At most this multiple of the result of `ours` in [`BASE`].
    Flat(f64),
    /// At most this value, in the unit of the case.
    Below(f64),
    /// A median of at most this many milliseconds from send to start.
    StartsWithin(f64),
    /// At most this many Postgres statements per job.
    Statements(f64),
}

use Rule::{
    AtLeast, AtLeastBest, AtMost, AtMostOneNth, Below, BetterThanBest, Flat, StartsWithin,
    Statements,
};

/// The case that [`Rule::Flat`] compares with: a thousand ready jobs.
const BASE: &str = "behind-1k";

/// All targets. `raw` is the performance limit.
const TARGETS: &[(Engine, &str, Rule)] = &[
    (Sqlite, "enqueue-16-slow", AtLeastBest(2.0)),
    (Sqlite, "enqueue-16-fast", AtLeastBest(2.0)),
    (Sqlite, "worker-8-slow", AtLeastBest(2.0)),
    (Sqlite, "worker-8-fast", AtLeastBest(2.0)),
    (Sqlite, "row-10-slow", AtLeastBest(2.0)),
    (Sqlite, "enqueue-1-normal", AtLeast(2.4, "honker")),
    (Sqlite, "enqueue-16-normal", AtLeast(1.7, "effectum")),
    (Sqlite, "enqueue-1-normal", AtLeast(0.45, "raw")),
    (Sqlite, "enqueue-16-normal", AtLeast(0.3, "raw")),
    (Sqlite, "worker-8-normal", AtLeastBest(5.0)),
    (Sqlite, "enqueue-1", AtLeast(0.45, "raw")),
    (Sqlite, "enqueue-16", AtLeast(0.3, "raw")),
    (Sqlite, "enqueue-batch", AtLeast(0.25, "raw")),
    (Sqlite, "claim-1", AtLeast(0.3, "raw")),
    (Sqlite, "claim-batch", AtLeast(0.2, "raw")),
    (Sqlite, "publish-16", AtLeast(0.4, "raw")),
    (Sqlite, "read", AtMostOneNth("raw", 0.45)),
    (Sqlite, "enqueue-batch", AtLeastBest(2.0)),
    (Sqlite, "claim-8", AtLeast(1.5, "honker")),
    (Sqlite, "claim-batch", AtLeast(2.5, "honker")),
    (Sqlite, "read", AtMostOneNth("honker", 6.0)),
    (Sqlite, "behind-100k", Flat(1.8)),
    (Sqlite, "behind-1m", Flat(1.8)),
    (Sqlite, "front-delayed", Flat(1.8)),
    (Sqlite, "front-dead", Flat(1.8)),
    (Sqlite, "front-processing", Flat(1.8)),
    (Sqlite, "front-expired", Flat(1.8)),
    (Sqlite, "enqueue-16", AtLeast(7.0, "honker")),
    (Sqlite, "wake-other", AtMostOneNth("honker", 1.7)),
    (Sqlite, "idle", Below(0.05)),
    (Sqlite, "worker-8", AtLeastBest(5.0)),
    (Sqlite, "worker-64", AtLeastBest(1.8)),
    (Sqlite, "fleet-1", AtLeastBest(1.2)),
    (Sqlite, "fleet-8", AtLeastBest(0.9)),
    (Sqlite, "fleet-1", StartsWithin(1.5)),
    (Sqlite, "worker-idle", Below(0.07)),
    (Sqlite, "enqueue-tail", AtLeastBest(0.2)),
    (Sqlite, "claim-tail", BetterThanBest),
    (Postgres, "enqueue-1", AtLeast(0.75, "underway")),
    (Postgres, "enqueue-16", AtLeast(4.5, "pgmq")),
    (Postgres, "enqueue-1", AtLeast(0.5, "raw")),
    (Postgres, "enqueue-16", AtLeast(0.55, "raw")),
    (Postgres, "enqueue-batch", AtLeast(0.5, "raw")),
    (Postgres, "claim-1", AtLeast(0.45, "raw")),
    (Postgres, "claim-batch", AtLeast(0.25, "raw")),
    (Postgres, "publish-16", AtLeast(0.5, "raw")),
    (Postgres, "read", AtMostOneNth("raw", 0.3)),
    (Postgres, "enqueue-batch", AtLeast(0.95, "pgmq")),
    (Postgres, "claim-1", AtLeast(0.9, "pgmq")),
    (Postgres, "claim-8", AtLeast(2.5, "apalis")),
    (Postgres, "claim-batch", AtLeast(0.65, "pgmq")),
    (Postgres, "publish-16", AtLeast(3.5, "published")),
    (Postgres, "read", Below(2.8)),
    (Postgres, "behind-1m", Flat(1.5)),
    (Postgres, "front-delayed", Flat(1.5)),
    (Postgres, "front-expired", Flat(1.5)),
    (Postgres, "wake-other", AtMost(1.1, "published")),
    (Postgres, "idle", Below(0.05)),
    (Postgres, "worker-8", AtLeastBest(1.4)),
    (Postgres, "worker-64", AtLeastBest(1.8)),
    (Postgres, "fleet-1", AtLeastBest(1.3)),
    (Postgres, "fleet-8", AtLeastBest(1.3)),
    (Postgres, "fleet-1", StartsWithin(3.2)),
    (Postgres, "fleet-1", Statements(3.15)),
    (Postgres, "fleet-8", Statements(7.0)),
    // Normally about 13. A slow start can make the workers race for jobs until just after the warm-up.
    (Postgres, "fleet-32", Statements(17.0)),
    (Postgres, "worker-idle", Below(0.12)),
    (Postgres, "enqueue-tail", AtLeastBest(0.3)),
    (Postgres, "claim-tail", AtLeastBest(0.8)),
];

/// A target with its result.
#[derive(Debug)]
pub(crate) struct Verdict {
    pub(crate) engine: Engine,
    pub(crate) case: &'static str,
    pub(crate) rule: Rule,
    /// The measured value in the unit of the rule, or the reason why there is none.
    pub(crate) measured: Result<f64, String>,
}

/// Checks the targets of all measured cases.
pub(crate) fn check(results: &Results) -> Vec<Verdict> {
    TARGETS
        .iter()
        .filter(|(engine, case, _)| results.case(*engine, case).is_some())
        .map(|&(engine, case, rule)| Verdict {
            engine,
            case,
            rule,
            measured: measured(results, engine, case, rule),
        })
        .collect()
}

fn measured(results: &Results, engine: Engine, case: &str, rule: Rule) -> Result<f64, String> {
    let ours = results.value(engine, case, "ours")?;
    let theirs = |peer| results.value(engine, case, peer);
    let our_median = |field| {
        let (_, rows) = results.case(engine, case)?;
        rows.iter().find(|row| row.peer == "ours")?.median_of(field)
    };
    Ok(match rule {
        AtLeast(_, peer) | AtMost(_, peer) => ours / theirs(peer)?,
        AtLeastBest(_) | BetterThanBest => {
            let (measured, _) = results.case(engine, case).ok_or("not measured")?;
            let best = results.best_peer(engine, case)?;
            measured.metric.improvement(ours, best)
        }
        AtMostOneNth(peer, _) => theirs(peer)? / ours,
        Flat(_) => ours / results.value(engine, BASE, "ours")?,
        Below(_) => ours,
        StartsWithin(_) => our_median("median_ms").ok_or("not measured")?,
        Statements(_) => our_median("statements_per_job").ok_or("not measured")?,
    })
}

impl Verdict {
    /// Returns whether the target is met, or `None` if it was not measured.
    pub(crate) fn is_met(&self) -> Option<bool> {
        let measured = *self.measured.as_ref().ok()?;
        Some(match self.rule {
            AtLeast(times, _) | AtLeastBest(times) | AtMostOneNth(_, times) => measured >= times,
            BetterThanBest => measured > 1.0,
            AtMost(times, _)
            | Flat(times)
            | Below(times)
            | StartsWithin(times)
            | Statements(times) => measured <= times,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(rule: Rule, measured: f64) -> Option<bool> {
        let verdict = Verdict {
            engine: Sqlite,
            case: "read",
            rule,
            measured: Ok(measured),
        };
        verdict.is_met()
    }

    #[test]
    fn each_rule_has_a_lower_or_an_upper_bound() {
        assert_eq!(verdict(AtLeast(3.0, "honker"), 3.1), Some(true));
        assert_eq!(verdict(AtLeast(3.0, "honker"), 2.9), Some(false));
        assert_eq!(verdict(AtLeastBest(5.0), 5.1), Some(true));
        assert_eq!(verdict(BetterThanBest, 0.9), Some(false));
        assert_eq!(verdict(AtMostOneNth("honker", 7.0), 8.0), Some(true));
        assert_eq!(verdict(AtMost(1.1, "published"), 1.2), Some(false));
        assert_eq!(verdict(Flat(1.5), 1.0), Some(true));
        assert_eq!(verdict(Below(0.05), 0.06), Some(false));
        assert_eq!(verdict(Statements(7.0), 7.1), Some(false));
    }

    #[test]
    fn without_results_there_are_no_verdicts() {
        assert!(check(&Results::default()).is_empty());
    }
}
