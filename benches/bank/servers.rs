//! A Postgres primary with a synchronous standby, behind a proxy.

use std::thread::sleep;
use std::time::{Duration, Instant};

use alkstore_postgres::PostgresOptions;
use alkstore_sql::Dialect;
use alkstore_test_postgres::{Mode, PostgresServer, Proxy, ServerOptions, Stop};

use crate::Result;
use crate::books::Books;
use crate::fleet::TIMEOUT;

pub(crate) struct Servers {
    pub(crate) proxy: Proxy,
    /// Leads to `proxy`, for the client that a partition cuts off.
    pub(crate) link: Proxy,
    primary: PostgresServer,
    standby: PostgresServer,
}

impl Servers {
    pub(crate) fn start() -> Self {
        let (primary, standby) = start_pair();
        let proxy = Proxy::to(primary.address());
        Self {
            link: Proxy::to(address(&proxy)),
            proxy,
            primary,
            standby,
        }
    }

    pub(crate) fn url(&self) -> String {
        url(&self.proxy)
    }

    pub(crate) fn link_url(&self) -> String {
        url(&self.link)
    }

    pub(crate) fn restart(&self) {
        self.crash();
        self.primary.restart();
        self.admit();
    }

    pub(crate) fn execute(&self, text: &str) -> Result {
        sql(&self.primary, text).map(drop)
    }

    /// Lets the primary commit alone. The standby receives nothing more.
    pub(crate) fn cut_off_standby(&self) -> Result {
        alter_system(&self.primary, "SET synchronous_standby_names = ''")?;
        alter_system(&self.standby, "SET primary_conninfo = ''")?;
        wait_until(
            &self.standby,
            "SELECT count(*) = 0 FROM pg_stat_wal_receiver",
        )
    }

    /// Replaces the primary by its standby, which gets a new standby. Clients wait for [`Self::admit`].
    pub(crate) fn promote(&mut self) -> Result {
        self.crash();
        if self.standby.try_sql("postgres", "SELECT pg_promote()")? != "t" {
            return Err("the standby was not promoted".into());
        }
        // Each promotion copies the current segment, and the copies stay until the log moves on.
        self.standby.try_sql("postgres", "SELECT pg_switch_wal()")?;
        // The new standby would inherit the setting from `cut_off_standby`.
        alter_system(&self.standby, "RESET primary_conninfo")?;
        let standby = self.standby.start_standby();
        self.primary = std::mem::replace(&mut self.standby, standby);
        Ok(())
    }

    /// Replicates the tables to a new pair of servers, which takes over once it has every commit.
    pub(crate) fn switch_to_logical_copy(&mut self) -> Result {
        const MARKER: &str = "CREATE TABLE last_commit (n int)";
        let (copy, standby) = start_pair();
        // Test servers share one `initdb`, and so a system identifier. With the same OIDs too, the copy would take
        // earlier servers' reservations for its own.
        let used_oids = "SELECT 'alkstore.reserved_ids'::regclass::oid::bigint - 16384";
        let used_oids = sql(&self.primary, used_oids)?;
        sql(
            &copy,
            &format!("SELECT count(lo_unlink(lo_create(0))) FROM generate_series(0, {used_oids})"),
        )?;
        sql(&copy, &PostgresOptions::new().install_sql()?)?;
        sql(&copy, &Books::schema(Dialect::Postgres))?;
        sql(
            &copy,
            &format!("{MARKER}; TRUNCATE alkstore.schema_version, alkstore.step_key_salt"),
        )?;
        self.execute(&format!("{MARKER}; CREATE PUBLICATION bank FOR ALL TABLES"))?;
        let source = self.primary.url("postgres");
        sql(
            &copy,
            &format!("CREATE SUBSCRIPTION bank CONNECTION '{source}' PUBLICATION bank"),
        )?;
        wait_until(
            &copy,
            "SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel",
        )?;

        self.proxy.set(Mode::Cut);
        wait_until(
            &self.primary,
            "SELECT count(pg_terminate_backend(pid)) = 0 FROM pg_stat_activity
             WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()",
        )?;
        self.execute("INSERT INTO last_commit VALUES (1)")?;
        wait_until(&copy, "SELECT count(*) = 1 FROM last_commit")?;
        sql(&copy, "DROP SUBSCRIPTION bank")?;
        sql(&copy, "DROP TABLE last_commit")?;
        // The application advances only its own sequence.
        sql(&copy, "SELECT setval('entries_n_seq', max(n)) FROM entries")?;
        (self.primary, self.standby) = (copy, standby);
        self.admit();
        Ok(())
    }

    pub(crate) fn log_bytes(&self) -> Result<u64> {
        Ok(self
            .primary
            .try_sql("postgres", "SELECT sum(size) FROM pg_ls_waldir()")?
            .parse()?)
    }

    fn crash(&self) {
        // Another program may get the port of a stopped server.
        self.proxy.set(Mode::Refuse);
        self.primary.stop(Stop::Immediate);
    }

    pub(crate) fn admit(&self) {
        self.proxy.lead_to(self.primary.address());
        // A proxy keeps the sockets of ended connections until it cuts them.
        self.link.lead_to(address(&self.proxy));
        self.proxy.set(Mode::Pass);
    }
}

/// Starts a primary and its standby.
fn start_pair() -> (PostgresServer, PostgresServer) {
    let options = ServerOptions::new()
        // `*` would also match a logical subscriber.
        .setting("synchronous_standby_names", "walreceiver")
        .setting("wal_level", "logical")
        // Each table's first copy waits for running transactions, so copy many at once.
        .setting("max_sync_workers_per_subscription", "12")
        .setting("max_logical_replication_workers", "16")
        .setting("max_worker_processes", "24")
        .setting("max_wal_senders", "24")
        .setting("max_replication_slots", "64")
        .setting("wal_retrieve_retry_interval", "100ms")
        .setting("wal_keep_size", "16MB")
        .setting("min_wal_size", "32MB")
        .setting("max_wal_size", "64MB")
        .setting("shared_buffers", "32MB");
    let primary = PostgresServer::start(&options);
    let standby = primary.start_standby();
    (primary, standby)
}

fn sql(server: &PostgresServer, text: &str) -> Result<String> {
    Ok(server.try_sql("postgres", text)?)
}

fn alter_system(server: &PostgresServer, change: &str) -> Result {
    sql(server, &format!("ALTER SYSTEM {change}"))?;
    sql(server, "SELECT pg_reload_conf()").map(drop)
}

/// Repeats a query until it returns true.
fn wait_until(server: &PostgresServer, query: &str) -> Result {
    let begun = Instant::now();
    while sql(server, query)? != "t" {
        if begun.elapsed() > TIMEOUT {
            return Err(format!("timed out waiting for {query}").into());
        }
        sleep(Duration::from_millis(50));
    }
    Ok(())
}

fn address(proxy: &Proxy) -> (String, u16) {
    ("127.0.0.1".to_owned(), proxy.port())
}

fn url(proxy: &Proxy) -> String {
    let port = proxy.port();
    format!("postgres://postgres@127.0.0.1:{port}/postgres?sslmode=disable")
}
