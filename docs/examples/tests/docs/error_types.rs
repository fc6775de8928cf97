//! Handlers that have their own error type. The guide's page on workers links here.

use alkstore::testing::Clock;
use alkstore::{DAY, JobState, Policy, QueueDef, Store};
use alkstore_sqlite::SqliteOptions;

// Example

use alkstore::worker::{Attempt, Failure, Worker};
use alkstore::{Engine, HOUR, TypedQueue};

/// `Failure` doesn't implement `Error`, so `?` alone can't convert it for anyhow.
fn to_anyhow(failure: Failure) -> anyhow::Error {
    anyhow::Error::from_boxed(failure.into())
}

async fn with_anyhow(mut run: Attempt<()>, port: String) -> anyhow::Result<()> {
    port.parse::<u16>()
        .map_err(Failure::permanent)
        .map_err(to_anyhow)?;
    run.sleep("cool down", HOUR).await.map_err(to_anyhow)
}

fn register<E: Engine>(
    worker: Worker<E, ()>,
    ports: &TypedQueue<E, String>,
) -> Worker<E, ()> {
    worker.handle(ports.slots(8), async |run, port| {
        with_anyhow(run, port).await.map_err(Failure::with_causes)
    })
}

// Tests

type BoxError = Box<dyn std::error::Error + Send + Sync>;

async fn with_box(mut run: Attempt<()>, port: String) -> Result<(), BoxError> {
    port.parse::<u16>().map_err(Failure::permanent)?;
    Ok(run.sleep("cool down", HOUR).await?)
}

#[tokio::test]
async fn permanent_failures_and_cancellations_survive() -> Result<(), Failure> {
    // The clock stands still, so a job that is retried stays pending.
    let clock = Clock::stopped();
    let store = Store::new(SqliteOptions::new().clock(&clock).open(":memory:").await?);
    let [a, b] = ["box", "anyhow"].map(|name| store.queue_of(QueueDef::<String>::new(name)));
    let worker = register(store.worker("test", ()), &b)
        .handle(a.slots(8), async |run, port| Ok(with_box(run, port).await?));

    for queue in [&a, &b] {
        queue.set_policy(Policy::default().keep_done(DAY)).await?;
        let invalid = queue.job(&"eighty".to_owned()).send().await?;
        let sleeping = queue.job(&"80".to_owned()).send().await?;
        worker.drain_now().await?;
        queue.workflow(sleeping).request_cancel().await?;
        worker.drain_now().await?;

        for (id, state) in [(invalid, JobState::Dead), (sleeping, JobState::Cancelled)] {
            assert_eq!(queue.workflow(id).get().await?.map(|job| job.state), Some(state));
        }
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum Wrapper {
    #[error("not reserved")]
    Source(#[source] BoxError),
    #[error("not reserved: {0}")]
    Repeated(#[source] BoxError),
    #[error(transparent)]
    Transparent(anyhow::Error),
    #[error(transparent)]
    Job(#[from] BoxError),
    #[error("not reserved: {0:?}")]
    Held(Failure),
    #[error("{0:#}")]
    Chain(anyhow::Error),
}

#[test]
fn thiserror_and_anyhow_keep_a_failures_effect() {
    let makers: [fn(&str) -> Failure; 3] = [
        |text| Failure::permanent(text),
        |text| Failure::retry_after(HOUR, text),
        |text| Failure::not_yet(text),
    ];
    for make in makers {
        let with_context = || to_anyhow(make("out of stock")).context("not reserved");
        let converted: [Failure; 7] = [
            with_context().into(),
            Wrapper::Job(make("not reserved: out of stock").into()).into(),
            Wrapper::Held(make("out of stock")).into(),
            Wrapper::Chain(with_context()).into(),
            Wrapper::Transparent(with_context()).into(),
            Wrapper::Source(make("out of stock").into()).into(),
            Wrapper::Repeated(make("out of stock").into()).into(),
        ];
        for failure in converted {
            assert_eq!(failure, make("not reserved: out of stock"));
        }
    }
}

mod with_thiserror {
    include!("error_types/with_thiserror.rs");

    use alkstore::QueueDef;
    use alkstore_test::TestDb;

    const PAYMENTS: QueueDef<i64> = QueueDef::new("payments");

    #[alkstore_test::test]
    async fn the_error_names_the_missing_table(db: TestDb) -> Result<(), Failure> {
        let store = db.store();
        let payments = store.queue_of(PAYMENTS);
        let plain = store.worker("plain", ())
            .handle_tx(payments.slots(1), async |tx, attempt, n| Ok(record(tx, attempt, n).await?));
        for worker in [plain, register(store.worker("converted", ()), &payments)] {
            payments.job(&1).send().await?;
            let error = &worker.drain_now().await?.failures[0].error;
            assert!(error.starts_with("database error: ") && error.contains("payments"), "{error}");
        }
        Ok(())
    }
}
