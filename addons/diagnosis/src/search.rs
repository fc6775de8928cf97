//! Finding text as an operator types or copies it.

use serde_json::Value;

/// Ignores case and whitespace, which a page adds to JSON.
pub struct Search(String);

impl Search {
    pub fn new(text: &str) -> Self {
        Self(folded(text))
    }

    pub fn is_in(&self, text: &str) -> bool {
        self.0.is_empty() || folded(text).contains(&self.0)
    }

    /// Also looks behind escapes, as Python writes them for every letter that isn't ASCII.
    pub fn is_in_json(&self, json: &[u8]) -> bool {
        let decoded = || serde_json::from_slice::<Value>(json).map(|value| value.to_string());
        self.is_in(&String::from_utf8_lossy(json))
            || json.contains(&b'\\') && decoded().is_ok_and(|text| self.is_in(&text))
    }
}

fn folded(text: &str) -> String {
    text.to_lowercase().split_whitespace().collect()
}
