//! Real servers behind one address, which a test can move from one server to another.
//!
//! The role `migrator` owns the schema, and `app` has only the grants that the guide lists. Neither is a superuser.

use std::process::{Command, Stdio};

use alkstore::{BoxedStore, SECOND, Store};
use alkstore_contract_tests::postgres_server::{PostgresServer, Proxy, ServerOptions};
use alkstore_postgres::PostgresOptions;
use sqlx::postgres::PgPoolOptions;

use crate::bouncer::Bouncer;
use crate::support::soon;

/// The database has the same name on every server.
const DATABASE: &str = "postgres";

/// Enough for all the handlers that wait inside a transaction at once.
const CONNECTIONS: u32 = 16;

fn url(port: u16, role: &str) -> String {
    format!("postgres://{role}@127.0.0.1:{port}/{DATABASE}")
}

pub(super) struct Node {
    pub(super) server: PostgresServer,
}

impl Node {
    /// Starts a server that has the roles, but no tables.
    fn empty() -> Option<Self> {
        let options = ServerOptions::new()
            .setting("wal_level", "logical")
            .setting("wal_retrieve_retry_interval", "20")
            .setting("max_connections", "100")
            .setting("shared_buffers", "16MB");
        let node = Self {
            server: PostgresServer::start_or_skip(&options)?,
        };
        // These tests reconnect often, and hashing a password is slow in a debug build.
        let rules = "local all,replication all trust\nhost all all 127.0.0.1/32 trust\n";
        std::fs::write(node.sql("SHOW hba_file"), rules).unwrap();
        node.sql("SELECT pg_reload_conf()");
        node.sql(&format!(
            "CREATE ROLE migrator LOGIN; CREATE ROLE app LOGIN; CREATE ROLE producer LOGIN;
             GRANT CREATE ON DATABASE {DATABASE} TO migrator"
        ));
        Some(node)
    }

    /// Starts an empty server for a copy of the database.
    pub(super) fn for_copy() -> Self {
        let node = Self::empty().unwrap();
        // All test servers come from one `initdb`, so they share a system identifier. Using up some OIDs
        // gives the copy's reservations their own origin, as on a server that was created separately.
        node.sql("BEGIN; SELECT count(lo_create(0)) FROM generate_series(1, 2000); ROLLBACK");
        node
    }

    pub(super) async fn migrated() -> Option<Self> {
        Some(Self::empty()?.migrate().await)
    }

    pub(super) async fn migrate(self) -> Self {
        let engine = PostgresOptions::new().open(&self.url("migrator")).await;
        Store::new(engine.unwrap()).close().await;
        self.sql("CREATE TABLE effects (name text, number bigint); GRANT ALL ON effects TO app");
        self.grant_as_documented();
        self
    }

    pub(super) fn grant_as_documented(&self) {
        let guides = [
            include_str!("../../../../docs/guide/postgres.md"),
            include_str!("../../../../docs/guide/sql.md"),
        ];
        let lines = guides.into_iter().flat_map(str::lines);
        self.sql(&Vec::from_iter(lines.filter(|line| line.starts_with("GRANT "))).join("\n"));
    }

    pub(super) fn url(&self, role: &str) -> String {
        url(self.server.address().1, role)
    }

    pub(super) fn sql(&self, text: &str) -> String {
        self.server.sql(DATABASE, text)
    }

    pub(super) async fn wait_until(&self, query: &str) {
        soon(async {
            while self.sql(query) != "t" {
                tokio::time::sleep(SECOND / 20).await;
            }
        })
        .await;
    }

    pub(super) fn configure(&self, setting: &str) {
        self.sql(&format!("ALTER SYSTEM SET {setting}"));
        self.sql("SELECT pg_reload_conf()");
    }

    pub(super) async fn start_standby(&self) -> Self {
        let server = self.server.start_standby();
        self.wait_until("SELECT state = 'streaming' FROM pg_stat_replication")
            .await;
        Self { server }
    }

    /// Waits until this standby or subscriber has everything that `source` has committed.
    pub(super) async fn catch_up_with(&self, source: &Self) {
        let marker =
            source.sql("INSERT INTO effects VALUES ('marker', txid_current()) RETURNING number");
        self.wait_until(&format!(
            "SELECT true FROM effects WHERE name = 'marker' AND number = {marker}"
        ))
        .await;
    }

    pub(super) fn promote(&self) {
        assert_eq!(self.sql("SELECT pg_promote()"), "t");
    }

    /// Restores the output of `pg_dump` with this option into a new server.
    pub(super) fn dump_and_restore(&self, option: &str) -> Self {
        let copy = Self::for_copy();
        let folder = self.sql("SELECT setting FROM pg_config WHERE name = 'BINDIR'");
        let mut dump = Command::new(format!("{folder}/pg_dump"))
            .args([option, &self.url("postgres")])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let restore = Command::new(format!("{folder}/psql"))
            .args(["-Xq", "-vON_ERROR_STOP=1", &copy.url("postgres")])
            .stdin(dump.stdout.take().unwrap())
            .output()
            .unwrap();
        assert!(
            dump.wait().unwrap().success() && restore.status.success(),
            "{restore:?}"
        );
        copy
    }
}

/// How the application connects.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Route {
    Direct,
    OverPool,
    /// PgBouncer in transaction mode, which keeps its clients' connections open when the server changes.
    Pooler,
}

/// The address at which the application finds the current primary.
pub(super) struct Address {
    route: Route,
    bouncer: Option<Bouncer>,
    proxy: Proxy,
}

impl Address {
    pub(super) fn of(node: &Node, route: Route) -> Self {
        let proxy = Proxy::to(node.server.address());
        let mode = "transaction\ndefault_pool_size = 40\nserver_login_retry = 0";
        let bouncer = (route == Route::Pooler)
            .then(|| Bouncer::before_port(proxy.port(), "app", DATABASE, mode));
        Self {
            route,
            bouncer,
            proxy,
        }
    }

    pub(super) fn move_to(&self, node: &Node) {
        self.proxy.lead_to(node.server.address());
    }

    /// Returns a URL that bypasses the pooler.
    pub(super) fn url(&self) -> String {
        url(self.proxy.port(), "app")
    }

    pub(super) async fn open(&self) -> BoxedStore {
        let (options, url) = (PostgresOptions::new().pool(CONNECTIONS), self.url());
        let engine = if let Some(bouncer) = &self.bouncer {
            options.listener_url(&url).open(&bouncer.url).await
        } else if self.route == Route::OverPool {
            let pool = PgPoolOptions::new().max_connections(CONNECTIONS);
            options.over_pool(pool.connect_lazy(&url).unwrap()).await
        } else {
            options.open(&url).await
        };
        Store::new(engine.unwrap()).boxed()
    }
}
