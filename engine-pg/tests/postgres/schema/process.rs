//! Several processes on one database. Each runs this test binary.

use std::process::{Child, Command, Stdio};

use alkstore::{QueueOpts, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::Postgres;

use crate::support::{database, empty_database, enqueue, open, queue};

const ROLE: &str = "ALKSTORE_POSTGRES_TEST_ROLE";
const DATABASE: &str = "ALKSTORE_POSTGRES_TEST_DATABASE";

/// Starts this binary to run [`child`] in a role.
fn start(role: &str, database: &Database<'_>) -> Child {
    Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "schema::process::child",
            "--ignored",
            "--nocapture",
        ])
        .env(ROLE, role)
        .env(DATABASE, database.url())
        .stdout(Stdio::null())
        .spawn()
        .unwrap()
}

fn succeeded(children: Vec<Child>) {
    for mut child in children {
        assert!(child.wait().unwrap().success());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the other tests of this module, in a process of its own"]
async fn child() {
    let url = std::env::var(DATABASE).unwrap();
    let store = Store::<Postgres>::open(&url).await.unwrap();
    match std::env::var(ROLE).unwrap().as_str() {
        "open" => drop(enqueue(&queue(&store, "work"), 1).await),
        "drain" => {
            let workers: Vec<_> = (0..8)
                .map(|n| tokio::spawn(drain(store.clone(), n)))
                .collect();
            for worker in workers {
                record(&store, &worker.await.unwrap()).await;
            }
        }
        other => panic!("no such role: {other}"),
    }
    store.close().await;
}

/// Acks jobs until the queue is empty, and returns their payloads.
async fn drain(store: Store<Postgres>, worker: usize) -> Vec<i64> {
    let queue = store.queue("work", QueueOpts::default()).unwrap();
    let worker = format!("worker {worker} of process {}", std::process::id());
    let mut done = Vec::new();
    loop {
        let jobs = queue.claim_batch(&worker, 20).await.unwrap();
        if jobs.is_empty() {
            return done;
        }
        done.extend(jobs.iter().map(|job| job.payload_as::<i64>().unwrap()));
        assert_eq!(queue.ack_batch(&jobs).await.unwrap(), jobs.len());
    }
}

/// Records the acked jobs, including duplicates.
async fn record(store: &Store<Postgres>, done: &[i64]) {
    let mut tx = store.begin_tx().await.unwrap();
    sqlx::query("INSERT INTO done SELECT unnest($1::bigint[])")
        .bind(done)
        .execute(tx.connection())
        .await
        .unwrap();
    tx.commit().await.unwrap();
}

/// Four processes with eight workers each share 20,000 jobs.
#[tokio::test(flavor = "multi_thread")]
async fn processes_ack_each_job_once() {
    const JOBS: usize = 20_000;
    let database = database();
    database.sql("CREATE TABLE done (number bigint)");
    let store = open(&database).await;
    let payloads: Vec<_> = (0..JOBS).collect();
    queue(&store, "work")
        .typed()
        .each(&payloads)
        .send()
        .await
        .unwrap();
    succeeded((0..4).map(|_| start("drain", &database)).collect());
    let done = database.sql("SELECT count(*) || ' ' || count(DISTINCT number) FROM done");
    assert_eq!(done, format!("{JOBS} {JOBS}"));
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "0");
}

#[tokio::test]
async fn processes_that_open_a_new_database_at_once_create_one_schema() {
    let database = empty_database();
    succeeded((0..20).map(|_| start("open", &database)).collect());
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "20");
    assert_eq!(
        database.sql("SELECT version FROM alkstore.schema_version"),
        crate::migration::newest().to_string()
    );
}
