//! Deciding which errors have the same cause.
//!
//! Errors often name an order or a request, so comparing whole texts would give each job its own
//! group. We ignore punctuation, email addresses and words with digits, except for codes and hosts.
//! In doubt, errors stay apart, because a button can delete a whole group.

use std::fmt;
use std::str::FromStr;

use alkstore::JobError;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::failing::split_step;
use crate::BoxError;

/// A short number after one of these words is a code.
const BEFORE_CODE: &str = "code errno error exit http signal sqlstate status status_code";
/// The length of an SQLSTATE, the longest of the usual codes.
const MAX_CODE_LEN: usize = 5;

/// A number from 400 to 599 is taken for an HTTP status, unless it directly follows one of these words.
const BEFORE_ID: &str =
    "account after attempt customer id invoice item job line order row try user";

/// Identifies errors that differ only in ids, order numbers, try numbers and the like.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct GroupId(u64);

impl GroupId {
    pub fn of(error: &str) -> Self {
        // A job's history keeps no more than this, and its entries must get the same id.
        let start = String::from_iter(error.chars().take(JobError::MAX_CHARS)).to_lowercase();
        let (step, error) = split_step(&start);
        let pattern = pattern(step.unwrap_or_default()) + &pattern(error);
        Self::of_exact(&pattern)
    }

    /// Identifies only this text.
    pub(crate) fn of_exact(text: &str) -> Self {
        Self(alkstore::engine::stable_hash(text))
    }
}

/// Returns the words of a lowercase text, with `#` for those that vary from job to job.
fn pattern(text: &str) -> String {
    let mut pattern = String::new();
    let mut before = "";
    for clause in text.split([':', ',', '(', '[']) {
        // Many scripts have no spaces, so each of their letters is a word.
        let is_letter = |c: char| !c.is_ascii() && c.is_alphabetic();
        let words = clause.split(|c: char| !c.is_alphanumeric() && !"-_.@".contains(c));
        let words = words.flat_map(|word| word.split_inclusive(is_letter));
        let mut starts_clause = true;
        for piece in words {
            let word = piece.trim_end_matches(is_letter);
            let letter = &piece[word.len()..];
            let word = word.trim_matches('.');
            if !word.is_empty() {
                let varies =
                    is_id(word) && !is_code(word, before, starts_clause) && !is_host(word, before);
                pattern.push_str(if varies { "#" } else { word });
                pattern.push(' ');
                (before, starts_clause) = (word, false);
            }
            pattern.push_str(letter);
        }
    }
    pattern
}

/// A hexadecimal id such as `req_fdcee` can lack digits by chance.
fn is_id(word: &str) -> bool {
    const MIN_HEX_LEN: usize = 5;
    let is_hex =
        |part: &str| part.len() >= MIN_HEX_LEN && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    word.contains(|c: char| c.is_numeric() || c == '@') || word.split(['_', '-']).any(is_hex)
}

fn is_code(word: &str, before: &str, starts_clause: bool) -> bool {
    let is_in = |list: &str| list.split(' ').any(|known| known == before);
    if is_in(BEFORE_CODE) {
        return word.len() <= MAX_CODE_LEN;
    }
    matches!(word.parse::<u16>(), Ok(400..600)) && (starts_clause || !is_in(BEFORE_ID))
}

/// Also takes a word such as `db1` or `ec2` for the name of a host or service.
fn is_host(word: &str, before: &str) -> bool {
    let letters = word.trim_end_matches(|c: char| c.is_ascii_digit());
    let is_name = (1..=2).contains(&(word.len() - letters.len()))
        && letters.bytes().all(|byte| byte.is_ascii_lowercase())
        && (1..=8).contains(&letters.len())
        && !is_id(letters)
        && !BEFORE_ID.split(' ').any(|id| id == letters);
    let is_address = word.matches('.').count() >= 2 && before != "client";
    !word.contains('@') && (before == "host" || is_name || is_address)
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for GroupId {
    type Err = BoxError;

    fn from_str(text: &str) -> Result<Self, BoxError> {
        let hash = u64::from_str_radix(text, 16).map_err(
            |_| "The error filter is invalid. Select the error again on the queue's page.",
        )?;
        Ok(Self(hash))
    }
}

impl Serialize for GroupId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for GroupId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_do_not_split_a_group() {
        for template in [
            "HTTP 503 for order-N",
            "order N not found",
            "order N failed: 503 Service Unavailable",
            "step \"charge\", try N: request abcd-Nf-beef timed out after N.5s",
            "unknown customer N",
            "no mailbox for userN",
            "注文1000Nの在庫がありません",
        ] {
            let of = |number: u32| GroupId::of(&template.replace('N', &number.to_string()));
            assert!((0..700).all(|number| of(number) == of(0)), "{template}");
        }
        assert_eq!(
            GroupId::of("req_f6132 failed"),
            GroupId::of("req_fdcee failed")
        );
        assert_eq!(
            GroupId::of("ada@example.com bounced"),
            GroupId::of("bob@example.org bounced")
        );
    }

    #[test]
    fn codes_and_words_split_a_group() {
        for template in [
            "#",
            "HTTP #",
            "Stripe API #",
            "Stripe charge #",
            "HTTP/1.1 #",
            "the provider returned #.",
            "step \"order\": # for order 7",
            "order 7: #",
            "{\"status\":#}",
            "the provider is down (#)",
        ] {
            let of = |code: &str| GroupId::of(&template.replace('#', code));
            assert_ne!(of("503"), of("402"), "{template}");
        }
        assert_ne!(GroupId::of("os error 111"), GroupId::of("os error 104"));
        assert_ne!(GroupId::of("db1:5432"), GroupId::of("db2:5432"));
        assert_ne!(GroupId::of("declined"), GroupId::of("timed out"));
    }

    #[test]
    fn an_id_survives_a_url() {
        let id = GroupId::of("HTTP 503");
        assert_eq!(id.to_string().parse::<GroupId>().unwrap(), id);
        assert!("HTTP 503".parse::<GroupId>().is_err());
    }
}
