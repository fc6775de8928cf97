//! Finding the statements in a Postgres file that end its transaction.
//!
//! Our lexer for SQLite (`sqlite_text`) doesn't know dollar quotes, backslash escapes or nested comments.
//! Accepting invalid syntax does no harm, because Postgres parses a whole file before it runs any of it.

/// Returns whether a statement commits, rolls back or prepares the transaction. Procedures and `DO`
/// blocks need no check, because Postgres doesn't let them end a transaction that their caller began.
pub(super) fn ends_transaction(sql: &str, standard_conforming_strings: bool) -> bool {
    let uppercase = outer_tokens(sql, standard_conforming_strings);
    let tokens = Vec::from_iter(uppercase.iter().map(String::as_str));
    let mut is_in_body = false;
    for statement in tokens.split(|token| *token == ";") {
        match statement {
            ["CREATE", "FUNCTION" | "PROCEDURE", rest @ ..]
            | [
                "CREATE",
                "OR",
                "REPLACE",
                "FUNCTION" | "PROCEDURE",
                rest @ ..,
            ] => {
                is_in_body = rest.windows(2).any(|pair| pair == ["BEGIN", "ATOMIC"])
                    && !rest.ends_with(&["BEGIN", "ATOMIC", "END"]);
            }
            ["END", ..] if is_in_body => is_in_body = false,
            ["ROLLBACK", "TO", ..] | ["ROLLBACK", _, "TO", ..] => {}
            // `PREPARE transaction AS …` is an ordinary prepared statement.
            ["PREPARE", "TRANSACTION", "AS", ..] => {}
            ["COMMIT" | "END" | "ROLLBACK" | "ABORT", ..] | ["PREPARE", "TRANSACTION", ..] => {
                return true;
            }
            _ => {}
        }
    }
    false
}

/// Returns the words, quoted strings and names, and other characters, in uppercase. Omits spaces, comments
/// and anything in parentheses.
fn outer_tokens(mut rest: &str, standard_conforming_strings: bool) -> Vec<String> {
    let mut tokens = Vec::new();
    let mut depth = 0_i64;
    // Stays set for the next quoted part, because Postgres continues an `E` string after `''` or a line break.
    let mut is_escape_string = false;
    while let Some(first) = rest.chars().next() {
        if let Some(length) = blank_length(rest) {
            rest = &rest[length..];
            continue;
        }
        is_escape_string =
            rest.starts_with("E'") || rest.starts_with("e'") || (is_escape_string && first == '\'');
        let length = match first {
            '\'' if is_escape_string || !standard_conforming_strings => escape_string_length(rest),
            '\'' | '"' => rest[1..].find(first).map(|at| at + 2),
            '$' => match dollar_tag(rest) {
                Some(tag) => rest[tag.len()..].find(tag).map(|at| at + 2 * tag.len()),
                None => Some(1),
            },
            _ if starts_word(first) => {
                rest.find(|c: char| !(starts_word(c) || c.is_ascii_digit() || c == '$'))
            }
            _ => Some(1),
        };
        let token;
        (token, rest) = rest.split_at(length.unwrap_or(rest.len()));
        match token {
            "(" => depth += 1,
            ")" => depth -= 1,
            _ if depth == 0 => tokens.push(token.to_ascii_uppercase()),
            _ => {}
        }
    }
    tokens
}

fn starts_word(c: char) -> bool {
    c.is_ascii_alphabetic() || c == '_' || !c.is_ascii()
}

/// Returns the length of the space or comment that starts the text, if there is one.
fn blank_length(text: &str) -> Option<usize> {
    if text.starts_with("--") {
        return Some(text.find(['\n', '\r']).unwrap_or(text.len()));
    }
    if !text.starts_with("/*") {
        return text
            .starts_with([' ', '\t', '\n', '\r', '\x0b', '\x0c'])
            .then_some(1);
    }
    let (mut at, mut depth) = (2, 1_usize);
    while depth > 0 && at < text.len() {
        (at, depth) = match text.as_bytes()[at..] {
            [b'/', b'*', ..] => (at + 2, depth + 1),
            [b'*', b'/', ..] => (at + 2, depth - 1),
            _ => (at + 1, depth),
        };
    }
    Some(at)
}

/// Returns the length of a leading string in which a backslash escapes the next character, or `None` if it never ends.
fn escape_string_length(text: &str) -> Option<usize> {
    let mut at = 1;
    loop {
        at += match text.as_bytes().get(at)? {
            b'\'' => return Some(at + 1),
            b'\\' => 2,
            _ => 1,
        };
    }
}

/// Returns the `$$` or `$tag$` that starts the text. A parameter such as `$1` has none.
fn dollar_tag(text: &str) -> Option<&str> {
    let end = 1 + text[1..].find(|c: char| !(starts_word(c) || c.is_ascii_digit()))?;
    text[end..].starts_with('$').then(|| &text[..=end])
}
