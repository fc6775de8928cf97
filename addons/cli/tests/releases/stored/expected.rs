//! The records that each stored database must contain.

use serde_json::Value;

use super::target::read;

/// The cron schedule's next tick in the files of 2176618 and ae310f8.
const BOUNDARY: i64 = 1_798_443_000;

pub(super) fn parse_lines(export: &str) -> Vec<Value> {
    let parse = |line| serde_json::from_str(line).expect("JSON");
    export.lines().map(parse).collect()
}

/// Returns an export's records without its end mark, and with the kinds that this release writes.
pub(super) fn records(file: &str) -> Vec<Value> {
    let mut records = parse_lines(&read(file));
    records.retain(|record| record.get("end_after").is_none());
    for record in &mut records {
        record["record"] = Value::from(match record["record"].as_str() {
            Some("continued_job" | "saga_job") => "extended_job",
            Some("saga_step") => "step",
            Some("cancel_request") => "signal",
            _ => continue,
        });
    }
    records
}

/// Returns the id of the job that has this unique key.
pub(super) fn job_with_key(records: &[Value], key: &str) -> i64 {
    let job = records.iter().find(|record| record["unique_key"] == key);
    job.and_then(|job| job["id"].as_i64()).expect("the job")
}

/// Returns the export's records for a database that was filled `later_s` seconds later, with job ids
/// that are `id_step` apart and with another token of the lock.
pub(super) fn plain_records(later_s: i64, id_step: i64, token: i64) -> Vec<Value> {
    let mut records = records("export-1658019.jsonl");
    for (field, value) in records
        .iter_mut()
        .filter_map(Value::as_object_mut)
        .flatten()
    {
        match (field.as_str(), value.as_i64()) {
            ("id" | "job", Some(id)) => *value = ((id - 1) * id_step + 1).into(),
            ("token" | "lock_token", _) => *value = token.into(),
            (_, Some(time)) if field.ends_with("_at") => *value = (time + later_s).into(),
            _ => {}
        }
    }
    records
}

pub(super) fn policy_records() -> Vec<Value> {
    records("export-2176618.jsonl")
}

/// Returns [`policy_records`] with the ids, times and names of `postgres-2176618.sql`.
pub(super) fn postgres_policy_records() -> Vec<Value> {
    let mut records = policy_records();
    for record in &mut records {
        if record["state"] == "done" {
            record["worker_id"] = "w-1abc0cad".into();
        }
        // The payload of this event is the id of the done job.
        if record["stream"] == "appended" {
            record["payload"] = "6001".into();
        }
        for (field, value) in record.as_object_mut().expect("an object") {
            *value = Value::from(match (field.as_str(), value.as_i64()) {
                ("id" | "job", Some(id @ ..=9)) => (id - 1) * 1000 + 1,
                ("id" | "job", Some(id @ 10..=11)) => id * 1000 + 1,
                ("id" | "job", Some(id)) => (id + 1) * 1000 + 1,
                ("token" | "lock_token", _) => 2,
                ("next_at", Some(BOUNDARY)) => BOUNDARY,
                (_, Some(time)) if field.ends_with("_at") || field == "kept_until" => time + 2,
                _ => continue,
            });
        }
    }
    records
}

pub(super) fn workflow_records() -> Vec<Value> {
    records("export-ae310f8.jsonl")
}

/// Returns [`workflow_records`] with the ids, times and names of `postgres-ae310f8.sql`.
pub(super) fn postgres_workflow_records() -> Vec<Value> {
    /// The dump's ids for the export's jobs 1 to 24.
    const IDS: [i64; 24] = [
        1, 1001, 2001, 3001, 4001, 5001, 6001, 7001, 9001, 13001, 15001, 18001, 20001, 22001,
        25001, 26001, 27001, 28001, 29001, 30001, 31001, 32001, 34001, 36001,
    ];
    let mut records = workflow_records();
    for record in &mut records {
        if record["state"] == "done" {
            record["worker_id"] = "w-ded0d435".into();
        } else if record["stream"] == "appended" {
            record["payload"] = "6001".into();
        } else if record["queue"] == "doomed:deaths" {
            record["payload"] = r#"{"id":29001,"attempts":1,"error":"boom","payload":5}"#.into();
        } else if record["record"] == "signal" {
            record["number"] = 23001.into();
        }
        // The Postgres rows were written 17 to 21 seconds after those of the export.
        let job = record["id"].as_i64().or(record["run_id"].as_i64());
        let name = record["name"].as_str().or(record["stream"].as_str());
        let later_s = match (job, name) {
            (Some(..=6), _) => 17,
            (Some(7..=13), _) | (_, Some("report" | "appended")) => 19,
            (Some(14..=18), _) => 20,
            (Some(_), _) | (_, Some("sweep")) => 21,
            _ if record["offset"] == 3 => 17,
            _ => 18,
        };
        for (field, value) in record.as_object_mut().expect("an object") {
            let Some(number) = value.as_i64() else {
                continue;
            };
            *value = Value::from(match field.as_str() {
                "id" | "job" | "run_id" | "fan_in" | "member_of" => {
                    IDS[usize::try_from(number - 1).expect("a positive id")]
                }
                "token" | "lock_token" => 2,
                "next_at" if number == BOUNDARY => BOUNDARY,
                "claimed_at" | "died_at" if job == Some(17) => number + later_s + 1,
                "kept_until" | "deadline" => number + later_s,
                _ if field.ends_with("_at") => number + later_s,
                _ => continue,
            });
        }
    }
    records
}
