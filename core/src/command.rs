//! Commands: writes that the application runs through its own driver.
//!
//! Every driver can bind one text parameter, so a command is a JSON text and each engine has one
//! statement that applies it. [`Queues::apply_statement`](crate::engine::Queues::apply_statement)
//! specifies the format.

use serde::Serialize;

use crate::engine::{Engine, Enqueue, KeyedEnqueue, NewEvent, OnConflict, RunAt};
use crate::error::{Result, refused};
use crate::headers::Headers;
use crate::store::Store;
use crate::{name, payload};

/// Raise this for any addition, so that an older schema refuses the command instead of ignoring a
/// field.
const VERSION: u8 = 1;

/// # Writing through other drivers
impl<E: Engine> Store<E> {
    /// Returns the SQL statement that applies a [job's](crate::JobBuilder::command),
    /// [event's](crate::EventBuilder::command) or [checkpoint's](crate::worker::Checkpoint::command)
    /// command, which is its only parameter.
    ///
    /// This equals the engine crate's `APPLY` constant, unless Postgres uses a custom schema.
    /// The statement returns neither a job's id nor whether it was a duplicate, so give the job a
    /// unique key if you need to find it.
    ///
    /// Prepare the statement once per connection. On SQLite, preparing it takes far longer than running
    /// it, so use rusqlite's `prepare_cached`. With tokio-postgres, `query_typed` also saves the round trip.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the engine doesn't support commands.
    ///
    /// ```
    /// # fn example(store: alkstore::BoxedStore) -> alkstore::Result<()> {
    /// let apply = store.apply_sql()?;
    /// // tx.execute(&apply, &[&command]).await?;
    /// # Ok(()) }
    /// ```
    pub fn apply_sql(&self) -> Result<String> {
        crate::engine::offline::apply_statement(self.engine())
    }
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Command<'a> {
    Jobs(Vec<JobArguments<'a>>),
    Events(Vec<EventArguments<'a>>),
    Step {
        #[serde(flatten)]
        address: &'a StepAddress,
        value: &'a str,
    },
}

impl Command<'_> {
    pub(crate) fn encode(&self) -> Result<String> {
        #[derive(Serialize)]
        struct Versioned<'a> {
            version: u8,
            #[serde(flatten)]
            command: &'a Command<'a>,
        }
        let json = payload::encode(
            &Versioned {
                version: VERSION,
                command: self,
            },
            usize::MAX,
        )?;
        as_text(&json).map(str::to_owned)
    }
}

/// The arguments of the SQL producer `enqueue`. Its defaults are omitted, which saves the database
/// from parsing and validating them.
#[derive(Serialize)]
pub(crate) struct JobArguments<'a> {
    queue: &'a str,
    payload: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    headers: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delay_s: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    run_at: Option<i64>,
    #[serde(skip_serializing_if = "equals::<0>")]
    priority: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_s: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group_key: Option<&'a str>,
    #[serde(skip_serializing_if = "equals::<300>")]
    visibility_timeout_s: i64,
    #[serde(skip_serializing_if = "equals::<3>")]
    max_attempts: i64,
    #[serde(skip_serializing_if = "equals::<5>")]
    backoff_base_s: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    backoff_max_s: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dead_letter_retention_s: Option<i64>,
    #[serde(flatten)]
    unique: Option<UniqueArguments<'a>>,
}

fn equals<const DEFAULT: i64>(value: &i64) -> bool {
    *value == DEFAULT
}

#[derive(Serialize)]
struct UniqueArguments<'a> {
    unique_key: &'a str,
    on_conflict: &'static str,
    unique_for_s: i64,
}

impl<'a> JobArguments<'a> {
    pub(crate) fn plain(job: &Enqueue<'a>) -> Result<Self> {
        if let Some(outbox) = name::outbox_of(job.queue) {
            return Err(refused(
                "queue",
                outbox,
                "a command can't write to an outbox",
            ));
        }
        name::check_shared(job.queue)?;
        let (delay_s, run_at) = match job.run_at {
            RunAt::Now => (None, None),
            RunAt::After(delay) => (Some(delay), None),
            RunAt::At(time) => (None, Some(time)),
        };
        Ok(Self {
            queue: job.queue,
            payload: as_text(job.payload)?,
            headers: job.headers.map(check_headers).transpose()?,
            delay_s,
            run_at,
            priority: job.priority,
            expires_s: job.expires,
            group_key: job.group,
            visibility_timeout_s: job.settings.visibility_timeout_s,
            max_attempts: job.settings.max_attempts,
            backoff_base_s: job.settings.backoff_base_s,
            backoff_max_s: job.settings.backoff_max_s,
            dead_letter_retention_s: job.settings.dead_letter_retention_s,
            unique: None,
        })
    }

    pub(crate) fn unique(keyed: &KeyedEnqueue<'a>) -> Result<Self> {
        if keyed.longest_s.is_some() {
            return Err(refused(
                "debounce",
                keyed.key,
                "a command can't debounce; use `unique` with `delay`",
            ));
        }
        let unique = UniqueArguments {
            unique_key: keyed.key,
            on_conflict: match keyed.on_conflict {
                OnConflict::Keep => "keep",
                OnConflict::Replace => "replace",
                OnConflict::RunAgain => "run_again",
            },
            unique_for_s: keyed.unique_for_s,
        };
        Ok(Self {
            unique: Some(unique),
            ..Self::plain(&keyed.job)?
        })
    }
}

/// The arguments of the SQL producer `append`.
#[derive(Serialize)]
pub(crate) struct EventArguments<'a> {
    stream: &'a str,
    payload: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    headers: Option<&'a str>,
}

impl<'a> EventArguments<'a> {
    pub(crate) fn new(event: &NewEvent<'a>) -> Result<Self> {
        Ok(Self {
            stream: event.stream,
            payload: as_text(event.payload)?,
            key: event.key,
            headers: event.headers.map(check_headers).transpose()?,
        })
    }
}

/// A step that one claim may store.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct StepAddress {
    pub(crate) queue: String,
    pub(crate) job: i64,
    pub(crate) claims: i64,
    /// Has a random suffix, so the command fails on another database with the same job ids.
    pub(crate) worker: String,
    pub(crate) number: i64,
    pub(crate) name: String,
}

/// We embed JSON as a string, so that the database can't reformat it or round its numbers.
pub(crate) fn as_text(json: &[u8]) -> Result<&str> {
    std::str::from_utf8(json).map_err(|error| refused("payload", error, "it must be UTF-8"))
}

fn check_headers(encoded: &str) -> Result<&str> {
    // The search alone would also match an escaped backslash.
    if encoded.contains("\\u0000") {
        let headers: Headers = payload::decode(encoded.as_bytes())?;
        let has_nul = |(name, value): &(&str, &str)| name.contains('\0') || value.contains('\0');
        if let Some((name, _)) = headers.iter().find(has_nul) {
            return Err(refused(
                "header",
                name,
                "a command's headers can't contain NUL",
            ));
        }
    }
    Ok(encoded)
}
