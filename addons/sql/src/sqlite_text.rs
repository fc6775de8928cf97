//! Learning about a SQLite statement from its text.
//!
//! SQLite could tell us more, but only once the statement is prepared, and sqlx doesn't pass that on.

pub(crate) fn only_reads(sql: &str) -> bool {
    statements(&outer_words(sql)).all(is_read)
}

/// Returns whether the result's columns depend on the schema, as with `SELECT t.*` or `RETURNING *`.
pub(crate) fn has_wildcard(sql: &str) -> bool {
    const BEFORE: [&str; 6] = ["SELECT", "DISTINCT", "ALL", "RETURNING", ",", "."];
    let returns_wildcard = |statement: &[&str]| {
        // In a write such as `INSERT … SELECT *`, only `RETURNING` decides the result's columns.
        let returning = statement
            .iter()
            .position(|word| is_in(word, &["RETURNING"]));
        let start = if is_read(statement) {
            Some(0)
        } else {
            returning
        };
        start.is_some_and(|start| {
            (statement[start..].windows(2)).any(|pair| pair[1] == "*" && is_in(pair[0], &BEFORE))
        })
    };
    // Most statements aren't worth splitting into words.
    sql.match_indices('*')
        .any(|(at, _)| !sql[..at].ends_with('('))
        && statements(&outer_words(sql)).any(returns_wildcard)
}

pub(crate) fn is_several(sql: &str) -> bool {
    sql.contains(';') && statements(&outer_words(sql)).count() > 1
}

/// Returns the number of each parameter, as sqlx counts them.
pub(crate) fn parameters(sql: &str) -> impl Iterator<Item = usize> {
    let (mut tokens, mut unnumbered) = (tokens(sql.trim()).peekable(), 0);
    let number = |digits: &str| {
        digits
            .split(|c: char| !c.is_ascii_digit())
            .next()?
            .parse()
            .ok()
    };
    std::iter::from_fn(move || {
        loop {
            let token = tokens.next()?;
            if token == "?" {
                let numbered = tokens.peek().and_then(|next| number(next));
                unnumbered += usize::from(numbered.is_none());
                return numbered.or(Some(unnumbered));
            }
            if let Some(number) = token.strip_prefix('$').and_then(number) {
                return Some(number);
            }
        }
    })
}

fn statements<'w>(words: &'w [&'w str]) -> impl Iterator<Item = &'w [&'w str]> {
    let all = words.split(|word| *word == ";");
    all.filter(|statement| !statement.is_empty())
}

/// A `WITH` can lead to a write but can't contain one, so its first verb outside brackets decides.
fn is_read(statement: &[&str]) -> bool {
    const READS: [&str; 2] = ["SELECT", "VALUES"];
    const WRITES: [&str; 4] = ["INSERT", "UPDATE", "DELETE", "REPLACE"];
    let verb = match statement {
        [first, rest @ ..] if is_in(first, &["WITH"]) => {
            (rest.iter()).find(|word| is_in(word, &READS) || is_in(word, &WRITES))
        }
        _ => statement.first(),
    };
    verb.is_some_and(|verb| is_in(verb, &READS))
}

fn is_in(word: &str, list: &[&str]) -> bool {
    list.iter().any(|one| one.eq_ignore_ascii_case(word))
}

/// Returns the words and the characters `;*,.` outside brackets, quotes and comments.
fn outer_words(sql: &str) -> Vec<&str> {
    let mut depth = 0_i64;
    // sqlx trims the text too, including spaces that SQLite would take for letters.
    Vec::from_iter(tokens(sql.trim()).filter(|&token| {
        depth += i64::from(token == "(") - i64::from(token == ")");
        depth <= 0 && token.starts_with(|c| ";*,.".contains(c) || starts_word(c))
    }))
}

/// SQLite treats a byte order mark as a space, unless it is within a word.
fn starts_word(c: char) -> bool {
    is_in_word(c) && c != '\u{feff}'
}

fn is_in_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == '$' || !c.is_ascii()
}

/// Splits the text into words, quotes, comments and single characters.
pub(crate) fn tokens(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let first = rest.chars().next()?;
        let until = |skip: usize, end: &str| {
            (rest[skip..].find(end)).map_or(rest.len(), |at| skip + at + end.len())
        };
        let length = match first {
            '\'' | '"' | '`' => {
                // A doubled quote stands for itself.
                let mut length = until(1, &rest[..1]);
                while rest[length..].starts_with(first) {
                    length = until(length + 1, &rest[..1]);
                }
                length
            }
            '[' => until(1, "]"),
            '-' if rest.starts_with("--") => until(2, "\n"),
            '/' if rest.starts_with("/*") => until(2, "*/"),
            _ if starts_word(first) => rest.find(|c| !is_in_word(c)).unwrap_or(rest.len()),
            _ => first.len_utf8(),
        };
        let token;
        (token, rest) = rest.split_at(length);
        Some(token)
    })
}

#[cfg(test)]
mod tests {
    use sqlx::{Connection as _, SqliteConnection};

    use super::*;

    #[test]
    fn a_wildcard_is_told_from_other_stars() {
        for (text, expected) in [
            ("select*from t", true),
            ("SELECT DISTINCT /* all */ * FROM t", true),
            ("SELECT count(*), \"t\" . * FROM t", true),
            ("WITH x AS (SELECT 1) SELECT n, * FROM t", true),
            ("DELETE FROM t RETURNING *", true),
            ("SELECT count(*), n * 2, '*' FROM t /* SELECT * */", false),
            ("SELECT n FROM (SELECT * FROM t)", false),
            ("INSERT INTO t SELECT * FROM u RETURNING n", false),
            ("INSERT INTO t SELECT * FROM u; SELECT * FROM t", true),
        ] {
            assert_eq!(has_wildcard(text), expected, "{text}");
        }
    }

    #[tokio::test]
    async fn sqlite_refuses_exactly_the_other_statements_on_a_read_only_connection() {
        let mut reader = SqliteConnection::connect(":memory:").await.unwrap();
        let set_up = sqlx::query("CREATE TABLE t (n); PRAGMA query_only = ON");
        set_up.execute(&mut reader).await.unwrap();
        for text in [
            "select 1",
            "\u{a0}SELECT 1; \u{feff}SELECT 2",
            " \n-- delete\nSELECT replace('a', 'a', 'b');",
            "VALUES (1)",
            "/* update */ SELECT ';delete from t'",
            "SELECT 'it''s; ('",
            "SELECT 1; SELECT 2",
            "SELECT 1; DELETE FROM t",
            "SELECT '('; DELETE FROM t",
            "SELECT 1 -- '\n; DELETE FROM t",
            "WITH x AS (SELECT 1) SELECT * FROM x",
            "WITH x(n) AS (VALUES (1)) SELECT replace(n, 1, 2) FROM x",
            "WITH \"delete\" AS MATERIALIZED (SELECT ')') SELECT * FROM [delete]",
            "WITH é AS (SELECT 1)VALUES(1)",
            "WITH x AS (SELECT 1) INSERT INTO t SELECT * FROM x",
            "WITH `select` AS (SELECT 1) DELETE FROM t RETURNING n",
            "with x as (select 1) replace into t values (1)",
            "WITH select_ AS (SELECT 1) UPDATE t SET n = 1",
            "INSERT INTO t SELECT 1 RETURNING n",
            "UPDATE t SET n = (SELECT 1)",
            "CREATE TABLE u AS SELECT 1",
            "CREATE TRIGGER g AFTER INSERT ON t BEGIN SELECT 1; END",
            "PRAGMA user_version = 7",
            "DROP TABLE t",
        ] {
            let is_read = match sqlx::query(text).execute(&mut reader).await {
                Err(error) if error.to_string().contains("readonly") => false,
                result => result.map(|_| true).unwrap(),
            };
            assert_eq!(only_reads(text), is_read, "{text}");
        }
    }
}
