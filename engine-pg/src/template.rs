//! SQL templates: text with `{name}` placeholders for the fragments that statements and functions share.

use std::fmt::{Display, Write as _};

/// Fills in a statement's `.sql` file next to the caller: `template!("claim.sql", schema = schema, now = NOW)`.
macro_rules! template {
    ($file:literal, $($name:ident = $value:expr),* $(,)?) => {
        $crate::template::fill_statement(include_str!($file), &[$((stringify!($name), &$value)),*])
    };
}
pub(crate) use template;

/// Returns the parameters that a template declares in its first line, with `shared` in place of `{shared}`.
pub(crate) fn parameters(template: &str, shared: &str) -> String {
    let first = template.lines().next().unwrap_or_default();
    fill(
        first.trim_start_matches("-- Parameters:"),
        &[("shared", &shared)],
    )
}

/// Replaces each `{name}` that has a value, and leaves other braces for SQL or a later call.
///
/// Inserted values aren't scanned again, because a schema's name may contain braces.
pub(crate) fn fill(template: &str, values: &[(impl AsRef<str>, impl Display)]) -> String {
    let mut parts = template.split('{');
    let mut sql = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let placeholder = part.split_once('}').and_then(|(name, rest)| {
            let (_, value) = values.iter().find(|(known, _)| known.as_ref() == name)?;
            Some((value, rest))
        });
        match placeholder {
            Some((value, rest)) => write!(sql, "{value}{rest}").ok(),
            None => write!(sql, "{{{part}").ok(),
        };
    }
    sql
}

/// Like [`fill`], but every placeholder needs a value. It also drops the comment lines, which would
/// crowd the statement out of `pg_stat_activity`.
pub(crate) fn fill_statement(template: &str, values: &[(&str, &dyn Display)]) -> String {
    let is_code = |line: &&str| !line.trim_start().starts_with("--");
    let code = String::from_iter(template.split_inclusive('\n').filter(is_code));
    for (name, _) in code
        .split('{')
        .skip(1)
        .filter_map(|part| part.split_once('}'))
    {
        // `'{}'` is an empty array.
        debug_assert!(
            name.is_empty() || values.iter().any(|(known, _)| *known == name),
            "no value for {name}"
        );
    }
    fill(&code, values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_braces_and_comments_are_kept() {
        assert_eq!(
            fill(
                "-- {a}\n'{\"key\": {a}}' {b} {later}",
                &[("a", "{b}"), ("b", "2")]
            ),
            "-- {b}\n'{\"key\": {b}}' 2 {later}"
        );
    }

    #[test]
    fn comments_are_dropped_and_values_stay_text() {
        let template = "  -- Uses {unknown}.\nSELECT {n}, '{}' FROM {schema}.jobs\n";
        let schema = "\"a\n-- {n}\"";
        assert_eq!(
            fill_statement(template, &[("n", &7), ("schema", &schema)]),
            format!("SELECT 7, '{{}}' FROM {schema}.jobs\n")
        );
    }
}
