//! Printing results as text or JSON.

mod escape;
mod json;
mod streams;
mod table;

use std::io::{Write as _, stdout};

use alkstore::Job;
use alkstore_diagnosis::output::summary;
use serde::Serialize;

use super::shell::Shell;
use crate::Result;
pub(crate) use escape::{escape, escape_message};
pub(crate) use json::EscapedJson;
pub(crate) use streams::{capture, is_broken_pipe, print, print_note};
pub(crate) use table::{sparse_table, table};

/// Prints results as text or, with `--json`, as JSON.
#[derive(Debug)]
pub(crate) struct Output {
    json: bool,
    /// Writes the commands that the results suggest.
    pub(super) shell: Shell,
}

impl Output {
    pub(crate) fn new(json: bool, shell: Shell) -> Self {
        Self { json, shell }
    }

    /// Drops a listed job's large fields, unless the output is JSON.
    pub(crate) fn listed(&self, mut job: Job) -> Job {
        if self.json {
            return job;
        }
        // The error history is small, and tells us how long the job has been failing.
        let errors = std::mem::take(&mut job.errors);
        let mut job = summary(job);
        job.errors = errors;
        job
    }

    /// Prints a value as JSON, or as the text that `show` returns.
    pub(crate) fn print(
        &self,
        value: &impl Serialize,
        show: impl FnOnce() -> String,
    ) -> Result<()> {
        let text = if self.json {
            escape_json(&serde_json::to_vec_pretty(value)?)?
        } else {
            escape_message(&show())
        };
        print(&text)
    }

    /// Prints a remark on stderr, unless the output is JSON.
    pub(crate) fn note(&self, text: &str) {
        if !self.json {
            print_note(text);
        }
    }

    /// Prints remarks on stderr if the output is JSON.
    pub(crate) fn note_beside_json(&self, lines: &[String]) {
        for line in lines.iter().filter(|_| self.json) {
            print_note(line);
        }
    }

    /// Clears the screen as `watch` does, unless the output is JSON.
    pub(crate) fn clear_screen(&self) -> Result<()> {
        if !self.json {
            write!(stdout().lock(), "\u{1b}[H\u{1b}[2J")?;
        }
        Ok(())
    }

    /// Like `print`, but keeps JSON on a single line for streaming output.
    pub(crate) fn print_line(
        &self,
        value: &impl Serialize,
        show: impl FnOnce() -> String,
    ) -> Result<()> {
        let line = if self.json {
            escape_json(&serde_json::to_vec(value)?)?
        } else {
            escape_message(&show())
        };
        print(&line)
    }
}

fn escape_json(json: &[u8]) -> Result<String> {
    let mut escaped = Vec::new();
    EscapedJson::visible(&mut escaped).write_all(json)?;
    Ok(String::from_utf8(escaped)?)
}

/// Formats warnings to follow a preview's last line.
pub(crate) fn warning_lines(warnings: &[String]) -> String {
    warnings
        .iter()
        .flat_map(|text| ["\n", text.as_str()])
        .collect()
}
