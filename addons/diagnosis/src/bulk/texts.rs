//! Counting the errors that a preview covers.

use serde::{Deserialize, Serialize};

use crate::outages::GroupId;
use crate::output::truncate;

/// How many texts are counted exactly. As many again are counted with those like them, so that errors which
/// each name an order can't crowd out another kind.
const MAX_TEXTS: usize = 8;
const MAX_CHARS: usize = 300;

#[derive(Default, Serialize, Deserialize)]
pub struct ErrorTexts(pub(super) Vec<ErrorText>);

/// A URL has no room for the text, so a later request reads it from `job` again.
#[derive(Serialize, Deserialize)]
pub(super) struct ErrorText {
    id: GroupId,
    count: u64,
    pub(super) job: i64,
    #[serde(skip)]
    pub(super) text: Option<String>,
}

impl ErrorTexts {
    pub(super) fn add(&mut self, job: i64, error: &str) {
        let position = |texts: &[ErrorText], id| texts.iter().position(|text| text.id == id);
        let (exact, similar) = self.0.split_at(self.0.len().min(MAX_TEXTS));
        let mut id = GroupId::of_exact(error);
        let mut found = position(exact, id);
        if found.is_none() && exact.len() == MAX_TEXTS {
            id = GroupId::of(error);
            found = position(similar, id).map(|at| MAX_TEXTS + at);
        }
        match found {
            Some(at) => self.0[at].count = self.0[at].count.saturating_add(1),
            None if self.0.len() < 2 * MAX_TEXTS => {
                let text = Some(error.to_owned());
                self.0.push(ErrorText {
                    id,
                    count: 1,
                    job,
                    text,
                });
            }
            None => {}
        }
    }

    /// Returns texts and counts that add up to `total`, or nothing if no job has an error.
    pub(super) fn rows(&self, total: u64) -> Vec<(String, u64)> {
        let (mut rows, mut others) = (Vec::new(), total);
        for (at, ErrorText { count, text, .. }) in self.0.iter().enumerate() {
            let Some(text) = text else { continue };
            let text = if text.is_empty() { "(no error)" } else { text };
            let similar = if at >= MAX_TEXTS && *count > 1 {
                " (and similar)"
            } else {
                ""
            };
            rows.push((truncate(text, MAX_CHARS) + similar, *count));
            others = others.saturating_sub(*count);
        }
        rows.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        rows.extend((others > 0).then(|| ("(other errors)".to_owned(), others)));
        let has_errors = self.0.iter().any(|one| one.text.as_deref() != Some(""));
        if has_errors { rows } else { Vec::new() }
    }
}
