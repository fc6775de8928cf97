//! Turning parameters' names into the numbers that Postgres expects.

use std::fmt::Write as _;

/// A statement's parameter names. Release builds don't keep them.
#[derive(Debug, Clone)]
pub(crate) struct Declared {
    #[cfg(any(debug_assertions, test))]
    list: std::sync::Arc<str>,
}

impl Declared {
    pub(super) fn new(_list: &str) -> Self {
        Self {
            #[cfg(any(debug_assertions, test))]
            list: _list.into(),
        }
    }

    #[cfg(any(debug_assertions, test))]
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        split(&self.list)
    }
}

fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
}

/// Replaces each `$name` in `sql` with its position in the comma-separated `parameters`.
///
/// Identifiers, literals and comments stay as they are, because the schema's name may
/// contain anything. Dollar quotes aren't supported, and a quote in a literal must be doubled rather
/// than escaped with a backslash.
pub(crate) fn number_parameters(parameters: &str, sql: &str) -> String {
    let names = Vec::from_iter(split(parameters));
    debug_assert!(
        (1..names.len()).all(|at| !names[..at].contains(&names[at])),
        "a parameter is declared twice: {parameters}"
    );
    // The rewriting for a stopped clock relies on this.
    debug_assert!(
        !names.iter().skip(1).any(|name| *name == "clock_offset"),
        "clock_offset must be declared first: {parameters}"
    );
    let mut numbered = String::with_capacity(sql.len());
    let mut rest = sql;
    while let Some((before, name, after)) = next_parameter(rest) {
        debug_assert!(
            !name.starts_with(|first: char| first.is_ascii_digit()),
            "${name} is numbered by hand in: {sql}"
        );
        let index = names.iter().position(|known| *known == name);
        debug_assert!(index.is_some(), "${name} is not declared in: {sql}");
        match index {
            Some(index) => write!(numbered, "{before}${}", index + 1).ok(),
            None => write!(numbered, "{before}${name}").ok(),
        };
        rest = after;
    }
    numbered + rest
}

/// Returns the text before the first parameter, its name, and the text after it.
fn next_parameter(sql: &str) -> Option<(&str, &str, &str)> {
    let mut at = 0;
    loop {
        // A doubled quote ends one quoted text and starts the next, so it needs no case of its own.
        let (open, close) = match &sql.as_bytes()[at..] {
            [] => return None,
            [b'$', ..] if !sql[..at].ends_with(is_in_name) => break,
            [b'"', ..] => ("\"", "\""),
            [b'\'', ..] => ("'", "'"),
            [b'-', b'-', ..] => ("--", "\n"),
            [b'/', b'*', ..] => ("/*", "*/"),
            _ => {
                at += 1;
                continue;
            }
        };
        at += open.len();
        at += sql[at..].find(close)? + close.len();
    }
    let rest = &sql[at + 1..];
    let end = rest.find(|next| !is_in_name(next));
    let (name, after) = rest.split_at(end.unwrap_or(rest.len()));
    Some((&sql[..at], name, after))
}

fn is_in_name(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_numbered_in_the_order_of_their_declaration() {
        assert_eq!(
            number_parameters("id, unused,\n ids", "SELECT $ids[1], é - $id::int, $id"),
            "SELECT $3[1], é - $1::int, $1"
        );
    }

    #[test]
    fn identifiers_literals_and_comments_stay_as_they_are() {
        for kept in [
            r#""a$queue{x}'""--""#,
            r#"'a$queue{x}''"--'"#,
            r"E'$1\\''$queue\\'",
            "unquoted$queue",
            "-- it's $queue\n",
            "/* it's $queue */",
        ] {
            assert_eq!(
                number_parameters("queue", &format!("$queue {kept} $queue")),
                format!("$1 {kept} $1")
            );
        }
    }

    #[cfg(debug_assertions)]
    #[rstest::rstest]
    #[should_panic(expected = "$queu is not declared")]
    #[case("queue", "SELECT $queu")]
    #[should_panic(expected = "$1 is numbered by hand")]
    #[case("queue", "SELECT $1")]
    #[should_panic(expected = "declared twice")]
    #[case("queue, queue", "SELECT $queue")]
    #[should_panic(expected = "must be declared first")]
    #[case("queue, clock_offset", "SELECT $queue")]
    fn mistakes_are_refused(#[case] parameters: &str, #[case] sql: &str) {
        number_parameters(parameters, sql);
    }
}
