//! The export file format: JSON Lines, with one record per line.
//!
//! To make truncation detectable, the last line is an end marker with the record count, and the
//! first line says to expect that marker. Both are ordinary records with an extra field, so
//! readers that only know [`Record`] still accept the file. See `docs/decisions/operating.md`.

mod reader;

use std::io::{self, Write};

use serde::{Deserialize, Serialize};

use crate::engine::{LastIds, Record};

pub use reader::{ExportFileError, ExportReader};

/// Additional fields of the first and the last line.
#[derive(Default, Serialize, Deserialize)]
struct Marks {
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_end_mark: bool,
    /// Number of records before the end marker.
    #[serde(skip_serializing_if = "Option::is_none")]
    end_after: Option<u64>,
}

#[derive(Serialize)]
struct Line<'r> {
    #[serde(flatten)]
    record: &'r Record,
    #[serde(flatten)]
    marks: Marks,
}

/// Writes an export file that `alkstore import` and [`ExportReader`] can read.
///
/// Its methods block whenever the underlying writer does.
///
/// ```
/// # use alkstore::{Engine, ExportWriter, Store};
/// # async fn example<E: Engine>(store: Store<E>) -> Result<(), Box<dyn std::error::Error>> {
/// let mut file = ExportWriter::new(std::fs::File::create("backup.jsonl")?);
/// let mut export = store.export();
/// while let Some(records) = export.next().await? {
///     file.write(&records)?;
/// }
/// file.finish()?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct ExportWriter<W: Write> {
    output: io::BufWriter<W>,
    last_ids: LastIds,
    records: u64,
}

impl<W: Write> ExportWriter<W> {
    /// Creates a buffered writer.
    pub fn new(output: W) -> Self {
        Self {
            output: io::BufWriter::new(output),
            last_ids: LastIds::default(),
            records: 0,
        }
    }

    /// Writes a page of records.
    ///
    /// # Errors
    ///
    /// Any error from the underlying writer. After an error, start over with a new file.
    pub fn write(&mut self, records: &[Record]) -> io::Result<()> {
        for record in records {
            if let Record::LastIds(ids) = record {
                self.last_ids = *ids;
            }
            let marks = Marks {
                has_end_mark: self.records == 0,
                end_after: None,
            };
            self.write_line(record, marks)?;
            self.records += 1;
        }
        Ok(())
    }

    /// Writes the end marker and flushes the output. Without the marker, readers reject the file as
    /// truncated.
    ///
    /// # Errors
    ///
    /// Any error from the underlying writer.
    pub fn finish(mut self) -> io::Result<()> {
        let marks = Marks {
            has_end_mark: false,
            end_after: Some(self.records),
        };
        self.write_line(&Record::LastIds(self.last_ids), marks)?;
        self.output.flush()
    }

    fn write_line(&mut self, record: &Record, marks: Marks) -> io::Result<()> {
        serde_json::to_writer(&mut self.output, &Line { record, marks })?;
        self.output.write_all(b"\n")
    }
}
