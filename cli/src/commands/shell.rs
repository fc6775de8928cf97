//! Writing commands that users can paste into a shell.

use super::terminal::escape;

/// Builds a shell command. Users' text in `flags` must already be quoted.
pub(super) fn command_line(name: &str, arguments: &[&str], flags: &str) -> String {
    let words = String::from_iter(arguments.iter().map(|word| format!(" {}", quote(word))));
    if arguments.iter().any(|word| word.starts_with('-')) {
        format!("alkstore {name}{flags} --{words}")
    } else {
        format!("alkstore {name}{words}{flags}")
    }
}

/// Quotes a word for a POSIX shell, without printing characters that could control the terminal.
pub(super) fn quote(word: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_plain) {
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
    fn arguments_stay_text_in_a_shell() {
        assert_eq!(
            command_line("signal", &["-q", "it's $x", "a\u{1b}"], " --id 7"),
            r"alkstore signal --id 7 -- -q 'it'\''s $x' $'\141\033'"
        );
    }
}
