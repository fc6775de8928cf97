//! What a transaction must store, given the results that its program saw.

/// The writes of one nesting level that haven't been rolled back.
#[derive(Debug, Default, Clone)]
pub(super) struct Writes {
    /// The program was told that these succeeded.
    kept: Vec<i64>,
    /// These were cancelled, so they may or may not have taken effect.
    uncertain: Vec<i64>,
}

impl Writes {
    pub(super) fn one(key: i64) -> Self {
        Self {
            kept: vec![key],
            uncertain: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, writes: Self) {
        self.kept.extend(writes.kept);
        self.uncertain.extend(writes.uncertain);
    }

    /// Adds `writes` if `operation` succeeds. If this future is dropped, they stay as uncertain.
    pub(super) async fn add_if_ok<X>(
        &mut self,
        writes: Self,
        operation: impl Future<Output = Result<(), X>>,
    ) -> Result<(), X> {
        let before = self.uncertain.len();
        self.uncertain.extend(&writes.kept);
        self.uncertain.extend(&writes.uncertain);
        let result = operation.await;
        self.uncertain.truncate(before);
        result.map(|()| self.add(writes))
    }

    /// Makes the writes before the key `end` uncertain.
    pub(super) fn doubt_before(&mut self, end: i64) {
        let earlier = self.kept.iter().filter(|key| **key < end);
        self.uncertain.extend(earlier);
        self.kept.retain(|key| *key >= end);
    }

    pub(super) fn compare(&self, stored: &[i64]) -> Result<(), String> {
        let is_allowed = |key: &i64| self.kept.contains(key) || self.uncertain.contains(key);
        let extra = Vec::from_iter(stored.iter().filter(|key| !is_allowed(key)));
        let lost = Vec::from_iter(self.kept.iter().filter(|key| !stored.contains(key)));
        if extra.is_empty() && lost.is_empty() {
            return Ok(());
        }
        Err(format!("bad commit: stored {extra:?} and lost {lost:?}"))
    }
}
