//! Checks that `telemetry.md` lists the spans, metrics and messages that the code has.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use alkstore::{QueueDef, StopToken, Store, StreamDef};
use alkstore_sqlite::Sqlite;

use crate::logs::Logs;

const PAGE: &str = include_str!("../../../telemetry.md");

const MAIL: QueueDef<String> = QueueDef::new("mail");
const ORDERS: StreamDef<u64> = StreamDef::new("orders");

/// Returns the cells of the rows of a section's table, without its headings.
fn rows(section: &str) -> Vec<Vec<&'static str>> {
    let section = PAGE
        .split("\n## ")
        .find(|text| text.starts_with(section))
        .expect("a section");
    let rows = section
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"));
    rows.skip(1).map(|row| row.split(" | ").collect()).collect()
}

fn words(cell: &str) -> BTreeSet<String> {
    cell.split('`')
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect()
}

#[tokio::test]
async fn the_page_lists_the_spans_with_their_fields() {
    let log = Logs::matching(|metadata| metadata.target().starts_with("alkstore"));
    let store = Store::<Sqlite>::open(":memory:").await.expect("it opens");
    let mail = store.queue_of(MAIL);
    mail.job(&"ada".to_owned()).send().await.expect("enqueued");
    store
        .stream_of(ORDERS)
        .event(&1)
        .send()
        .await
        .expect("published");
    let stop = StopToken::new();
    let worker = store
        .worker("w", stop.clone())
        .handle(mail.slots(1), async |attempt, _| {
            attempt.state.cancel();
            Ok(())
        });
    worker.run(stop).await.expect("it stops");
    let listed = rows("Spans").into_iter().map(|row| {
        let name = words(row[0]).pop_first().expect("a name");
        (name, words(row[3]))
    });
    let spans = log.spans().into_iter().map(|span| {
        let fields = span.fields().iter().map(|field| field.name().to_owned());
        (span.name().to_owned(), BTreeSet::from_iter(fields))
    });
    assert_eq!(BTreeSet::from_iter(spans), listed.collect());
}

/// Returns the texts of all source files of the library.
fn sources() -> Vec<String> {
    fn read(folder: &Path, texts: &mut Vec<String>) {
        for entry in std::fs::read_dir(folder).expect("a folder") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                read(&path, texts);
            } else if path.extension().is_some_and(|end| end == "rs") {
                texts.push(std::fs::read_to_string(path).expect("a text"));
            }
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut texts = Vec::new();
    for folder in ["core/src", "engine-sqlite/src", "engine-pg/src"] {
        read(&root.join(folder), &mut texts);
    }
    texts
}

#[test]
fn the_page_lists_the_messages_with_their_levels() {
    let mut found = BTreeSet::new();
    for text in sources() {
        for level in ["error", "warn", "info"] {
            for call in text.split(&format!("tracing::{level}!(")).skip(1) {
                let call = call.split(");").next().expect("the end of a call");
                let message = call.rsplit('"').nth(1).expect("a message");
                let message = message
                    .split("\\\n")
                    .map(str::trim_start)
                    .collect::<String>();
                found.insert((level.to_owned(), message));
            }
        }
    }
    let listed = rows("Events")
        .into_iter()
        .map(|row| (row[0].to_owned(), row[1].to_owned()));
    assert_eq!(found, listed.collect());
}

#[test]
fn the_page_lists_the_metrics() {
    let text = sources()
        .into_iter()
        .find(|text| text.contains("alkstore_attempts_total"));
    let text = text.expect("the file of the metrics");
    let names = text.split('"').filter(|word| word.starts_with("alkstore_"));
    let listed = rows("Metrics").into_iter().flat_map(|row| words(row[0]));
    assert_eq!(
        names.map(str::to_owned).collect::<BTreeSet<_>>(),
        listed.collect()
    );
}

#[test]
fn a_request_and_its_job_are_one_trace() {
    let output = Command::new(env!("CARGO_BIN_EXE_tracing"))
        .output()
        .expect("it starts");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    let id_of = |name: &str| {
        let span = text
            .split("Span #")
            .find(|span| span.contains(&format!(": {name}\n")));
        let span = span.unwrap_or_else(|| panic!("no span {name}: {text}"));
        let id = span
            .lines()
            .find_map(|line| line.split_once("TraceId")?.1.split(": ").nth(1));
        id.expect("a trace").trim().to_owned()
    };
    let trace = id_of("POST /orders");
    assert_eq!(id_of("send"), trace);
    assert!(
        text.matches(&trace).count() >= 4,
        "the attempts belong to the trace: {text}"
    );
}
