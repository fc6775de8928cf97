//! Reads an export file and verifies that it is complete.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read as _};
use std::sync::Arc;

use serde::Deserialize;
use serde_json::from_slice;

use super::Marks;
use crate::engine::Record;

/// Default line length limit. Escaping can double a 256 MiB payload, and the remaining 8 MiB are
/// for the other fields.
const MAX_LINE_BYTES: usize = 520 << 20;
/// Maximum number of records in a page.
const PAGE: usize = 1000;
/// A page ends early once it reaches this size.
const PAGE_BYTES: usize = 4 << 20;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// An error returned by [`ExportReader`]. Line numbers start at 1.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportFileError {
    /// The file is truncated: it is empty, stops in the middle of a record, or lacks its end
    /// marker.
    #[error("the export is cut off after {records} records: repeat the import with the whole file")]
    CutOff {
        /// Number of complete records read.
        records: u64,
    },
    /// The number of records doesn't match the count in the end marker.
    #[error(
        "the export has {records} records, but its end marker says {expected}: lines were cut \
         off, removed or added"
    )]
    WrongCount {
        /// Number of records in the file.
        records: u64,
        /// Number of records that were exported.
        expected: u64,
    },
    /// A line is not a valid record, or comes after the end marker.
    #[error("line {line} is not a valid record: {reason}")]
    InvalidLine {
        /// The line number.
        line: u64,
        /// What is wrong with the line.
        reason: String,
    },
    /// A line is longer than [`ExportReader::max_line_bytes`] allows.
    #[error("line {line} is longer than the limit of {limit} bytes")]
    LineTooLong {
        /// The line number.
        line: u64,
        /// Maximum length in bytes.
        limit: usize,
    },
    /// Reading failed, or there wasn't enough memory for a line.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Reads a file written by `alkstore export` or [`ExportWriter`](super::ExportWriter).
///
/// The input must be UTF-8. Blank lines, carriage returns and a byte order mark are ignored. Reads
/// block whenever the underlying reader does.
///
/// ```
/// # use alkstore::{Engine, ExportReader, Store};
/// # async fn example<E: Engine>(store: Store<E>) -> Result<(), Box<dyn std::error::Error>> {
/// let mut file = ExportReader::new(std::fs::File::open("backup.jsonl")?);
/// let import = store.import("backup.jsonl").await?;
/// while let Some(records) = file.next_page()? {
///     import.write(&records).await?;
/// }
/// import.finish().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct ExportReader<R> {
    input: io::BufReader<R>,
    max_line_bytes: usize,
    lines: u64,
    records: u64,
    needs_end_mark: bool,
    is_verified: bool,
    /// The first line of each stream whose events haven't been followed by its `stream` record yet.
    open_streams: BTreeMap<Arc<str>, u64>,
}

impl<R: io::Read> ExportReader<R> {
    /// Creates a buffered reader.
    pub fn new(input: R) -> Self {
        Self {
            input: io::BufReader::with_capacity(64 << 10, input),
            max_line_bytes: MAX_LINE_BYTES,
            lines: 0,
            records: 0,
            needs_end_mark: false,
            is_verified: false,
            open_streams: BTreeMap::new(),
        }
    }

    /// Sets the maximum line length in bytes, including the line break. The default of 520 MiB is
    /// enough for any payload under 256 MiB.
    #[must_use]
    pub fn max_line_bytes(mut self, bytes: usize) -> Self {
        self.max_line_bytes = bytes;
        self
    }

    /// Returns `true` once the end marker has been read and its record count matches. Files written
    /// by 0.1.1 have no end marker, so they can't be verified.
    #[must_use]
    pub fn is_verified(&self) -> bool {
        self.is_verified
    }

    /// After the last page of a complete file, reports the first event whose stream has no record. For the CLI.
    #[doc(hidden)]
    pub fn check_streams(&self) -> Result<(), ExportFileError> {
        match self
            .open_streams
            .first_key_value()
            .filter(|_| self.is_verified)
        {
            Some((stream, &line)) => Err(ExportFileError::InvalidLine {
                line,
                reason: format!(
                    "it is an event of the stream {stream:?}, but no later `stream` record has that name"
                ),
            }),
            None => Ok(()),
        }
    }

    /// Returns the next page of records, or `None` at the end of the file.
    ///
    /// A page ends after 1000 records, or with the record that brings it to 4 MiB or more.
    ///
    /// # Errors
    ///
    /// See [`ExportFileError`]. After an error, stop reading and don't finish the import.
    pub fn next_page(&mut self) -> Result<Option<Vec<Record>>, ExportFileError> {
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut line = Vec::new();
        while page.len() < PAGE && bytes < PAGE_BYTES {
            self.read_line(&mut line)?;
            if line.is_empty() {
                if !self.is_verified && (self.needs_end_mark || self.records == 0) {
                    return Err(self.cut_off());
                }
                break;
            }
            if let Some(record) = self.parse(&line)? {
                page.push(record);
                self.records += 1;
                bytes += line.len();
            }
        }
        Ok((!page.is_empty()).then_some(page))
    }

    /// Reads the next line into `line`, leaving it empty at the end of the input. Never allocates
    /// more than `max_line_bytes`.
    fn read_line(&mut self, line: &mut Vec<u8>) -> Result<(), ExportFileError> {
        let limit = self.max_line_bytes;
        self.lines += 1;
        line.clear();
        while !line.ends_with(b"\n") && !self.input.fill_buf()?.is_empty() {
            let step = line.len().max(4096).min(limit - line.len());
            if step == 0 {
                return Err(ExportFileError::LineTooLong {
                    line: self.lines,
                    limit,
                });
            }
            line.try_reserve_exact(step).map_err(|_| {
                let text = format!(
                    "line {} does not fit into memory; its limit is {limit} bytes",
                    self.lines
                );
                io::Error::new(io::ErrorKind::OutOfMemory, text)
            })?;
            (&mut self.input)
                .take(step as u64)
                .read_until(b'\n', line)?;
        }
        Ok(())
    }

    /// Parses a line. Returns `None` for a blank line or the end marker.
    fn parse(&mut self, line: &[u8]) -> Result<Option<Record>, ExportFileError> {
        let line = line
            .strip_prefix(BYTE_ORDER_MARK)
            .unwrap_or(line)
            .trim_ascii_end();
        if line.is_empty() {
            return Ok(None);
        }
        if self.is_verified {
            return Err(self.invalid("it follows the end marker; import one export at a time"));
        }
        let record = record(line).map_err(|error| self.malformed(&error, line))?;
        match &record {
            Record::Event(event) => {
                _ = (self.open_streams.entry(Arc::clone(&event.stream))).or_insert(self.lines)
            }
            Record::Stream(stream) => _ = self.open_streams.remove(stream.name.as_str()),
            _ => {}
        }
        if self.records > 0 && !matches!(record, Record::LastIds(_)) {
            return Ok(Some(record));
        }
        let marks: Marks = from_slice(line).map_err(|error| self.malformed(&error, line))?;
        self.needs_end_mark |= marks.has_end_mark;
        let records = self.records;
        match marks.end_after {
            None => Ok(Some(record)),
            Some(expected) if expected != records => {
                Err(ExportFileError::WrongCount { records, expected })
            }
            Some(_) => {
                self.is_verified = true;
                Ok(None)
            }
        }
    }

    fn malformed(&mut self, error: &serde_json::Error, line: &[u8]) -> ExportFileError {
        // If the line stops right after a minus sign in a skipped field, `serde_json` reports an
        // invalid number instead of EOF. That is still a truncation.
        let ends_in_number = error.column() == line.len() && line.ends_with(b"-");
        // An export has no raw carriage returns, and the one of a CRLF has been trimmed.
        let before_error = line
            .get(..error.column().saturating_sub(1))
            .unwrap_or_default();
        if before_error.ends_with(b"\r") {
            self.invalid("it ends in a carriage return (CR) without a line feed; convert the line ends to LF")
        } else if !error.is_eof() && !ends_in_number {
            self.invalid(&error.to_string().replace(" at line 1 column", " at column"))
        } else if self.input.fill_buf().is_ok_and(<[u8]>::is_empty) {
            self.cut_off()
        } else {
            self.invalid("it is cut off; each record must be on one line")
        }
    }

    fn invalid(&self, reason: &str) -> ExportFileError {
        // Parser errors can quote arbitrarily long values.
        let reason = reason.chars().take(300).collect();
        ExportFileError::InvalidLine {
            line: self.lines,
            reason,
        }
    }

    fn cut_off(&self) -> ExportFileError {
        ExportFileError::CutOff {
            records: self.records,
        }
    }
}

/// Parses a record. Kinds with a payload are deserialized directly, because going through the
/// tagged enum would make serde buffer the whole line as a tree first.
fn record(line: &[u8]) -> serde_json::Result<Record> {
    #[derive(Deserialize)]
    #[serde(expecting = "a record")]
    struct Kind {
        record: String,
    }

    match &*from_slice::<Kind>(line)?.record {
        "event" => from_slice(line).map(Record::Event),
        "job" => from_slice(line).map(Record::Job),
        "extended_job" | "continued_job" => from_slice(line).map(Record::ExtendedJob),
        "ended_member" => from_slice(line).map(Record::EndedMember),
        "key" => from_slice(line).map(Record::Key),
        "step" => from_slice(line).map(Record::Step),
        "signal" | "cancel_request" => from_slice(line).map(Record::Signal),
        "schedule" => from_slice(line).map(Record::Schedule),
        "extended_schedule" => from_slice(line).map(Record::ExtendedSchedule),
        "schedule_with_rules" => from_slice(line).map(Record::ScheduleWithRules),
        _ => from_slice(line),
    }
}
