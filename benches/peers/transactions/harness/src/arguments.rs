//! The command line of a program.

use std::time::Duration;

use crate::{FILL, Result, Workload};

/// The parameters of one step.
#[derive(Debug)]
pub struct Arguments {
    /// Name of the library.
    pub library: String,
    /// Path or URL of the database.
    pub store: String,
    pub(crate) step: String,
    pub(crate) workload: Workload,
    pub(crate) tasks: usize,
    pub(crate) backlog: usize,
    pub(crate) time: Duration,
}

impl Arguments {
    /// Parses the command line of this process.
    pub fn from_command_line() -> Result<Self> {
        let words: Vec<_> = std::env::args().skip(1).collect();
        let Ok([library, step, workload, store, tasks, backlog, seconds]) =
            <[String; 7]>::try_from(words)
        else {
            return Err("expected LIBRARY STEP WORKLOAD STORE TASKS BACKLOG SECONDS".into());
        };
        Ok(Self {
            library,
            store,
            step,
            workload: workload.parse()?,
            tasks: tasks.parse()?,
            backlog: backlog.parse::<usize>()?.next_multiple_of(FILL),
            time: Duration::try_from_secs_f64(seconds.parse()?)?,
        })
    }
}
