//! Tests on a real Citus cluster. Run them with `--ignored citus` and these variables:
//!
//! - `ALKSTORE_TEST_CITUS_URL`: a superuser's URL for the coordinator, with its port and `sslmode=disable`.
//! - `ALKSTORE_TEST_CITUS_CRASH`: a shell command that crashes and restarts the server whose port is appended.
//!
//! The cluster must be disposable, and all its servers must listen on 127.0.0.1.

use std::process::Command;

use alkstore::{MINUTE, StopToken, Store};
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, PgPool, Row as _};
use tokio::sync::{Mutex, MutexGuard};

use super::{FACT, assert_advice, with_setting};
use crate::relay::Relay;
use crate::support::{assert_works, queue, soon, within};

pub(super) const SCHEMA: &str = "alkstore_test";

/// Exclusive use of the cluster, which has an empty distributed table `ledger` and no store.
pub(super) struct Cluster {
    url: String,
    pub(super) pool: PgPool,
    /// The coordinator's port.
    pub(super) coordinator: u16,
    /// The port of the node that has tenant 1.
    pub(super) node: u16,
    _exclusive: MutexGuard<'static, ()>,
}

impl Cluster {
    pub(super) async fn reset() -> Self {
        static IN_USE: Mutex<()> = Mutex::const_new(());
        let _exclusive = IN_USE.lock().await;
        let url = std::env::var("ALKSTORE_TEST_CITUS_URL").expect("ALKSTORE_TEST_CITUS_URL is set");
        let pool = PgPool::connect(&url).await.unwrap();
        for text in [
            "DROP SCHEMA IF EXISTS alkstore_test CASCADE",
            "DROP TABLE IF EXISTS ledger",
            "CREATE TABLE ledger (tenant int, item bigint, is_payment bool)",
            "SELECT create_distributed_table('ledger', 'tenant', shard_count => 2)",
        ] {
            pool.execute(text).await.unwrap();
        }
        let node = "SELECT nodeport FROM pg_dist_shard_placement WHERE shardid = get_shard_id_for_distribution_column('ledger', 1)";
        let node: i32 = pool.fetch_one(node).await.unwrap().get(0);
        Self {
            coordinator: pool.connect_options().get_port(),
            node: node.try_into().unwrap(),
            url,
            pool,
            _exclusive,
        }
    }

    fn url(&self, port: u16) -> String {
        self.url
            .replace(&format!(":{}/", self.coordinator), &format!(":{port}/"))
    }

    pub(super) async fn open(&self, port: u16) -> Store<Postgres> {
        open(&self.url(port)).await.unwrap()
    }

    pub(super) async fn connect(&self, port: u16) -> PgConnection {
        PgConnection::connect(&self.url(port)).await.unwrap()
    }

    pub(super) async fn crash(&self, port: u16) {
        let command =
            std::env::var("ALKSTORE_TEST_CITUS_CRASH").expect("ALKSTORE_TEST_CITUS_CRASH is set");
        let crash = move || {
            Command::new("sh")
                .arg("-c")
                .arg(format!("{command} {port}"))
                .status()
        };
        assert!(
            tokio::task::spawn_blocking(crash)
                .await
                .unwrap()
                .unwrap()
                .success()
        );
    }
}

async fn open(url: &str) -> alkstore::Result<Store<Postgres>> {
    PostgresOptions::new()
        .schema(SCHEMA)
        .open(url)
        .await
        .map(Store::new)
}

#[tokio::test]
#[ignore = "needs a Citus cluster: see citus/cluster.rs"]
async fn the_advice_for_a_refused_installation_works() {
    let cluster = Cluster::reset().await;
    assert_advice(&cluster.url, SCHEMA).await;

    let node = cluster.url(cluster.node);
    let error = open(&node).await.unwrap_err();
    assert!(
        error.to_string().contains("citus.enable_ddl_propagation"),
        "{error:#}"
    );
    open(&with_setting(&node, "citus.enable_ddl_propagation", "off"))
        .await
        .unwrap();
    assert_works(&cluster.open(cluster.node).await).await;
    let remove = format!("SET citus.enable_ddl_propagation = off; DROP SCHEMA {SCHEMA} CASCADE");
    cluster
        .connect(cluster.node)
        .await
        .execute(AssertSqlSafe(remove))
        .await
        .unwrap();

    cluster.open(cluster.coordinator).await;
    let sharded = with_setting(&cluster.url, "citus.enable_schema_based_sharding", "on");
    let store = open(&sharded).await.unwrap();
    assert_works(&store).await;
    assert!(!store.stats().await.unwrap().facts.contains_key(FACT));
}

#[tokio::test]
#[ignore = "needs a Citus cluster: see citus/cluster.rs"]
async fn a_frozen_handler_loses_its_row_on_a_shard() {
    const LOCK_ROW: &str = "UPDATE ledger SET item = item + 1 WHERE tenant = 1 RETURNING item";
    let cluster = Cluster::reset().await;
    cluster
        .pool
        .execute("INSERT INTO ledger VALUES (1, 0)")
        .await
        .unwrap();
    let healthy = cluster.open(cluster.coordinator).await;
    let _receiver = healthy.listen("channel").await.unwrap();
    queue(&healthy, "work")
        .typed()
        .job(&())
        .send()
        .await
        .unwrap();
    let relay = Relay::stalling(cluster.coordinator, cluster.pool.clone());
    let frozen = cluster.open(relay.port).await;
    let work = queue(&frozen, "work").typed();
    let worker =
        frozen
            .worker("w", relay.clone())
            .handle_tx(work.slots(1), async |tx, attempt, ()| {
                tx.connection().execute(LOCK_ROW).await?;
                attempt.state.stall();
                Ok(())
            });
    tokio::spawn(worker.run(StopToken::new()));
    soon(relay.stalled()).await;
    // The job's lease is five minutes.
    let row = within(MINUTE / 2, cluster.pool.fetch_one(LOCK_ROW))
        .await
        .unwrap();
    assert_eq!(row.get::<i64, _>(0), 1);
}
