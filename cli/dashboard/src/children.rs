//! A sample of the jobs that a workflow's joins have sent.

use alkstore::engine::Operate as _;
use alkstore::{BoxedStore, FanIn, MemberEnd};
use serde::Serialize;

use crate::Result;
use crate::workflows::Workflow;

/// Each join costs a few queries, so only this many of the latest are read.
const MAX_JOINS: usize = 10;
/// The most live children, and the most finished ones, to list for each join.
const MAX_LISTED: u8 = 20;
/// How many finished children are searched for failures, which are listed first.
const MAX_EXAMINED: usize = 1000;

#[derive(Serialize)]
pub struct Join {
    pub step: String,
    pub fan_in: FanIn,
    pub children: Vec<Child>,
}

#[derive(Serialize)]
pub struct Child {
    pub id: i64,
    /// How the child finished, or `None` if it is live.
    pub end: Option<MemberEnd>,
}

impl Child {
    pub fn state(&self) -> &'static str {
        self.end.map_or("live", MemberEnd::name)
    }
}

pub async fn of(store: &BoxedStore, workflow: &Workflow) -> Result<Vec<Join>> {
    let mut joins = Vec::new();
    let steps = Vec::from_iter(
        workflow
            .steps
            .iter()
            .filter_map(|step| Some((step, step.fan_in?))),
    );
    for &(step, id) in &steps[steps.len().saturating_sub(MAX_JOINS)..] {
        let Some(fan_in) = store.fan_in(id).await? else {
            continue;
        };
        let live = store
            .engine()
            .list_live_members(id, MAX_LISTED.into())
            .await?;
        let mut ended = store.ended_members(id, 0, MAX_EXAMINED).await?;
        ended.sort_by_key(|child| child.end == MemberEnd::Done);
        ended.truncate(MAX_LISTED.into());
        let live = live.into_iter().map(|id| Child { id, end: None });
        let ended = ended.iter().map(|child| Child {
            id: child.id,
            end: Some(child.end),
        });
        joins.push(Join {
            step: step.name.clone(),
            fan_in,
            children: live.chain(ended).collect(),
        });
    }
    Ok(joins)
}
