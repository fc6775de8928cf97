//! The arguments of the command.

use std::net::SocketAddr;
use std::time::Duration;

use alkstore::JobState;
use clap::{Args, Parser, Subcommand};
use jiff::{Span, SpanRelativeTo};

use crate::Result;

/// Shows and operates the queues, streams, locks and schedules of a database.
///
/// Exit status: 0 for success, 1 for an error, 2 for wrong arguments, 3 if `doctor` found something, 4 if there
/// is no such job, schedule or consumer.
#[derive(Debug, Parser)]
#[command(name = "alkstore", version)]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) database: Database,
    /// Prints JSON instead of tables
    #[arg(long, global = true)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The database to operate.
#[derive(Debug, Args)]
pub(crate) struct Database {
    /// URL or path of the database, such as `postgres://app@db/app` or `app.db`
    #[arg(long, global = true, env = "ALKSTORE_URL", hide_env_values = true)]
    url: Option<String>,
    /// Schema of alkstore in a Postgres database
    #[arg(long, global = true, env = "ALKSTORE_SCHEMA")]
    pub(crate) schema: Option<String>,
}

impl Database {
    pub(crate) fn url(&self) -> Result<&str> {
        let missing = "no database: use --url, or set ALKSTORE_URL";
        self.url.as_deref().ok_or_else(|| missing.into())
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Shows queues, streams, schedules and facts about the database
    Stats {
        /// Shows them again every two seconds
        #[arg(long)]
        watch: bool,
    },
    /// Lists queues with the numbers of their jobs
    Queues,
    /// Lists jobs of a queue
    Jobs(Jobs),
    /// Shows a job with its payload, progress, output and steps
    Job {
        /// Id of the job
        id: i64,
    },
    /// Enqueues a job, or one for each JSON value of the standard input: all or none
    Enqueue(Enqueue),
    /// Publishes an event, or one for each JSON value of the standard input: all or none
    Publish(Publish),
    /// Sends a signal to a live job
    Signal(NewSignal),
    /// Runs dead jobs again
    Requeue(Selection),
    /// Deletes dead jobs
    Purge(Selection),
    /// Deletes waiting, pending or running jobs
    Cancel {
        /// Name of the queue, or `outbox:NAME`
        queue: String,
        /// Ids of the jobs
        #[arg(required = true)]
        ids: Vec<i64>,
        /// Changes the jobs; otherwise the command only lists them
        #[arg(long)]
        yes: bool,
    },
    /// Pauses a queue: none of its jobs is claimed from now on
    Pause {
        /// Name of the queue, or `outbox:NAME`
        queue: String,
    },
    /// Resumes a paused queue
    Resume {
        /// Name of the queue, or `outbox:NAME`
        queue: String,
    },
    /// Shows or changes the policy of a queue; rules that are not given stay
    Policy(crate::policy::Rules),
    /// Shows the events of a stream
    Tail(Tail),
    /// Lists consumers with their offset and lag
    Consumers {
        /// Only those of this stream
        stream: Option<String>,
    },
    /// Moves a consumer back, so that it handles events again
    Rewind(Rewind),
    /// Lists the queues whose deaths leave notices
    Deaths {
        /// Lets later deaths in this queue, or `outbox:NAME`, leave none
        #[arg(long, value_name = "QUEUE")]
        delete: Option<String>,
    },
    /// Lists fan-ins with their progress, or cancels one
    FanIns {
        /// Lists those with greater ids
        #[arg(
            long,
            value_name = "ID",
            default_value_t = 0,
            conflicts_with = "cancel"
        )]
        after: i64,
        /// Cancels the follow-up and the live members of this fan-in
        #[arg(long, value_name = "ID")]
        cancel: Option<i64>,
        /// Cancels it; otherwise the command only shows it
        #[arg(long, requires = "cancel")]
        yes: bool,
    },
    /// Lists schedules
    Schedules,
    /// Shows the next boundaries of a schedule, or pauses, resumes or runs it
    Schedule {
        /// Name of the schedule
        name: String,
        /// Change to make
        action: Option<crate::schedules::Action>,
    },
    /// Lists locks that were not released
    Locks,
    /// Migrates the schema
    Migrate(Migrate),
    /// Checks the database for problems
    Doctor,
    /// Shows a web page
    Serve(Serve),
    /// Copies a database to an empty one, which may have another engine
    Copy(Copy),
    /// Writes everything that is stored to the standard output, one JSON value in each line
    Export,
    /// Reads the output of `export` from the standard input into an empty database
    Import(Import),
}

/// New jobs.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Enqueue {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// Payload; without it, or with `-`, JSON values are read from the standard input, each on lines of its own
    #[arg(value_name = "JSON")]
    pub(crate) payload: Option<String>,
    /// Time until the jobs are ready, such as `90s` or `5m`; a number is seconds
    #[arg(long, value_name = "TIME", value_parser = parse_delay)]
    pub(crate) delay: Option<Duration>,
    /// Priority; higher is claimed first
    #[arg(long, default_value_t = 0)]
    pub(crate) priority: i64,
    /// Maximum number of attempts
    #[arg(long, value_name = "N")]
    pub(crate) max_attempts: Option<i64>,
    /// Group of the jobs, such as a tenant
    #[arg(long)]
    pub(crate) group: Option<String>,
}

/// New events.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Publish {
    /// Name of the stream
    pub(crate) stream: String,
    /// Payload; without it, or with `-`, JSON values are read from the standard input, each on lines of its own
    #[arg(value_name = "JSON")]
    pub(crate) payload: Option<String>,
    /// Key of the events
    #[arg(long)]
    pub(crate) key: Option<String>,
}

/// A new signal.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct NewSignal {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// Name of the signal
    pub(crate) name: String,
    /// Its value
    #[arg(value_name = "JSON", default_value = "null")]
    pub(crate) value: String,
    /// Id of the job, or of its run
    #[arg(long, required_unless_present = "key", conflicts_with = "key")]
    pub(crate) id: Option<i64>,
    /// Unique key of the job
    #[arg(long)]
    pub(crate) key: Option<String>,
}

/// Options of an import.
#[derive(Debug, Args)]
pub(crate) struct Import {
    /// Name of the import, by which it can be started again
    #[arg(long, default_value = "export")]
    pub(crate) name: String,
    /// Maximum length of a line; 520 MiB by default
    #[arg(long, value_name = "BYTES")]
    pub(crate) max_line_bytes: Option<usize>,
}

/// A page of jobs.
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct Jobs {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// Lists dead jobs instead of pending ones
    #[arg(long, group = "state")]
    dead: bool,
    /// Lists claimed jobs instead of pending ones
    #[arg(long, group = "state")]
    processing: bool,
    /// Lists jobs that wait in their groups, and follow-ups that wait for their members, instead of pending ones
    #[arg(long, group = "state")]
    waiting: bool,
    /// Lists done jobs that the policy keeps instead of pending ones
    #[arg(long, group = "state")]
    done: bool,
    /// Maximum number of jobs
    #[arg(long, default_value_t = 50)]
    pub(crate) limit: usize,
    /// Cursor that the previous page printed
    #[arg(long, value_name = "CURSOR")]
    pub(crate) after: Option<alkstore::JobCursor>,
}

impl Jobs {
    pub(crate) fn state(&self) -> JobState {
        match self {
            Self { dead: true, .. } => JobState::Dead,
            Self {
                processing: true, ..
            } => JobState::Processing,
            Self { waiting: true, .. } => JobState::Waiting,
            Self { done: true, .. } => JobState::Done,
            _ => JobState::Pending,
        }
    }
}

/// Dead jobs of a queue.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("which").required(true).multiple(true))]
pub(crate) struct Selection {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// Ids of the jobs
    #[arg(group = "which", conflicts_with_all = ["all", "error"])]
    pub(crate) ids: Vec<i64>,
    /// All dead jobs
    #[arg(long, group = "which")]
    pub(crate) all: bool,
    /// Dead jobs whose last error contains this text
    #[arg(long, group = "which", value_name = "TEXT")]
    pub(crate) error: Option<String>,
    /// Maximum number of jobs
    #[arg(long, default_value_t = u64::MAX, hide_default_value = true)]
    pub(crate) limit: u64,
    /// Changes the jobs; otherwise the command only lists them
    #[arg(long)]
    pub(crate) yes: bool,
}

/// The events to show.
#[derive(Debug, Args)]
pub(crate) struct Tail {
    /// Name of the stream
    pub(crate) stream: String,
    /// Number of last events
    #[arg(short = 'n', long, default_value_t = 10)]
    pub(crate) last: u32,
    /// Shows the events after this offset instead
    #[arg(long, value_name = "OFFSET", conflicts_with = "last")]
    pub(crate) after: Option<i64>,
    /// Waits for new events
    #[arg(short, long)]
    pub(crate) follow: bool,
}

/// A consumer and its new offset.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Rewind {
    /// Name of the stream
    pub(crate) stream: String,
    /// Name of the consumer
    pub(crate) consumer: String,
    /// Offset after which the consumer starts again; 0 for all events
    #[arg(value_parser = clap::value_parser!(i64).range(0..))]
    pub(crate) offset: i64,
    /// Moves the consumer; otherwise the command only shows the change
    #[arg(long)]
    pub(crate) yes: bool,
}

/// Creates or updates the schema.
#[derive(Debug, Args)]
pub(crate) struct Migrate {
    /// Prints the SQL of all migrations without connecting; the URL selects the engine
    #[arg(long, conflicts_with = "dry_run")]
    pub(crate) print: bool,
    /// Only checks whether the schema is up to date
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// The web page.
#[derive(Debug, Args)]
pub(crate) struct Serve {
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:8080")]
    pub(crate) listen: SocketAddr,
    /// Token that visitors need; required unless the address is a loopback one
    #[arg(long, env = "ALKSTORE_TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
    /// Lets visitors requeue, cancel and purge jobs, pause queues, and pause and run schedules
    #[arg(long)]
    pub(crate) allow_changes: bool,
    /// Hides the payloads, outputs, progress, errors, keys, groups and headers of jobs, and disables the search
    #[arg(long)]
    pub(crate) hide_data: bool,
}

/// The databases of a copy.
#[derive(Debug, Args)]
pub(crate) struct Copy {
    /// URL or path of the database to read
    pub(crate) from: String,
    /// URL or path of the database to write; it is created if it is a file
    pub(crate) to: String,
    /// Copies events until the service is ready to move: then press Enter. The queues are paused for the rest
    #[arg(long)]
    pub(crate) follow: bool,
}

pub(crate) fn parse_time(text: &str) -> Result<Duration, &'static str> {
    text.parse::<Span>()
        .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()))
        .and_then(Duration::try_from)
        .map_err(|_| "expected a time in ms, s, m, h, d or w, such as 90s")
}

fn parse_delay(text: &str) -> Result<Duration, &'static str> {
    match text.parse::<u32>() {
        Ok(seconds) => Ok(Duration::from_secs(seconds.into())),
        Err(_) => parse_time(text),
    }
}
