//! The worker process: this test program, started again with a [`Config`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::worker::{Attempt, Checkpoint, Failure, Worker};
use alkstore::{Engine, HOUR, QueueOpts, StopToken, Store, TypedQueue};
use alkstore_postgres::{Postgres, PostgresOptions};
use alkstore_sea_orm::Orm;
use alkstore_sqlite::{Sqlite, SqliteOptions, Synchronous};
use rusqlite::TransactionBehavior::Immediate;
use sea_orm::{EntityTrait as _, IntoActiveModel as _};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::SetOnce;

use super::{Handler, TIMEOUT, bank};

pub const CONFIG: &str = "ALKSTORE_TEST_TRANSFER_WORKER";
/// Separates our reports from the test harness's output.
pub const REPORT: &str = "report: ";
pub const PROCEED: &str = "proceed";
pub const FAIL: &str = "fail";

const SLOTS: usize = 4;
const CLOCK_STEP_S: i64 = 2 * 3600;
/// Postgres can still apply a killed worker's claim after its successor has looked for jobs.
const REREAD: Duration = Duration::from_millis(100);
const INSERT: &str = "INSERT INTO ledger VALUES ($1, $2, $3)";

#[derive(Serialize, Deserialize)]
pub struct Config {
    pub url: String,
    pub handler: Handler,
    pub number: i64,
    /// The job and point at which the worker waits for an instruction on stdin.
    pub breakpoint: Option<(i64, Point)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Point {
    BeforeBegin,
    BetweenWrites,
    BeforeCommit,
    AfterCommit,
}

struct App {
    config: Config,
    has_reached_breakpoint: AtomicBool,
    instruction: SetOnce<String>,
    postgres_pool: Mutex<Vec<tokio_postgres::Client>>,
    sqlite_pool: Mutex<Vec<rusqlite::Connection>>,
}

impl App {
    async fn reach(&self, job: i64, point: Point) -> Result<(), Failure> {
        if self.config.breakpoint == Some((job, point))
            && !self.has_reached_breakpoint.swap(true, Ordering::SeqCst)
        {
            println!("{REPORT}{point:?}");
            if self.instruction.wait().await == FAIL {
                return Err("injected failure".into());
            }
        }
        Ok(())
    }

    async fn transfer_on_postgres(
        &self,
        job: i64,
        amount: i64,
        checkpoint: Checkpoint<()>,
    ) -> Result<(), Failure> {
        let idle = self.postgres_pool.lock().unwrap().pop();
        let mut client = match idle {
            Some(client) => client,
            None => {
                let (client, connection) =
                    tokio_postgres::connect(&self.config.url, tokio_postgres::NoTls).await?;
                tokio::spawn(connection);
                client
            }
        };
        let worker = self.config.number;
        let tx = client.transaction().await?;
        tx.execute(INSERT, &[&job, &-amount, &worker]).await?;
        self.reach(job, Point::BetweenWrites).await?;
        tx.execute(INSERT, &[&job, &amount, &worker]).await?;
        tx.execute(alkstore_postgres::APPLY, &[&checkpoint.command(&())?])
            .await?;
        self.reach(job, Point::BeforeCommit).await?;
        tx.commit().await?;
        self.postgres_pool.lock().unwrap().push(client);
        self.reach(job, Point::AfterCommit).await
    }

    fn transfer_on_sqlite(
        &self,
        job: i64,
        amount: i64,
        checkpoint: Checkpoint<()>,
    ) -> Result<(), Failure> {
        let reach = |point| Handle::current().block_on(self.reach(job, point));
        let idle = self.sqlite_pool.lock().unwrap().pop();
        let mut connection = idle.unwrap_or_else(|| bank::connect(&self.config.url));
        reach(Point::BeforeBegin)?;
        let tx = connection.transaction_with_behavior(Immediate)?;
        tx.execute(INSERT, [job, -amount, self.config.number])?;
        tx.execute(INSERT, [job, amount, self.config.number])?;
        tx.prepare_cached(alkstore_sqlite::APPLY)?
            .execute([checkpoint.command(&())?])?;
        reach(Point::BeforeCommit)?;
        tx.commit()?;
        self.sqlite_pool.lock().unwrap().push(connection);
        reach(Point::AfterCommit)
    }
}

async fn transfer_in_step(run: Attempt<Arc<App>>, amount: i64) -> Result<(), Failure> {
    let app = Arc::clone(&run.state);
    let job = run.id;
    run.step_sql("transfer", async move |checkpoint| {
        if is_postgres(&app.config.url) {
            return app.transfer_on_postgres(job, amount, checkpoint).await;
        }
        tokio::task::spawn_blocking(move || app.transfer_on_sqlite(job, amount, checkpoint)).await?
    })
    .await
}

mod ledger {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, DeriveEntityModel)]
    #[sea_orm(table_name = "ledger")]
    pub struct Model {
        pub job: i64,
        /// SeaORM requires a key, but the table doesn't enforce it.
        #[sea_orm(primary_key, auto_increment = false)]
        pub amount: i64,
        pub worker: i64,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

async fn transfer_in_orm<E: Engine>(
    tx: &mut alkstore::Tx<E>,
    run: Attempt<Arc<App>>,
    amount: i64,
) -> Result<(), Failure> {
    let orm = Orm::new(tx);
    for (amount, point) in [
        (-amount, Point::BetweenWrites),
        (amount, Point::BeforeCommit),
    ] {
        let entry = ledger::Model {
            job: run.id,
            amount,
            worker: run.state.config.number,
        };
        ledger::Entity::insert(entry.into_active_model())
            .exec_without_returning(&orm)
            .await?;
        run.state.reach(run.id, point).await?;
    }
    Ok(())
}

fn worker<E: Engine>(store: &Store<E>, app: Arc<App>) -> Worker<E, Arc<App>> {
    // A handler that has lost its claim must go on to try its commit, instead of being dropped.
    let worker = store.worker("bank", Arc::clone(&app)).abort_after(HOUR);
    let slots = queue(store).slots(SLOTS);
    let worker = match app.config.handler {
        Handler::StepSql => worker.handle(slots, transfer_in_step),
        Handler::SeaOrm => worker.handle_tx(slots, transfer_in_orm::<E>),
    };
    worker.around(move |job, attempt| {
        let app = Arc::clone(&app);
        async move {
            let result = async {
                if app.config.handler == Handler::StepSql {
                    return attempt.await;
                }
                // `handle_tx` begins and commits outside the handler.
                app.reach(job.id, Point::BeforeBegin).await?;
                let outcome = attempt.await?;
                app.reach(job.id, Point::AfterCommit).await?;
                Ok(outcome)
            }
            .await;
            let is_chosen = app.config.breakpoint.is_some_and(|(id, _)| id == job.id);
            if is_chosen && app.instruction.initialized() {
                println!("{REPORT}{result:?}");
            }
            result
        }
    })
}

fn queue<E: Engine>(store: &Store<E>) -> TypedQueue<E, i64> {
    let options = QueueOpts::default()
        .lease(HOUR)
        .max_attempts(100)
        .backoff_base(Duration::ZERO);
    store.queue("transfers", options).unwrap().typed()
}

/// Enqueues transfers and returns their job ids.
pub async fn send(url: &str, amounts: &[i64]) -> Vec<i64> {
    async fn send_to<E: Engine>(store: Store<E>, amounts: &[i64]) -> Vec<i64> {
        let jobs = queue(&store).each(amounts).send().await.unwrap();
        store.close().await;
        jobs
    }
    if is_postgres(url) {
        send_to(open_postgres(url, 0).await, amounts).await
    } else {
        send_to(open_sqlite(url, 0).await, amounts).await
    }
}

fn is_postgres(url: &str) -> bool {
    url.starts_with("postgres://")
}

async fn open_postgres(url: &str, offset_s: i64) -> Store<Postgres> {
    let options = PostgresOptions::new()
        .clock(&alkstore::testing::Clock::from_offset(Arc::new(
            offset_s.into(),
        )))
        .reread_interval(REREAD)
        .acquire_timeout(TIMEOUT)
        .operation_timeout(TIMEOUT);
    Store::new(options.open(url).await.unwrap())
}

async fn open_sqlite(path: &str, offset_s: i64) -> Store<Sqlite> {
    let options = SqliteOptions::new()
        .clock(&alkstore::testing::Clock::from_offset(Arc::new(
            offset_s.into(),
        )))
        .synchronous(Synchronous::Normal)
        .busy_timeout(TIMEOUT);
    Store::new(options.open(path).await.unwrap())
}

#[tokio::test]
#[ignore = "a child process of the transfer tests"]
async fn main() {
    let Ok(config) = std::env::var(CONFIG) else {
        return;
    };
    let app = Arc::new(App {
        config: serde_json::from_str(&config).unwrap(),
        has_reached_breakpoint: AtomicBool::new(false),
        instruction: SetOnce::new(),
        postgres_pool: Mutex::default(),
        sqlite_pool: Mutex::default(),
    });
    let listener = Arc::clone(&app);
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            listener.instruction.set(line).unwrap();
        }
        // The test process has died.
        std::process::exit(1);
    });
    let url = &app.config.url;
    let offset_s = app.config.number * CLOCK_STEP_S;
    if is_postgres(url) {
        let store = open_postgres(url, offset_s).await;
        worker(&store, app).run(StopToken::new()).await.unwrap();
    } else {
        let store = open_sqlite(url, offset_s).await;
        worker(&store, app).run(StopToken::new()).await.unwrap();
    }
}
