//! The Postgres schema that holds a store's tables: its name, migrations and statements.

mod backfill;
mod batches;
mod functions;
mod inspect;
mod locking;
mod migrate;
mod migrations;
mod reserve;
mod rights;
mod triggers;

use alkstore::{Error, Result};

use crate::statement::Statement;
use crate::{lock, notify, old_snapshot, operate, queue, scheduler, sql, stream, transfer};

pub(crate) use migrations::{NEWEST, STAGED_EVENTS};

pub(crate) const DEFAULT_NAME: &str = "alkstore";

/// Postgres truncates identifiers to this many bytes.
pub(crate) const MAX_NAME: usize = 63;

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
    backfill: backfill::Statements,
}

/// A validated schema name.
#[derive(Debug, Clone)]
pub(crate) struct Schema {
    name: String,
}

impl Schema {
    pub(crate) fn new(name: &str) -> Result<Self> {
        let reason = if name.is_empty() {
            "it must not be empty"
        } else if name.len() > MAX_NAME {
            "it must have at most 63 bytes"
        } else if name.contains('\0') {
            "it must not contain a NUL character"
        } else {
            return Ok(Self {
                name: name.to_owned(),
            });
        };
        Err(Error::InvalidArgument {
            argument: "schema",
            value: name.to_owned(),
            reason: reason.into(),
        })
    }

    /// Returns the quoted name.
    pub(crate) fn quoted(&self) -> String {
        sql::identifier(&self.name)
    }

    /// Returns a hash of the name, which must stay the same across releases.
    pub(crate) fn hash(&self) -> u64 {
        // FNV-1a, because the standard library's hash can change between Rust versions.
        self.name.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        })
    }

    /// Returns the key of the schema's advisory lock.
    fn lock_key(&self) -> i64 {
        i64::from_ne_bytes(self.hash().to_ne_bytes())
    }

    pub(crate) fn statements(&self) -> Statements {
        let schema = &self.quoted();
        let channel = &notify::internal_channel(self);
        Statements {
            queue: queue::Statements::new(schema, channel),
            stream: stream::Statements::new(schema, channel),
            lock: lock::Statements::new(schema, self.lock_key()),
            notify: notify::Statements::new(channel),
            schedule: scheduler::Statements::new(schema, channel),
            operate: operate::Statements::new(schema, &self.name, channel),
            transfer: transfer::Statements::new(schema),
            apply: if self.name == DEFAULT_NAME {
                crate::APPLY.to_owned()
            } else {
                format!("SELECT {schema}.apply($1)")
            },
            old_snapshot: old_snapshot::statement(),
            renewal: reserve::Renewal::new(schema),
            backfill: backfill::Statements::new(schema),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted_and_bounded() {
        let odd = Schema::new("My \"odd\" schema").expect("the name is valid");
        assert_eq!(odd.quoted(), "\"My \"\"odd\"\" schema\"");
        assert!(Schema::new(&"é".repeat(31)).is_ok());
        for invalid in ["", "a\0b", &"é".repeat(32)] {
            let error = Schema::new(invalid).expect_err("the name is invalid");
            assert!(matches!(
                error,
                Error::InvalidArgument {
                    argument: "schema",
                    ..
                }
            ));
        }
    }

    #[test]
    fn schemas_have_different_hashes() {
        let hash = |name| Schema::new(name).expect("the name is valid").hash();
        assert_eq!(hash("alkstore"), hash("alkstore"));
        assert_ne!(hash("alkstore"), hash("alkstorf"));
    }
}
