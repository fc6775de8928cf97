//! Small parts that several pages use.

use alkstore_diagnosis::output::{duration, time, truncate};
use alkstore_diagnosis::scan::Status;
use maud::{Markup, html};

pub(super) const MAX_TEXT_CHARS: usize = 80;

/// Renders a user's text, truncated. `bdi` keeps right-to-left text from reordering its neighbours.
pub(super) fn text(text: &str) -> Markup {
    text_up_to(text, MAX_TEXT_CHARS)
}

pub(super) fn text_up_to(text: &str, max_chars: usize) -> Markup {
    const MAX_TOOLTIP_CHARS: usize = 500;
    html! { bdi.text title=(truncate(text, MAX_TOOLTIP_CHARS)) { (truncate(text, max_chars)) } }
}

pub(super) fn badge(status: Status) -> Markup {
    html! { span.badge.(status.name()) { (status.name()) } }
}

pub(super) fn ago(second: i64, now: i64) -> Markup {
    html! { time datetime=(time(second)) title=(time(second)) { (duration(now.saturating_sub(second).max(0))) " ago" } }
}

pub(super) fn hidden_field(name: &str, value: &str) -> Markup {
    html! { @if !value.is_empty() { input type="hidden" name=(name) value=(value); } }
}

pub(super) fn group_field(name: &str, group: &str) -> Markup {
    // A text field drops line breaks, which could select another group.
    if group.contains(['\n', '\r']) {
        return html! { span { "Group " (text(group)) (hidden_field(name, group)) } };
    }
    html! { label { "Group " input name=(name) value=(group) placeholder="any"; } }
}

/// Says that a list is incomplete, and which CLI command shows the rest.
pub(super) fn cut_list(what: &str, command: &str) -> Markup {
    html! { p.notice { "This list is cut: there are more " (what) ". See " code { "alkstore " (command) } "." } }
}

/// Turns one of the CLI's messages into a sentence.
pub(super) fn sentence(message: &str) -> String {
    let (first, rest) = message.split_at_checked(1).unwrap_or(("", message));
    format!("{}{rest}.", first.to_uppercase())
}
