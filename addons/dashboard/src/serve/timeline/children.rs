//! The children of one join, below its row in the timeline.

use alkstore::{MemberEnd, Step};
use alkstore_diagnosis::children::{self, Child, Join};
use alkstore_diagnosis::privacy::Privacy;
use alkstore_diagnosis::scan::Listed;
use alkstore_diagnosis::{fan_ins, label, output};
use maud::{Markup, html};

use crate::Result;
use crate::serve::Dashboard;
use crate::serve::list_query::{ListQuery, Tab};
use crate::serve::page::job_link;
use crate::serve::value::Values;
use crate::serve::widgets::badge;

/// Not redacted.
pub(in crate::serve) struct Children {
    join: Join,
    live: Vec<Listed>,
}

impl Children {
    pub(in crate::serve) async fn read(
        dashboard: &Dashboard,
        step: &Step,
        now: i64,
    ) -> Result<Option<Self>> {
        let store = &dashboard.store;
        let Some(join) = children::of_step(store, step).await? else {
            return Ok(None);
        };
        let queue = label::queue(store, &label::from_stored(&join.fan_in.member_queue))?;
        let mut live = Vec::new();
        for child in join.children.iter().filter(|child| child.end.is_none()) {
            let jobs = Vec::from_iter(queue.get_exact_job(child.id).await?);
            let listed = Listed::of_all(store, jobs, now).await?.into_iter();
            live.extend(listed.map(|listed| Listed {
                job: output::preview(listed.job),
                ..listed
            }));
        }
        Ok(Some(Self { join, live }))
    }

    pub(super) fn len(&self) -> usize {
        self.join.children.len()
    }

    pub(in crate::serve) fn show(&self, values: &mut Values<'_>, privacy: Privacy) -> Markup {
        let Join {
            fan_in, children, ..
        } = &self.join;
        let queue = label::from_stored(&fan_in.member_queue);
        html! { div.children {
            p.note {
                "Children in " a href=(ListQuery::of(&queue).link(Tab::All)) { (values.text(&queue)) } @if fan_in.members > 1 { ": " (fan_ins::progress(fan_in)) "." }
                @if (children.len() as u64) < fan_in.members.unsigned_abs() { " Not all children are listed." }
            }
            ul { @for child in children { li {
                span {
                    @if child.is_gone { "Job " (child.id) } @else { a href=(job_link(child.id)) { "Job " (child.id) } }
                    " " (self.state(child))
                }
                @if !privacy.hides() { div { (self.values(child, values)) } }
            } } }
        } }
    }

    fn live(&self, child: &Child) -> Option<&Listed> {
        self.live.iter().find(|listed| listed.job.id == child.id)
    }

    fn state(&self, child: &Child) -> Markup {
        let class = match child.end {
            Some(MemberEnd::Done) => "done",
            Some(MemberEnd::Dead | MemberEnd::Expired) => "dead",
            _ => "cancelled",
        };
        self.live(child).map_or_else(
            || html! { span.badge.(class) { (child.state()) } },
            |listed| badge(listed.status),
        )
    }

    fn values(&self, child: &Child, values: &mut Values<'_>) -> Markup {
        let part = |kind: &str| format!("{kind}.{}.{}", self.join.fan_in.id, child.id);
        html! {
            @if let Some(Listed { job, failing, .. }) = self.live(child) {
                @if let Some(failing) = failing { div.warn { (values.text(&failing.error)) } }
                code { (values.text(&String::from_utf8_lossy(&job.payload))) }
            }
            div.bad[child.end != Some(MemberEnd::Done)] { (values.show(&part("result"), &child.result)) }
            @if child.payload.len > 0 { div.labelled { span.note { "payload" } (values.show(&part("input"), &child.payload)) } }
        }
    }
}
