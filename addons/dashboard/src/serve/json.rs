//! Pretty-printing for JSON payloads.

use serde::de::IgnoredAny;

/// Depth beyond which lines are not indented further.
const MAX_INDENT: usize = 32;

/// Indents JSON and changes nothing else. Decoding it would round long numbers and sort keys.
pub(super) fn pretty(payload: &[u8]) -> String {
    let text = String::from_utf8_lossy(payload);
    if serde_json::from_str::<IgnoredAny>(&text).is_err() {
        return text.into_owned();
    }
    let mut shown = String::new();
    let mut depth = 0_usize;
    let mut rest = text.chars();
    while let Some(next) = rest.find(|next| !next.is_ascii_whitespace()) {
        let has_opened = shown.ends_with(['{', '[']);
        let closes = matches!(next, '}' | ']');
        depth = depth + usize::from(has_opened) - usize::from(closes);
        // Break after an opening bracket and before a closing one, but keep `{}` and `[]` together.
        if has_opened != closes || shown.ends_with(',') {
            shown.push('\n');
            shown.push_str(&"  ".repeat(depth.min(MAX_INDENT)));
        }
        shown.push(next);
        match next {
            ':' => shown.push(' '),
            '"' => copy_string(&mut rest, &mut shown),
            _ => {}
        }
    }
    shown
}

/// Copies the rest of a string, with its closing quote.
fn copy_string(rest: &mut std::str::Chars<'_>, shown: &mut String) {
    while let Some(next) = rest.next() {
        shown.push(next);
        match next {
            '\\' => shown.extend(rest.next()),
            '"' => return,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_shown_as_they_are_stored() {
        for number in ["10.709999999999999", "1.10", &u128::MAX.to_string()] {
            let shown = pretty(format!("[{number}]").as_bytes());
            assert_eq!(shown, format!("[\n  {number}\n]"));
        }
    }

    #[test]
    fn the_layout_is_that_of_serde_json() {
        let value = serde_json::json!({ "a": [[], {}, [1, null]], "b\\": "\" [, {:" });
        assert_eq!(pretty(value.to_string().as_bytes()), format!("{value:#}"));
        assert_eq!(pretty(b"] no json"), "] no json");
    }
}
