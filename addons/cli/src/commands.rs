//! The CLI's commands. Code that the dashboard also needs belongs outside this module, which is
//! only compiled with the `cli` feature.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command prints its answers and its errors"
)]

mod arguments;
mod bulk;
mod cancel;
mod change;
mod copy;
mod deaths;
mod delete;
mod doctor;
mod error_groups;
mod export;
mod fan_ins;
mod job_table;
mod jobs;
mod locks;
mod migrate;
mod open;
mod policy;
mod produce;
mod request_cancel;
mod restart;
mod run_now;
mod schedules;
mod serve;
mod shell;
mod signal;
mod stats;
mod streams;
mod terminal;
mod why;
mod wrong_name;

use std::process::ExitCode;

use alkstore::BoxedStore;
use alkstore::engine::without_login;
use clap::Parser as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::Result;
use arguments::{Arguments, Command};
use shell::Shell;
use terminal::Output;

const SUCCESS: u8 = 0;
/// Exit status when `doctor` finds a problem.
const FINDINGS: u8 = 3;
/// Exit status if there is no such job, key, schedule, consumer or lock.
const NOT_FOUND: u8 = 4;

/// Runs the CLI with the process's command-line arguments and returns the exit code.
pub async fn run() -> ExitCode {
    let arguments = Arguments::try_parse().unwrap_or_else(|error| without_passwords(error).exit());
    match execute(arguments).await {
        Ok(status) => status.into(),
        Err(error) if terminal::is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            let message = terminal::escape_message(&format!("{error:#}"));
            eprintln!("alkstore: {message}");
            ExitCode::FAILURE
        }
    }
}

/// Replaces a usage error that quotes what may be a connection string. Changing only the quoted
/// value wouldn't do, because clap's tips and the parsers' errors can repeat it.
fn without_passwords(error: clap::Error) -> clap::Error {
    let redacted = error.context().find_map(|(_, value)| match value {
        ContextValue::String(text) => Some(without_login(text)).filter(|redacted| redacted != text),
        _ => None,
    });
    let Some(redacted) = redacted else {
        return error;
    };
    let kind = error.kind();
    let (what, advice) = match (kind, error.get(ContextKind::InvalidArg)) {
        // For other kinds, this is the user's text.
        (
            ErrorKind::ValueValidation | ErrorKind::InvalidValue | ErrorKind::TooManyValues,
            Some(argument),
        ) => (format!("invalid value for '{argument}'"), "For its format"),
        _ => (
            kind.to_string(),
            "Pass the database with '--url'. For more information",
        ),
    };
    let message = format!(
        "{what}: '{redacted}' (shortened, because it may contain a password)\n\n{advice}, try '--help'.\n"
    );
    clap::Error::raw(kind, message)
}

async fn execute(arguments: Arguments) -> Result<u8> {
    let database = arguments.database.completed()?;
    let output = Output::new(arguments.json, Shell::new(&database));
    // These commands open their own databases, which may not exist yet.
    match arguments.command {
        Command::Migrate(migrate) => return migrate::migrate(&database, &migrate, &output).await,
        Command::Copy(copy) => return copy::copy(&database, &copy, &output).await,
        Command::Import(import) => return export::import(&database, &import).await,
        _ => {}
    }
    let store = open::existing(&database, database.url()?).await?;
    // Check first, because the command may add jobs. The check is only a courtesy, and a producer's role may not be
    // allowed to make it.
    let warning = wrong_name::check(&store, &arguments.command).await;
    let status = execute_on(&store, arguments.command, &output).await;
    if let Ok(Some(warning)) = warning {
        terminal::print_note(&warning);
    }
    store.close().await;
    status
}

/// Runs a command line on an open store, and returns its exit status and standard output. Our tests
/// use this for a store with a test clock, which another process can't share.
pub async fn run_on(store: &BoxedStore, words: &[&str]) -> Result<(u8, String)> {
    let arguments = Arguments::try_parse_from(words)?;
    let output = Output::new(arguments.json, Shell::new(&arguments.database));
    let run = Box::pin(execute_on(store, arguments.command, &output));
    let (status, printed) = terminal::capture(run).await;
    Ok((status?, printed))
}

async fn execute_on(store: &BoxedStore, command: Command, output: &Output) -> Result<u8> {
    match command {
        Command::Stats { watch, all } => stats::stats(store, watch, all, output).await,
        Command::Queues => stats::queues(store, output).await,
        Command::Schedules {
            delete: Some(name),
            yes,
        } => delete::schedule(store, &name, yes, output).await,
        Command::Schedules { .. } => schedules::list(store, output).await,
        Command::Schedule { name, action } => {
            schedules::schedule(store, &name, action.map(Into::into), output).await
        }
        Command::Enqueue(new) => produce::enqueue(store, &new, output).await,
        Command::Publish(new) => produce::publish(store, &new, output).await,
        Command::Signal(new) => signal::signal(store, &new, output).await,
        Command::Policy(rules) => policy::policy(store, &rules, output).await,
        Command::Locks {
            release: Some(name),
            token,
            yes,
        } => locks::release(store, &name, token, yes, output).await,
        Command::Locks { .. } => locks::list(store, output).await,
        Command::Jobs(list) if list.by_group => error_groups::by_group(store, &list, output).await,
        Command::Jobs(list) if list.by_error => error_groups::by_error(store, &list, output).await,
        Command::Jobs(list) => jobs::jobs(store, &list, output).await,
        Command::Job(address) => jobs::job(store, &address, output).await,
        Command::Why { job, queue } => why::why(store, queue.as_deref(), &job, output).await,
        Command::RequestCancel(request) => {
            request_cancel::request_cancel(store, &request, output).await
        }
        Command::Requeue(request) => change::requeue(store, &request, output).await,
        Command::Purge(request) => change::purge(store, &request, output).await,
        Command::Sweep { queue, yes } => delete::sweep(store, &queue, yes, output).await,
        Command::Cancel(request) => cancel::cancel(store, &request, output).await,
        Command::RunNow(request) => run_now::run_now(store, &request, output).await,
        Command::Restart(request) => restart::restart(store, &request, output).await,
        Command::Pause { queue } => change::pause(store, &queue, output).await,
        Command::Resume { queue } => change::resume(store, &queue, output).await,
        Command::Deaths { delete } => deaths::deaths(store, delete.as_deref(), output).await,
        Command::FanIns {
            cancel: Some(id),
            yes,
            ..
        } => fan_ins::cancel(store, id, yes, output).await,
        Command::FanIns { after, .. } => fan_ins::list(store, after, output).await,
        Command::Consumers {
            stream: Some(stream),
            delete: Some(name),
            yes,
        } => delete::consumer(store, &stream, &name, yes, output).await,
        Command::Consumers { stream, .. } => streams::consumers(store, stream, output).await,
        Command::Tail(tail) => streams::tail(store, &tail, output).await,
        Command::Rewind(rewind) => streams::rewind(store, &rewind, output).await,
        Command::Doctor(request) => doctor::doctor(store, &request, output).await,
        Command::Export(request) => export::export(store, &request).await,
        Command::Serve(serve) => serve::serve(store, serve).await,
        Command::Migrate(_) | Command::Copy(_) | Command::Import(_) => Ok(SUCCESS),
    }
}
