//! Jobs and events from the command line.

use std::process::Command;

use rstest::rstest;
use serde_json::Value;

use crate::support::{Target, run};

fn payloads(target: &Target) -> Vec<Value> {
    let page: Value = serde_json::from_str(&target.run(&["jobs", "new", "--json"])).expect("JSON");
    let jobs = page["jobs"].as_array().expect("jobs");
    jobs.iter().map(|job| job["payload"].clone()).collect()
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn payloads_are_stored_as_they_were_written(#[case] target: Target) {
    let long = r#"{"b":123456789012345678901234567890,"a":1.10}"#;
    let target = target.seed();
    target.run(&["enqueue", "new", "-5", "--priority", "-1"]);
    let lines = format!("\u{feff}{long}\r\n\r\n\"ü\"");
    let done = run(&target.url(), &["enqueue", "new"], lines);
    assert_eq!(done.stdout, b"enqueued 2 jobs\n", "{done:?}");
    assert_eq!(payloads(&target), [long, "\"ü\"", "-5"]);
    target.run(&["publish", "new", long, "--key", "k"]);
    assert!(
        target
            .run(&["tail", "new"])
            .ends_with(&format!("[k] {long}\n"))
    );
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn a_bad_line_is_named_and_nothing_is_stored(#[case] target: Target) {
    let deep = "[".repeat(128) + &"]".repeat(128);
    let target = target.seed();
    for command in ["enqueue", "publish"] {
        for bad in [
            b"{\"a\":",
            &b"\"\xff\""[..],
            deep.as_bytes(),
            b"1 2",
            b"[\n1e999]",
        ] {
            let refused = run(
                &target.url(),
                &[command, "new"],
                [b"1\n\n", bad, b"\n2"].concat(),
            );
            assert_eq!(refused.status.code(), Some(1));
            assert!(
                refused.stderr.starts_with(b"alkstore: line 3: "),
                "{refused:?}"
            );
        }
    }
    assert!(payloads(&target).is_empty());
    assert_eq!(target.run(&["tail", "new"]), "");
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn cr_line_ends_are_named_as_the_cause(#[case] target: Target) {
    let target = target.seed();
    let export = target.run(&["export"]).replace('\n', "\r");
    let empty = Target::sqlite();
    for (url, command, input) in [
        (
            target.url(),
            &["enqueue", "new"][..],
            "{\"a\":1}\r{\"a\":2}\r",
        ),
        (target.url(), &["publish", "new"], "1 \r\r2"),
        (empty.url(), &["import"], export.as_str()),
    ] {
        let refused = run(&url, command, input);
        let error = String::from_utf8_lossy(&refused.stderr);
        assert_eq!(refused.status.code(), Some(1), "{error}");
        assert!(error.contains("carriage return"), "{error}");
    }
    assert!(payloads(&target).is_empty());
}

#[test]
fn a_payload_may_span_lines() {
    let (target, indented) = (Target::sqlite().seed(), "{\n  \"a\": [\n\n    1\n  ]\n}");
    let input = format!("{indented}\n2\n {indented} \n");
    let done = run(&target.url(), &["enqueue", "new"], &input);
    assert_eq!(done.stdout, b"enqueued 3 jobs\n", "{done:?}");
    assert_eq!(payloads(&target), [indented, "2", indented]);
    let done = run(&target.url(), &["publish", "new"], indented);
    assert_eq!(done.stdout, b"published at offset 1\n", "{done:?}");
    let refused = run(&target.url(), &["enqueue", "new"], input + "{\n");
    let is_named = refused.stderr.starts_with(b"alkstore: line 14: ");
    assert!(is_named, "{refused:?}");
}

#[test]
fn a_delay_has_a_unit_or_is_in_seconds() {
    let target = Target::sqlite().seed();
    for (delay, seconds) in [
        ("90", 90.0),
        ("5m", 300.0),
        ("1d2h", 93_600.0),
        ("1500ms", 1.5),
    ] {
        let now = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        let before = now();
        target.run(&["enqueue", delay, "1", "--delay", delay]);
        let page: Value = serde_json::from_str(&target.run(&["jobs", delay, "--json"])).unwrap();
        let sent_at = page["jobs"][0]["run_at"].as_f64().unwrap() - seconds;
        assert!((before..now() + 2.0).contains(&sent_at), "{delay}");
    }
    for delay in ["-5", "-5m", "soon", "1mo"] {
        let arguments = ["enqueue", "new", "1", &format!("--delay={delay}")];
        let refused = run(&target.url(), &arguments, "");
        assert_eq!(refused.status.code(), Some(2), "{delay}");
    }
}

/// A tree of these 4 million numbers would take 128 MB.
#[cfg(target_os = "linux")]
#[test]
fn large_arrays_are_read_without_a_tree() {
    let array = format!("[{}1]", "1,".repeat((1 << 22) - 2));
    let event = r#""record":"event","stream":"s","offset":1,"headers":{},"created_at":1"#;
    for (command, input, status) in [
        ("enqueue q", array.clone(), 0),
        ("import", format!(r#"{{{event},"payload":{array}}}"#), 0),
        ("import", format!(r#"{{"rows":{array}}}"#), 1),
    ] {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::write(folder.path().join("input"), input).expect("a file");
        let script = format!(r#""$0" migrate; ulimit -d 120000; exec "$0" {command} < input"#);
        let ended = Command::new("sh")
            .args(["-c", &script, env!("CARGO_BIN_EXE_alkstore")])
            .envs([("ALKSTORE_URL", "app.db"), ("TOKIO_WORKER_THREADS", "2")])
            .current_dir(&folder)
            .output()
            .expect("the command runs");
        assert_eq!(ended.status.code(), Some(status), "{command}: {ended:?}");
    }
}
