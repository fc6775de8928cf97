//! The `FanIns` implementation.

use alkstore::engine::{FanIns, NewFanIn, Scope};
use alkstore::{EndedMember, FanIn, Result};

use crate::reference::queue::to_usize;
use crate::reference::{Fault, Reference, ReferenceConn};

impl FanIns for Reference {
    fn has_fan_ins(&self) -> bool {
        true
    }

    async fn enqueue_fan_in(
        &self,
        scope: Scope<'_, ReferenceConn>,
        fan_in: &NewFanIn<'_>,
    ) -> Result<Vec<i64>> {
        self.write(scope, |work| work.enqueue_fan_in(fan_in)).await
    }

    async fn find_fan_in(&self, scope: Scope<'_, ReferenceConn>, id: i64) -> Result<Option<FanIn>> {
        self.read(scope, |work| work.find_fan_in(id)).await
    }

    async fn list_fan_ins(&self, after: i64, limit: i64) -> Result<Vec<FanIn>> {
        self.read(Scope::AutoCommit, |work| {
            work.fan_ins()
                .filter(|fan_in| fan_in.id > after)
                .take(to_usize(limit))
                .collect()
        })
        .await
    }

    async fn list_ended_members(
        &self,
        scope: Scope<'_, ReferenceConn>,
        id: i64,
        after: i64,
        limit: i64,
    ) -> Result<Vec<EndedMember>> {
        self.read(scope, |work| work.ended_members(id, after, to_usize(limit)))
            .await
    }

    async fn cancel_members(
        &self,
        scope: Scope<'_, ReferenceConn>,
        fan_in: &FanIn,
    ) -> Result<Vec<i64>> {
        self.write(scope, |work| {
            let mut members = work.live_members(fan_in.id);
            if !work.rules.breaks(Fault::CancelLeavesMembers) {
                members.retain(|id| work.cancel_job(&fan_in.member_queue, *id));
            }
            members
        })
        .await
    }
}
