//! `why` and `doctor` tell a wait for a shared slot from a missing worker.

use std::time::Duration;

use alkstore::worker::SharedSlots;
use alkstore::{BoxedStore, ExportReader, MINUTE, QueueOpts, StopToken};
use alkstore_diagnosis::doctor::examine;
use alkstore_diagnosis::privacy::Privacy;
use alkstore_diagnosis::why::{Cause, Question, Reason};
use alkstore_diagnosis::workflows::Workflow;
use rstest::rstest;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::support::{SEED, Target};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The queue and id of jobs that are taken from the seed, where they have been claimable for years.
const READY: (&str, i64) = ("mail", 1);
const WITHOUT_WORKER: (&str, i64) = ("forgotten", 2);
const LEASE_EXPIRED: (&str, i64) = ("mail", 5);

async fn import_old_jobs(store: &BoxedStore) -> Result<()> {
    let import = store.import("seed").await?;
    for (queue, id) in [READY, WITHOUT_WORKER, LEASE_EXPIRED] {
        let mut records = SEED.lines().flat_map(serde_json::from_str::<Value>);
        let mut job = records.find(|job| job["id"] == id).expect("the job");
        job["queue"] = queue.into();
        let line = format!("{job}\n");
        let page = ExportReader::new(line.as_bytes()).next_page()?;
        import.write(&page.expect("a record")).await?;
    }
    import.finish().await?;
    Ok(())
}

/// Explains a job as if it had been claimable for this many seconds.
async fn why(store: &BoxedStore, (queue, id): (&str, i64), waited_s: i64) -> Result<Cause> {
    let queue = store.queue(queue, QueueOpts::default())?;
    let job = &queue.get_job(id).await?.expect("the job");
    let question = Question {
        store,
        job,
        workflow: &Workflow::of(store, job).await?,
        privacy: Privacy::Hidden,
        now: job.claim_expires_at.unwrap_or(job.run_at) + waited_s,
    };
    Ok(question.answer().await?.cause)
}

async fn doctor(store: &BoxedStore, (_, id): (&str, i64)) -> Result<&'static str> {
    let mut findings = examine(store, Privacy::Hidden).await?.into_iter();
    let finding = findings.find(|one| one.jobs.iter().any(|job| job.id == id));
    Ok(finding.expect("a finding about the job").advice)
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_full_pool_is_not_a_missing_worker(
    #[case] target: Target,
    #[values(true, false)] records: bool,
) -> Result<()> {
    let store = target.open().await;
    import_old_jobs(&store).await?;
    let mail = store.queue("mail", QueueOpts::default())?.typed::<Value>();
    let reports = store
        .queue("reports", QueueOpts::default())?
        .typed::<Value>();
    reports.job(&Value::Null).send().await?;
    // The pause ensures that the report gets the only slot.
    mail.pause().await?;
    let (pool, started, stop) = (SharedSlots::new(1), StopToken::new(), StopToken::new());
    let mut worker = store.worker("app", (started.clone(), stop.clone()));
    for queue in [&reports, &mail] {
        worker = worker.handle(queue.slots(1).within(&pool), async |job, _| {
            job.state.0.cancel();
            job.state.1.cancelled().await;
            Ok(())
        });
    }
    let run = tokio::spawn(worker.record_activity(records).run(stop.clone()));
    timeout(MINUTE, started.cancelled()).await?;
    mail.resume().await?;
    let recorded = async {
        while records && !store.activity().await?.iter().any(|one| one.name == "mail") {
            sleep(Duration::from_millis(100)).await;
        }
        Result::Ok(())
    };
    timeout(MINUTE, recorded).await??;

    let ready = why(&store, READY, 3600).await?;
    let expired = why(&store, LEASE_EXPIRED, 3600).await?;
    let texts = [
        &ready.explanation,
        expired.advice.expect("advice"),
        doctor(&store, READY).await?,
    ];
    assert!(
        texts.iter().all(|text| text.contains("shared slot")),
        "{texts:#?}"
    );
    assert_eq!(expired.reason, Reason::LeaseExpired);

    let forgotten = why(&store, WITHOUT_WORKER, 3600).await?;
    let advice = doctor(&store, WITHOUT_WORKER).await?;
    if records {
        assert_eq!(ready.reason, Reason::NoFreeSlot);
        assert_eq!(forgotten.reason, Reason::NoWorker);
        assert!(advice.contains("start a worker"), "{advice}");
        // This early, a wait for a slot might not have been recorded yet.
        let early = why(&store, WITHOUT_WORKER, 14).await?;
        assert_eq!(early.reason, Reason::Unknown);
    } else {
        assert_eq!(ready.reason, Reason::Unknown);
        assert!(forgotten.explanation.contains("no worker"), "{forgotten:?}");
        assert!(advice.contains("has a worker"), "{advice}");
    }

    stop.cancel();
    run.await??;
    let forgotten = why(&store, WITHOUT_WORKER, 14).await?;
    assert_eq!(forgotten.reason, Reason::NoWorker);
    Ok(())
}
