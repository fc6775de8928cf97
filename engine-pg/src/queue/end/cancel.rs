//! Cancelling a job, or a fan-in's members, by deleting them.

use alkstore::{FanIn, Result};

use super::{End, WAKES, end, end_one};
use crate::Postgres;
use crate::queue::wake::waking;
use crate::queue::workflow::saga::OWES_NOTHING;
use crate::sql::{READ_NOW, get, set_lock_timeout};
use crate::statement::{Scope, Statement, arguments};

const CANCELLING: &str = "cancelling a job";

#[derive(Debug)]
pub(in crate::queue) struct Cancels {
    one: Statement,
    members: Statement,
}

impl Cancels {
    pub(in crate::queue) fn new(schema: &str, channel: &str) -> Self {
        Self {
            one: one(schema, channel),
            members: members(schema, channel),
        }
    }
}

/// Cancels job `$id` in `$queue`. If `$locks_key_first` is true, it takes the unique key's advisory lock first.
fn one(schema: &str, channel: &str) -> Statement {
    end_one(
        CANCELLING,
        schema,
        channel,
        "clock_offset, id, queue, locks_key_first, wakes",
        "'cancelled', takes_turn => $locks_key_first",
    )
}

/// Cancels the members of fan-in `$fan_in`, locking them in id order so that two cancels can't deadlock.
fn members(schema: &str, channel: &str) -> Statement {
    let which = format!(
        "WHERE id = ANY (ARRAY(SELECT id FROM {schema}.jobs WHERE member_of = $fan_in AND {OWES_NOTHING} AND {} ORDER BY id + 0 FOR UPDATE))",
        set_lock_timeout()
    );
    let end = end(schema, &which, End::Cancelled);
    let waking = waking(channel, WAKES);
    let text = format!("WITH {READ_NOW}, {end} SELECT id, {waking} FROM ended");
    Statement::waiting(CANCELLING, "clock_offset, fan_in, wakes", text).replanned()
}

impl Postgres {
    pub(in crate::queue) async fn cancel(
        &self,
        scope: Scope<'_>,
        queue: &str,
        id: i64,
    ) -> Result<bool> {
        let cancel = &self.sql().cancels.one;
        let locks_key_first = matches!(scope, Scope::InTx(_));
        let arguments = || arguments![self.inner().arguments(); id, queue, locks_key_first];
        let rows = self.run_waking(scope, cancel, &[queue], arguments).await?;
        Ok(!rows.is_empty())
    }

    pub(in crate::queue) async fn cancel_live_members(
        &self,
        scope: Scope<'_>,
        fan_in: &FanIn,
    ) -> Result<Vec<i64>> {
        let cancel = &self.sql().cancels.members;
        let queues = [&*fan_in.member_queue];
        let arguments = || arguments![self.inner().arguments(); fan_in = fan_in.id];
        let rows = self.run_waking(scope, cancel, &queues, arguments).await?;
        rows.iter().map(|row| get(row, "id")).collect()
    }
}
