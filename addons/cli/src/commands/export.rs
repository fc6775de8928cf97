//! The `export` and `import` commands.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Write, stdin, stdout};
use std::path::Path;

use alkstore::{BoxedStore, ExportFileError, ExportReader, ExportWriter, Migrate, Record};
use encoding_rs_io::DecodeReaderBytesBuilder;

use super::arguments::{Database, Export, Import};
use super::copy::progress;
use super::terminal::{EscapedJson, print};
use super::{SUCCESS, open};
use crate::{BoxError, Result};

pub(crate) async fn export(store: &BoxedStore, arguments: &Export) -> Result<u8> {
    match named_file(arguments.file.as_deref()) {
        Some(path) => write_file(store, path).await?,
        None if cfg!(windows) => write(store, EscapedJson::ascii(stdout())).await?,
        None => write(store, EscapedJson::visible(stdout())).await?,
    }
    Ok(SUCCESS)
}

async fn write(store: &BoxedStore, output: impl Write) -> Result<()> {
    let mut export = store.export();
    let mut file = ExportWriter::new(output);
    while let Some(records) = export.next().await? {
        file.write(&records)?;
    }
    Ok(file.finish()?)
}

/// Exports to a new file. It only gets its name once it is complete, so that a killed export can't
/// pass for a backup, or block the next try.
async fn write_file(store: &BoxedStore, path: &Path) -> Result<()> {
    let cannot_create = |error: io::Error| format!("cannot create {}: {error}", path.display());
    if path.symlink_metadata().is_ok() {
        return Err(cannot_create(io::Error::other("the file exists")).into());
    }
    let folder = path.with_file_name(".");
    // Only its owner can read it.
    let partial = tempfile::Builder::new()
        .prefix("export-")
        .suffix(".partial")
        .tempfile_in(&folder)
        .map_err(cannot_create)?;
    let written = async {
        write(store, partial.as_file()).await?;
        // Some file systems only report a full disk when the file is flushed.
        partial.as_file().sync_all()?;
        partial.persist_noclobber(path).map_err(io::Error::from)?;
        Ok::<_, BoxError>(())
    };
    let written = written.await;
    written.map_err(|error| format!("exporting to {} failed: {error:#}", path.display()))?;
    flush_folder(&folder).map_err(|error| {
        format!(
            "{} is complete, but may not survive a power failure: {error}",
            path.display()
        )
        .into()
    })
}

/// Makes a new file's name survive a power failure.
fn flush_folder(folder: &Path) -> io::Result<()> {
    if !cfg!(unix) {
        return Ok(());
    }
    match File::open(folder) {
        // We may be allowed to write to the folder, but not to read it. Then we can't flush it.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        folder => folder?.sync_all(),
    }
}

/// As elsewhere in the CLI, `-` stands for standard input or output.
fn named_file(argument: Option<&Path>) -> Option<&Path> {
    argument.filter(|path| *path != Path::new("-"))
}

pub(crate) async fn import(database: &Database, arguments: &Import) -> Result<u8> {
    let url = database.url()?;
    let input: Box<dyn Read + Send> = match named_file(arguments.file.as_deref()) {
        Some(path) => Box::new(
            File::open(path).map_err(|error| format!("cannot open {}: {error}", path.display()))?,
        ),
        None => Box::new(stdin()),
    };
    let mut file = ExportReader::new(as_utf8(input));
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

/// Transcodes the input to UTF-8, because PowerShell's `>` writes files as UTF-16.
pub(crate) fn as_utf8(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(input)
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
