//! A Postgres primary with a synchronous standby, behind a proxy.

use alkstore_test_postgres::{Mode, PostgresServer, Proxy, ServerOptions, Stop};

use crate::Result;

pub(crate) struct Servers {
    pub(crate) proxy: Proxy,
    /// Leads to `proxy`, for the client that a partition cuts off.
    pub(crate) link: Proxy,
    primary: PostgresServer,
    standby: PostgresServer,
}

impl Servers {
    pub(crate) fn start() -> Self {
        let options = ServerOptions::new()
            .setting("synchronous_standby_names", "*")
            .setting("wal_retrieve_retry_interval", "100ms")
            .setting("wal_keep_size", "16MB")
            .setting("min_wal_size", "32MB")
            .setting("max_wal_size", "64MB")
            .setting("shared_buffers", "32MB");
        let primary = PostgresServer::start(&options);
        let standby = primary.start_standby();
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

    /// Replaces the primary by its standby, which gets a new standby.
    pub(crate) fn promote(&mut self) -> Result {
        self.crash();
        if self.standby.try_sql("postgres", "SELECT pg_promote()")? != "t" {
            return Err("the standby was not promoted".into());
        }
        // Each promotion copies the current segment, and the copies stay until the log moves on.
        self.standby.try_sql("postgres", "SELECT pg_switch_wal()")?;
        let standby = self.standby.start_standby();
        self.primary = std::mem::replace(&mut self.standby, standby);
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

    fn admit(&self) {
        self.proxy.lead_to(self.primary.address());
        // A proxy keeps the sockets of ended connections until it cuts them.
        self.link.lead_to(address(&self.proxy));
        self.proxy.set(Mode::Pass);
    }
}

fn address(proxy: &Proxy) -> (String, u16) {
    ("127.0.0.1".to_owned(), proxy.port())
}

fn url(proxy: &Proxy) -> String {
    let port = proxy.port();
    format!("postgres://postgres@127.0.0.1:{port}/postgres?sslmode=disable")
}
