//! Preparing the database that an import writes to.
//!
//! An import must never overwrite a database in use. It marks an empty target by pausing a queue
//! with a reserved name, and only writes to a database with that marker. A restarted import keeps
//! the events, which never change, and clears everything else.
//!
//! The target also takes on the source's step key salt, or its lack of one. A worker keeps the salt
//! that it read with its first job, so once the target has issued a job id, a different salt could
//! give one workflow two keys. We refuse such an import, but only its first record reveals the salt.
//! Until then, a target that has issued an id is neither marked nor cleared. Otherwise the refusal
//! would come too late, and a second try would count as resuming.

use tokio::sync::OnceCell;

use crate::engine::{Engine, Record, Scope};
use crate::error::{Error, Result};
use crate::name;

/// Prefix of the paused queue that marks a database whose import has not finished.
const MARK: &str = "__alkstore_import:";

/// What the target contained when the import began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    /// An unfinished import of the same name.
    Unfinished,
    /// Nothing.
    Unused,
    /// Nothing, but it has issued job ids, so workers may have read its salt.
    Used,
}

#[derive(Debug)]
pub(super) struct Target {
    /// The name of the paused queue that is this import's marker.
    pub(super) mark: String,
    found: Found,
    /// The source's salt, once the target has it.
    salt: OnceCell<Option<i64>>,
}

impl Target {
    pub(super) async fn begin(engine: &impl Engine, source: &str) -> Result<Self> {
        let mark = format!("{MARK}{source}");
        name::check_local(&mark)?;
        let found = inspect(engine, &mark).await?;
        if found != Found::Used {
            mark_and_clear(engine, &mark).await?;
        }
        let salt = OnceCell::new();
        Ok(Self { mark, found, salt })
    }

    /// Gives the target the source's salt, and returns the salt that it has. Only the first
    /// successful call has an effect, and no record may be written before it.
    pub(super) async fn set_salt(
        &self,
        engine: &impl Engine,
        salt: Option<i64>,
    ) -> Result<Option<i64>> {
        let set = async || {
            match self.found {
                Found::Unfinished => {}
                // A job may have been sent since the target was cleared.
                Found::Unused => {
                    if has_issued_ids(engine).await? && engine.step_key_salt().await? != salt {
                        engine.pause_queue(&self.mark, false).await?;
                        return Err(would_change_keys());
                    }
                }
                Found::Used => {
                    let is_used = inspect(engine, &self.mark).await? == Found::Used;
                    if is_used && engine.step_key_salt().await? != salt {
                        return Err(would_change_keys());
                    }
                    mark_and_clear(engine, &self.mark).await?;
                }
            }
            if let Some(salt) = salt {
                let record = Record::StepKeySalt { salt };
                engine.import(Scope::AutoCommit, &[record]).await?;
            }
            Ok(salt)
        };
        self.salt.get_or_try_init(set).await.copied()
    }
}

/// Fails unless the database is empty or has this marker.
async fn inspect(engine: &impl Engine, mark: &str) -> Result<Found> {
    let queues = engine.list_queues(i64::MAX).await?;
    match queues.iter().find(|queue| queue.starts_with(MARK)) {
        Some(found) if found == mark => return Ok(Found::Unfinished),
        Some(found) => {
            let begun = &found[MARK.len()..];
            return Err(refused(format!(
                "an import of `{begun}` has not finished; import into an empty database"
            )));
        }
        None => {}
    }
    let is_empty = queues.is_empty()
        && engine.list_streams("", 1).await?.is_empty()
        && engine.list_locks("", 1).await?.is_empty()
        && engine.list_schedules("", 1).await?.is_empty()
        && engine.list_consumers("", "", 1).await?.is_empty()
        && engine.list_death_notices().await?.is_empty();
    if !is_empty {
        Err(refused("it is not empty; import into an empty database"))
    } else if has_issued_ids(engine).await? {
        Ok(Found::Used)
    } else {
        Ok(Found::Unused)
    }
}

/// Ids don't matter on an engine without workflows, which never has a salt.
async fn has_issued_ids(engine: &impl Engine) -> Result<bool> {
    Ok(engine.has_runs() && engine.last_ids().await?.job > 0)
}

async fn mark_and_clear(engine: &impl Engine, mark: &str) -> Result<()> {
    engine.pause_queue(mark, true).await?;
    engine.clear(mark).await
}

fn would_change_keys() -> Error {
    refused(
        "it has had jobs, and the import would change its step keys; import into a new database",
    )
}

fn refused(reason: impl Into<String>) -> Error {
    Error::InvalidArgument {
        argument: "target",
        value: "a database in use".to_owned(),
        reason: reason.into().into(),
    }
}
