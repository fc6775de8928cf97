//! Encrypted values in jobs, events, workflows and sagas.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, Engine, HOUR, JobState, Policy, QueueDef, SignalName, StreamDef, TypedQueue};
use alkstore_test::TestDb;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::sealed::{Sealed, set_test_keys};
use super::search::stored;

#[derive(Serialize, Deserialize)]
struct Welcome {
    user: u64,
    address: Sealed<String>,
}

const MAIL: QueueDef<Welcome> = QueueDef::new("mail");
const CHARGES: QueueDef<Sealed<u64>> = QueueDef::new("charges");
const ORDERS: QueueDef<()> = QueueDef::new("orders");
const REFUNDS: QueueDef<Sealed<String>> = QueueDef::new("refunds");
const BY_ID: QueueDef<u64> = QueueDef::new("by-id");

#[alkstore_test::test]
async fn one_field_can_be_encrypted<E: Engine>(db: TestDb<E>) -> Result<(), Failure> {
    set_test_keys();
    let mail = db.store().queue_of(MAIL);

    let address = Sealed("ada@example.com".to_owned());
    let id = mail.job(&Welcome { user: 7, address }).send().await?;

    let job = mail.get_job(id).await?.expect("the job is pending");
    assert!(job.payload.starts_with(br#"{"user":7,"address":"2:"#));
    let welcome: Welcome = serde_json::from_slice(&job.payload)?;
    assert_eq!(welcome.address.0, "ada@example.com");
    Ok(())
}

/// Lets one scenario run with and without encryption.
trait Text: Serialize + DeserializeOwned + Send + Sync + 'static {
    fn new(text: &str) -> Self;
    fn text(&self) -> &str;
}

impl Text for String {
    fn new(text: &str) -> Self {
        text.to_owned()
    }

    fn text(&self) -> &str {
        self
    }
}

impl Text for Sealed<String> {
    fn new(text: &str) -> Self {
        Self(text.to_owned())
    }

    fn text(&self) -> &str {
        &self.0
    }
}

const MARKERS: [&str; 8] = [
    "in-job",
    "in-event",
    "in-step",
    "in-signal",
    "in-child",
    "in-result",
    "in-progress",
    "in-output",
];

/// Runs a workflow and a consumer that store a different marker in each place. Returns the markers
/// that are in the database while the workflow is suspended, and after it is done.
async fn find_markers<E: Engine, T: Text>(
    db: &TestDb<E>,
) -> Result<[BTreeSet<&'static str>; 2], Failure> {
    let store = db.store();
    let parents = store.queue_of(QueueDef::<T>::new("parents"));
    let children = store.queue_of(QueueDef::<T>::new("children"));
    let events = store.stream_of(StreamDef::<T>::new("events"));
    for queue in [&parents, &children] {
        queue.set_policy(Policy::default().keep_done(DAY)).await?;
    }
    let seen = Arc::new(Mutex::new(BTreeSet::<String>::new()));
    let note = {
        let seen = Arc::clone(&seen);
        move |value: &T| {
            let mut seen = seen.lock().expect("no handler panics");
            seen.insert(value.text().to_owned());
        }
    };
    let (note_event, note_child) = (note.clone(), note.clone());
    let worker = store
        .worker("test", ())
        .handle(events.consumer("reader"), async move |_, event| {
            note_event(&event);
            Ok(())
        })
        .handle(children.slots(1), async move |run, child| {
            note_child(&child);
            Ok(run.output(&T::new("in-result"))?)
        })
        // The child's payload is encrypted again on each replay, which the worker accepts.
        .handle(parents.slots(1), async move |mut run, job| {
            note(&job);
            note(&run.step("step", async || Ok(T::new("in-step"))).await?);
            let child = T::new("in-child");
            note(&run.call("call", children.job(&child), DAY).await??);
            run.progress(&T::new("in-progress"))?;
            run.sleep("sleep", HOUR).await?;
            let signal = run.receive(SignalName::new("signal"), DAY).await?;
            note(&signal.ok_or("no signal")?);
            Ok(run.output(&T::new("in-output"))?)
        });

    events.event(&T::new("in-event")).send().await?;
    let id = parents.job(&T::new("in-job")).send().await?;
    let (workflow, signal) = (parents.workflow(id), T::new("in-signal"));
    workflow.signal(SignalName::new("signal"), &signal).await?;
    assert_eq!(worker.drain_now().await?.failures, []);
    let while_suspended = stored(db, &MARKERS).await?;

    db.clock().advance(HOUR);
    assert_eq!(worker.drain_now().await?.failures, []);
    let when_done = stored(db, &MARKERS).await?;

    let done = parents.jobs(JobState::Done, None, 1).await?.jobs;
    let output = done[0].output_as::<T>()?.ok_or("no output")?;
    assert_eq!(output.text(), "in-output");
    let seen = seen.lock().expect("no handler panics");
    assert_eq!(
        *seen,
        MARKERS[..6].iter().map(|&text| text.into()).collect()
    );
    Ok([while_suspended, when_done])
}

#[alkstore_test::test]
async fn no_column_holds_an_encrypted_value<E: Engine>(db: TestDb<E>) -> Result<(), Failure> {
    set_test_keys();
    let found = find_markers::<E, Sealed<String>>(&db).await?;
    assert_eq!(found, [BTreeSet::new(), BTreeSet::new()]);
    Ok(())
}

#[alkstore_test::test]
async fn the_search_finds_every_plain_value<E: Engine>(db: TestDb<E>) -> Result<(), Failure> {
    let [while_suspended, when_done] = find_markers::<E, String>(&db).await?;
    assert_eq!(while_suspended, MARKERS[..7].iter().copied().collect());
    // A job that is done no longer has progress.
    let kept = MARKERS.into_iter().filter(|&text| text != "in-progress");
    assert_eq!(when_done, kept.collect());
    Ok(())
}

#[alkstore_test::test]
async fn step_keys_are_the_same_on_replay<E: Engine>(db: TestDb<E>) -> Result<(), Failure> {
    set_test_keys();
    let queue = db.store().queue_of(CHARGES);
    queue.job(&Sealed(7)).send().await?;
    let worker = db.store().worker("test", ());
    let worker = worker.handle(queue.slots(1), async |mut run, _| {
        let key = run.step_key("charge");
        let first_key = run.step("key", async || Ok(key.clone())).await?;
        run.sleep("sleep", HOUR).await?;
        assert_eq!(key, first_key);
        Ok(())
    });
    let drained = worker.drain_for(db.clock(), DAY).await?;
    assert_eq!((drained.done, drained.failures), (1, vec![]));
    Ok(())
}

/// How a saga adds its compensation.
#[derive(Clone, Copy)]
enum Refund {
    Encrypted,
    Guarded,
    ById,
}

async fn add_refund<E: Engine>(
    run: &mut Attempt<()>,
    how: Refund,
    refunds: &TypedQueue<E, Sealed<String>>,
    refunds_by_id: &TypedQueue<E, u64>,
) -> Result<(), Failure> {
    let account = Sealed("account 7".to_owned());
    match how {
        Refund::Encrypted => {
            run.add_compensation("refund", refunds.job(&account))
                .await?
        }
        Refund::ById => {
            run.add_compensation("refund", refunds_by_id.job(&7))
                .await?
        }
        Refund::Guarded => {
            if !run.will_replay("refund").await? {
                let refund = refunds.job(&account);
                run.add_compensation("refund", refund).await?;
            }
        }
    }
    Ok(())
}

/// Runs a saga that is replayed after its charge. Returns its effects and its errors.
async fn run_saga<E: Engine>(
    db: &TestDb<E>,
    how: Refund,
    is_in_stock: bool,
) -> Result<(Vec<String>, Vec<String>), Failure> {
    set_test_keys();
    let store = db.store();
    let orders = store.queue_of(ORDERS);
    let refunds = store.queue_of(REFUNDS);
    let by_id = store.queue_of(BY_ID);
    let (sender, effects) = std::sync::mpsc::channel();
    let note = move |effect: &str| Ok::<_, Failure>(sender.send(effect.to_owned())?);
    let (note_refund, note_id) = (note.clone(), note.clone());
    let worker = store
        .worker("test", ())
        .handle(refunds.slots(1), async move |_, Sealed(account)| {
            note_refund(&format!("refund {account}"))
        })
        .handle(by_id.slots(1), async move |_, id| {
            note_id(&format!("refund account {id}"))
        })
        .handle(orders.slots(1), async move |mut run, ()| {
            add_refund(&mut run, how, &refunds, &by_id).await?;
            let (charge, ship) = (note.clone(), note.clone());
            run.step("charge", async move || charge("charge")).await?;
            run.sleep("sleep", HOUR).await?;
            if !is_in_stock {
                return Err(Failure::permanent("sold out"));
            }
            run.point_of_no_return("ship", async move || ship("ship"))
                .await
        });
    orders.job(&()).send().await?;
    let failures = worker.drain_for(db.clock(), DAY).await?.failures;
    let errors = failures.into_iter().map(|failure| failure.error).collect();
    Ok((effects.try_iter().collect(), errors))
}

#[alkstore_test::test]
async fn an_encrypted_compensation_stops_a_saga<E: Engine>(db: TestDb<E>) -> Result<(), Failure> {
    let (effects, errors) = run_saga(&db, Refund::Encrypted, true).await?;
    assert_eq!(effects, ["charge"]);
    assert!(errors[0].contains("its payload differs"), "{errors:?}");
    let orders = db.store().queue_of(ORDERS);
    assert_eq!(orders.jobs(JobState::Pending, None, 2).await?.jobs.len(), 1);
    Ok(())
}

#[alkstore_test::test]
async fn an_id_or_a_guard_lets_the_saga_ship_or_refund<E: Engine>(
    db: TestDb<E>,
) -> Result<(), Failure> {
    for how in [Refund::ById, Refund::Guarded] {
        let (effects, errors) = run_saga(&db, how, true).await?;
        assert_eq!(effects, ["charge", "ship"]);
        assert!(errors.is_empty(), "{errors:?}");
        let (effects, _) = run_saga(&db, how, false).await?;
        assert_eq!(effects, ["charge", "refund account 7"]);
    }
    Ok(())
}
