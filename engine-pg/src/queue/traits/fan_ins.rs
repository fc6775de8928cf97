//! The `FanIns` implementation.

use alkstore::engine::{FanIns, NewFanIn};
use alkstore::{EndedMember, FanIn, Result};

use crate::Postgres;
use crate::statement::Scope;

impl FanIns for Postgres {
    fn has_fan_ins(&self) -> bool {
        true
    }

    async fn enqueue_fan_in(&self, scope: Scope<'_>, fan_in: &NewFanIn<'_>) -> Result<Vec<i64>> {
        self.insert_fan_in(scope, fan_in).await
    }

    async fn find_fan_in(&self, scope: Scope<'_>, id: i64) -> Result<Option<FanIn>> {
        self.read_fan_in(scope, id).await
    }

    async fn list_fan_ins(&self, after: i64, limit: i64) -> Result<Vec<FanIn>> {
        self.read_fan_ins(after, limit).await
    }

    async fn list_ended_members(
        &self,
        scope: Scope<'_>,
        id: i64,
        after: i64,
        limit: i64,
    ) -> Result<Vec<EndedMember>> {
        self.read_ended_members(scope, id, after, limit).await
    }

    async fn cancel_members(&self, scope: Scope<'_>, fan_in: &FanIn) -> Result<Vec<i64>> {
        self.cancel_live_members(scope, fan_in).await
    }
}
