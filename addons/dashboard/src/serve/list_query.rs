//! The queue page's URL: which jobs it lists, and how an action returns to that list.

use std::fmt;

use alkstore_diagnosis::outages::GroupId;
use alkstore_diagnosis::scan::{List, Listed, Status};
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::{Markup, html};
use serde::Deserialize;

use super::page::link;
use super::widgets::hidden_field;
use crate::Result;

#[derive(Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(try_from = "String")]
pub(super) enum Tab {
    /// The live and the dead jobs.
    #[default]
    All,
    Status(Status),
    /// The jobs in `JobState::Pending`, which span several statuses. Only a URL selects this.
    Pending,
}

impl Tab {
    pub(super) const RETRYING: Self = Self::Status(Status::Retrying);
    pub(super) const SUSPENDED: Self = Self::Status(Status::Suspended);
    pub(super) const DEAD: Self = Self::Status(Status::Dead);

    pub(super) fn lists(self) -> &'static [List] {
        match self {
            Self::All => &[
                List::PROCESSING,
                List::READY,
                List::OPENED,
                List::DELAYED,
                List::EXPIRING,
                List::WAITING,
                List::DEAD,
            ],
            Self::Status(status) => status.lists(),
            Self::Pending => Status::Ready.lists(),
        }
    }

    /// Returns whether a job from one of the [lists](Self::lists) belongs on this tab.
    pub(super) fn includes(self, listed: &Listed) -> bool {
        match self {
            Self::All | Self::Pending => true,
            Self::Status(status) => listed.status == status,
        }
    }
}

impl fmt::Display for Tab {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::All => "all",
            Self::Status(status) => status.name(),
            Self::Pending => "pending",
        })
    }
}

impl TryFrom<String> for Tab {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        let tabs = [Self::All, Self::Pending]
            .into_iter()
            .chain(Status::ALL.map(Self::Status));
        tabs.clone()
            .find(|tab| tab.to_string() == name)
            .ok_or_else(|| {
                let names = Vec::from_iter(tabs.map(|tab| tab.to_string()));
                format!("it must be one of {}", names.join(", "))
            })
    }
}

/// An empty filter matches every job.
#[derive(Clone, Default, Deserialize)]
pub(super) struct ListQuery {
    /// The queue's label.
    pub(super) name: String,
    #[serde(default, rename = "state")]
    pub(super) tab: Tab,
    #[serde(default)]
    pub(super) after: String,
    /// Id, key or text to search for.
    #[serde(default)]
    search: String,
    #[serde(default)]
    pub(super) group: String,
    /// The id of an error group.
    #[serde(default)]
    cause: String,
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

    pub(super) fn group(&self) -> Option<&str> {
        Some(&*self.group).filter(|group| !group.is_empty())
    }

    pub(super) fn cause(&self) -> Result<Option<GroupId>> {
        (!self.cause.is_empty())
            .then(|| self.cause.parse())
            .transpose()
    }

    pub(super) fn filters_by_data(&self) -> bool {
        !(self.search().is_empty() && self.group.is_empty() && self.cause.is_empty())
    }

    pub(super) fn with_group(&self, group: &str) -> Self {
        Self {
            group: group.to_owned(),
            ..self.clone()
        }
    }

    /// Links to the first page of a tab, keeping the search text and the group.
    pub(super) fn link(&self, tab: Tab) -> String {
        self.link_to_cause(tab, None)
    }

    pub(super) fn link_to_cause(&self, tab: Tab, cause: Option<GroupId>) -> String {
        let first = Self {
            tab,
            search: self.search.clone(),
            group: self.group.clone(),
            cause: cause.map(|cause| cause.to_string()).unwrap_or_default(),
            ..Self::of(&self.name)
        };
        first.page_link("")
    }

    /// Links to another page of this list.
    pub(super) fn page_link(&self, after: &str) -> String {
        let (state, older_than) = (self.tab.to_string(), self.older_than.to_string());
        let mut query = vec![
            ("name", &*self.name),
            ("state", &state),
            ("after", after),
            ("search", &self.search),
            ("group", &self.group),
            ("cause", &self.cause),
            ("wait", &self.wait),
        ];
        query.extend((self.older_than > 0).then_some(("older_than", &*older_than)));
        query.retain(|(_, value)| !value.is_empty());
        link("queue", &query)
    }

    /// Renders the fields that a filter form doesn't let the user edit.
    pub(super) fn fixed_fields(&self) -> Markup {
        html! {
            (hidden_field("name", &self.name))
            (hidden_field("state", &self.tab.to_string()))
            (hidden_field("cause", &self.cause))
        }
    }

    /// Renders the form field that lets [`redirect`] return to this tab, filter and position.
    pub(super) fn back_field(&self) -> Markup {
        hidden_field("back", &self.page_link(&self.after))
    }
}

/// Links to a queue's page, with the parameters of a confirmation message.
///
/// `back` comes from the client. We only copy known parameters from it, so it can't lead anywhere else.
pub(super) fn back_link(queue: &str, back: &str, confirmation: &[(&str, &str)]) -> String {
    const KEPT: [&str; 7] = [
        "state",
        "after",
        "search",
        "group",
        "cause",
        "wait",
        "older_than",
    ];
    let (_, back) = back.split_once('?').unwrap_or_default();
    let back = Vec::from_iter(form_urlencoded::parse(back.as_bytes()));
    let mut query = vec![("name", queue)];
    for name in KEPT {
        if let Some((_, value)) = back.iter().find(|(given, _)| given.as_ref() == name) {
            query.push((name, value.as_ref()));
        }
    }
    query.extend_from_slice(confirmation);
    link("queue", &query)
}

/// Redirects to [`back_link`].
pub(super) fn redirect(
    base: &str,
    queue: &str,
    back: &str,
    confirmation: &[(&str, &str)],
) -> Response {
    Redirect::to(&format!("{base}{}", back_link(queue, back, confirmation))).into_response()
}
