//! Fuzz targets, of which `ALKSTORE_FUZZ` selects one. They only parse, and connect nowhere.

#![no_main]

use std::sync::LazyLock;

use alkstore::{ExportFileError, ExportReader, ExportWriter, JobCursor, Record};

static TARGET: LazyLock<fn(&[u8])> =
    LazyLock::new(|| match std::env::var("ALKSTORE_FUZZ").as_deref() {
        Ok("urls") => urls,
        Ok("specs") => specs,
        Ok("wakes") => wakes,
        Ok("import") => import,
        _ => panic!("ALKSTORE_FUZZ must be urls, specs, wakes or import"),
    });

libfuzzer_sys::fuzz_target!(|input: &[u8]| TARGET(input));

/// Checks that no URL panics, and that no error shows the password of a login.
fn urls(input: &[u8]) {
    const PASSWORD: &str = "k7q2z9x4";
    let errors = |url: &str| {
        let postgres = alkstore_postgres::fuzz_url(url).err();
        format!("{postgres:?} {:?}", alkstore_sqlite::fuzz_url(url).err())
    };
    let text = String::from_utf8_lossy(input);
    errors(&text);
    // The fuzzer learns constants, so the input may spell the password elsewhere.
    let shows = |password| errors(&format!("postgres://app:{password}@{text}")).contains(PASSWORD);
    assert!(!shows(PASSWORD) || shows("another"));
}

/// Checks that the next boundary is later. The input is `spec|zone|time`.
fn specs(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let mut parts = text.split('|');
    let (spec, zone) = (parts.next().unwrap_or(""), parts.next().unwrap_or("UTC"));
    let time = parts.next().and_then(|time| time.parse().ok()).unwrap_or(0);
    if let Ok(Some(next)) = alkstore::fuzz_spec(spec, zone, time) {
        assert!(next > time);
    }
}

/// Checks that an accepted wake or job cursor survives being written and read.
fn wakes(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    if let Some(wake) = alkstore_postgres::fuzz_wake(&text) {
        assert_eq!(alkstore_postgres::fuzz_wake(&wake), Some(wake));
    }
    if let Ok(cursor) = text.parse::<JobCursor>() {
        assert_eq!(cursor.to_string().parse().ok(), Some(cursor));
    }
}

/// Checks that the records of an accepted export survive being written and read.
fn import(input: &[u8]) {
    let Ok(records) = read(input) else { return };
    let mut file = Vec::new();
    let mut writer = ExportWriter::new(&mut file);
    writer.write(&records).expect("the records are written");
    writer.finish().expect("the end mark is written");
    assert_eq!(read(&file).expect("the export is read"), records);
}

fn read(file: &[u8]) -> Result<Vec<Record>, ExportFileError> {
    let (mut reader, mut records) = (ExportReader::new(file), Vec::new());
    while let Some(page) = reader.next_page()? {
        records.extend(page);
    }
    Ok(records)
}
