//! Escaping stored text, so that it can't send commands to the terminal or pass for other text.

const KEPT: &str = "\"'\\";
/// Emoji and scripts such as Persian need these, but after ASCII they only hide a difference.
const JOINERS: [char; 2] = ['\u{200c}', '\u{200d}'];

/// Escapes a value, which then fits on one line.
pub(crate) fn escape(text: &str) -> String {
    escape_except(text, |letter| KEPT.contains(letter))
}

/// Escapes a whole message, keeping its line breaks and tabs. Escaping twice changes nothing.
pub(crate) fn escape_message(text: &str) -> String {
    escape_except(text, |letter| {
        KEPT.contains(letter) || "\n\t".contains(letter)
    })
}

/// Returns whether a character is safe to print after the previous one.
pub(super) fn is_visible(previous: char, letter: char) -> bool {
    // The first check avoids an allocation, but rejects joiners and combining marks, which depend on their context.
    letter.escape_debug().len() == 1 || escape(&format!("{previous}{letter}")).ends_with(letter)
}

fn escape_except(text: &str, kept: impl Fn(char) -> bool + Copy) -> String {
    let mut shown = String::with_capacity(text.len());
    for part in text.split_inclusive(kept) {
        let escaped = part.trim_end_matches(kept);
        // Unlike the method of `char`, this keeps the combining marks of ordinary scripts.
        let mut debug = escaped.escape_debug().to_string();
        if escaped.contains(|letter: char| !letter.is_ascii() && !JOINERS.contains(&letter)) {
            for joiner in JOINERS {
                debug = debug.replace(&joiner.escape_unicode().to_string(), &joiner.to_string());
            }
        }
        shown += &debug;
        shown += &part[escaped.len()..];
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_and_invisible_characters_are_escaped() {
        let bidirectional = "\u{61c}\u{200e}\u{200f}\u{202a}\u{202b}\u{202c}\u{202d}\u{202e}\
                             \u{2066}\u{2067}\u{2068}\u{2069}";
        let others = "\u{1b}\u{9b}\u{ad}\u{200b}\u{200d}\u{2028}\u{2060}\u{feff}\u{e0041}";
        for character in bidirectional.chars().chain(others.chars()) {
            let shown = escape(&format!("a{character}b"));
            assert_eq!(shown, format!("a{}b", character.escape_unicode()));
            assert_eq!(escape_message(&shown), shown);
        }
        assert_eq!(escape("a\n\tb\r"), r"a\n\tb\r");
        assert_eq!(escape_message("a\n\tb\r"), "a\n\tb\\r");
    }

    #[test]
    fn quotes_emoji_and_ordinary_scripts_are_kept() {
        for text in [
            "café, שלום, 注文, e\u{301}, हिन्दी",
            "❤\u{fe0f} 🇳🇴 👩\u{200d}💻",
            "می\u{200c}خواهم",
            "র\u{200d}\u{9cd}যাব",
            r#""it's" C:\a"#,
        ] {
            assert_eq!(escape(text), text);
        }
    }
}
