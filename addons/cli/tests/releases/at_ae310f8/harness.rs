//! Frozen: the engine's contract test harness, with every extension that 0.1.3 defines.

use alkstore::testing::Clock;
use alkstore::{Result, Store};
use alkstore_contract_tests::reference::ReferenceHarness;
use alkstore_contract_tests::sql::SqlCall;
use alkstore_contract_tests::{Body, Boxed, Extension, Harness};

use super::engine::{Conn, Proxy};

type Inner = Boxed<ReferenceHarness>;

pub(crate) struct ProxyHarness(Inner);

impl Harness for ProxyHarness {
    type Engine = Proxy;

    async fn new() -> Self {
        Self(Inner::new().await)
    }

    async fn open(&self) -> Store<Proxy> {
        Proxy::around(&self.0.open().await)
    }

    async fn open_with_short_timeout(&self) -> Store<Proxy> {
        Proxy::around(&self.0.open_with_short_timeout().await)
    }

    async fn open_with_stopped_clock(&self, clock: &Clock) -> Store<Proxy> {
        Proxy::around(&self.0.open_with_stopped_clock(clock).await)
    }

    async fn bookkeeping(&self) -> Vec<(String, i64)> {
        self.0.bookkeeping().await
    }

    fn has(&self, extension: Extension) -> bool {
        [
            Extension::Upkeep,
            Extension::ConsumerState,
            Extension::ScheduleBackoff,
            Extension::LeaseCorrection,
            Extension::StagedEvents,
            Extension::CancelInTx,
            Extension::SqlProducers,
            Extension::Cron,
            Extension::Policies,
            Extension::Rewind,
            Extension::Activity,
            Extension::DeadProgress,
            Extension::ExpiryEndsWaits,
            Extension::RateShift,
            Extension::ConsumerOrder,
            Extension::JoinTimes,
            Extension::Debounce,
            Extension::StoppedClock,
            Extension::ScheduleRules,
            Extension::BoundedClaims,
            Extension::DeathNotices,
            Extension::FanIns,
            Extension::GroupRates,
            Extension::Runs,
        ]
        .contains(&extension)
    }

    fn watches_commits(&self) -> bool {
        self.0.watches_commits()
    }

    fn advance(&self, seconds: i64) {
        self.0.advance(seconds);
    }

    fn clock(&self) -> Clock {
        self.0.clock()
    }

    async fn elapse(&self, seconds: u32) {
        self.0.elapse(seconds).await;
    }

    async fn insert_row(connection: &mut Conn, key: &str) -> Result<()> {
        Inner::insert_row(connection, key).await
    }

    async fn count_rows(connection: &mut Conn) -> Result<i64> {
        Inner::count_rows(connection).await
    }

    async fn call_sql(connection: &mut Conn, call: &SqlCall) -> Result<()> {
        Inner::call_sql(connection, call).await
    }

    async fn with_application_tx(&self, commit: bool, body: Body<'_, Conn>) -> Result<()> {
        self.0.with_application_tx(commit, body).await
    }

    async fn with_driver_tx(&self, body: Body<'_, Conn>) -> Result<()> {
        self.0.with_driver_tx(body).await
    }

    async fn remove_database(&self) -> bool {
        self.0.remove_database().await
    }
}
