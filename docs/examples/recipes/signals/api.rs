//! A mock provider whose log of requests survives a killed process.

use std::collections::HashSet;
use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;

use alkstore::testing::Effects;
use alkstore::worker::Failure;
use tempfile::NamedTempFile;

#[derive(Clone, Default)]
pub(super) struct Api {
    pub(super) log: PathBuf,
    pub(super) effects: Effects,
    /// Requests for this path fail permanently, without an effect.
    pub(super) refused: Option<&'static str>,
    _file: Option<Arc<NamedTempFile>>,
}

impl Api {
    pub(super) fn new(effects: Effects) -> Self {
        let file = NamedTempFile::new().expect("a temporary file");
        Self {
            log: file.path().into(),
            effects,
            refused: None,
            _file: Some(Arc::new(file)),
        }
    }

    /// Shares another process's provider.
    pub(super) fn with_log(log: PathBuf) -> Self {
        Self {
            log,
            ..Self::default()
        }
    }

    pub(super) async fn post(&self, path: &str, key: &str) -> Result<(), Failure> {
        if self.refused == Some(path) {
            return Err(Failure::permanent("refused"));
        }
        // One write keeps processes from interleaving. If a kill cuts it short, the semicolon is missing.
        let line = format!("\n{path} {key};");
        File::options()
            .append(true)
            .open(&self.log)?
            .write_all(line.as_bytes())?;
        self.effects.record(path, key).await?;
        Ok(())
    }

    /// Records a reply, which the tests see as `/{chat}/{body}`. A real client would send the text
    /// in the request's body.
    pub(super) async fn reply(&self, chat: &str, body: &str, key: &str) -> Result<(), Failure> {
        self.post(&format!("/{chat}/{body}"), key).await
    }

    /// Returns the requested paths in order, ignoring requests that repeat an idempotency key.
    pub(super) fn requests(&self) -> Vec<String> {
        let log = std::fs::read_to_string(&self.log).expect("a readable log");
        let mut keys = HashSet::new();
        log.lines()
            .filter_map(|line| line.strip_suffix(';')?.split_once(' '))
            .filter(|(_, key)| keys.insert(*key))
            .map(|(path, _)| path.to_owned())
            .collect()
    }

    /// Checks the requests, and that the explorer kept none of them from taking effect.
    pub(super) fn assert_effects(&self, expected: &[&str]) {
        assert_eq!(self.requests(), expected);
        for path in expected {
            assert_eq!(self.effects.count(path), 1, "{path}");
        }
    }
}
