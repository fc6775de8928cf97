//! Printing tables and JSON.

mod escape;

use std::cell::RefCell;
use std::io::{self, ErrorKind, Write as _, stdout};

use alkstore::Job;
use alkstore::engine::scheme;
use alkstore_diagnosis::output::summary;
use comfy_table::{CellAlignment, ColumnConstraint, Table, presets};
use serde::Serialize;

use super::shell::Shell;
use crate::{BoxError, Result};
pub(crate) use escape::{escape, escape_message};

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
            serde_json::to_string_pretty(value)?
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
            serde_json::to_string(value)?
        } else {
            escape_message(&show())
        };
        print(&line)
    }
}

pub(crate) fn print_note(text: &str) {
    // A closed stderr is no reason to stop halfway through a change.
    writeln!(io::stderr(), "{}", escape_message(text)).ok();
}

tokio::task_local! {
    static CAPTURED: RefCell<String>;
}

/// Returns what a command prints, instead of writing it to stdout.
pub(crate) async fn capture<T>(command: impl Future<Output = T>) -> (T, String) {
    let run = async { (command.await, CAPTURED.with(RefCell::take)) };
    CAPTURED.scope(RefCell::default(), run).await
}

pub(crate) fn print(line: &str) -> Result<()> {
    let captured = CAPTURED.try_with(|text| text.borrow_mut().extend([line, "\n"]));
    Ok(captured.or_else(|_| writeln!(stdout().lock(), "{line}"))?)
}

/// Formats warnings to follow a preview's last line.
pub(crate) fn warning_lines(warnings: &[String]) -> String {
    warnings
        .iter()
        .flat_map(|text| ["\n", text.as_str()])
        .collect()
}

/// Returns whether the error is a broken pipe, as when output is piped to `head`.
pub(crate) fn is_broken_pipe(error: &BoxError) -> bool {
    error
        .downcast_ref::<io::Error>()
        .is_some_and(|error| error.kind() == ErrorKind::BrokenPipe)
}

/// Formats a table, right-aligning the columns whose indexes are in `numbers`. Returns the `none`
/// message if there are no rows.
pub(crate) fn table<const N: usize>(
    headings: [&str; N],
    numbers: &[usize],
    rows: Vec<[String; N]>,
    none: &str,
) -> String {
    sparse_table(headings, numbers, &[], rows, none)
}

/// Like [`table`], but hides any `optional` column that is empty in every row.
///
/// Scripts parse these tables, so a new column goes last and is never optional.
pub(crate) fn sparse_table<const N: usize>(
    headings: [&str; N],
    numbers: &[usize],
    optional: &[usize],
    rows: Vec<[String; N]>,
    none: &str,
) -> String {
    if rows.is_empty() {
        return none.to_owned();
    }
    let mut hidden = optional.to_vec();
    hidden.retain(|column| rows.iter().all(|row| row[*column].is_empty()));
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(headings.map(str::to_uppercase));
    table.add_rows(rows.into_iter().map(|row| row.map(|cell| escape(&cell))));
    for column in table.column_iter_mut().enumerate() {
        let (index, column) = column;
        column.set_padding((0, 2));
        if hidden.contains(&index) {
            column.set_constraint(ColumnConstraint::Hidden);
        }
        if numbers.contains(&index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    let lines = table.to_string();
    let lines: Vec<_> = lines.lines().map(str::trim_end).collect();
    lines.join("\n")
}

/// Returns a URL without its user, password and parameters.
pub(crate) fn without_secrets(url: &str) -> String {
    // The `?` of a long Windows path doesn't start parameters.
    if url.starts_with(r"\\?\") {
        return url.to_owned();
    }
    let url = url.split('?').next().unwrap_or(url);
    match (scheme(url), url.rsplit_once('@')) {
        ("", _) | (_, None) => url.to_owned(),
        (scheme, Some((_, rest))) => format!("{scheme}://{rest}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_aligned_and_show_control_characters() {
        let rows = vec![
            ["a\u{1b}[2J".to_owned(), "7".to_owned()],
            ["b".to_owned(), "10".to_owned()],
        ];
        let shown = table(["name", "jobs"], &[1], rows, "none");
        assert_eq!(
            shown,
            "NAME        JOBS\na\\u{1b}[2J     7\nb             10"
        );
        assert_eq!(table(["name"], &[], Vec::new(), "none"), "none");
    }

    #[test]
    fn urls_are_shown_without_passwords() {
        let shown = without_secrets("postgres://app:p@ss@db:5432/app?password=secret");
        assert_eq!(shown, "postgres://db:5432/app");
        assert_eq!(without_secrets(r"\\?\C:\app.db"), r"\\?\C:\app.db");
        assert_eq!(
            without_secrets("/var/lib/app@home.db"),
            "/var/lib/app@home.db"
        );
    }
}
