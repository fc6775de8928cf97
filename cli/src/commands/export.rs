//! The `export` and `import` commands.

use std::collections::BTreeSet;
use std::io::{stdin, stdout};

use alkstore::{BoxedStore, ExportFileError, ExportReader, ExportWriter, Migrate, Record};
use encoding_rs_io::DecodeReaderBytesBuilder;

use super::arguments::{Database, Import};
use super::copy::progress;
use super::terminal::print;
use super::{SUCCESS, open};
use crate::{BoxError, Result};

pub(crate) async fn export(store: &BoxedStore) -> Result<u8> {
    let mut export = store.export();
    let mut file = ExportWriter::new(stdout());
    while let Some(records) = export.next().await? {
        file.write(&records)?;
    }
    file.finish()?;
    Ok(SUCCESS)
}

pub(crate) async fn import(database: &Database, arguments: &Import) -> Result<u8> {
    let url = database.url()?;
    let mut file = ExportReader::new(text_input());
    if let Some(bytes) = arguments.max_line_bytes {
        file = file.max_line_bytes(bytes);
    }
    // Read a page before opening the database, so that passing the wrong file changes nothing.
    let mut page = file.next_page().map_err(explain)?;
    let store = open::open(database, url, Migrate::Apply).await?;
    let import = store.import(&arguments.name).await?;
    let progress = progress();
    let mut written = 0;
    let mut missing = BTreeSet::new();
    while let Some(records) = page {
        import.write(&records).await?;
        written += records.len();
        track_missing_streams(&mut missing, records);
        progress.set_message(format!("{written} records"));
        progress.tick();
        page = file.next_page().map_err(explain)?;
    }
    file.check_streams().map_err(explain)?;
    import.finish().await?;
    progress.finish_and_clear();
    if !file.is_verified() {
        eprintln!(
            "alkstore: this export has no end marker and may be incomplete: compare `alkstore \
             stats` on both databases"
        );
        // Only warn, because a complete export can also have an offset without its stream.
        for stream in missing {
            eprintln!(
                "alkstore: the export seems cut off: it has a consumer offset for {stream:?}, \
                 but not the stream itself"
            );
        }
    }
    print(&format!("imported {written} records"))?;
    store.close().await;
    Ok(SUCCESS)
}

/// Returns stdin transcoded to UTF-8, because PowerShell's `>` writes files as UTF-16.
pub(crate) fn text_input() -> impl std::io::Read {
    DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(stdin())
}

fn explain(error: ExportFileError) -> BoxError {
    match error {
        ExportFileError::LineTooLong { .. } => {
            format!("{error}: raise the limit with --max-line-bytes").into()
        }
        error => error.into(),
    }
}

/// Tracks streams for which the file has had a consumer offset but no stream record yet. Streams
/// are exported last, so any left over suggest truncation.
fn track_missing_streams(missing: &mut BTreeSet<String>, records: Vec<Record>) {
    for record in records {
        match record {
            Record::Consumer(saved) if saved.offset > 0 => _ = missing.insert(saved.stream),
            Record::Stream(stream) => _ = missing.remove(&stream.name),
            _ => {}
        }
    }
}
