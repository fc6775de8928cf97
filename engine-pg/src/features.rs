//! The statements and in-memory state that an open database holds for the modules above it.
//!
//! Those modules implement their operations on the database, which in turn owns their state. This
//! file is the only link in that direction, so [`database`](crate::database) names none of them.

use std::time::Duration;

use crate::frozen::Watchdog;
use crate::notify::Notifier;
use crate::old_snapshot::OldSnapshot;
use crate::queue::watermark::WatermarkCache;
use crate::queue::{ClaimHistory, KnownQueues, SharedPoll};
use crate::schema::{backfill, reserve};
use crate::schema_name::{DEFAULT_NAME, Schema};
use crate::statement::{Statement, number_parameters};
use crate::thresholds::Thresholds;
use crate::tx::sharing::DeferrableTriggers;
use crate::{lock, notify, old_snapshot, operate, queue, scheduler, stream, transfer};

/// Every feature's caches and background tasks.
#[derive(Debug)]
pub(crate) struct Features {
    pub(crate) notifier: Notifier,
    pub(crate) watermarks: WatermarkCache,
    pub(crate) known_queues: KnownQueues,
    pub(crate) claim_history: ClaimHistory,
    pub(crate) shared_poll: SharedPoll,
    pub(crate) old_snapshot: OldSnapshot,
    pub(crate) deferrable_triggers: DeferrableTriggers,
    pub(crate) watchdog: Watchdog,
}

impl Features {
    pub(crate) fn new(schema: &Schema, wake_debounce: Duration, thresholds: Thresholds) -> Self {
        Self {
            notifier: Notifier::new(wake_debounce),
            watermarks: WatermarkCache::new(thresholds),
            known_queues: KnownQueues::default(),
            claim_history: ClaimHistory::default(),
            shared_poll: SharedPoll::default(),
            old_snapshot: OldSnapshot::default(),
            deferrable_triggers: DeferrableTriggers::default(),
            watchdog: Watchdog::new(schema),
        }
    }
}

/// Every feature's statements, built for one schema.
#[derive(Debug)]
pub(crate) struct Statements {
    pub(crate) queue: queue::Statements,
    pub(crate) stream: stream::Statements,
    pub(crate) lock: lock::Statements,
    pub(crate) notify: notify::Statements,
    pub(crate) schedule: scheduler::Statements,
    pub(crate) operate: operate::Statements,
    pub(crate) transfer: transfer::Statements,
    /// [`APPLY`](crate::APPLY) for this schema.
    pub(crate) apply: String,
    pub(crate) old_snapshot: Statement,
    pub(crate) renewal: reserve::Renewal,
    pub(crate) backfill: backfill::Statements,
}

impl Statements {
    pub(crate) fn new(schema: &Schema) -> Self {
        let quoted = &schema.quoted();
        let channel = &notify::internal_channel(schema);
        Self {
            queue: queue::Statements::new(quoted, channel),
            stream: stream::Statements::new(quoted, channel),
            lock: lock::Statements::new(quoted, schema.lock_key()),
            notify: notify::Statements::new(channel),
            schedule: scheduler::Statements::new(quoted, channel),
            operate: operate::Statements::new(quoted, &schema.name, channel),
            transfer: transfer::Statements::new(quoted),
            apply: if schema.name == DEFAULT_NAME {
                crate::APPLY.to_owned()
            } else {
                number_parameters("command", &format!("SELECT {quoted}.apply($command)"))
            },
            old_snapshot: old_snapshot::statement(),
            renewal: reserve::Renewal::new(quoted),
            backfill: backfill::Statements::new(quoted),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Building the statements also checks that each declares the parameters in its SQL.
    #[test]
    fn a_schema_name_is_not_taken_for_a_parameter() {
        let schema = Schema::new("a$queue{x}'\"--").expect("the name is valid");
        let statements = Statements::new(&schema);
        assert_eq!(statements.apply, r#"SELECT "a$queue{x}'""--".apply($1)"#);
        let put = &statements.schedule.put.text;
        assert!(put.contains(r#"INSERT INTO "a$queue{x}'""--".schedules"#));
        assert!(put.contains("SELECT $3, $4, "), "{put}");
    }
}
