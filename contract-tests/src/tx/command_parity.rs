//! The same builders, applied as commands on one database and sent with `send_tx` on another.
//!
//! The seed and the number of calls are set as in [`sql_parity`](super::sql_parity).

use std::collections::BTreeSet;
use std::time::{Duration, Instant, UNIX_EPOCH};

use alkstore::{DAY, Engine, HOUR, JobBuilder, OnConflict, QueueOpts, Record, Result, Store};
use fastrand::Rng;
use serde_json::value::RawValue;

use super::sql_parity::{exported, random_text, seeded};
use crate::Harness;

type Payload = Box<RawValue>;
type Jobs<'a, E> = JobBuilder<'a, E, Payload, Vec<i64>>;

#[derive(Clone, Copy)]
enum Via {
    Command,
    SendTx,
}

/// Random jobs and events are stored or refused alike, including the store's own headers.
// Guarantees: CMD1
pub(super) async fn a_command_stores_the_same_rows_as_send_tx<H: Harness>(h: &H) {
    let second = H::new().await;
    let [applying, sending] = [h.open().await, second.open().await].map(|store| {
        store.with_headers(|headers| {
            headers.insert("traceparent", "00-17");
        })
    });
    let (mut rng, calls) = seeded();
    // Each call has up to three payloads, so fewer calls are enough.
    let calls = calls / 2;
    let mut accepted = 0;
    let mut slowest = Duration::ZERO;
    for call in 0..calls {
        let seed = rng.u64(..);
        let started = Instant::now();
        let applied = random_call::<H>(&applying, seed, Via::Command).await;
        let sent = random_call::<H>(&sending, seed, Via::SendTx).await;
        slowest = slowest.max(started.elapsed());
        assert_eq!(format!("{applied:?}"), format!("{sent:?}"), "call {call}");
        accepted += u64::from(applied.is_ok());
    }
    assert!(
        accepted >= calls / 2,
        "only {accepted} of {calls} calls were accepted"
    );

    // The two calls may fall into different seconds, and a command may round up by one more.
    let tolerance = slowest.as_secs() + 2;
    let mut applied = renumbered(exported(&applying).await);
    let mut sent = renumbered(exported(&sending).await);
    for (applied, sent) in applied.iter_mut().zip(&mut sent) {
        for (time, expected) in times(applied).into_iter().zip(times(sent)) {
            if time.abs_diff(*expected) <= tolerance {
                *time = *expected;
            }
        }
        assert_eq!(applied, sent);
    }
    assert_eq!(applied.len(), sent.len());
}

/// Replaces job ids and places in groups with their ranks, because an engine may skip ids.
fn renumbered(mut records: Vec<Record>) -> Vec<Record> {
    records.retain(|record| !matches!(record, Record::LastIds(_)));
    let ids = records.iter_mut().flat_map(|record| match record {
        Record::Job(job) | Record::ExtendedJob(job) => [Some(&mut job.id), job.place.as_mut()],
        Record::Key(key) => [Some(&mut key.job), None],
        _ => [None, None],
    });
    let ids: Vec<_> = ids.flatten().collect();
    let sorted: BTreeSet<i64> = ids.iter().map(|id| **id).collect();
    for id in ids {
        *id = sorted.range(..*id).count().try_into().unwrap();
    }
    records
}

fn times(record: &mut Record) -> Vec<&mut i64> {
    match record {
        Record::Job(job) | Record::ExtendedJob(job) => [&mut job.created_at, &mut job.run_at]
            .into_iter()
            .chain(&mut job.expires_at)
            .chain(&mut job.joined_at)
            .collect(),
        Record::Event(event) => vec![&mut event.created_at],
        _ => Vec::new(),
    }
}

/// Commits the call that `seed` determines.
async fn random_call<H: Harness>(store: &Store<H::Engine>, seed: u64, via: Via) -> Result<()> {
    let rng = &mut Rng::with_seed(seed);
    // With so few queues, unique keys conflict across calls too.
    let name = rng.choice(["q", "it's \"🦀\\"]).unwrap();
    let queue = store.queue(name, random_queue_opts(rng))?.typed();
    let stream = store.stream(name)?.typed();
    let payloads: Vec<_> = (0..rng.u8(..4)).map(|_| random_payload(rng)).collect();
    let statement = store.apply_sql()?;
    let mut tx = store.begin_tx().await.unwrap();
    // The builders share no trait.
    macro_rules! submit {
        ($builder:ident) => {
            match via {
                Via::SendTx => $builder.send_tx(&mut tx).await.map(drop)?,
                Via::Command => {
                    let command = $builder.command()?;
                    H::apply_command(tx.connection(), &statement, &command).await?;
                }
            }
        };
    }
    let jobs = with_random_options(queue.each(&payloads), rng);
    match rng.u8(..5) {
        0 => {
            let mut events = stream
                .each(&payloads)
                .header(random_text(rng), random_text(rng));
            if rng.bool() {
                events = events.key_by(|_| random_text(rng));
            }
            submit!(events);
        }
        1 | 2 => {
            let rules = [OnConflict::Keep, OnConflict::Replace, OnConflict::RunAgain];
            let rule = rng.choice(rules).unwrap();
            let mut jobs = jobs.unique_by(|_| format!("'é\\{}", rng.u8(..15)), rule);
            if rng.bool() {
                jobs = jobs.unique_for(random_duration(rng));
            }
            submit!(jobs);
        }
        _ => submit!(jobs),
    }
    tx.commit().await
}

/// Returns JSON that would change if the database parsed and reformatted it.
fn random_payload(rng: &mut Rng) -> Payload {
    let text = serde_json::Value::from(random_text(rng) + "\0");
    let json = match rng.u8(..4) {
        0 => "null".to_owned(),
        1 => text.to_string(),
        2 => rng.u128(..).to_string(),
        _ => format!(r#"{{"z": {text},"a":{}.10}}"#, rng.u64(..)),
    };
    RawValue::from_string(json).unwrap()
}

/// Returns a duration that outlasts the test.
fn random_duration(rng: &mut Rng) -> Duration {
    match rng.u8(..8) {
        0 => Duration::MAX,
        _ => HOUR + DAY.mul_f64(rng.f64()),
    }
}

fn random_queue_opts(rng: &mut Rng) -> QueueOpts {
    (0..rng.u8(..5)).fold(QueueOpts::default(), |opts, _| match rng.u8(..5) {
        0 => opts.lease(random_duration(rng)),
        1 => opts.max_attempts(rng.i64(1..)),
        2 => opts.backoff_base(HOUR.mul_f64(rng.f64())),
        3 => opts.backoff_max(random_duration(rng)),
        _ => opts.dead_letter_retention(random_duration(rng)),
    })
}

fn with_random_options<'a, E: Engine>(jobs: Jobs<'a, E>, rng: &mut Rng) -> Jobs<'a, E> {
    (0..rng.u8(..6)).fold(jobs, |jobs, _| match rng.u8(..7) {
        0 => jobs.delay(random_duration(rng)),
        1 => jobs.run_at(UNIX_EPOCH + DAY * rng.choice([1, 100_000]).unwrap()),
        2 => jobs.expires(random_duration(rng)),
        3 => jobs.priority(rng.i64(..)),
        4 => jobs.max_attempts(rng.i64(0..9)),
        5 => jobs.header(random_text(rng), random_text(rng)),
        _ => jobs.group_by(|_| random_text(rng)),
    })
}
