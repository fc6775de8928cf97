//! Reading an export file, and checking that it is whole.

use std::io::{self, BufRead, Read as _};

use serde::Deserialize;
use serde_json::from_slice;

use super::Marks;
use crate::engine::Record;

/// Default limit of a line. Escapes can double a payload of 256 MiB; the rest is for the other fields.
const MAX_LINE_BYTES: usize = 520 << 20;
/// Maximum number of records in a page.
const PAGE: usize = 1000;
/// Number of bytes after which a page ends.
const PAGE_BYTES: usize = 4 << 20;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// An error of [`ExportReader`]. Lines are numbered from 1.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportFileError {
    /// The file is empty, or ends within a record or before its end mark.
    #[error("the export is cut off after {records} records: repeat the import with the whole file")]
    CutOff {
        /// Number of whole records.
        records: u64,
    },
    /// The end mark counts another number of records.
    #[error(
        "the export has {records} records, but its end mark counts {expected}: lines were cut off, removed or added"
    )]
    WrongCount {
        /// Number of records in the file.
        records: u64,
        /// Number of records that were exported.
        expected: u64,
    },
    /// A line is not a record, or follows the end mark.
    #[error("line {line} is no record: {reason}")]
    InvalidLine {
        /// Number of the line.
        line: u64,
        /// Description of the defect.
        reason: String,
    },
    /// A line is above the limit, see [`ExportReader::max_line_bytes`].
    #[error("line {line} is longer than the limit of {limit} bytes")]
    LineTooLong {
        /// Number of the line.
        line: u64,
        /// Maximum length in bytes.
        limit: usize,
    },
    /// The input failed, or a line does not fit into memory.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A reader of the file that `alkstore export` and [`ExportWriter`](super::ExportWriter) write. It
/// reads UTF-8, and ignores blank lines, carriage returns and a byte order mark. Its calls block as
/// the input does.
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
        }
    }

    /// Sets the maximum length of a line with its line break, in bytes. The default is 520 MiB, which
    /// holds every payload below 256 MiB.
    #[must_use]
    pub fn max_line_bytes(mut self, bytes: usize) -> Self {
        self.max_line_bytes = bytes;
        self
    }

    /// Returns `true` once the end mark has confirmed the number of records. Files of the first
    /// release have no end mark.
    #[must_use]
    pub fn is_verified(&self) -> bool {
        self.is_verified
    }

    /// Returns up to 1000 records, ending with the one that reaches 4 MiB, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Each variant of [`ExportFileError`]. Do not read on, and do not finish the import.
    pub fn next_page(&mut self) -> Result<Option<Vec<Record>>, ExportFileError> {
        let (mut page, mut bytes, mut line) = (Vec::new(), 0, Vec::new());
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

    /// Reads a line, which is empty at the end of the input. Allocates no more than the limit.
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

    /// Returns the record of a line; `None` for a blank line and for the end mark.
    fn parse(&mut self, line: &[u8]) -> Result<Option<Record>, ExportFileError> {
        let line = line
            .strip_prefix(BYTE_ORDER_MARK)
            .unwrap_or(line)
            .trim_ascii_end();
        if line.is_empty() {
            return Ok(None);
        }
        if self.is_verified {
            return Err(self.invalid("it follows the end mark; import one export at a time"));
        }
        let record = record(line).map_err(|error| self.malformed(&error, line))?;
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
        // The parser calls a number that it skips invalid if the line ends after its sign.
        let ends_in_number = error.column() == line.len() && line.ends_with(b"-");
        if !error.is_eof() && !ends_in_number {
            self.invalid(&error.to_string().replace(" at line 1 column", " at column"))
        } else if self.input.fill_buf().is_ok_and(<[u8]>::is_empty) {
            self.cut_off()
        } else {
            self.invalid("it is cut off; each record must be on one line")
        }
    }

    fn invalid(&self, reason: &str) -> ExportFileError {
        // The parser quotes values of any length.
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

/// Parses a record. Those with a payload are read by their kind: the tagged enum would first build a tree of the line.
fn record(line: &[u8]) -> serde_json::Result<Record> {
    #[derive(Deserialize)]
    #[serde(expecting = "a record")]
    struct Kind {
        record: String,
    }

    match &*from_slice::<Kind>(line)?.record {
        "event" => from_slice(line).map(Record::Event),
        "job" => from_slice(line).map(Record::Job),
        "extended_job" => from_slice(line).map(Record::ExtendedJob),
        "ended_member" => from_slice(line).map(Record::EndedMember),
        "key" => from_slice(line).map(Record::Key),
        "step" => from_slice(line).map(Record::Step),
        "signal" => from_slice(line).map(Record::Signal),
        "schedule" => from_slice(line).map(Record::Schedule),
        "extended_schedule" => from_slice(line).map(Record::ExtendedSchedule),
        "schedule_with_rules" => from_slice(line).map(Record::ScheduleWithRules),
        _ => from_slice(line),
    }
}
