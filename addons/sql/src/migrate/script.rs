//! Splitting a file into statements.

use sqlx::migrate::Migration;

use super::error::Place;
use super::postgres_text;
use crate::sqlite_text;

/// The byte order mark, which Postgres refuses.
pub(super) const MARK: &str = "\u{feff}";

/// How the database reads a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Syntax {
    Sqlite,
    Postgres {
        standard_strings: bool,
        has_pooler: bool,
    },
}

/// Who begins and ends a file's transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transactions {
    /// We do, and have left out the file's `BEGIN` and `COMMIT`.
    Ours,
    /// We begin one, which the file ends. Only an accepted file may do that.
    Split,
    /// The file starts with `-- no-transaction`.
    Own,
}

/// A file that has passed the checks on its text.
pub(super) struct Script<'m> {
    pub(super) file: &'m Migration,
    pub(super) statements: Vec<Statement<'m>>,
    pub(super) transactions: Transactions,
    pub(super) is_accepted: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Statement<'m> {
    /// From its first word to its last, without the semicolon.
    pub(super) text: &'m str,
    pub(super) line: usize,
    syntax: Syntax,
}

impl Syntax {
    /// Splits the text into words, quotes, comments and single characters, with the line on which each begins.
    pub(super) fn tokens(self, text: &str) -> impl Iterator<Item = (usize, &str)> + Send {
        let tokens: Box<dyn Iterator<Item = &str> + Send> = match self {
            Self::Sqlite => Box::new(sqlite_text::tokens(text)),
            Self::Postgres {
                standard_strings, ..
            } => Box::new(postgres_text::tokens(text, standard_strings)),
        };
        tokens.scan(1, |line, token| {
            let next = *line + token.matches('\n').count();
            Some((std::mem::replace(line, next), token))
        })
    }

    pub(super) fn statements(self, text: &str) -> Vec<Statement<'_>> {
        let mut statements = Vec::new();
        let mut open: Option<(usize, Statement<'_>)> = None;
        let (mut end, mut depth, mut previous, mut is_in_body) = (0, 0_i64, "", false);
        let mut is_body_empty = false;
        for (line, token) in self.tokens(text) {
            let start = end;
            end += token.len();
            if is_blank(token) {
                continue;
            }
            if token == ";" && depth <= 0 && !is_in_body {
                statements.extend(open.take().map(|(_, statement)| statement));
                continue;
            }
            let syntax = self;
            let (start, statement) = open.get_or_insert((start, Statement { text, line, syntax }));
            statement.text = &text[*start..end];
            depth += i64::from(token == "(") - i64::from(token == ")");
            // A body's statements end in semicolons, so its `END` can't be taken for that of a `CASE`.
            if is(token, "END") && (previous == ";" || is_body_empty) {
                is_in_body = false;
            }
            is_body_empty =
                !is_in_body && depth == 0 && self.begins_body(statement, previous, token);
            is_in_body |= is_body_empty;
            previous = token;
        }
        statements.extend(open.map(|(_, statement)| statement));
        statements
    }

    fn begins_body(self, statement: &Statement<'_>, previous: &str, token: &str) -> bool {
        match self {
            Self::Sqlite => is(token, "BEGIN") && statement.is("CREATE TEMP? TEMPORARY? TRIGGER"),
            Self::Postgres { .. } => {
                is(token, "ATOMIC")
                    && is(previous, "BEGIN")
                    && statement.is("CREATE OR? REPLACE? FUNCTION|PROCEDURE")
            }
        }
    }
}

impl<'m> Script<'m> {
    pub(super) fn text(&self) -> &'m str {
        self.file.sql.as_str().trim_start_matches(MARK)
    }

    pub(super) fn place(&self, line: impl Into<Option<usize>>) -> Place<'m> {
        Place {
            file: self.file,
            line: line.into(),
        }
    }
}

impl<'m> Statement<'m> {
    /// Returns the tokens other than spaces and comments.
    pub(super) fn words(&self) -> impl Iterator<Item = &'m str> + Send + use<'m> {
        let tokens = self.syntax.tokens(self.text).map(|(_, token)| token);
        tokens.filter(|token| !is_blank(token))
    }

    /// If the statement begins with `pattern`, returns the words after it. In a pattern, `A|B` means either
    /// keyword, and `A?` an optional one.
    pub(super) fn after(&self, pattern: &str) -> Option<impl Iterator<Item = &'m str> + use<'m>> {
        let mut words = self.words().peekable();
        for part in pattern.split(' ') {
            let choices = part.trim_end_matches('?');
            let found = words.next_if(|word| choices.split('|').any(|choice| is(word, choice)));
            if found.is_none() && !part.ends_with('?') {
                return None;
            }
        }
        Some(words)
    }

    pub(super) fn is(&self, pattern: &str) -> bool {
        self.after(pattern).is_some()
    }
}

pub(super) fn is(word: &str, keyword: &str) -> bool {
    word.eq_ignore_ascii_case(keyword)
}

pub(super) fn is_comment(token: &str) -> bool {
    token.starts_with("--") || token.starts_with("/*")
}

pub(super) fn is_blank(token: &str) -> bool {
    is_comment(token) || token.trim_ascii().is_empty() || token == "\x0b" || token == MARK
}
