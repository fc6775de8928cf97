//! Values that don't fit in a narrow column.

use alkstore::engine::LastIds;
use alkstore::{Headers, OnConflict, QueueOpts, Record, StreamInfo};

use crate::Harness;
use crate::support::{CENTURY, default_job, job_of, offsets, read_all, wide_text};

/// Ids, attempt counts, offsets and fencing tokens keep growing beyond 32 bits. An import gets them there.
// Guarantees: D1, L3, M1, S3
pub(super) async fn ids_offsets_and_tokens_exceed_32_bits<H: Harness>(h: &H) {
    const LAST: i64 = 1 << 33;
    let store = h.open().await;
    let mut stream = StreamInfo::default();
    (stream.name, stream.head) = ("stream".into(), LAST);
    let job = job_of! {
        claims: LAST,
        attempts: LAST,
        max_attempts: i64::MAX,
        ..default_job(LAST, "work", b"0", 0)
    };
    let ids = LastIds {
        job: LAST,
        lock_token: LAST,
    };
    let import = store.import("test").await.unwrap();
    import
        .write(&[Record::LastIds(ids), Record::Stream(stream), job.into()])
        .await
        .unwrap();
    import.finish().await.unwrap();

    let queue = store.queue("work", QueueOpts::default()).unwrap().typed();
    let claim = queue.claim_one("w").await.unwrap().expect("a job is ready");
    assert_eq!(
        (claim.id, claim.attempts, claim.claims),
        (LAST, LAST + 1, LAST + 1),
        "the imported job's id or counters were narrowed"
    );
    assert!(claim.heartbeat(60).await.unwrap());
    assert!(claim.ack().await.unwrap());
    let send = || queue.job(&1).unique("k", OnConflict::Keep).send();
    let id = send().await.unwrap().id;
    assert!(id > LAST, "the new job id {id} must exceed {LAST}");
    assert_eq!(
        send().await.unwrap().id,
        id,
        "the key must keep its job's id"
    );
    let claim = queue.claim_one("w").await.unwrap().expect("a job is ready");
    assert!(claim.fail(None).await.unwrap());
    assert!(
        queue.requeue(id).await.unwrap() > Some(id),
        "the dead job must be requeued with a greater id"
    );

    let stream = store.stream("stream").unwrap();
    assert_eq!(
        stream.publish(&1).await.unwrap(),
        LAST + 1,
        "offsets must continue"
    );
    assert!(stream.save_offset("consumer", LAST).await.unwrap());
    let events = stream.read_from_consumer("consumer", 10).await.unwrap();
    assert_eq!(offsets(&events), [LAST + 1]);

    let lock = store.try_lock("door", "a", 60).await.unwrap().unwrap();
    let token = lock.token();
    assert!(
        token > LAST,
        "the new fencing token {token} must exceed {LAST}"
    );
    assert!(lock.renew(60).await.unwrap());
    assert!(lock.release().await.unwrap());
}

/// Published and appended events keep the largest key and headers, four-byte characters and a time
/// beyond 32 bits, even if their store closes before anyone has read them.
// Guarantees: M3, M10, Q19, T1
pub(super) async fn an_event_keeps_extreme_values<H: Harness>(h: &H) {
    let store = h.open().await;
    h.advance(CENTURY);
    let (key, payload) = (wide_text(1 << 20), wide_text(70_000));
    let header = wide_text((16 << 10) - r#"{"h":""}"#.len());
    let stream = store.stream("stream").unwrap().typed();
    let event = || stream.event(&payload).key(&key).header("h", &header);
    event().send().await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    event().send_tx(&mut tx).await.unwrap();
    tx.commit().await.unwrap();
    store.close().await;

    let events = read_all(&h.open().await, "stream").await;
    assert_eq!(
        offsets(&events),
        [1, 2],
        "both events must outlive their store"
    );
    for event in events {
        for (field, is_kept) in [
            ("key", event.key.as_ref() == Some(&key)),
            (
                "headers",
                event.headers == Headers::from_iter([("h", &header)]),
            ),
            (
                "payload",
                event.payload == serde_json::to_vec(&payload).unwrap(),
            ),
            ("time", event.created_at > i64::from(u32::MAX)),
        ] {
            assert!(
                is_kept,
                "the engine changed the {field} of event {}",
                event.offset
            );
        }
    }
}
