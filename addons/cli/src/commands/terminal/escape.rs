//! Escaping stored text, so that it can't send commands to the terminal or pass for other text.
//!
//! Control characters and invisible characters are printed as Rust escapes. Emoji and some scripts
//! need a few invisible characters, so we keep those where they modify the preceding character.

/// The only standard uses of tag characters, which can otherwise hide a whole message: the flags of
/// England, Scotland and Wales.
const FLAGS: [&str; 3] = [
    "\u{1f3f4}\u{e0067}\u{e0062}\u{e0065}\u{e006e}\u{e0067}\u{e007f}",
    "\u{1f3f4}\u{e0067}\u{e0062}\u{e0073}\u{e0063}\u{e0074}\u{e007f}",
    "\u{1f3f4}\u{e0067}\u{e0062}\u{e0077}\u{e006c}\u{e0073}\u{e007f}",
];
const EMOJI_STYLE: char = '\u{fe0f}';
const KEYCAP: char = '\u{20e3}';

/// Escapes a value, which then fits on one line.
pub(crate) fn escape(text: &str) -> String {
    escape_except(text, &[])
}

/// Escapes a whole message, keeping its line breaks and tabs. Escaping twice changes nothing.
pub(crate) fn escape_message(text: &str) -> String {
    escape_except(text, &['\n', '\t'])
}

fn escape_except(text: &str, kept: &[char]) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(character) = rest.chars().next() {
        if let Some(flag) = FLAGS.into_iter().find(|flag| rest.starts_with(flag)) {
            shown.push_str(flag);
            rest = &rest[flag.len()..];
            continue;
        }
        rest = &rest[character.len_utf8()..];
        let is_hidden = character.is_control() || is_invisible(character);
        if !is_hidden || kept.contains(&character) || is_modifier(&shown, character, rest) {
            shown.push(character);
        } else {
            shown.extend(character.escape_default());
        }
    }
    shown
}

/// Matches Unicode's default-ignorable code points, which include the bidirectional controls, as
/// well as the other invisible format characters and the line and paragraph separators.
fn is_invisible(character: char) -> bool {
    matches!(
        character,
        '\u{ad}'
            | '\u{34f}'
            | '\u{61c}'
            | '\u{115f}'..='\u{1160}'
            | '\u{17b4}'..='\u{17b5}'
            | '\u{180b}'..='\u{180f}'
            | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{3164}'
            | '\u{fe00}'..='\u{fe0f}'
            | '\u{feff}'
            | '\u{ffa0}'
            | '\u{fff0}'..='\u{fffb}'
            | '\u{13430}'..='\u{1343f}'
            | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}'
            | '\u{e0000}'..='\u{e0fff}'
    )
}

/// Returns whether an invisible character affects how the end of `before` is drawn.
fn is_modifier(before: &str, character: char, after: &str) -> bool {
    let Some(base) = before.chars().next_back() else {
        return false;
    };
    match character {
        // The zero-width non-joiner and joiner.
        '\u{200c}' => uses_joiners(base),
        '\u{200d}' => {
            let follows_emoji = is_emoji(base) || base == EMOJI_STYLE;
            uses_joiners(base) || (follows_emoji && after.starts_with(is_emoji))
        }
        // Variation selectors for emoji, Mongolian letters and CJK ideographs.
        '\u{fe0e}' | EMOJI_STYLE => {
            is_emoji(base) || (matches!(base, '0'..='9' | '#' | '*') && after.starts_with(KEYCAP))
        }
        '\u{180b}'..='\u{180f}' => matches!(base, '\u{1820}'..='\u{18aa}'),
        '\u{fe00}'..='\u{fe02}' | '\u{e0100}'..='\u{e01ef}' => {
            matches!(base, '\u{3400}'..='\u{9fff}' | '\u{20000}'..='\u{3ffff}')
        }
        _ => false,
    }
}

/// Matches the blocks from Arabic to Sinhala, and Myanmar, Khmer and Mongolian.
fn uses_joiners(character: char) -> bool {
    matches!(
        character,
        '\u{600}'..='\u{dff}' | '\u{1000}'..='\u{109f}' | '\u{1780}'..='\u{18af}'
    )
}

/// Matches the blocks that contain emoji, and the few emoji outside them.
fn is_emoji(character: char) -> bool {
    "©®‼⁉〰〽㊗㊙".contains(character)
        || matches!(character, '\u{2100}'..='\u{2bff}' | '\u{1f000}'..='\u{1faff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_characters_are_escaped() {
        let bidirectional = "\u{61c}\u{200e}\u{200f}\u{202a}\u{202b}\u{202c}\u{202d}\u{202e}\
                             \u{2066}\u{2067}\u{2068}\u{2069}";
        let others =
            "\u{ad}\u{200b}\u{200c}\u{200d}\u{2028}\u{2060}\u{3164}\u{fe0f}\u{feff}\u{e0041}";
        for character in bidirectional.chars().chain(others.chars()) {
            for base in ['a', 'я'] {
                let shown = escape(&format!("{base}{character}b"));
                assert_eq!(shown, format!("{base}{}b", character.escape_unicode()));
            }
        }
        assert_eq!(escape("🏴\u{e0041}\u{e007f}"), r"🏴\u{e0041}\u{e007f}");
        assert_eq!(escape("❤\u{fe0f}\u{fe0f}"), "❤\u{fe0f}\\u{fe0f}");
        assert_eq!(escape("a\n\tb\r"), r"a\n\tb\r");
        assert_eq!(escape_message("a\n\tb\r"), "a\n\tb\\r");
    }

    #[test]
    fn emoji_and_ordinary_scripts_are_kept() {
        for text in [
            "café, שלום, 注文, e\u{301}",
            "👩🏽\u{200d}💻 ❤\u{fe0f}\u{200d}🔥 1\u{fe0f}\u{20e3} 🇳🇴",
            "می\u{200c}خواهم",
            "क्\u{200d}ष",
            "葛\u{e0100}",
            FLAGS[1],
        ] {
            assert_eq!(escape(text), text);
        }
    }
}
