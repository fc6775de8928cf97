//! Writing commands that users can paste into a shell.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::arguments::Database;
use super::open::{is_postgres, parse_postgres};
use super::terminal::escape;

/// How to pass a JSON string as an argument.
pub(super) const JSON_STRING: &str = r#"'"ada"'"#;

/// Writes commands for the store that this command line has opened.
#[derive(Debug)]
pub(crate) struct Shell {
    /// The program's name, and the options that select the store.
    start: String,
}

impl Shell {
    /// Every command names its database, because we can't tell whether the user's shell has the same
    /// `ALKSTORE_URL` as this process.
    pub(super) fn new(database: &Database) -> Self {
        let mut start = "alkstore".to_owned();
        if let Ok(url) = database.url() {
            start += &format!(" --url={}", quote(&printable(url)));
        }
        if let Some(schema) = &database.schema {
            start += &format!(" --schema={}", quote(schema));
        }
        Self { start }
    }

    /// Builds a command. Users' text in `flags` must already be quoted.
    pub(super) fn command(&self, name: &str, arguments: &[&str], flags: &str) -> String {
        let start = &self.start;
        let words = String::from_iter(arguments.iter().map(|word| format!(" {}", quote(word))));
        if arguments.iter().any(|word| word.starts_with('-')) {
            format!("{start} {name}{flags} --{words}")
        } else {
            format!("{start} {name}{words}{flags}")
        }
    }
}

/// Begins what stands for a Postgres URL, which may hold a password.
const ABBREVIATED: &str = "postgres:...";

/// Returns what a printed command passes to `--url`. [`complete`] restores an abbreviated URL. If it
/// couldn't, we print a placeholder, so that the command fails until the user replaces it.
fn printable(url: &str) -> String {
    let short = abbreviate(url);
    if short == url || from_environment().is_some_and(|own| own == url) {
        short
    } else {
        "YOUR_DATABASE_URL".to_owned()
    }
}

/// Replaces a Postgres URL with a hash of what selects its database. Behind some poolers, the user does.
fn abbreviate(url: &str) -> String {
    if !is_postgres(url) {
        return url.to_owned();
    }
    let mut hasher = DefaultHasher::new();
    if let Some(it) = parse_postgres(url) {
        (it.get_host(), it.get_socket(), it.get_port()).hash(&mut hasher);
        (it.get_username(), it.get_database(), it.get_options()).hash(&mut hasher);
    }
    format!("{ABBREVIATED}{:08x}", hasher.finish() >> 32)
}

/// Replaces an abbreviated URL with `ALKSTORE_URL`. Fails if that names another database.
pub(super) fn complete(url: String) -> crate::Result<String> {
    if !url.starts_with(ABBREVIATED) {
        return Ok(url);
    }
    let reason = "`--url` is abbreviated, and ALKSTORE_URL doesn't name the same database: pass the whole URL";
    let own = from_environment().filter(|own| abbreviate(own) == url);
    own.ok_or_else(|| reason.into())
}

fn from_environment() -> Option<String> {
    std::env::var("ALKSTORE_URL").ok()
}

/// Stands for a word that can't be quoted safely.
const PLACEHOLDER: &str = "REPLACE_THIS";

/// Quotes a word for this system's shells, unless it has characters that could control the terminal.
pub(super) fn quote(word: &str) -> String {
    let quoted = if escape(word) != word {
        None
    } else if cfg!(windows) {
        quote_for_windows(word)
    } else {
        shlex::try_quote(word).ok().map(String::from)
    };
    quoted.unwrap_or_else(|| PLACEHOLDER.to_owned())
}

/// Uses double quotes, if cmd.exe, PowerShell and Git Bash all take the word literally. cmd.exe ignores single quotes.
fn quote_for_windows(word: &str) -> Option<String> {
    // PowerShell may split a bare word that starts with a dash, and ends a string at a typographic quote.
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.:/".contains(letter);
    if !word.is_empty() && !word.starts_with('-') && word.chars().all(is_plain) {
        return Some(word.to_owned());
    }
    let is_special = |letter| "\"$%!`\u{201c}\u{201d}\u{201e}".contains(letter);
    let is_literal = !(word.contains(is_special) || word.contains(r"\\") || word.ends_with('\\'));
    is_literal.then(|| format!("\"{word}\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_abbreviation_tells_databases_apart_and_ignores_the_password() {
        let short = abbreviate("postgres://app:secret@db/shop");
        assert_eq!(abbreviate("postgres://app@db/shop?password=other"), short);
        for other in [
            "postgres://app.staging:secret@db/shop",
            "postgres://app:secret@db/shop?host=staging",
            "postgres://app:secret@db/shop?options=endpoint%3Dstaging",
            "postgres://app:secret@db:6432/shop",
            "postgres://app:secret@db/staging",
        ] {
            assert_ne!(abbreviate(other), short, "{other}");
        }
        complete(short).expect_err("the variable names no such database");
        assert_eq!(abbreviate("sqlite:app.db"), "sqlite:app.db");
    }

    #[test]
    fn windows_gets_double_quotes_if_all_its_shells_agree() {
        assert_eq!(
            quote_for_windows("outbox:mail").as_deref(),
            Some("outbox:mail")
        );
        for word in ["mail@eu", "it's a&b", r"a\b", "日本", "-a.b"] {
            assert_eq!(quote_for_windows(word), Some(format!("\"{word}\"")));
        }
        for word in ["$a", "a`", "%a%", "!a!", "\"a", "a\u{201d}", r"a\", r"\\a"] {
            assert_eq!(quote_for_windows(word), None, "{word}");
        }
    }

    #[test]
    #[cfg(not(windows))]
    fn arguments_stay_text_in_a_shell() {
        let start = "alkstore".to_owned();
        assert_eq!(
            Shell { start }.command("signal", &["-q", "a $x", "a\u{1b}"], " --id 7"),
            "alkstore signal --id 7 -- -q 'a $x' REPLACE_THIS"
        );
    }
}
