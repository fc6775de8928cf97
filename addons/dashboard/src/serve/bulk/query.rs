//! One request's share of a bulk operation. The selection, the position and the totals travel in the
//! URL, or in the form if they are large, so the server keeps no state between requests.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use alkstore::engine::Transfer as _;
use alkstore::{BoxedStore, CancelCursor, JobState};
use alkstore_diagnosis::bulk::{Action, BulkOpts, Plan, Report, Request, Selection};
use alkstore_diagnosis::outages::GroupId;
use alkstore_diagnosis::privacy::Privacy;
use alkstore_diagnosis::search::Search;
use jiff::Timestamp;
use maud::{Markup, html};
use serde::Deserialize;

use super::COUNT;
use crate::Result;
use crate::serve::page::link;
use crate::serve::selection;
use crate::serve::widgets::{group_field, hidden_field};

/// About 1,000 jobs per request, as for the other scans that a page makes. A cancel needs no
/// query per job, and examines 5,000.
const MAX_PAGES: u64 = 10;
/// Counting takes much less time than changing.
const MAX_PREVIEW_PAGES: u64 = 50;
/// A request starts no further page after this time, to stay within the timeouts of proxies.
const MAX_TIME: Duration = Duration::from_secs(2);

/// Proxies commonly allow a URL of 8 KB.
const MAX_URL_PLAN_BYTES: usize = 2000;

const STATES: [JobState; 3] = [JobState::Waiting, JobState::Pending, JobState::Processing];
const REPAIRS: [(Action, &str); 4] = [
    (Action::Purge, "purge"),
    (Action::RunNow, "run-now"),
    (Action::Requeue, "requeue"),
    (Action::Restart, "restart"),
];

/// An empty field matches every job.
// A misspelled filter must not select the whole queue.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(in crate::serve) struct BulkQuery {
    pub(super) queue: String,
    /// Empty for a cancel.
    action: String,
    state: String,
    /// For a cancel, the jobs' group. For a repair, the id of an error group.
    group: String,
    /// For a repair, the jobs' group.
    job_group: String,
    /// The [selected](selection) jobs, separated by commas.
    jobs: String,
    /// The list that the jobs were selected from.
    pub(super) back: String,
    /// Text that the error must contain.
    error: String,
    #[serde(deserialize_with = "empty_as_none")]
    limit: Option<u64>,
    /// In seconds.
    #[serde(deserialize_with = "empty_as_none")]
    retry_for: Option<u64>,
    /// Whether to include the jobs that others may have moved on without.
    accept_risks: bool,
    /// The highest job id at the time of the preview.
    #[serde(deserialize_with = "empty_as_none")]
    last_id: Option<i64>,
    /// Only jobs that died at or before this Unix time are selected.
    #[serde(deserialize_with = "empty_as_none")]
    dead_by: Option<i64>,
    /// The jobs to cancel, delete or requeue.
    #[serde(deserialize_with = "empty_as_none")]
    plan: Option<Plan>,
    /// Whether the form has the plan, because it is too long for a URL.
    has_long_plan: bool,
    #[serde(deserialize_with = "empty_as_none")]
    after: Option<CancelCursor>,
    /// The [`Report`] of the earlier requests, as JSON.
    tally: Option<String>,
}

impl BulkQuery {
    pub(super) fn new(queue: &str, group: Option<&str>, cause: Option<GroupId>) -> Self {
        Self {
            queue: queue.to_owned(),
            job_group: or_empty(group),
            group: or_empty(cause),
            ..Self::default()
        }
    }

    /// A query without an action is for a cancel.
    pub(super) fn action(&self) -> Option<Action> {
        self.repair()
            .or(self.action.is_empty().then_some(Action::Cancel))
    }

    pub(super) fn repair(&self) -> Option<Action> {
        REPAIRS
            .iter()
            .find(|(_, name)| *name == self.action)
            .map(|(action, _)| *action)
    }

    pub(super) fn filters_by_data(&self) -> bool {
        !(self.group.is_empty() && self.job_group.is_empty() && self.error.is_empty())
    }

    pub(super) fn job_group(&self) -> Option<&str> {
        Some(&*self.job_group).filter(|group| !group.is_empty())
    }

    /// Returns how many jobs the user has ticked, if this is such a selection.
    pub(super) fn selected(&self) -> Option<u64> {
        (!self.jobs.is_empty()).then(|| self.jobs.split(',').count() as u64)
    }

    /// Does one request's share of the work.
    pub(super) async fn advance(
        &mut self,
        store: &BoxedStore,
        action: Action,
        is_dry_run: bool,
    ) -> Result<Report> {
        if is_dry_run {
            self.plan = None;
            let report = match self.last_id {
                None => self.start_preview(store, action).await?,
                Some(_) => self.run(store, action, true).await?,
            };
            // Run-now and restart need no plan, because retrying a failure is safe for any matching job.
            report.plan.check_size()?;
            if report.next.is_none() && !matches!(action, Action::RunNow | Action::Restart) {
                self.has_long_plan = report.plan.text().len() > MAX_URL_PLAN_BYTES;
                self.plan = Some(report.plan.clone());
            }
            return Ok(report);
        }
        let lacks_preview = match action {
            _ if self.has_long_plan => self.plan.is_none(),
            Action::Cancel => self.last_id.is_none(),
            Action::Purge => self.last_id.is_none() || self.dead_by.is_none(),
            // Scripts may post these directly.
            Action::Requeue | Action::Restart | Action::RunNow => false,
        };
        if lacks_preview {
            return Err("Preview the jobs before cancelling or deleting them.".into());
        }
        self.run(store, action, false).await
    }

    /// Counts the matching jobs. Sets `last_id` and `dead_by`, which exclude jobs that are enqueued or die afterwards.
    ///
    /// Times of death are whole seconds, and more jobs can still die in the current second. So `dead_by` is normally
    /// the previous second. If a matching job has already died in the current second, `dead_by` is that second instead,
    /// and we count again when the second is over.
    async fn start_preview(&mut self, store: &BoxedStore, action: Action) -> Result<Report> {
        const SECOND: Duration = Duration::from_secs(1);
        self.last_id = Some(store.engine().last_ids().await?.job);
        let now = Timestamp::try_from(store.now().await?)?;
        let rest_of_second = SECOND.saturating_sub(Duration::from_nanos(
            now.subsec_nanosecond().unsigned_abs().into(),
        ));
        let second_ends = tokio::time::Instant::now() + rest_of_second;

        self.dead_by = Some(now.as_second());
        let report = self.run(store, action, true).await?;
        if report.latest_death < self.dead_by {
            self.dead_by = Some(now.as_second() - 1);
            return Ok(report);
        }
        tokio::time::sleep_until(second_ends).await;
        self.run(store, action, true).await
    }

    async fn run(&self, store: &BoxedStore, action: Action, is_dry_run: bool) -> Result<Report> {
        let opts = BulkOpts {
            is_dry_run,
            max_pages: if is_dry_run {
                MAX_PREVIEW_PAGES
            } else {
                MAX_PAGES
            },
            ..self.opts(action)?
        };
        let jobs = match self.selected() {
            Some(_) => selection::read(store, &self.queue, &self.jobs, action).await?,
            None => Vec::new(),
        };
        let search = Search::new(&self.error);
        let request = Request {
            store,
            label: &self.queue,
            opts,
            selection: Selection {
                jobs: &jobs,
                search: Some(&search),
                ..self.selection(action)?
            },
        };
        let started = Instant::now();
        let on_page = |_| {
            if started.elapsed() >= MAX_TIME {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        request.run_from(self.earlier()?, &on_page).await
    }

    /// Returns what the earlier requests of this operation have done.
    pub(super) fn earlier(&self) -> Result<Report> {
        const INVALID: &str =
            "The totals in this URL are invalid. Start again from the queue's page.";
        let report = self.tally.as_deref().map(serde_json::from_str).transpose();
        Ok(report.map_err(|_| INVALID)?.unwrap_or_default())
    }

    fn opts(&self, action: Action) -> Result<BulkOpts> {
        let is_cancel = action == Action::Cancel;
        let foreign_options = [
            ("action", is_cancel && !self.action.is_empty()),
            ("job_group", is_cancel && !self.job_group.is_empty()),
            ("state", !is_cancel && !self.state.is_empty()),
            (
                "retry_for",
                action != Action::Requeue && self.retry_for.is_some(),
            ),
        ];
        if let Some((name, _)) = foreign_options.iter().find(|(_, is_given)| *is_given) {
            return Err(format!("This action doesn't take the option “{name}”.").into());
        }
        let state = STATES
            .into_iter()
            .find(|state| state.to_string() == self.state);
        if state.is_none() && !self.state.is_empty() {
            return Err("Only waiting, pending and processing jobs can be cancelled.".into());
        }
        Ok(BulkOpts {
            limit: self.limit.unwrap_or(u64::MAX),
            state,
            retry_for: self.retry_for.map(Duration::from_secs),
            accepts_risks: self.accept_risks,
            resume: self.after,
            ..BulkOpts::new(action)
        })
    }

    fn selection(&self, action: Action) -> Result<Selection<'_>> {
        let mut selection = Selection {
            group: self.job_group(),
            last_id: self.last_id,
            dead_by: self.dead_by,
            planned: self.plan.as_ref(),
            ..Selection::default()
        };
        match action {
            _ if self.group.is_empty() => {}
            Action::Cancel => selection.group = Some(&self.group),
            _ => selection.error_group = Some(self.group.parse()?),
        }
        Ok(selection)
    }

    /// Takes the parts that are too long for a URL from a form.
    pub(super) fn read_form(&mut self, form: &[u8]) -> Result<()> {
        for (name, value) in form_urlencoded::parse(form) {
            match &*name {
                "plan" => self.plan = Some(value.parse()?),
                "tally" => self.tally = Some(value.into_owned()),
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) fn plan_field(&self) -> Markup {
        let plan = self.plan.as_ref().filter(|_| self.has_long_plan);
        hidden_field("plan", &or_empty(plan.map(Plan::text)))
    }

    /// Returns how many jobs the preview has counted.
    pub(super) fn counted(&self) -> Option<u64> {
        self.plan.as_ref().map(|plan| plan.ids().len() as u64)
    }

    /// Links to the start of an operation on this selection, or to its continuation after `report`.
    pub(super) fn link(&self, action: Action, report: Option<&Report>) -> String {
        let (after, tally) = report.map(|report| (report.next, tally(report))).unzip();
        self.link_to(route(action), action, after.flatten(), tally)
    }

    /// Links to a new preview that includes the jobs which this one has spared because of a risk.
    pub(super) fn risky_link(&self, action: Action) -> String {
        let query = Self {
            accept_risks: true,
            plan: None,
            has_long_plan: false,
            ..self.clone()
        };
        query.link(action, None)
    }

    /// Links to the continuation of a preview, whose form has the [`tally`].
    pub(super) fn count_link(&self, action: Action, report: &Report) -> String {
        self.link_to(COUNT, action, report.next, None)
    }

    fn link_to(
        &self,
        route: &str,
        action: Action,
        after: Option<CancelCursor>,
        tally: Option<String>,
    ) -> String {
        let name = REPAIRS
            .iter()
            .find(|(repair, _)| *repair == action)
            .map(|(_, name)| name);
        // Another action needs a preview of its own.
        let is_same_action = or_empty(name) == self.action;
        let plan = self.plan.as_ref().filter(|_| is_same_action);
        let query = [
            ("queue", self.queue.clone()),
            ("action", or_empty(name)),
            ("state", self.state.clone()),
            ("group", self.group.clone()),
            ("job_group", self.job_group.clone()),
            ("jobs", self.jobs.clone()),
            ("back", self.back.clone()),
            ("error", self.error.clone()),
            ("limit", or_empty(self.limit)),
            (
                "retry_for",
                or_empty(self.retry_for.filter(|_| action == Action::Requeue)),
            ),
            (
                "accept_risks",
                or_empty((self.accept_risks && is_same_action).then_some(true)),
            ),
            ("last_id", or_empty(self.last_id.filter(|_| is_same_action))),
            (
                "dead_by",
                or_empty(
                    self.dead_by
                        .filter(|_| is_same_action && action != Action::Cancel),
                ),
            ),
            (
                "plan",
                or_empty(plan.filter(|_| !self.has_long_plan).map(Plan::text)),
            ),
            (
                "has_long_plan",
                or_empty(plan.and(self.has_long_plan.then_some(true))),
            ),
            ("after", or_empty(after)),
            ("tally", or_empty(tally)),
        ];
        let given = query.iter().filter(|(_, value)| !value.is_empty());
        link(
            route,
            &Vec::from_iter(given.map(|(name, value)| (*name, value.as_str()))),
        )
    }

    pub(super) fn form(&self, action: Action, privacy: Privacy) -> Markup {
        let fields = html! {
            @if self.selected().is_some() {
            } @else if action == Action::Cancel {
                label { "State " select name="state" {
                    option value="" { "any" }
                    @for state in STATES { option selected[self.state == state.to_string()] { (state) } }
                } }
                @if !privacy.hides() {
                    (group_field("group", &self.group))
                    label { "Last error contains " input name="error" value=(self.error); }
                }
                label { "Limit " input type="number" min="1" name="limit" value=[self.limit] placeholder="none"; }
            } @else if !privacy.hides() {
                @if !self.group.is_empty() {
                    label { input type="checkbox" name="group" value=(self.group) checked; " Only the error that you selected" }
                }
                (group_field("job_group", &self.job_group))
                label { "Error contains " input name="error" value=(self.error) placeholder="any text"; }
            }
            @if action == Action::Requeue {
                label { "Keep retrying for (seconds) " input type="number" min="1" name="retry_for" value=[self.retry_for] placeholder="as before"; }
            }
        };
        html! { @if !fields.0.is_empty() { form.filter action=(route(action)) autocomplete="off" {
            input type="hidden" name="queue" value=(self.queue);
            @if action != Action::Cancel { input type="hidden" name="action" value=(self.action); }
            (hidden_field("jobs", &self.jobs))
            (hidden_field("back", &self.back))
            (fields)
            button { "Preview" }
        } } }
    }
}

pub(super) fn tally(report: &Report) -> String {
    serde_json::to_string(report).unwrap_or_default()
}

fn route(action: Action) -> &'static str {
    if action == Action::Cancel {
        "cancel-jobs"
    } else {
        "repair"
    }
}

fn or_empty(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

fn empty_as_none<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: serde::Deserializer<'de>,
    T: std::str::FromStr<Err: std::fmt::Display>,
{
    let text = String::deserialize(deserializer)?;
    let value = (!text.is_empty()).then(|| text.parse());
    value.transpose().map_err(serde::de::Error::custom)
}
