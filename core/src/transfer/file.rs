//! The export file: one record in each line, as JSON.
//!
//! The first line announces an end mark, and the last line is that mark. Both are `last_ids` records
//! with one more field, so a reader that knows only [`Record`] accepts them.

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
    /// Number of records before the end mark.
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

/// A writer of the file that `alkstore import` and [`ExportReader`] read. Its calls block as the
/// output does.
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
    /// The error of the output. Start again with a new file.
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

    /// Writes the end mark and flushes the output. A file without the mark is refused as cut off.
    ///
    /// # Errors
    ///
    /// The error of the output.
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
