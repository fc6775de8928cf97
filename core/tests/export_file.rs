//! The export file. Any crate of an application can switch on features of `serde_json`, so these tests
//! also run with `--features serde_json/arbitrary_precision,serde_json/preserve_order`.

#![allow(
    clippy::expect_used,
    reason = "a test fails with a panic, in its helpers too"
)]

use alkstore::engine::{JobSettings, KeyInfo, LastIds};
use alkstore::{
    ConsumerInfo, ExportFileError, ExportReader, ExportWriter, Job, LockInfo, Record, ScheduleInfo,
    StreamEvent, StreamInfo,
};

/// Returns a record of each kind, with extreme numbers and both forms of payloads.
fn records() -> Vec<Record> {
    let mut job = Job::new(i64::MAX, "mäil", br#"{"b":1.10,"a":1e400}"#.to_vec());
    job.priority = i64::MIN;
    job.headers.insert("$serde_json::private::Number", "1");
    let mut key = KeyInfo::default();
    key.next_run = Some(job.clone());
    let settings = JobSettings {
        visibility_timeout_s: 1,
        max_attempts: i64::MAX,
        backoff_base_s: 0,
        backoff_max_s: Some(7),
        dead_letter_retention_s: None,
    };
    vec![
        Record::LastIds(LastIds {
            job: i64::MAX,
            lock_token: 3,
        }),
        Record::Job(Box::new(job)),
        Record::Key(Box::new(key)),
        Record::Consumer(ConsumerInfo::default()),
        Record::Lock(LockInfo::default()),
        Record::Schedule(ScheduleInfo::new("tick", settings)),
        Record::Paused { queue: "q".into() },
        Record::Event(StreamEvent::new("s", 1, vec![0xff, 0], -1)),
        Record::Stream(StreamInfo::default()),
    ]
}

fn write(records: &[Record]) -> String {
    let mut bytes = Vec::new();
    let mut file = ExportWriter::new(&mut bytes);
    file.write(records).expect("a buffer takes the records");
    file.finish().expect("and the end mark");
    String::from_utf8(bytes).expect("UTF-8")
}

fn read(file: impl AsRef<[u8]>) -> Result<Vec<Record>, ExportFileError> {
    let (mut file, mut all) = (ExportReader::new(file.as_ref()), Vec::new());
    while let Some(page) = file.next_page()? {
        all.extend(page);
    }
    Ok(all)
}

#[test]
fn every_kind_of_record_reads_back() {
    assert_eq!(read(write(&records())).expect("a whole file"), records());
    let back: Vec<Record> = serde_json::from_value(serde_json::json!(records())).expect("records");
    assert_eq!(back, records());
}

#[test]
fn every_line_is_a_record_for_earlier_readers() {
    let parse = |line| serde_json::from_str(line).expect("a record");
    let file = write(&records());
    let lines: Vec<Record> = file.lines().map(parse).collect();
    assert_eq!(lines, [&records(), &records()[..1]].concat());
}

#[test]
fn a_cut_at_any_byte_is_noticed() {
    let file = write(&records()).into_bytes();
    for end in 0..file.len() - 1 {
        let read = read(&file[..end]);
        assert!(
            matches!(read, Err(ExportFileError::CutOff { .. })),
            "{end}: {read:?}"
        );
    }
}

#[test]
fn missing_and_added_lines_are_noticed() {
    let file = write(&records());
    for line in file.lines().take(records().len()) {
        let read = read(file.replace(line, ""));
        assert!(
            matches!(read, Err(ExportFileError::WrongCount { .. })),
            "{read:?}"
        );
    }
    let read = read(file.repeat(2));
    assert!(
        matches!(read, Err(ExportFileError::InvalidLine { line: 11, .. })),
        "{read:?}"
    );
}

#[test]
fn pages_and_lines_end_at_their_size() {
    let file = write(&vec![
        Record::Paused {
            queue: "q".repeat(2 << 20)
        };
        3
    ]);
    let page = ExportReader::new(file.as_bytes())
        .next_page()
        .expect("a whole file");
    assert_eq!(page.map(|page| page.len()), Some(2));
    let read = ExportReader::new(std::io::repeat(b'x'))
        .max_line_bytes(9999)
        .next_page();
    assert!(
        matches!(
            read,
            Err(ExportFileError::LineTooLong {
                line: 1,
                limit: 9999
            })
        ),
        "{read:?}"
    );
}
