//! The ways in which a store can reach the server. Each protects its transactions differently.

use alkstore::Store;
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection as _, PgConnection, PgPool};

use crate::bouncer::Bouncer;
use crate::support::database;

/// Defines a test for each setup, which calls the async function `$test` with a [`Setup`].
macro_rules! in_each_setup {
    ($test:ident) => {
        mod $test {
            use crate::tx::setups::{Route, Setup};

            #[tokio::test]
            async fn by_url() {
                super::$test(&Setup::by_url(Route::Direct).await).await;
            }

            #[tokio::test]
            async fn over_pool() {
                super::$test(&Setup::over_pool(Route::Direct).await).await;
            }

            #[tokio::test]
            async fn uncached() {
                super::$test(&Setup::by_url(Route::Uncached).await).await;
            }

            #[tokio::test]
            #[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
            async fn behind_a_pooler() {
                super::$test(&Setup::by_url(Route::Pooler).await).await;
            }

            #[tokio::test]
            #[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
            async fn over_pool_behind_a_pooler() {
                super::$test(&Setup::over_pool(Route::Pooler).await).await;
            }
        }
    };
}
pub(crate) use in_each_setup;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Route {
    Direct,
    /// Direct, but the engine keeps no session state between transactions.
    Uncached,
    /// Through PgBouncer in transaction mode.
    Pooler,
}

/// A store and an application's pool that take the same route. Each has one connection, so that a
/// test notices what a transaction leaves behind on it.
pub(crate) struct Setup {
    pub(crate) store: Store<Postgres>,
    pub(crate) pool: PgPool,
    _bouncer: Option<Bouncer>,
    pub(crate) database: Database<'static>,
}

impl Setup {
    pub(crate) async fn by_url(route: Route) -> Self {
        Self::open(route, false).await
    }

    pub(crate) async fn over_pool(route: Route) -> Self {
        Self::open(route, true).await
    }

    async fn open(route: Route, shares_pool: bool) -> Self {
        let database = database();
        let bouncer = (route == Route::Pooler).then(|| Bouncer::before(&database, "transaction"));
        let url = match &bouncer {
            Some(bouncer) => bouncer.url.clone(),
            None => database.url(),
        };
        let pool = PgPoolOptions::new().max_connections(1);
        let pool = pool.connect(&url).await.unwrap();
        let mut options = PostgresOptions::new().listen(false);
        if route == Route::Uncached {
            options = options.statement_cache(false);
        }
        let engine = if shares_pool {
            options.over_pool(pool.clone()).await
        } else {
            options.pool(1).open(&url).await
        };
        Self {
            store: Store::new(engine.unwrap()),
            pool,
            _bouncer: bouncer,
            database,
        }
    }

    /// Opens a connection that bypasses the pools.
    pub(crate) async fn connect(&self) -> PgConnection {
        PgConnection::connect(&self.database.url()).await.unwrap()
    }
}
