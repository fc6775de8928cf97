//! The results of all rounds, and their medians.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::case::Case;
use crate::measure::Measurement;
use crate::peers::Engine;

/// A library within this factor of the best one could be the best in another round.
const CONTENDER_FACTOR: f64 = 1.25;

/// All results, by engine and case.
#[derive(Debug, Default)]
pub(crate) struct Results(BTreeMap<(Engine, Case), Vec<Row>>);

/// The measurements of one case with one peer.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) peer: &'static str,
    /// Sorted by value.
    pub(crate) runs: Vec<Measurement>,
    /// The earliest result, for comparisons with peers that are only measured once.
    pub(crate) first: Option<f64>,
    pub(crate) error: Option<String>,
}

impl Results {
    pub(crate) fn add(
        &mut self,
        engine: Engine,
        case: &Case,
        peer: &'static str,
        run: Measurement,
    ) {
        let Row { runs, first, .. } = self.row(engine, case, peer);
        first.get_or_insert(run.value);
        let index = runs.partition_point(|other| other.value < run.value);
        runs.insert(index, run);
    }

    pub(crate) fn add_error(
        &mut self,
        engine: Engine,
        case: &Case,
        peer: &'static str,
        error: &str,
    ) {
        self.row(engine, case, peer).error = Some(error.to_owned());
    }

    fn row(&mut self, engine: Engine, case: &Case, peer: &'static str) -> &mut Row {
        let rows = self.0.entry((engine, case.clone())).or_default();
        let index = rows.iter().position(|row| row.peer == peer);
        let index = index.unwrap_or_else(|| {
            rows.push(Row {
                peer,
                runs: Vec::new(),
                first: None,
                error: None,
            });
            rows.len() - 1
        });
        &mut rows[index]
    }

    /// Returns all measured cases.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Engine, &Case, &[Row])> {
        let all = self.0.iter();
        all.map(|((engine, case), rows)| (*engine, case, &rows[..]))
    }

    /// Returns a case by its name, if it was measured.
    pub(crate) fn case(&self, engine: Engine, id: &str) -> Option<(&Case, &[Row])> {
        self.iter()
            .find(|(other, case, _)| *other == engine && case.id == id)
            .map(|(_, case, rows)| (case, rows))
    }

    /// Returns the median of the best other library in a case, or the reason why there is none.
    pub(crate) fn best_peer(&self, engine: Engine, id: &str) -> Result<f64, String> {
        let (case, rows) = self.case(engine, id).ok_or("the case was not measured")?;
        rows.iter()
            .filter(|row| row.is_other_library())
            .filter_map(|row| row.median().map(|run| run.value))
            .max_by(|one, other| case.metric.improvement(*one, *other).total_cmp(&1.0))
            .ok_or_else(|| "no other library was measured".to_owned())
    }

    /// Returns `true` if a peer's first result was close to the best of the other libraries.
    pub(crate) fn is_contender(&self, engine: Engine, id: &str, peer: &str) -> bool {
        let Some((case, rows)) = self.case(engine, id) else {
            return false;
        };
        let others = || rows.iter().filter(|row| row.is_other_library());
        let own = others()
            .find(|row| row.peer == peer)
            .and_then(|row| row.first);
        own.is_some_and(|own| {
            others()
                .filter_map(|row| row.first)
                .all(|other| case.metric.improvement(other, own) <= CONTENDER_FACTOR)
        })
    }

    /// Returns the median of a peer in a case, or the reason why there is none.
    pub(crate) fn value(&self, engine: Engine, id: &str, peer: &str) -> Result<f64, String> {
        let rows = self.case(engine, id).map_or(&[][..], |(_, rows)| rows);
        let row = rows.iter().find(|row| row.peer == peer);
        let Some(row) = row else {
            return Err(format!("{peer} was not measured"));
        };
        row.median().map(|run| run.value).ok_or_else(|| {
            let error = row.error.as_deref().unwrap_or("no result");
            format!("{peer} failed: {error}")
        })
    }
}

impl Row {
    pub(crate) fn is_other_library(&self) -> bool {
        !["ours", "raw"].contains(&self.peer)
    }

    /// Returns the median of one output field over all runs.
    pub(crate) fn median_of(&self, field: &str) -> Option<f64> {
        let mut values = Vec::from_iter(
            self.runs
                .iter()
                .filter_map(|run| run.output[field].as_f64()),
        );
        values.sort_by(f64::total_cmp);
        Some(values[values.len().checked_sub(1)? / 2])
    }

    /// Returns the median run. With an even number of runs, that is the smaller one of the middle
    /// two.
    pub(crate) fn median(&self) -> Option<&Measurement> {
        let last = self.runs.len().checked_sub(1)?;
        self.runs.get(last / 2)
    }

    /// Returns the output of the median run, with the values of all runs and the error.
    pub(crate) fn json(&self, engine: Engine, case: &Case) -> Value {
        let mut line = json!({
            "case": case.id,
            "peer": self.peer,
            "engine": engine.name(),
            "workload": case.workload,
            "tasks": case.tasks,
        });
        if let Some(Value::Object(median)) = self.median().map(|run| &run.output) {
            for (name, value) in median {
                line[name] = value.clone();
            }
        }
        let values = self.runs.iter().map(|run| run.value);
        line["rounds"] = values.collect::<Vec<_>>().into();
        if let Some(error) = &self.error {
            line["failure"] = error.as_str().into();
        }
        line
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::options::Options;

    #[test]
    fn the_best_peer_is_neither_ours_nor_the_limit() {
        let cases = Case::all(&Options::parse_from(["peer-runner"]));
        let case = cases.first().unwrap();
        let mut results = Results::default();
        for (peer, value) in [
            ("ours", 9.0),
            ("a", 1.0),
            ("b", 3.0),
            ("c", 2.5),
            ("raw", 8.0),
        ] {
            let output = Value::Null;
            results.add(Engine::Sqlite, case, peer, Measurement { value, output });
        }
        assert_eq!(results.best_peer(Engine::Sqlite, case.id), Ok(3.0));
        let is_contender = |peer| results.is_contender(Engine::Sqlite, case.id, peer);
        assert_eq!(
            ["a", "b", "c", "raw"].map(is_contender),
            [false, true, true, false]
        );
        assert!(results.best_peer(Engine::Postgres, case.id).is_err());
    }
}
