//! Moving a database to another engine.

use std::time::Duration;

use alkstore::engine::{Scope, Transfer as _};
use alkstore::{
    CatchUp, Engine, EnqueueOpts, Error, OnConflict, QueueOpts, Record, ScheduleOpts, Signal, Step,
    Store, StreamInfo,
};

use crate::reference::{Database, Reference};
use crate::support::{offsets, read_all};
use crate::{Extension, Harness, model};

alkstore_macros::cases! {
    transfer in crate::run::sendable:
    #[cover] a_copy_to_another_engine_and_back_changes_nothing,
    any_database_can_be_copied,
    #[cover] cron_and_paused_schedules_are_copied_or_refused,
    #[needs(Cron)] an_import_restores_shifted_cron_times,
    #[cover] schedules_with_rules_are_copied_or_refused,
    #[cover] notices_of_deaths_are_copied_or_refused,
    pages_of_keys_continue_across_queues,
    #[needs(Runs)] pages_of_steps_and_signals_continue_across_workflows,
    a_page_of_exported_jobs_is_bounded,
    numbers_continue_after_a_copy,
    a_copied_claim_lapses_and_its_job_runs_again,
    #[cover] only_an_empty_database_is_a_target,
    an_interrupted_copy_can_be_started_again,
    #[cover] an_import_that_is_cut_off_does_not_finish,
    events_are_copied_while_others_are_published,
}

/// Stores entries of every kind.
async fn fill<E: Engine>(store: &Store<E>) {
    let queue = store.queue("work", QueueOpts::default()).unwrap();
    let plain = EnqueueOpts::default;
    let opts = plain()
        .priority(-3)
        .header("tenant", "acme")
        .expires(Duration::from_secs(900));
    queue.enqueue(&"expiring \u{0} é", opts).await.unwrap();
    queue
        .enqueue(&2, plain().delay(Duration::from_secs(50)))
        .await
        .unwrap();
    queue
        .clone()
        .typed()
        .each(&[1; 5])
        .priority(9)
        .send()
        .await
        .unwrap();
    let mut claims = queue.claim_batch("w", 4).await.unwrap().into_iter();
    let mut next = || claims.next().expect("four jobs are ready");
    assert!(next().fail(Some("broken")).await.unwrap());
    assert!(next().retry("later", Some(60)).await.unwrap());
    let outbox = store.outbox("mail").unwrap();
    outbox.enqueue(&"hello", plain()).await.unwrap();

    let unique = store.queue("unique", QueueOpts::default()).unwrap();
    for key in ["ended", "runs again", "pending"] {
        unique
            .clone()
            .typed()
            .job(&1)
            .unique(key, OnConflict::Keep)
            .unique_for(Duration::from_secs(5000))
            .send()
            .await
            .unwrap();
    }
    let ended = unique
        .claim_one("w")
        .await
        .unwrap()
        .expect("a job is ready");
    unique
        .claim_one("w")
        .await
        .unwrap()
        .expect("a job is ready");
    unique
        .clone()
        .typed()
        .job(&2)
        .unique("runs again", OnConflict::RunAgain)
        .send()
        .await
        .unwrap();
    assert!(ended.ack().await.unwrap());
    unique.pause().await.unwrap();

    let stream = store.stream("orders").unwrap();
    stream.publish_with_key(Some("k"), &"first").await.unwrap();
    stream.clone().typed().each(&[2, 3]).send().await.unwrap();
    stream.publish_with_key(Some("é"), &4).await.unwrap();
    stream.trim_to(1).await.unwrap();
    stream.save_offset("billing", 3).await.unwrap();
    let trimmed = store.stream("trimmed").unwrap();
    trimmed.clone().typed().each(&[1, 2]).send().await.unwrap();
    trimmed.trim_to(2).await.unwrap();

    store
        .try_lock("held", "host", 1000)
        .await
        .unwrap()
        .expect("it is free");
    let released = store.try_lock("released", "host", 1000).await.unwrap();
    assert!(released.expect("it is free").release().await.unwrap());
    let opts = ScheduleOpts::default()
        .priority(2)
        .expires(Duration::from_secs(60));
    store
        .schedule("hourly", "@every 1h", "work", &"tick", opts)
        .await
        .unwrap();
}

/// Returns everything that is stored, except for the last ids and the salt.
pub(crate) async fn records<E: Engine>(store: &Store<E>) -> Vec<Record> {
    let (mut export, mut all) = (store.export(), Vec::new());
    while let Some(records) = export.next().await.unwrap() {
        all.extend(records);
    }
    all.retain(|record| !matches!(record, Record::LastIds(_) | Record::StepKeySalt { .. }));
    all
}

/// Compares two exports, and shows only the first record that differs.
#[track_caller]
pub(crate) fn assert_same(found: &[Record], expected: &[Record]) {
    for n in 0..found.len().max(expected.len()) {
        assert_eq!(
            found.get(n),
            expected.get(n),
            "record {n} of the export differs"
        );
    }
}

pub(crate) fn reference() -> Store<Reference> {
    Store::new(Reference::new(Database::new()))
}

pub(crate) async fn copy<E: Engine, F: Engine>(from: &Store<E>, to: &Store<F>) {
    let copy = from.copy_to(to, "test").await.unwrap();
    copy.finish(|_| ()).await.unwrap();
}

/// Every entry arrives as it was, and can also be written as JSON.
// Guarantees: D1
async fn a_copy_to_another_engine_and_back_changes_nothing<H: Harness>(h: &H) {
    let (store, other, back) = (h.open().await, reference(), H::new().await);
    fill(&store).await;
    let before = records(&store).await;
    assert_eq!(before.len(), 22, "{before:#?}");
    let text = serde_json::to_string(&before).unwrap();
    assert_same(
        &serde_json::from_str::<Vec<Record>>(&text).unwrap(),
        &before,
    );
    copy(&store, &other).await;
    assert_same(&records(&other).await, &before);
    let back = back.open().await;
    copy(&other, &back).await;
    assert_same(&records(&back).await, &before);
    assert_same(&records(&store).await, &before);
}

/// A database in any state that operations can lead to is copied completely.
// Guarantees: D1
async fn any_database_can_be_copied<H: Harness>(h: &H) {
    for _ in 0..3 {
        model::fill(h, 3).await;
        let (store, other, back) = (h.open().await, reference(), H::new().await);
        let before = records(&store).await;
        copy(&store, &other).await;
        assert_same(&records(&other).await, &before);
        let back = back.open().await;
        copy(&other, &back).await;
        assert_same(&records(&back).await, &before);
    }
}

/// A page of unique keys continues with the next queue's first key, even if it sorts before the
/// cursor's key.
// Guarantees: D1
async fn pages_of_keys_continue_across_queues<H: Harness>(h: &H) {
    let store = h.open().await;
    let all = [("a", "y"), ("b", "x"), ("b", "y"), ("c", "a")];
    for (queue, key) in all.into_iter().rev() {
        let queue = store.queue(queue, QueueOpts::default()).unwrap().typed();
        let job = queue.job(&0).unique(key, OnConflict::Keep);
        job.send().await.unwrap();
    }
    for (start, after) in [("", "")].into_iter().chain(all).enumerate() {
        let page = store
            .engine()
            .export_keys(after.0, after.1, 2)
            .await
            .unwrap();
        let page = Vec::from_iter(page.iter().map(|one| (&*one.queue, &*one.key)));
        assert_eq!(
            page,
            all[start..all.len().min(start + 2)],
            "after {after:?}"
        );
    }
}

/// After one workflow has filled a page, an export continues with the next workflow's first step
/// or signal, although its number is lower than the cursor's.
// Guarantees: D1, RU8
async fn pages_of_steps_and_signals_continue_across_workflows<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue("work", QueueOpts::default()).unwrap().typed();
    // An export asks for 1000 entries at a time.
    for count in [1000, 1] {
        let id = queue.job(&0).send().await.unwrap();
        let mut job = queue.get_job(id).await.unwrap().unwrap();
        job.run_id = Some(id);
        let steps = (1..=count).map(|number| {
            let mut step = Step::default();
            (step.run_id, step.number, step.name) = (id, number, number.to_string());
            (step.ended_at, step.value) = (Some(0), Some("0".into()));
            Record::Step(step)
        });
        // No two signals share a number, because an engine may draw them from one sequence.
        let signals = (count..2 * count).map(|number| {
            let mut signal = Signal::default();
            (signal.run_id, signal.number, signal.value) = (id, number, "0".into());
            (signal.queue, signal.name) = ("work".into(), "paid".into());
            Record::Signal(signal)
        });
        let all = Vec::from_iter([job.into()].into_iter().chain(steps).chain(signals));
        let engine = store.engine();
        engine.import(Scope::AutoCommit, &all).await.unwrap();
    }
    let all = records(&store).await;
    let steps = all.iter().filter(|one| matches!(one, Record::Step(_)));
    let signals = all.iter().filter(|one| matches!(one, Record::Signal(_)));
    assert_eq!((steps.count(), signals.count()), (1001, 1001));
}

/// `export_jobs` stops at its limit, or after the job that brings the payloads to the given size.
// Guarantees: D1
async fn a_page_of_exported_jobs_is_bounded<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue("work", QueueOpts::default()).unwrap().typed();
    // With its quotes, each payload has 1000 bytes.
    let ids = queue.each(&vec!["x".repeat(998); 4]).send().await.unwrap();
    for dead in [false, true] {
        if dead {
            for claim in queue.claim_batch("w", 4).await.unwrap() {
                assert!(claim.fail(None).await.unwrap());
            }
        }
        for (limit, bytes, count) in [(9, 1, 1), (9, 1000, 1), (9, 1900, 2), (2, i64::MAX, 2)] {
            let page = store.engine().export_jobs(dead, ids[0], limit, bytes).await;
            let page = Vec::from_iter(page.unwrap().iter().map(|job| job.id));
            assert_eq!(
                page,
                ids[1..=count],
                "dead: {dead}, limit: {limit}, bytes: {bytes}"
            );
        }
    }
}

/// Ids, offsets and tokens that were used before a copy are not used again after it, even if the entries are
/// gone.
// Guarantees: D1
async fn numbers_continue_after_a_copy<H: Harness>(h: &H) {
    let (first, store, last) = (reference(), h.open().await, reference());
    fill(&first).await;
    let queue = first.queue("work", QueueOpts::default()).unwrap();
    let id = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    assert!(queue.cancel(id).await.unwrap());
    let lock = first.try_lock("released", "host", 1000).await.unwrap();
    let lock = lock.expect("it is free");
    let token = lock.token();
    lock.release().await.unwrap();
    copy(&first, &store).await;
    copy(&store, &last).await;
    continues(&store, id, token).await;
    continues(&last, id, token).await;
}

async fn continues<E: Engine>(store: &Store<E>, id: i64, token: i64) {
    let queue = store.queue("work", QueueOpts::default()).unwrap();
    assert!(queue.enqueue(&1, EnqueueOpts::default()).await.unwrap() > id);
    for (stream, next) in [("orders", 5), ("trimmed", 3)] {
        assert_eq!(
            store.stream(stream).unwrap().publish(&5).await.unwrap(),
            next
        );
    }
    let lock = store.try_lock("released", "host", 1000).await.unwrap();
    assert!(lock.expect("it is free").token() > token);
    let held = store.try_lock("held", "another", 1000).await.unwrap();
    assert!(held.is_none(), "the lock is still held");
}

/// A claim holds on the new database until its deadline, and counts as an attempt.
// Guarantees: D1
async fn a_copied_claim_lapses_and_its_job_runs_again<H: Harness>(h: &H) {
    let (store, target) = (reference(), h.open().await);
    let opts = QueueOpts::default().lease(Duration::from_secs(100));
    let queue = store.queue("work", opts).unwrap();
    let id = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    queue.claim_one("w").await.unwrap().expect("a job is ready");
    copy(&store, &target).await;
    let queue = target.queue("work", QueueOpts::default()).unwrap();
    assert!(queue.claim_one("w").await.unwrap().is_none());
    h.advance(200);
    let claim = queue
        .claim_one("w")
        .await
        .unwrap()
        .expect("the claim has lapsed");
    assert_eq!((claim.id, claim.attempts, claim.claims), (id, 2, 2));
    assert!(claim.ack().await.unwrap());
}

/// Nothing is written to a database that is in use.
// Guarantees: D2
async fn only_an_empty_database_is_a_target<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, reference());
    store.stream("s").unwrap().publish(&1).await.unwrap();
    let refused = other.copy_to(&store, "other").await.map(drop).unwrap_err();
    assert!(
        matches!(
            refused,
            Error::InvalidArgument {
                argument: "target",
                ..
            }
        ),
        "{refused}"
    );
    assert_eq!(read_all(&store, "s").await.len(), 1);
    copy(&store, &other).await;
    let again = store.copy_to(&other, "test").await.map(drop).unwrap_err();
    assert!(again.to_string().contains("not empty"), "{again}");
}

/// A copy that was interrupted goes on under the same name. Entries that are gone from the source by then are
/// not in the target.
// Guarantees: D2
async fn an_interrupted_copy_can_be_started_again<H: Harness>(h: &H) {
    let (store, target) = (h.open().await, H::new().await);
    fill(&store).await;
    let queue = store.queue("work", QueueOpts::default()).unwrap();
    let id = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    let target = target.open().await;
    let import = target.import("test").await.unwrap();
    let mut export = store.export();
    while let Some(records) = export.next().await.unwrap() {
        import.write(&records).await.unwrap();
    }
    drop(import);
    assert!(
        target
            .queue("work", QueueOpts::default())
            .unwrap()
            .get_job(id)
            .await
            .unwrap()
            .is_some()
    );

    assert!(queue.cancel(id).await.unwrap());
    let another = store
        .copy_to(&target, "another")
        .await
        .map(drop)
        .unwrap_err();
    assert!(another.to_string().contains("`test`"), "{another}");
    copy(&store, &target).await;
    assert_same(&records(&target).await, &records(&store).await);
}

/// Events are copied in advance, and later ones with the rest.
// Guarantees: D2
async fn events_are_copied_while_others_are_published<H: Harness>(h: &H) {
    let (store, target) = (h.open().await, reference());
    let stream = store.stream("s").unwrap();
    let mut copy = store.copy_to(&target, "test").await.unwrap();
    for n in 1..=3 {
        stream.publish(&n).await.unwrap();
        let copied = copy.copy_events(|_| ()).await.unwrap();
        assert_eq!(copied.events, n);
        assert_eq!(read_all(&target, "s").await.len() as u64, n);
    }
    stream.publish(&4).await.unwrap();
    stream.trim_to(2).await.unwrap();
    let copied = copy.finish(|_| ()).await.unwrap();
    assert_eq!(copied.events, 4);
    assert_eq!(offsets(&read_all(&target, "s").await), [3, 4]);
    let streams: Vec<StreamInfo> = target.streams("", 10).await.unwrap();
    assert_eq!((streams[0].head, streams[0].first), (4, Some(3)));
}

/// An import that ends within a stream fails, and succeeds when it is repeated with all records.
// Guarantees: D3
async fn an_import_that_is_cut_off_does_not_finish<H: Harness>(h: &H) {
    let (source, target) = (reference(), h.open().await);
    fill(&source).await;
    let (import, mut export) = (target.import("test").await.unwrap(), source.export());
    while let Some(page) = export.next().await.unwrap() {
        if matches!(page[0], Record::Event(_)) {
            import.write(&page[..1]).await.unwrap();
            break;
        }
        import.write(&page).await.unwrap();
    }
    let error = import.finish().await.unwrap_err();
    assert!(error.to_string().contains("cut off"), "{error}");
    copy(&source, &target).await;
    let mut exports = [records(&target).await, records(&source).await];
    if !h.has(Extension::Runs) {
        // Such an engine may drop error histories.
        for record in exports.iter_mut().flatten() {
            if let Record::Job(job) = record {
                job.errors.clear();
            }
        }
    }
    assert_same(&exports[0], &exports[1]);
}

/// An export by 0.1.2 has some cron schedules' times 2^62 seconds away.
// Guarantees: CR15
async fn an_import_restores_shifted_cron_times<H: Harness>(h: &H) {
    let (source, target) = (reference(), h.open().await);
    let queue = source.queue("q", QueueOpts::default()).unwrap().typed();
    queue.job(&1).cron("s", "0 22 L * *", "UTC").await.unwrap();
    let real = source.schedules("", 9).await.unwrap();
    let mut shifted = real[0].clone();
    shifted.next_at += 1 << 62;
    shifted.planned_at = shifted.planned_at.map(|at| at - (1 << 62));
    let import = target.import("test").await.unwrap();
    import.write(&[shifted.into()]).await.unwrap();
    assert_eq!(target.schedules("", 9).await.unwrap(), real);
}

/// Cron and paused schedules have a kind of record of their own. An engine without them refuses it.
// Guarantees: CR15
async fn cron_and_paused_schedules_are_copied_or_refused<H: Harness>(h: &H) {
    let (source, target) = (reference(), h.open().await);
    let queue = source
        .queue("q", QueueOpts::default().max_attempts(7))
        .unwrap()
        .typed();
    for (name, rule) in [
        ("a", CatchUp::All),
        ("b", CatchUp::Skip),
        ("c", CatchUp::Latest),
    ] {
        queue
            .job(&name)
            .priority(3)
            .cron(name, "@daily", "Asia/Tokyo")
            .catch_up(rule)
            .await
            .unwrap();
    }
    for name in ["d", "e"] {
        source
            .schedule(name, "@every 1h", "q", name, ScheduleOpts::default())
            .await
            .unwrap();
    }
    for name in ["b", "e"] {
        source.pause_schedule(name).await.unwrap();
    }
    let before = records(&source).await;
    let text = serde_json::to_string(&before).unwrap();
    assert_eq!(text.matches("extended_schedule").count(), 4);
    let import = target.import("test").await.unwrap();
    let write = async |text: &str| {
        import
            .write(&serde_json::from_str::<Vec<_>>(text).unwrap())
            .await
    };
    let mislabelled = write(&text.replace("extended_schedule", "schedule")).await;
    assert!(matches!(mislabelled, Err(Error::InvalidArgument { .. })));
    if let Err(error) = write(&text).await {
        assert!(!h.has(Extension::Cron), "{error}");
        assert!(error.to_string().contains("extended_schedule"), "{error}");
        assert_eq!(target.schedules("", 9).await.unwrap(), []);
        return;
    }
    assert_eq!(
        target.schedules("", 9).await.unwrap(),
        source.schedules("", 9).await.unwrap()
    );
    source.unschedule("a").await.unwrap();
    copy(&source, &target).await;
    assert_same(&records(&target).await, &before[1..]);
}

/// A copy keeps the rules of a schedule, and its live job still holds it up. An engine without rules refuses them.
// Guarantees: SB6
async fn schedules_with_rules_are_copied_or_refused<H: Harness>(h: &H) {
    let (source, target) = (reference(), h.open().await);
    let queue = source.queue("q", QueueOpts::default()).unwrap().typed();
    queue.job(&1).every("a", alkstore::DAY).await.unwrap();
    let cron = queue.job(&1).cron(&"b".repeat(255), "@daily", "UTC");
    let name = cron.skip_while_live().await.unwrap().name;
    let before = records(&source).await;
    let text = serde_json::to_string(&before).unwrap();
    assert_eq!(text.matches("schedule_with_rules").count(), 2);
    let import = target.import("test").await.unwrap();
    if let Err(error) = import
        .write(&serde_json::from_str::<Vec<_>>(&text).unwrap())
        .await
    {
        assert!(!h.has(Extension::ScheduleRules), "{error}");
        assert_eq!(target.schedules("", 9).await.unwrap(), []);
        return;
    }
    let live = source.run_schedule(&name).await.unwrap();
    copy(&source, &target).await;
    assert_eq!(
        target.schedules("", 9).await.unwrap(),
        source.schedules("", 9).await.unwrap()
    );
    assert_eq!(target.run_schedule(&name).await.unwrap(), live);
}

/// A copy keeps the notices and goes on leaving them, and its dead jobs leave no second one.
// Guarantees: ND3
async fn notices_of_deaths_are_copied_or_refused<H: Harness>(h: &H) {
    use crate::operate::deaths::{kill, take_notices, watched};
    let (source, target) = (reference(), h.open().await);
    kill(&watched(&source, QueueOpts::default()).await, "before").await;
    let before = records(&source).await;
    let mut reversed: Vec<Record> =
        serde_json::from_str(&serde_json::to_string(&before).unwrap()).unwrap();
    reversed.reverse();
    let import = target.import("test").await.unwrap();
    if let Err(error) = import.write(&reversed).await {
        assert!(!h.has(Extension::DeathNotices), "{error}");
        return;
    }
    let queue = target.queue("work", QueueOpts::default()).unwrap().typed();
    assert_eq!(take_notices(&queue).await.len(), 1);
    copy(&source, &target).await;
    assert_same(&records(&target).await[1..], &before[1..]);
    kill(&queue, "after").await;
    assert_eq!(take_notices(&queue).await.len(), 2);
}
