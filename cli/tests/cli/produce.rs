//! Jobs and events from the command line.

use serde_json::Value;

use crate::support::{Target, run};

fn payloads(target: &Target) -> Vec<Value> {
    let page: Value = serde_json::from_str(&target.run(&["jobs", "new", "--json"])).expect("JSON");
    let jobs = page["jobs"].as_array().expect("jobs");
    jobs.iter().map(|job| job["payload"].clone()).collect()
}

#[test]
fn payloads_are_stored_as_they_were_written() {
    let long = r#"{"b":123456789012345678901234567890,"a":1.10}"#;
    for target in Target::both().map(Target::seed) {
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
}

#[test]
fn a_bad_line_is_named_and_nothing_is_stored() {
    let deep = "[".repeat(128) + &"]".repeat(128);
    for target in Target::both().map(Target::seed) {
        for command in ["enqueue", "publish"] {
            for bad in [b"{\"a\":", &b"\"\xff\""[..], deep.as_bytes()] {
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
}
