//! Writing commands that users can paste into a shell.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use alkstore_postgres::PostgresOptions;
use tracing::subscriber::NoSubscriber;

use super::arguments::Database;
use super::open::is_postgres;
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
        let command = if arguments.iter().any(|word| word.starts_with('-')) {
            format!("{start} {name}{flags} --{words}")
        } else {
            format!("{start} {name}{words}{flags}")
        };
        name_shell(command)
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
    // Opening the store warns about the URL's parameters.
    let parse = || {
        PostgresOptions::new()
            .schema("alkstore")
            .parse_url(url)
            .ok()
    };
    let parsed = tracing::subscriber::with_default(NoSubscriber::new(), parse);
    let mut hasher = DefaultHasher::new();
    if let Some(it) = &parsed {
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

/// Quotes a word for this system's shells, without printing characters that could control the
/// terminal.
pub(super) fn quote(word: &str) -> String {
    if has_windows_shell() {
        quote_for_windows(word)
    } else {
        quote_for_posix(word)
    }
}

/// Says which shell a text is for, if its quoted words only work in one.
pub(super) fn name_shell(text: String) -> String {
    if has_windows_shell() {
        name_windows_shell(text)
    } else {
        text
    }
}

/// Git Bash and MSYS2 set this variable. They would run the text between two of PowerShell's backticks.
fn has_windows_shell() -> bool {
    cfg!(windows) && std::env::var_os("MSYSTEM").is_none()
}

fn is_plain(word: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte);
    !word.is_empty() && word.bytes().all(is_plain)
}

/// Uses double quotes, the only kind that cmd.exe and PowerShell share. A character that either shell
/// would interpret gets a PowerShell escape. Single quotes would be easier to read, but cmd.exe
/// would run whatever follows an `&` inside them.
fn quote_for_windows(word: &str) -> String {
    // PowerShell may split a bare word that starts with a dash.
    if is_plain(word) && !word.starts_with('-') {
        return word.to_owned();
    }
    let quoted = word.char_indices().map(|(index, character)| {
        let text = character.to_string();
        let escapes_the_quote = character == '\\' && index + 1 == word.len();
        // PowerShell also ends a string at a typographic quote.
        let is_special = "\"%!\u{201c}\u{201d}\u{201e}".contains(character);
        if "$`".contains(character) {
            format!("`{character}")
        } else if is_special || escapes_the_quote || escape(&text) != text {
            format!("`u{{{:x}}}", u32::from(character))
        } else {
            text
        }
    });
    format!("\"{}\"", String::from_iter(quoted))
}

/// Marks a command that has PowerShell escapes. cmd.exe passes the comment on as arguments, so the
/// command fails there instead of acting on the wrong name. The comment names 7.3, because
/// earlier versions drop the quotes inside an argument.
fn name_windows_shell(mut command: String) -> String {
    if command.contains('`') {
        command += " # in PowerShell 7.3 or later";
    }
    command
}

fn quote_for_posix(word: &str) -> String {
    if is_plain(word) {
        word.to_owned()
    } else if escape(word) == word {
        format!("'{}'", word.replace('\'', r"'\''"))
    } else {
        let octal = String::from_iter(word.bytes().map(|byte| format!("\\{byte:03o}")));
        format!("$'{octal}'")
    }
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
    fn windows_gets_double_quotes_and_the_shell_is_named_if_it_matters() {
        let command = |word| name_windows_shell(quote_for_windows(word));
        assert_eq!(command("outbox:mail"), "outbox:mail");
        for word in ["mail@eu", "it's a&b", r"a\b", "日本", "-a.b"] {
            assert_eq!(command(word), format!("\"{word}\""));
        }
        for (word, escaped) in [
            ("$a`", "`$a``"),
            ("%a!", "`u{25}a`u{21}"),
            ("\"a\u{201d}", "`u{22}a`u{201d}"),
            ("\u{1b}\\", "`u{1b}`u{5c}"),
        ] {
            let expected = format!("\"{escaped}\" # in PowerShell 7.3 or later");
            assert_eq!(command(word), expected);
        }
    }

    #[test]
    #[cfg(not(windows))]
    fn arguments_stay_text_in_a_shell() {
        let start = "alkstore".to_owned();
        assert_eq!(
            Shell { start }.command("signal", &["-q", "it's $x", "a\u{1b}"], " --id 7"),
            r"alkstore signal --id 7 -- -q 'it'\''s $x' $'\141\033'"
        );
    }
}
