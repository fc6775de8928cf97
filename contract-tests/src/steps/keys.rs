//! Step keys differ between databases, and never change within one.

use alkstore::engine::Operate as _;
use alkstore::worker::AttemptBatch;
use alkstore::{Error, ExportReader, ExportWriter, Record, StopToken};

use super::*;
use crate::transfer::{copy, reference};

/// The hash for the step `charge` and the payload 1, in a database without a salt.
const UNSALTED: &str = "c2d2fb119dc8e8f2";

/// The record of a salt that doesn't fit a double, and the hash that it gives.
const SALT: &str = r#"{"record":"step_key_salt","salt":"-9223372036854775807"}"#;
const SALTED: &str = "341057581d1fcdaf";

fn hash_of(run: &Attempt<()>) -> String {
    let key = run.step_key("charge");
    key.split_once('-').unwrap().1.to_owned()
}

impl<E: Engine> Runs<E> {
    fn hashing_worker(&self) -> Worker<E, ()> {
        self.worker(async |run, _, log| {
            log.add(hash_of(&run));
            Ok(())
        })
    }

    /// Runs a job, and returns its step key without the id.
    async fn next_hash(&self) -> String {
        self.send(1).await;
        assert_eq!(self.hashing_worker().drain_now().await.unwrap().done, 1);
        self.log.take().remove(0)
    }

    async fn export_file(&self) -> Vec<u8> {
        let (mut export, mut file) = (self.store.export(), Vec::new());
        let mut writer = ExportWriter::new(&mut file);
        while let Some(records) = export.next().await.unwrap() {
            writer.write(&records).unwrap();
        }
        writer.finish().unwrap();
        file
    }

    /// Writes one record at a time, because page boundaries must not matter.
    async fn import_file(&self, file: &[u8]) -> alkstore::Result<()> {
        let import = self.store.import("test").await?;
        let mut reader = ExportReader::new(file);
        while let Some(records) = reader.next_page().unwrap() {
            for record in records {
                import.write(&[record]).await?;
            }
        }
        import.finish().await
    }
}

fn new_reference(h: &impl Harness) -> Runs<crate::reference::Reference> {
    Runs::of(reference(), &h.clock())
}

/// Returns a database that has imported an export from before there were salts.
pub(super) async fn unsalted_reference(h: &impl Harness) -> Runs<crate::reference::Reference> {
    let runs = new_reference(h);
    let export = br#"{"record":"last_ids","job":5,"lock_token":0}"#;
    runs.import_file(export).await.unwrap();
    runs
}

#[track_caller]
fn assert_refused<T>(result: alkstore::Result<T>) {
    let error = error_of(result);
    assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    assert!(error.to_string().contains("step keys"), "{error}");
}

// Guarantees: SK1
pub(super) async fn a_new_database_has_its_own_step_keys<H: Harness>(h: &H) {
    let runs = Runs::of(h.open().await, &h.clock());
    let hash = runs.next_hash().await;
    assert_ne!(hash, UNSALTED);
    assert_ne!(hash, new_reference(h).next_hash().await);
    let reopened = Runs::of(h.open().await, &h.clock());
    assert_eq!(reopened.next_hash().await, hash);
}

// Guarantees: SK1
pub(super) async fn every_kind_of_handler_gets_the_same_step_keys<H: Harness>(h: &H) {
    let runs = Runs::of(h.open().await, &h.clock());
    runs.import_file(SALT.as_bytes()).await.unwrap();
    let log = runs.log.clone();
    let in_tx = async move |_: &mut Tx<H::Engine>, run: Attempt<()>, _: i64| {
        log.add(hash_of(&run));
        Ok::<_, Failure>(())
    };
    let log = runs.log.clone();
    let in_batch = async move |batch: AttemptBatch<()>, _: Vec<i64>| {
        log.add(hash_of(&batch[0]));
        Ok::<_, Failure>(())
    };
    let worker = || runs.store.worker("w", ());
    for worker in [
        runs.hashing_worker(),
        worker().handle_tx(runs.queue.slots(1), in_tx.clone()),
        worker().handle_tx(runs.queue.slots(1).per_commit(2), in_tx),
        worker().handle(runs.queue.batches(2), in_batch),
    ] {
        runs.send(1).await;
        let summary = within(h, worker.run_until_idle(StopToken::new())).await;
        assert_eq!(summary.unwrap().done, 1);
        assert_eq!(runs.log.take(), [SALTED]);
    }
}

// Guarantees: SK2
pub(super) async fn step_keys_survive_a_copy_and_an_export<H: Harness>(h: &H) {
    let unsalted = unsalted_reference(h).await;
    assert_eq!(unsalted.next_hash().await, UNSALTED);
    for source in [new_reference(h), unsalted] {
        let hash = source.next_hash().await;
        let databases = [H::new().await, H::new().await];
        let copied = Runs::of(databases[0].open().await, &h.clock());
        copy(&source.store, &copied.store).await;
        assert_eq!(copied.next_hash().await, hash);
        let imported = Runs::of(databases[1].open().await, &h.clock());
        let file = copied.export_file().await;
        imported.import_file(&file).await.unwrap();
        assert_eq!(imported.next_hash().await, hash);
    }
}

/// The worker starts before the copy, and claims its first job while only the events are being copied.
// Guarantees: SK2
pub(super) async fn a_running_worker_uses_the_step_keys_of_a_copy<H: Harness>(h: &H) {
    let (source, target) = (new_reference(h), Runs::of(h.open().await, &h.clock()));
    let hash = source.next_hash().await;
    source.send(1).await;
    let worker = target.hashing_worker().record_activity(false);
    let (health, stop) = (worker.health(), StopToken::new());
    let copying = async {
        eventually(h, || async { health.check().await.ok() }).await;
        let mut copy = source.store.copy_to(&target.store, "test").await.unwrap();
        copy.copy_events(drop).await.unwrap();
        target.send(1).await;
        eventually(h, || async { target.log.all().pop() }).await;
        copy.finish(drop).await.unwrap();
        target.send(1).await;
        eventually(h, || async { target.log.all().into_iter().nth(1) }).await;
        stop.cancel();
    };
    let (summary, ()) = tokio::join!(worker.run(stop.clone()), copying);
    summary.unwrap();
    for logged in target.log.all() {
        assert_eq!(logged, hash);
    }
}

/// The database is empty again, but a worker may still have its salt.
// Guarantees: SK3
pub(super) async fn an_import_cannot_change_the_step_keys_of_a_used_database<H: Harness>(h: &H) {
    let runs = Runs::of(h.open().await, &h.clock());
    let hash = runs.next_hash().await;
    let own_file = runs.export_file().await;
    for source in [new_reference(h), unsalted_reference(h).await] {
        // If a refusal left the import unfinished, the next one would count as resuming it.
        assert_refused(runs.import_file(&source.export_file().await).await);
        assert_refused(source.store.copy_to(&runs.store, "test").await);
    }
    assert_eq!(runs.store.engine().list_queues(9).await.unwrap(), [""; 0]);
    assert_eq!(runs.next_hash().await, hash);
    runs.import_file(&own_file).await.unwrap();
    assert_eq!(runs.next_hash().await, hash);
}

// Guarantees: SK3
pub(super) async fn a_job_that_overtakes_an_import_keeps_its_step_keys<H: Harness>(h: &H) {
    let runs = Runs::of(h.open().await, &h.clock());
    let import = runs.store.import("test").await.unwrap();
    let hash = runs.next_hash().await;
    assert_refused(import.write(&[serde_json::from_str(SALT).unwrap()]).await);
    assert_refused(runs.import_file(SALT.as_bytes()).await);
    assert_eq!(runs.next_hash().await, hash);
}

// Guarantees: SK3
pub(super) async fn only_the_start_of_an_import_sets_the_step_keys<H: Harness>(h: &H) {
    let runs = Runs::of(h.open().await, &h.clock());
    let job = Record::from(Job::new(7, "runs", b"1".to_vec()));
    let salt: Record = serde_json::from_str(SALT).unwrap();
    assert_eq!(serde_json::to_string(&salt).unwrap(), SALT);
    let import = runs.store.import("test").await.unwrap();
    import.write(&[job]).await.unwrap();
    assert_refused(import.write(&[salt]).await);
    // Resuming starts over, so the id that the job has used doesn't count.
    runs.import_file(SALT.as_bytes()).await.unwrap();
    assert_eq!(runs.next_hash().await, SALTED);
}
