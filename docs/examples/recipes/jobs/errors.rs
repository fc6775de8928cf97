//! Sending handlers' errors to an error tracker.

use std::sync::{Arc, Mutex};

use alkstore::worker::{Failure, Outcome, Worker};
use alkstore::{BoxedEngine, HOUR, QueueDef};
use alkstore_test::TestDb;

/// Stands in for a client of Sentry or a similar service.
#[derive(Clone, Default)]
struct Tracker(Arc<Mutex<Vec<String>>>);

impl Tracker {
    fn capture(&self, queue: &str, job: i64, error: &str) {
        let report = format!("{queue} {job}: {error}");
        self.0.lock().expect("no panic").push(report);
    }
}

// Recipe

fn report_errors(
    worker: Worker<BoxedEngine, ()>,
    tracker: Tracker,
) -> Worker<BoxedEngine, ()> {
    worker.around(move |job, attempt| {
        let tracker = tracker.clone();
        async move {
            let result = attempt.await;
            let error = match &result {
                Err(failure) => failure.message(),
                Ok(Outcome::Retry { error, .. } | Outcome::Fail { error }) => error,
                Ok(_) => return result,
            };
            tracker.capture(&job.queue, job.id, error);
            result
        }
    })
}

// Tests

const MAIL: QueueDef<String> = QueueDef::new("mail");

#[alkstore_test::test]
async fn each_failed_attempt_is_reported_once(db: TestDb) -> Result<(), Failure> {
    let (store, tracker) = (db.store(), Tracker::default());
    let mail = store.queue_of(MAIL);
    let worker = store.worker("test", ()).handle(
        mail.slots(1),
        async |_, error| match error.as_str() {
            "error" => Err(error.into()),
            "panic" => panic!("{error}"),
            "retry" => Ok(Outcome::Retry { after: HOUR, error }),
            "fail" => Ok(Outcome::Fail { error }),
            "snooze" => Ok(Outcome::Snooze(HOUR)),
            _ => Ok(Outcome::Done),
        },
    );
    let worker = report_errors(worker, tracker.clone());
    for (kind, count) in [
        ("error", 1),
        ("panic", 1),
        ("retry", 1),
        ("fail", 1),
        ("snooze", 0),
        ("done", 0),
    ] {
        let id = mail.job(&kind.to_owned()).send().await?;
        let failures = worker.drain_now().await.map(|drained| drained.failures.len());
        assert_eq!(failures.ok(), (kind != "panic").then_some(count), "{kind}");
        let reports = std::mem::take(&mut *tracker.0.lock().expect("no panic"));
        assert_eq!(reports.len(), count, "{kind}");
        for report in reports {
            assert!(
                report.starts_with(&format!("mail {id}: "))
                    && report.contains(kind),
                "{report}"
            );
        }
    }
    Ok(())
}
