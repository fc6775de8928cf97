//! Frozen: an application with concurrent and strict steps, written for 0.1.6.

use std::sync::{Arc, Mutex};

use alkstore::engine::locked;
use alkstore::worker::{Attempt, Failure, StepRetry};
use alkstore::{DAY, Drivers, JobState, QueueOpts, Result, SignalName};
use alkstore_contract_tests::postgres_server::PostgresServer;
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;

const APPROVED: SignalName<bool> = SignalName::new("approved");

type Effects = Arc<Mutex<Vec<&'static str>>>;

#[tokio::test]
async fn the_service_runs_on_sqlite() -> Result<()> {
    let folder = tempfile::tempdir().expect("a folder");
    service(&folder.path().join("app.db").to_string_lossy()).await
}

#[tokio::test]
async fn the_service_runs_on_postgres() -> Result<()> {
    let database = PostgresServer::shared().create_database();
    service(&database.url()).await
}

async fn effect(run: &Attempt<Effects>, name: &'static str) -> Result<String, Failure> {
    let record = async || {
        locked(&run.state).push(name);
        Ok(name.to_owned())
    };
    run.step(name, record).await
}

/// While a loan waits for approval, a deploy renames one of its steps and is then reverted.
async fn service(url: &str) -> Result<()> {
    let drivers = Drivers::new().with::<Sqlite>().with::<Postgres>();
    let store = drivers.open(url).await?;
    let opts = QueueOpts::default().max_attempts(1);
    let loans = store.queue("loans", opts)?.typed::<i64>();
    let deadline = store.now().await? + DAY;
    let deploy = async |first_step: &'static str| -> Result<Vec<&'static str>> {
        let effects = Effects::default();
        let worker = store.worker("bank", effects.clone());
        let worker = worker.handle(loans.slots(1).strict_steps(), async move |mut run, loan| {
            effect(&run, first_step).await?;
            let fraud = run.try_step("fraud", StepRetry::attempts(2), async || Ok(loan));
            let (credit, fraud) = run.all((effect(&run, "credit"), fraud)).await?;
            assert_eq!((&*credit, fraud?), ("credit", 7));
            assert_eq!(run.receive_until(APPROVED, deadline).await?, Some(true));
            let notices = [effect(&run, "mail"), effect(&run, "text")];
            assert_eq!(run.all_of(1, notices).await?, ["mail", "text"]);
            Ok(())
        });
        worker.drain_now().await?;
        Ok(std::mem::take(&mut *locked(&effects)))
    };

    let loan = loans.workflow(loans.job(&7).send().await?);
    assert_eq!(deploy("fee").await?, ["fee", "credit"]);

    loan.signal(APPROVED, &true).await?;
    assert!(deploy("charge").await?.is_empty());
    assert_eq!(loan.get().await?.expect("the job").state, JobState::Dead);

    assert_eq!(loans.requeue_with_retries(|_| true, 10, DAY).await?, 1);
    assert_eq!(deploy("fee").await?, ["mail", "text"]);
    assert!(loan.get().await?.is_none());
    store.close().await;
    Ok(())
}
