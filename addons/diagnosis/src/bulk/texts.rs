//! Counting the errors that a preview covers.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::outages::GroupId;
use crate::output::truncate;

/// How many texts are counted exactly. Later ones are counted with those like them, so that errors which each
/// name an order can't crowd out another kind.
const MAX_EXACT: usize = 8;
const MAX_COUNTED: usize = 64;
const MAX_SHOWN: usize = 16;
const MAX_CHARS: usize = 300;

#[derive(Default, Serialize, Deserialize)]
pub struct ErrorTexts(Vec<ErrorText>);

#[derive(Serialize, Deserialize)]
struct ErrorText {
    text: String,
    exact: GroupId,
    /// Only set if similar errors count too.
    similar: Option<GroupId>,
    has_others: bool,
    count: u64,
    /// Also includes the weight of the entry that this one has replaced, or newcomers would only replace each other.
    weight: u64,
}

impl ErrorTexts {
    pub(super) fn add(&mut self, error: &str) {
        let exact = GroupId::of_exact(error);
        let found = self.0.iter().position(|one| one.exact == exact);
        let similar = (found.is_none() && self.0.len() >= MAX_EXACT).then(|| GroupId::of(error));
        let find_similar =
            || similar.and_then(|id| self.0.iter().position(|one| one.similar == Some(id)));
        if let Some(at) = found.or_else(find_similar) {
            self.0[at].count = self.0[at].count.saturating_add(1);
            self.0[at].weight = self.0[at].weight.saturating_add(1);
            self.0[at].has_others |= found.is_none();
            return;
        }
        let mut weight = 1;
        if self.0.len() >= MAX_COUNTED {
            // Make room, because this may be the first of thousands.
            let rarest = (0..self.0.len()).min_by_key(|at| self.0[*at].weight);
            weight = self.0.remove(rarest.unwrap_or(0)).weight.saturating_add(1);
        }
        let text = truncate(error, MAX_CHARS);
        self.0.push(ErrorText {
            text,
            exact,
            similar,
            has_others: false,
            count: 1,
            weight,
        });
    }

    /// Returns texts and counts that add up to `total`, or nothing if no job has an error.
    pub(super) fn rows(&self, total: u64) -> Vec<(String, u64)> {
        if self.0.iter().all(|one| one.text.is_empty()) {
            return Vec::new();
        }
        let mut rows = Vec::from_iter(self.0.iter().map(|one| {
            let text = if one.text.is_empty() {
                "(no error)"
            } else {
                &one.text
            };
            let similar = if one.has_others { " (and similar)" } else { "" };
            (format!("{text}{similar}"), one.count)
        }));
        rows.sort_by_key(|(_, count)| Reverse(*count));
        rows.truncate(MAX_SHOWN);
        let others = rows
            .iter()
            .fold(total, |left, (_, count)| left.saturating_sub(*count));
        rows.extend((others > 0).then(|| ("(other errors)".to_owned(), others)));
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_errors_hide_no_common_one() {
        let mut texts = ErrorTexts::default();
        for length in 2..200 {
            texts.add(&"x".repeat(length / 2));
        }
        for number in 0..50 {
            texts.add("HTTP 402");
            texts.add(&format!("order {number} not found"));
        }
        let rows = texts.rows(298);
        assert_eq!(rows[0], ("HTTP 402".to_owned(), 50));
        assert_eq!(rows[1], ("order 0 not found (and similar)".to_owned(), 50));
        assert_eq!(rows.iter().map(|(_, count)| count).sum::<u64>(), 298);
    }
}
