//! A queue's retrying and dead jobs by error, with links to the bulk repairs that fit them.

use alkstore::engine::Workflows as _;
use alkstore_diagnosis::bulk::Action;
use alkstore_diagnosis::outages::{ErrorGroup, GroupId, Groups, Tally, find_failed_steps};
use alkstore_diagnosis::scan::{List, Sample, Status};
use maud::{Markup, html};

use super::Dashboard;
use super::bulk::{preview_link, title};
use super::list_query::{ListQuery, Tab};
use super::widgets::{ago, badge, text, text_up_to};
use crate::Result;

pub(super) const REQUEUE_REPLAYS: &str = "A requeue only replays a step's stored failure: the step isn't tried again. \
     Once the cause is fixed, restart from the failed step instead, which doesn't repeat earlier steps.";

/// Long enough to reach the cause at the end of a chain of errors.
const MAX_ERROR_CHARS: usize = 300;
/// How many errors of each state to show on a tab other than that state's.
const MAX_ELSEWHERE: usize = 3;

/// The errors in a sample. Not redacted.
pub(super) struct Errors<'a> {
    dashboard: &'a Dashboard,
    query: &'a ListQuery,
    /// The error that the list is filtered by.
    chosen: Option<GroupId>,
    retrying: Groups,
    dead: Groups,
}

impl<'a> Errors<'a> {
    pub(super) async fn read(
        dashboard: &'a Dashboard,
        query: &'a ListQuery,
        sample: &Sample,
    ) -> Result<Self> {
        let (mut retrying, mut dead) = (Tally::default(), Tally::default());
        let mut has_workflows = false;
        for listed in &sample.jobs {
            if let Some(failing) = &listed.failing {
                retrying.add_retrying(&listed.job, failing);
            } else if listed.status == Status::Dead {
                has_workflows |= listed.job.run_id.is_some();
                dead.add_dead(&listed.job);
            }
        }
        let has_all = |lists: &[List]| !sample.unfinished.iter().any(|list| lists.contains(list));
        let mut dead = dead.finish(has_all(&[List::DEAD]), |_| true);
        // Only the dead tab offers repairs for dead jobs, so the others can save these queries.
        find_failed_steps(
            &dashboard.store,
            &query.name,
            &mut dead,
            has_workflows && query.tab == Tab::DEAD,
        )
        .await?;
        Ok(Self {
            dashboard,
            query,
            chosen: query.cause()?,
            retrying: retrying.finish(has_all(List::NOT_DUE), |_| true),
            dead,
        })
    }

    pub(super) fn table(&self, now: i64) -> Markup {
        let states = [
            (Status::Retrying, &self.retrying),
            (Status::Dead, &self.dead),
        ];
        // A group's id is a hash of its error, so it could confirm a guess about hidden data.
        if self.dashboard.opts.privacy.hides()
            || states.iter().all(|(_, all)| all.groups.is_empty())
        {
            return html! {};
        }
        let mut rows = Vec::new();
        for (status, all) in states {
            let limit = if self.query.tab == Tab::Status(status) {
                usize::MAX
            } else {
                MAX_ELSEWHERE
            };
            rows.extend(
                all.groups
                    .iter()
                    .take(limit)
                    .map(|group| (status, group, all.total.is_more)),
            );
        }
        let shown: u64 = rows.iter().map(|(_, group, _)| group.count).sum();
        let others = self.retrying.total.at_least + self.dead.total.at_least - shown;
        html! { section.card.flush aria-label="Errors" {
            table.errors {
                thead { tr {
                    th scope="col" { h2 { "Errors" } }
                    th.number scope="col" { "Jobs" }
                    th.number scope="col" { "First seen" }
                } }
                tbody { @for (status, group, is_more) in rows {
                    tr.chosen[self.query.tab == Tab::Status(status) && self.chosen == Some(group.id)] {
                        th scope="row" {
                            a href=(self.query.link_to_cause(Tab::Status(status), Some(group.id))) { (text_up_to(&group.example, MAX_ERROR_CHARS)) }
                            @if let Some(step) = group.shared_step().filter(|_| !group.example.starts_with("step \"")) {
                                " " span.note { "in step " (text(step)) }
                            }
                        }
                        td.number { (group.count) @if is_more { "+" } " " (badge(status)) }
                        td.number { (ago(group.since, now)) }
                    }
                } }
            }
            p.note {
                "Similar errors are counted together. Select one to list or repair its jobs."
                @if others > 0 { " Jobs with rarer errors: " (others) "." }
                @if self.retrying.total.is_more || self.dead.total.is_more { " Not all jobs were examined, so there may be other errors." }
            }
        } }
    }

    /// Links to the previews of the repairs that can work for the listed jobs.
    pub(super) fn bulk_buttons(&self) -> Markup {
        let has_runs = self.dashboard.store.engine().has_runs();
        let are_all_rolled_back = !self.dead.total.is_more
            && self
                .listed_dead()
                .all(|group| group.rolled_back == group.count);
        let (is_dead, needs_restart) = (
            self.query.tab == Tab::DEAD,
            self.has_failed_steps() && has_runs,
        );
        let restart = format!("{}…", title(Action::Restart));
        let buttons = [
            (
                self.query.tab == Tab::RETRYING && has_runs,
                Action::RunNow,
                "Run all now…",
            ),
            (is_dead && needs_restart, Action::Restart, &restart),
            (
                is_dead && !are_all_rolled_back,
                Action::Requeue,
                "Requeue all…",
            ),
            (is_dead, Action::Purge, "Delete all…"),
        ];
        html! { @for (_, action, label) in buttons.into_iter().filter(|(is_offered, ..)| *is_offered) {
            a.button.primary[matches!(action, Action::RunNow | Action::Restart)].danger[action == Action::Purge]
                href=(preview_link(&self.query.name, action, self.query.group(), self.chosen)) { (label) }
        } }
    }

    /// Says what to know before repairing the listed jobs.
    pub(super) fn advice(&self) -> Markup {
        html! {
            @if self.query.tab == Tab::RETRYING && !self.retrying.groups.is_empty() {
                p.note { "These jobs have failed, and will try again by themselves after a backoff. Once the cause is fixed, you can skip the wait." }
            }
            @if self.query.tab == Tab::DEAD && self.has_failed_steps() {
                p.notice { strong { "Workflows in this queue died of a failed step." } " " (REQUEUE_REPLAYS) }
            }
            @if self.query.tab == Tab::DEAD && self.listed_dead().any(|group| group.rolled_back > 0) {
                p.note { "A workflow that was rolled back can't run again. You can only delete it." }
            }
        }
    }

    fn listed_dead(&self) -> impl Iterator<Item = &ErrorGroup> {
        (self.dead.groups.iter()).filter(|group| self.chosen.is_none_or(|id| id == group.id))
    }

    pub(super) fn has_failed_steps(&self) -> bool {
        self.listed_dead().any(|group| group.step.is_some())
    }
}
