//! The queue page's URL: which jobs it lists, and how an action returns to that list.

use std::fmt;
use std::time::Duration;

use alkstore::JobState;
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::{Markup, html};
use serde::Deserialize;

use super::page::link;
use crate::jobs::List;

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Tab {
    Retrying,
    Suspended,
    #[serde(untagged)]
    State(JobState),
}

impl fmt::Display for Tab {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Retrying => f.write_str("retrying"),
            Self::Suspended => f.write_str("suspended"),
            Self::State(state) => write!(f, "{state}"),
        }
    }
}

#[derive(Default, Deserialize)]
pub(super) struct ListQuery {
    /// The queue's label.
    pub(super) name: String,
    state: Option<Tab>,
    pub(super) after: Option<String>,
    /// Id, key or text to search for.
    #[serde(default)]
    search: String,
    /// On the suspended tab, the name of the wait.
    #[serde(default)]
    pub(super) wait: String,
    /// On the suspended tab, the minimum time waited in seconds.
    #[serde(default)]
    pub(super) older_than: u64,
}

impl ListQuery {
    pub(super) fn of(queue: &str) -> Self {
        Self {
            name: queue.to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn search(&self) -> &str {
        self.search.trim()
    }

    pub(super) fn tab(&self) -> Tab {
        match self.state {
            // Retrying jobs are pending jobs, and have no search of their own.
            Some(Tab::Retrying) if !self.search().is_empty() => Tab::State(JobState::Pending),
            tab => tab.unwrap_or(Tab::State(JobState::Pending)),
        }
    }

    /// Returns `None` for the retrying tab, which isn't one of the engine's lists.
    pub(super) fn list(&self) -> Option<List<'_>> {
        match self.tab() {
            Tab::Retrying => None,
            Tab::State(state) => Some(List::State(state)),
            Tab::Suspended => Some(List::suspended(
                (!self.wait.is_empty()).then_some(&self.wait),
                (self.older_than > 0).then(|| Duration::from_secs(self.older_than)),
            )),
        }
    }

    /// Links to another tab or page of this queue, keeping the search text and filters that apply.
    pub(super) fn link(&self, tab: Tab, after: &str) -> String {
        let state = tab.to_string();
        let older_than = self.older_than.to_string();
        let mut query = vec![("name", &*self.name), ("state", &state), ("after", after)];
        if tab != Tab::Retrying {
            query.push(("search", &self.search));
        }
        if tab == Tab::Suspended {
            query.push(("wait", &self.wait));
            query.extend((self.older_than > 0).then_some(("older_than", &*older_than)));
        }
        query.retain(|(_, value)| !value.is_empty());
        link("queue", &query)
    }

    /// Renders the form field that lets [`redirect`] return to this tab, search and position.
    pub(super) fn back_field(&self) -> Markup {
        let here = self.link(self.tab(), self.after.as_deref().unwrap_or_default());
        html! { input type="hidden" name="back" value=(here); }
    }
}

/// Redirects to a queue's page, with the parameters of a confirmation message.
///
/// `back` comes from the client. We only copy known parameters from it, so it can't lead anywhere else.
pub(super) fn redirect(
    base: &str,
    queue: &str,
    back: &str,
    confirmation: &[(&str, &str)],
) -> Response {
    const KEPT: [&str; 5] = ["state", "after", "search", "wait", "older_than"];
    let (_, back) = back.split_once('?').unwrap_or_default();
    let back = Vec::from_iter(form_urlencoded::parse(back.as_bytes()));
    let mut query = vec![("name", queue)];
    for name in KEPT {
        if let Some((_, value)) = back.iter().find(|(given, _)| given.as_ref() == name) {
            query.push((name, value.as_ref()));
        }
    }
    query.extend_from_slice(confirmation);
    Redirect::to(&format!("{base}{}", link("queue", &query))).into_response()
}
