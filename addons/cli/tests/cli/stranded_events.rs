//! `doctor`'s check for appended events that no reader can find.

use alkstore::{Result, Store};
use alkstore_postgres::PostgresOptions;
use serde_json::Value;

use crate::support::run;

const SCHEMA: &str = "Bob's \"events\"";
const SEARCH_PATH: &str = r#"SET search_path = "Bob's ""events""""#;
const STREAMS: [&str; 2] = ["orders", "Bob's; -- \"orders\""];

#[tokio::test]
async fn doctor_finds_stranded_postgres_events_and_its_sql_delivers_them() -> Result<()> {
    let database = crate::support::server().create_database();
    let sql = |text: &str| database.sql(&format!("{SEARCH_PATH}; {text}"));
    let doctor = |status: i32| -> Vec<Value> {
        let output = run(
            &database.url(),
            &["doctor", "--json", "--schema", SCHEMA],
            "",
        );
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        serde_json::from_slice(&output.stdout).expect("JSON")
    };
    let append = |stream: &str, first: i64, last: i64| {
        sql(&format!(
            "SELECT append($${stream}$$, n) FROM generate_series({first}, {last}) AS n"
        ));
    };
    let options = PostgresOptions::new().schema(SCHEMA);
    let store = Store::new(options.open(&database.url()).await?).boxed();
    let read = async |stream: &str, after: i64| -> Result<Vec<i64>> {
        let events = store.stream(stream)?.read_since(after, 1000).await?;
        let numbers = events
            .iter()
            .map(|event| serde_json::from_slice(&event.payload).expect("a number"));
        Ok(numbers.collect())
    };

    // Reading 64 events or more advances `staged_after`.
    for stream in STREAMS.into_iter().chain(["healthy"]) {
        append(stream, 1, 100);
        assert_eq!(read(stream, 0).await?.len(), 100);
    }
    // Events that merely wait for a reader aren't stranded.
    append("healthy", 101, 101);
    append("never read", 1, 1);
    assert!(doctor(0).is_empty());

    // Version 0.1.6 drew such ids after a switch to a logical copy, whose sequences start at 1.
    for stream in STREAMS {
        sql(&format!(
            "INSERT INTO staged_events (id, created_at, stream, payload)
             SELECT n, 0, $${stream}$$, convert_to((100 + n)::text, 'UTF8') FROM generate_series(1, 70) AS n"
        ));
        assert!(read(stream, 100).await?.is_empty());
        append(stream, 171, 171);
    }
    let findings = doctor(3);
    let [finding] = &findings[..] else {
        panic!("expected one finding: {findings:?}");
    };
    let text = |field: &str| finding[field].as_str().expect("a string");
    assert!(
        text("finding").contains("stranded_events is 140"),
        "{finding}"
    );
    assert!(text("advice").contains("search_path"), "{finding}");
    assert_eq!(finding["is_urgent"], true);
    // The search changes its method when many streams are unread.
    sql("SELECT append('inbox ' || n, n) FROM generate_series(1, 1100) AS n");
    assert_eq!(doctor(3), findings);

    sql(text("sql"));
    assert!(doctor(0).is_empty());
    for stream in STREAMS {
        assert_eq!(read(stream, 100).await?, Vec::from_iter(101..=171_i64));
        append(stream, 172, 172);
        // Following the advice again repeats nothing.
        sql(text("sql"));
        assert_eq!(read(stream, 171).await?, [172]);
    }
    assert_eq!(read("healthy", 100).await?, [101]);
    Ok(())
}
