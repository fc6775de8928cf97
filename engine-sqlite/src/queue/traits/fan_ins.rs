//! The `FanIns` implementation.

use alkstore::engine::{FanIns, NewFanIn, Topic};
use alkstore::{EndedMember, FanIn, Result};

use crate::Sqlite;
use crate::executor::{Executor, values};
use crate::queue::end::{Selection, finish};
use crate::queue::fan_in;
use crate::scope::Scope;
use crate::write::Statements::Several;

impl FanIns for Sqlite {
    fn has_fan_ins(&self) -> bool {
        true
    }

    async fn enqueue_fan_in(&self, scope: Scope<'_>, new: &NewFanIn<'_>) -> Result<Vec<i64>> {
        let insert = async |conn: &mut Executor<'_>, now| fan_in::enqueue(conn, now, new).await;
        let changed = |_: &_, wake: &mut dyn FnMut(Topic<'_>)| {
            wake(Topic::queue(new.member_queue));
            wake(Topic::queue(new.follow_up.queue));
        };
        self.database()
            .write_in(scope, Several, "enqueueing", insert, changed)
            .await
    }

    async fn find_fan_in(&self, scope: Scope<'_>, id: i64) -> Result<Option<FanIn>> {
        let read = async |conn: &mut Executor<'_>, _| {
            conn.row(fan_in::FIND, &values![id], fan_in::from_row).await
        };
        self.database()
            .read_in(scope, "reading a fan-in", read)
            .await
    }

    async fn list_fan_ins(&self, after: i64, limit: i64) -> Result<Vec<FanIn>> {
        let read = async |conn: &mut Executor<'_>, _| {
            conn.rows(fan_in::LIST, &values![after, limit], fan_in::from_row)
                .await
        };
        self.database().read("listing fan-ins", read).await
    }

    async fn list_ended_members(
        &self,
        scope: Scope<'_>,
        id: i64,
        after: i64,
        limit: i64,
    ) -> Result<Vec<EndedMember>> {
        let read =
            async |conn: &mut Executor<'_>, _| fan_in::ended_members(conn, id, after, limit).await;
        self.database()
            .read_in(scope, "reading a fan-in", read)
            .await
    }

    async fn cancel_members(&self, scope: Scope<'_>, fan_in: &FanIn) -> Result<Vec<i64>> {
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            let ids = conn
                .rows(fan_in::DELETABLE_MEMBERS, &values![fan_in.id], |row| {
                    row.get(0)
                })
                .await?;
            finish(
                conn,
                time,
                &fan_in.member_queue,
                Selection::Members(fan_in.id),
                wakes,
            )
            .await?;
            Ok(ids)
        };
        self.database()
            .write_with_wakes(scope, Several, "cancelling", run)
            .await
    }
}
