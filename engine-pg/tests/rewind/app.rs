//! An instance of the application under test.
//!
//! Every payload is an order's number. An order's second child or continuation has the negated
//! number.

use std::sync::Arc;
use std::time::Duration;

use alkstore::worker::Failure;
use alkstore::{BoxedEngine, BoxedStore, QueueOpts, SECOND, TypedQueue, TypedStream};
use sqlx::{PgConnection, PgPool};

use crate::record::Record;

pub(crate) type Result<T = ()> = std::result::Result<T, Failure>;
pub(crate) type Worker = alkstore::worker::Worker<BoxedEngine, App>;
pub(crate) type Attempt = alkstore::worker::Attempt<App>;
pub(crate) type Tx = alkstore::Tx<BoxedEngine>;
type Queue = TypedQueue<BoxedEngine, i64>;

/// The name of the consumer, group or lock that both instances compete for.
pub(crate) const NAME: &str = "name";

/// Short, because a trial must wait for the claims and locks that its rewind has brought back.
pub(crate) const LEASE: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub(crate) struct App {
    pub(crate) store: BoxedStore,
    /// The other instance's store.
    pub(crate) peer: BoxedStore,
    pub(crate) orders: Queue,
    /// Jobs that alkstore enqueues on an order's behalf.
    pub(crate) tasks: Queue,
    pub(crate) refunds: Queue,
    pub(crate) events: TypedStream<BoxedEngine, i64>,
    /// The application's own connections.
    pub(crate) pool: PgPool,
    pub(crate) record: Arc<Record>,
}

impl App {
    pub(crate) fn new([store, peer]: [&BoxedStore; 2], url: &str, record: &Arc<Record>) -> Self {
        let queue = |name| store.queue(name, queue_opts()).unwrap().typed();
        Self {
            store: store.clone(),
            peer: peer.clone(),
            orders: queue("orders"),
            tasks: queue("tasks"),
            refunds: queue("refunds"),
            events: store.stream("events").unwrap().typed(),
            pool: PgPool::connect_lazy(url).unwrap(),
            record: Arc::clone(record),
        }
    }

    pub(crate) fn worker(&self) -> Worker {
        self.store.worker("app", self.clone())
    }

    /// Records an effect outside the database, which may be repeated.
    pub(crate) async fn handle(&self, orders: &[i64]) -> Result {
        self.record.commit_unrelated().await;
        self.record.call_service().await;
        self.record.memory().handled.extend(orders);
        Ok(())
    }

    pub(crate) fn fail_once(&self, order: i64) -> Result {
        match self.record.memory().failed.insert(order) {
            true => Err("the first try fails".into()),
            false => Ok(()),
        }
    }
}

pub(crate) fn queue_opts() -> QueueOpts {
    let opts = QueueOpts::default().lease(LEASE).max_attempts(100);
    opts.constant_backoff(SECOND)
}

/// Records a transactional effect. A negated order's effect gets the suffix `2`.
pub(crate) async fn book(tx: &mut Tx, order: i64, name: &str) -> Result {
    book_on(tx.connection().downcast_mut().unwrap(), order, name).await
}

pub(crate) async fn book_on(connection: &mut PgConnection, order: i64, name: &str) -> Result {
    let suffix = if order < 0 { "2" } else { "" };
    let insert = sqlx::query("INSERT INTO effects (number, name) VALUES ($1, $2)");
    let insert = insert.bind(order.abs()).bind(format!("{name}{suffix}"));
    insert.execute(connection).await?;
    Ok(())
}
