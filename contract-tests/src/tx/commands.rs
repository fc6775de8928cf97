//! Commands that enqueue jobs and append events. They use the database's real clock.

use std::time::{Duration, UNIX_EPOCH};

use alkstore::engine::MaybeEngine;
use alkstore::{DAY, Error, HOUR, OnConflict, QueueOpts, SECOND, Store};
use serde_json::{Value, json};

use crate::Harness;
use crate::support::{Application, count_rows, error_of, never, numbers, read_all, within};

/// A command takes effect and wakes receivers each time it is committed, and never otherwise.
// Guarantees: CMD2
pub(super) async fn a_command_commits_and_rolls_back_with_its_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let app = Application::new(h, &store);
    let queue = store
        .queue("q", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    let stream = store.stream("s").unwrap().typed::<i64>();
    let mut wakes = queue.listen().await.unwrap();
    let jobs = queue.each(&[2, 1]).command().unwrap();
    let events = stream.each(&[4, 3]).command().unwrap();
    app.roll_back(&jobs).await;
    app.roll_back(&events).await;
    never(h, wakes.recv()).await;

    for command in [&jobs, &events, &jobs, &events] {
        app.commit(command).await;
    }
    within(h, wakes.recv()).await.unwrap();
    let claims = queue.claim_batch("w", 9).await.unwrap();
    let payloads: Vec<i64> = claims
        .iter()
        .map(|claim| claim.job().payload_as().unwrap())
        .collect();
    assert_eq!(payloads, [2, 1, 2, 1]);
    assert_eq!(numbers(&read_all(&store, "s").await), [4, 3, 4, 3]);
    assert_eq!(count_rows::<H>(&store).await, 4);
}

/// A command may be applied at the very end of a second, so its durations get a second's margin.
/// They don't depend on the store's clock when it was created.
// Guarantees: CMD1
pub(super) async fn a_command_counts_durations_from_when_it_is_applied<H: Harness>(h: &H) {
    let store = h.open().await;
    let app = Application::new(h, &store);
    let queue = store
        .queue("q", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    h.advance(-1000);
    let delayed = queue
        .job(&1)
        .delay(HOUR + SECOND / 2)
        .expires(DAY)
        .command();
    let timed = queue.job(&2).run_at(UNIX_EPOCH + 13 * SECOND / 2).command();
    h.advance(1000);
    app.commit(&delayed.unwrap()).await;
    app.commit(&timed.unwrap()).await;

    let page = queue
        .jobs(alkstore::JobState::Pending, None, 9)
        .await
        .unwrap();
    let job = |payload: &[u8]| page.jobs.iter().find(|job| job.payload == payload).unwrap();
    let delayed = job(b"1");
    assert_eq!(delayed.run_at - delayed.created_at, 3602);
    assert_eq!(delayed.expires_at, Some(delayed.created_at + 86_401));
    assert_eq!(job(b"2").run_at, 7);
}

/// `command` fails for what `send` rejects, and for what the SQL producers can't store.
// Guarantees: CMD3
pub(super) async fn a_command_refuses_invalid_and_unsupported_options<H: Harness>(h: &H) {
    let store = h.open().await.with_payload_limit(5);
    let queue = store
        .queue("q", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    let stream = store.stream("s").unwrap().typed::<i64>();
    let outbox = store.outbox("o").unwrap().typed::<i64>();
    let job = || queue.job(&1);
    let tomorrow = store.now().await.unwrap() + DAY;
    for (command, expected) in [
        (job().debounce("k", HOUR, DAY).command(), "debounce"),
        (
            queue.each(&[1]).debounce_by(|_| "k", HOUR, DAY).command(),
            "debounce",
        ),
        (outbox.job(&1).command(), "queue"),
        (job().header("a", "\0").command(), "header"),
        (job().header("a\0", "b").command(), "header"),
        (stream.event(&1).header("a", "\0").command(), "header"),
        (job().max_attempts(0).command(), "max_attempts"),
        (job().unique_for(HOUR).command(), "unique_for"),
        (job().delay(HOUR).run_at(tomorrow).command(), "delay"),
        (job().expires(Duration::ZERO).command(), "expires"),
        (job().delay(DAY).expires(HOUR).command(), "expires"),
        (job().run_at(tomorrow).expires(HOUR).command(), "expires"),
    ] {
        let error = error_of(command);
        assert!(
            matches!(error, Error::InvalidArgument { argument, .. } if argument == expected),
            "{expected}: {error:?}"
        );
    }
    error_of(job().group("").command());
    error_of(job().unique("", OnConflict::Keep).command());
    error_of(stream.event(&1).key("").command());
    for command in [
        queue.job(&123_456).command(),
        stream.event(&123_456).command(),
    ] {
        assert!(matches!(command, Err(Error::PayloadTooLarge { .. })));
    }
    // This only looks like an escaped NUL.
    let command = job().header("a", r"\u0000").command().unwrap();
    Application::new(h, &store).commit(&command).await;
}

/// Not even the valid part of a malformed or newer command is stored.
// Guarantees: CMD3
pub(super) async fn a_malformed_command_stores_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let app = Application::new(h, &store);
    let queue = store
        .queue("q", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    let valid = queue.job(&1).command().unwrap();
    let job = serde_json::from_str::<Value>(&valid).unwrap()["jobs"][0].take();
    let event = json!({"stream": "s", "payload": "1"});
    for command in ["", "null", "[]", &valid[..valid.len() - 1]] {
        app.commit_despite_error(command).await;
    }
    for command in [
        json!({"jobs": [job]}),
        json!({"version": 1}),
        json!({"version": 1, "jobs": null}),
        json!({"version": 1, "jobs": job}),
        json!({"version": 1, "jobs": [job], "events": [event]}),
        json!({"version": 1, "jobs": [job, 1]}),
        json!({"version": 1, "jobs": [job, {"queue": "q"}]}),
        json!({"version": 1, "events": [event, {"stream": "s", "payload": "{"}]}),
        json!({"version": 1, "step": {}}),
    ] {
        app.commit_despite_error(&command.to_string()).await;
    }
    let newer = json!({"version": 2, "jobs": [job]}).to_string();
    let error = error_of(app.run(true, &newer, async |applied| applied).await);
    assert!(format!("{error:#}").contains("version"), "{error:#}");
    assert!(queue.claim_one("w").await.unwrap().is_none());
    assert_eq!(read_all(&store, "s").await, []);
}

// Guarantees: CMD8
pub(super) async fn an_offline_store_builds_the_same_commands<H: Harness>(h: &H) {
    fn commands<E: MaybeEngine>(store: Store<E>) -> [Result<String, String>; 7] {
        let store = store.with_payload_limit(9).with_headers(|headers| {
            headers.insert("traceparent", "00-17");
        });
        let opts = QueueOpts::default().max_attempts(7);
        let queue = store.queue("q", opts).unwrap().typed::<i64>();
        let stream = store.stream("s").unwrap().typed::<i64>();
        let results = [
            queue
                .job(&1)
                .unique("k", OnConflict::RunAgain)
                .unique_for(HOUR)
                .command(),
            queue
                .each(&[2, 3])
                .group_by(i64::to_string)
                .delay(HOUR + SECOND / 2)
                .expires(DAY)
                .command(),
            queue
                .job(&4)
                .run_at(UNIX_EPOCH)
                .expires(DAY)
                .priority(-1)
                .command(),
            stream
                .each(&[5, 6])
                .key_by(i64::to_string)
                .header("a", "b")
                .command(),
            queue.job(&i64::MAX).command(),
            queue.job(&7).debounce("k", SECOND, HOUR).command(),
            stream.event(&8).key("").command(),
        ];
        results.map(|result| result.map_err(|error| error.to_string()))
    }

    let without_runtime = std::thread::spawn(|| commands(Store::offline()));
    let (store, offline) = (h.open().await, without_runtime.join().unwrap());
    assert_eq!(offline, commands(store.clone()));
    assert!(offline[4..].iter().all(Result::is_err), "{offline:?}");
    let app = Application::new(h, &store);
    for command in &offline[..4] {
        app.commit(command.as_ref().unwrap()).await;
    }
    let queue = store.queue("q", QueueOpts::default()).unwrap();
    let job = queue.claim_one("w").await.unwrap().unwrap();
    assert_eq!((&job.payload[..], job.max_attempts), (&b"1"[..], 7));
    assert_eq!(numbers(&read_all(&store, "s").await), [5, 6]);
}
