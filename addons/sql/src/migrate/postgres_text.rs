//! Splitting a Postgres file into tokens.
//!
//! Our lexer for SQLite (`sqlite_text`) doesn't know dollar quotes, backslash escapes or nested comments.
//! Accepting invalid syntax does no harm, because Postgres parses a whole file before it runs any of it.

/// Splits the text into words, quotes, comments and single characters.
pub(super) fn tokens(mut rest: &str, standard_strings: bool) -> impl Iterator<Item = &str> {
    // Stays set for the next quoted part, because Postgres continues an `E` string after `''` or a line break.
    let mut is_escape_string = false;
    std::iter::from_fn(move || {
        let first = rest.chars().next()?;
        let length = blank_length(rest).or_else(|| {
            is_escape_string = rest.starts_with("E'")
                || rest.starts_with("e'")
                || (is_escape_string && first == '\'');
            match first {
                '\'' if is_escape_string || !standard_strings => escape_string_length(rest),
                '\'' | '"' => rest[1..].find(first).map(|at| at + 2),
                '$' => match dollar_tag(rest) {
                    Some(tag) => rest[tag.len()..].find(tag).map(|at| at + 2 * tag.len()),
                    None => Some(1),
                },
                _ if starts_word(first) => {
                    rest.find(|c: char| !(starts_word(c) || c.is_ascii_digit() || c == '$'))
                }
                _ => Some(1),
            }
        });
        let token;
        (token, rest) = rest.split_at(length.unwrap_or(rest.len()));
        Some(token)
    })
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
