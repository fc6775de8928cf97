//! Measures what commands and the SeaORM adapter cost compared with sqlx. Run in `drivers/`:
//!
//! ```sh
//! cargo bench -p alkstore-driver-services --no-default-features --bench overhead
//! ```
//!
//! One task runs one transaction at a time. The databases are local and commits don't wait for the
//! disk, since either delay would hide the overhead.
//!
//! # Results
//!
//! Measured on two AMD EPYC cores with Postgres 15.
//!
//! Each figure is a throughput ratio for one task, the median of 15 alternating rounds. The
//! databases are on tmpfs (`TMPDIR=/dev/shm`).
//!
//! | | SQLite | Postgres |
//! |---|---:|---:|
//! | Enqueueing by command, relative to `join_tx` | 0.69 | 0.80 |
//! | SeaORM relative to sqlx, in alkstore's transaction | 0.74 | 0.90 |
//! | SeaORM relative to sqlx, without alkstore | 0.84 | 0.91 |
//!
//! A *command* is a serialized enqueue that any driver can execute. It takes one round trip, or two
//! if the driver prepares the statement each time, and costs about 40 µs more than `join_tx`. The
//! two SeaORM rows are equal within the noise.

use std::time::{Duration, Instant};

use alkstore::{Engine, QueueOpts, Store, TypedQueue};
use alkstore_postgres::Postgres;
use alkstore_sea_orm::Orm;
use alkstore_sqlite::{SqliteOptions, Synchronous};
use alkstore_test_postgres::{PostgresServer, Proxy, ServerOptions};
use sea_orm::{ConnectionTrait, DatabaseConnection, EntityTrait as _, Set, TransactionTrait as _};
use sqlx::Connection as _;
use sqlx::pool::PoolOptions;
use sqlx::sqlite::{SqliteConnectOptions, SqliteSynchronous};
use tokio_postgres::types::Type;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const ROUNDS: usize = 15;
const ROUND: Duration = Duration::from_millis(200);
const LETTER: (u64, &str) = (7, "Welcome, ada@example.com");

mod account {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, DeriveEntityModel)]
    #[sea_orm(table_name = "accounts")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
        pub balance: i64,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

async fn deposit_with_orm(db: &impl ConnectionTrait) -> Result {
    let account = account::Entity::find_by_id(1)
        .one(db)
        .await?
        .ok_or("no account")?;
    let change = account::ActiveModel {
        id: Set(account.id),
        balance: Set(account.balance + 1),
    };
    account::Entity::update(change).exec(db).await?;
    Ok(())
}

/// The same statements as in [`deposit_with_orm`]. A macro avoids sqlx's many trait bounds.
macro_rules! deposit_with_sqlx {
    ($connection:expr) => {
        let select = sqlx::query_as("SELECT id, balance FROM accounts WHERE id = $1 LIMIT $2");
        let (id, balance): (i64, i64) = select.bind(1i64).bind(1i64).fetch_one($connection).await?;
        let update = "UPDATE accounts SET balance = $1 WHERE id = $2 RETURNING id, balance";
        let update = sqlx::query_as(update).bind(balance + 1).bind(id);
        let _: (i64, i64) = update.fetch_one($connection).await?;
    };
}

macro_rules! compare_all {
    ($store:ident, $pool:ident, $apply:expr) => {
        let setup = "CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint);
            INSERT INTO accounts VALUES (1, 0)";
        sqlx::raw_sql(setup).execute(&$pool).await?;

        let mail = mail(&$store)?;
        let mut connection = $pool.acquire().await?.detach();
        compare("command / join_tx (target 0.8)", async |by_command| {
            let mut tx = connection.begin().await?;
            let job = mail.job(&LETTER);
            if by_command {
                let apply = sqlx::query($apply).bind(job.command()?);
                apply.execute(&mut *tx).await?;
            } else {
                job.send_tx(&mut $store.join_tx(&mut *tx)).await?;
            }
            Ok(tx.commit().await?)
        })
        .await?;

        compare("SeaORM / sqlx, our Tx (target 0.9)", async |by_orm| {
            let mut tx = $store.begin_tx().await?;
            if by_orm {
                deposit_with_orm(&Orm::new(&mut tx)).await?;
            } else {
                deposit_with_sqlx!(tx.connection());
            }
            Ok(tx.commit().await?)
        })
        .await?;

        let orm = DatabaseConnection::from($pool.clone());
        compare("SeaORM / sqlx, without alkstore", async |by_orm| {
            if by_orm {
                let tx = orm.begin().await?;
                deposit_with_orm(&tx).await?;
                Ok(tx.commit().await?)
            } else {
                let mut tx = $pool.begin().await?;
                deposit_with_sqlx!(&mut *tx);
                Ok(tx.commit().await?)
            }
        })
        .await?;
    };
}

/// Compares `transaction(true)` with the baseline `transaction(false)`, and prints the medians.
async fn compare(name: &str, mut transaction: impl AsyncFnMut(bool) -> Result) -> Result {
    let mut rounds = Vec::new();
    for round in 0..=ROUNDS {
        let mut rates = [0.0; 2];
        // Alternate which side goes first, so that growing tables affect both alike.
        for side in [round % 2, 1 - round % 2] {
            let start = Instant::now();
            let mut count = 0.0;
            while start.elapsed() < ROUND {
                transaction(side == 0).await?;
                count += 1.0;
            }
            rates[side] = count / start.elapsed().as_secs_f64();
        }
        rounds.push(rates);
    }
    let quartiles = |value: fn(&[f64; 2]) -> f64| {
        // The first round is a warm-up.
        let mut values = Vec::from_iter(rounds[1..].iter().map(value));
        values.sort_by(f64::total_cmp);
        [1, 2, 3].map(|quarter| values[quarter * ROUNDS / 4])
    };
    let [_, rate, _] = quartiles(|[rate, _]| *rate);
    let [_, baseline, _] = quartiles(|[_, baseline]| *baseline);
    let [low, ratio, high] = quartiles(|[rate, baseline]| rate / baseline);
    let [_, extra_us, _] = quartiles(|[rate, baseline]| 1e6 / rate - 1e6 / baseline);
    println!(
        "  {name:35} {rate:6.0} / {baseline:6.0} tx/s, \
         ratio {ratio:.2} (quartiles {low:.2} to {high:.2}), {extra_us:+.0} µs per transaction"
    );
    Ok(())
}

async fn count_round_trips(server: &PostgresServer, database: &str, command: &str) -> Result {
    use alkstore_postgres::APPLY;
    const JOBS: u32 = 100;

    let proxy = Proxy::to(server.address());
    let url = format!("postgres://postgres@127.0.0.1:{}/{database}", proxy.port());
    let mut sqlx = sqlx::PgConnection::connect(&url).await?;
    // sqlx prepares a statement on its first use.
    sqlx::query(APPLY).bind(command).execute(&mut sqlx).await?;
    let (client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await?;
    tokio::spawn(connection);

    let mut before = proxy.round_trips();
    let mut report = |driver| {
        let count = proxy.round_trips() - before;
        before += count;
        println!("  {count} round trips for {JOBS} commands with {driver}");
    };
    for _ in 0..JOBS {
        sqlx::query(APPLY).bind(command).execute(&mut sqlx).await?;
    }
    report("sqlx");
    for _ in 0..JOBS {
        client.query_typed(APPLY, &[(&command, Type::TEXT)]).await?;
    }
    report("tokio-postgres, query_typed");
    for _ in 0..JOBS {
        client.execute(APPLY, &[&command]).await?;
    }
    report("tokio-postgres, execute (prepares each time)");
    Ok(())
}

fn mail<E: Engine>(store: &Store<E>) -> Result<TypedQueue<E, (u64, &'static str)>> {
    Ok(store.queue("mail", QueueOpts::default())?.typed())
}

fn pool_options<D: sqlx::Database>() -> PoolOptions<D> {
    PoolOptions::new()
        .max_connections(1)
        .test_before_acquire(false)
}

async fn postgres() -> Result {
    let server = PostgresServer::start(&ServerOptions::new());
    println!("Postgres {}", server.version());
    let database = server.create_database();
    let store = Store::<Postgres>::open(&database.url()).await?;
    let command = mail(&store)?.job(&LETTER).command()?;
    count_round_trips(&server, database.name(), &command).await?;
    let pool: sqlx::PgPool = pool_options().connect(&database.url()).await?;
    compare_all!(store, pool, alkstore_postgres::APPLY);
    store.close().await;
    Ok(())
}

async fn sqlite() -> Result {
    println!("SQLite {}", rusqlite::version());
    let folder = tempfile::tempdir()?;
    let path = folder.path().join("bench.db").display().to_string();
    let options = SqliteOptions::new().synchronous(Synchronous::Normal);
    let store = Store::new(options.open(&path).await?);
    let options = SqliteConnectOptions::new()
        .filename(&path)
        .synchronous(SqliteSynchronous::Normal);
    let pool: sqlx::SqlitePool = pool_options().connect_with(options).await?;
    compare_all!(store, pool, alkstore_sqlite::APPLY);
    store.close().await;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    postgres().await?;
    sqlite().await
}
