//! Finding text as an operator types or copies it.

use serde_json::Value;

/// Ignores case.
pub struct Search(String);

impl Search {
    pub fn new(text: &str) -> Self {
        Self(text.to_lowercase())
    }

    pub fn is_in(&self, text: &str) -> bool {
        self.0.is_empty() || text.to_lowercase().contains(&self.0)
    }

    /// Also ignores whitespace, which a page adds, and looks behind escapes, which Python writes for every letter
    /// that isn't ASCII.
    pub fn is_in_json(&self, json: &[u8]) -> bool {
        let wanted = compact(&self.0);
        let has = |text: &str| compact(text).contains(&wanted);
        let decoded = || serde_json::from_slice::<Value>(json).map(|value| value.to_string());
        has(&String::from_utf8_lossy(json))
            || json.contains(&b'\\') && decoded().is_ok_and(|text| has(&text))
    }
}

fn compact(text: &str) -> String {
    text.to_lowercase().split_whitespace().collect()
}
