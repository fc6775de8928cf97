//! Formatting for table and JSON output.

use std::io::{self, ErrorKind, Write as _, stdout};

use alkstore::Job;
use alkstore::engine::scheme;
use comfy_table::{CellAlignment, ColumnConstraint, Table, presets};
use jiff::Timestamp;
use serde::Serialize;

use crate::{BoxError, Result};

/// Prints results as text or, with `--json`, as JSON.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    json: bool,
}

impl Output {
    pub(crate) fn new(json: bool) -> Self {
        Self { json }
    }

    /// Drops a listed job's large fields, unless the output is JSON.
    pub(crate) fn listed(self, job: Job) -> Job {
        if self.json { job } else { summary(job) }
    }

    /// Prints a value as JSON, or as the text that `show` returns.
    pub(crate) fn print(self, value: &impl Serialize, show: impl FnOnce() -> String) -> Result<()> {
        let text = if self.json {
            serde_json::to_string_pretty(value)?
        } else {
            show()
        };
        print(&text)
    }

    /// Prints a remark on stderr, unless the output is JSON.
    pub(crate) fn note(self, text: &str) {
        if !self.json {
            // A closed stderr is no reason to stop halfway through a change.
            writeln!(io::stderr(), "{text}").ok();
        }
    }

    /// Like `print`, but keeps JSON on a single line for streaming output.
    pub(crate) fn print_line(
        self,
        value: &impl Serialize,
        show: impl FnOnce() -> String,
    ) -> Result<()> {
        let line = if self.json {
            serde_json::to_string(value)?
        } else {
            show()
        };
        print(&line)
    }
}

/// Drops the large parts of a job, which no table shows.
pub(crate) fn summary(mut job: Job) -> Job {
    job.payload = Vec::new();
    job.output = None;
    job.progress = job
        .progress
        .map(|progress| truncate(&String::from_utf8_lossy(&progress), 200).into_bytes());
    job.last_error = job.last_error.map(|error| truncate(&error, 2000));
    job
}

pub(crate) fn print(line: &str) -> Result<()> {
    Ok(writeln!(stdout().lock(), "{line}")?)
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

/// Escapes control characters, so that stored data can't send commands to the terminal.
pub(crate) fn escape(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => shown.push_str("\\n"),
            control if control.is_control() => shown.extend(control.escape_default()),
            other => shown.push(other),
        }
    }
    shown
}

/// Truncates `text` to `max` characters, adding an ellipsis if it was longer.
pub(crate) fn truncate(text: &str, max: usize) -> String {
    match text.char_indices().nth(max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Formats a Unix timestamp given in seconds.
pub(crate) fn time(second: i64) -> String {
    match Timestamp::from_second(second) {
        Ok(time) => time.to_string(),
        Err(_) => "never".to_owned(),
    }
}

/// Formats a duration in the largest unit that fits into it at least twice.
pub(crate) fn duration(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Formats a value from `Stats::facts`, as a size if its name ends in `_bytes`.
pub(crate) fn fact(name: &str, value: i64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    if !name.ends_with("_bytes") {
        return value.to_string();
    }
    let mut size = value;
    let mut unit = 0;
    while size >= 10_240 && unit + 1 < UNITS.len() {
        size /= 1024;
        unit += 1;
    }
    format!("{size} {}", UNITS[unit])
}

/// Formats a number of jobs.
pub(crate) fn jobs(count: u64) -> String {
    format!("{count} job{}", if count == 1 { "" } else { "s" })
}

/// Returns the current Unix time in seconds.
pub(crate) fn now() -> i64 {
    Timestamp::now().as_second()
}

/// Returns a URL without its user, password and parameters.
pub(crate) fn without_secrets(url: &str) -> String {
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
        assert_eq!(
            without_secrets("/var/lib/app@home.db"),
            "/var/lib/app@home.db"
        );
    }

    #[test]
    fn durations_have_their_largest_unit() {
        let shown = [5, 119, 7199, 7200, 200_000].map(duration);
        assert_eq!(shown, ["5 s", "119 s", "119 min", "2 h", "2 d"]);
        assert_eq!(time(0), "1970-01-01T00:00:00Z");
        assert_eq!(time(i64::MAX), "never");
        assert_eq!(truncate("café", 3), "caf…");
        assert_eq!(
            (fact("wal_bytes", 90_000), fact("listening", 1)),
            ("87 KiB".into(), "1".into())
        );
        assert_eq!((jobs(1), jobs(2)), ("1 job".into(), "2 jobs".into()));
    }
}
