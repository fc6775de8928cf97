//! SQL templates: `.sql` files with comments, and with placeholders for the fragments that statements share.

use std::fmt::{Display, Write as _};

/// Fills in a `.sql` file next to the caller: `template!("claim.sql", schema = schema, now = NOW)`.
macro_rules! template {
    ($file:literal, $($name:ident = $value:expr),* $(,)?) => {
        $crate::template::fill(include_str!($file), &[$((stringify!($name), &$value)),*])
    };
}
pub(crate) use template;

/// Drops the comment lines, which would crowd the statement out of `pg_stat_activity`, and replaces each
/// `{name}`. Inserted values aren't scanned again, because a schema's name may contain `--` or braces.
pub(crate) fn fill(template: &str, values: &[(&str, &dyn Display)]) -> String {
    let mut sql = String::new();
    let is_code = |line: &&str| !line.trim_start().starts_with("--");
    for mut rest in template.split_inclusive('\n').filter(is_code) {
        while let Some((before, inside)) = rest.split_once('{')
            && let Some((name, after)) = inside.split_once('}')
        {
            let value = values.iter().find(|(known, _)| *known == name);
            // `'{}'` is an empty array.
            debug_assert!(value.is_some() || name.is_empty(), "no value for {name}");
            match value {
                Some((_, value)) => write!(sql, "{before}{value}").ok(),
                None => write!(sql, "{before}{{{name}}}").ok(),
            };
            rest = after;
        }
        sql += rest;
    }
    sql
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_are_dropped_and_values_stay_text() {
        let template = "  -- Uses {unknown}.\nSELECT {n}, '{}' FROM {schema}.jobs\n";
        let schema = "\"a\n-- {n}\"";
        assert_eq!(
            fill(template, &[("n", &7), ("schema", &schema)]),
            format!("SELECT 7, '{{}}' FROM {schema}.jobs\n")
        );
    }
}
