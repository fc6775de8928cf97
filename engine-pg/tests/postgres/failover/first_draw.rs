//! Whichever write draws the first id on a newly started server, the sequences skip ahead before it does.

use alkstore::{
    BoxedEngine, BoxedStore, HOUR, JoinedTx, OnConflict, QueueOpts, SECOND, Store, TypedQueue,
    TypedStream,
};
use alkstore_contract_tests::postgres_server::Stop;
use alkstore_postgres::PostgresOptions;
use futures::future::LocalBoxFuture;
use rstest::rstest;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};

use super::app::{Running, retry};
use super::site::{Address, Node, Route};
use crate::support::{assert_works, eventually};

/// Each sequence's name and increment, and a query for the stored ids that were drawn from it.
const SEQUENCES: [(&str, i64, &str); 4] = [
    (
        "jobs_id_seq",
        1000,
        "SELECT unnest(ARRAY[id, place, turn]) FROM alkstore.jobs UNION SELECT job FROM alkstore.unique_keys
         UNION SELECT id FROM alkstore.fan_ins UNION SELECT abs(number) FROM alkstore.signals",
    ),
    ("locks_token_seq", 1, "SELECT token FROM alkstore.locks"),
    ("streams_id_seq", 1, "SELECT id FROM alkstore.streams"),
    ("staged_events_seq", 1, "SELECT id FROM alkstore.staged_events"),
];

/// A store that stays open through all restarts, and what it has prepared for the writes.
struct Sender {
    store: BoxedStore,
    work: TypedQueue<BoxedEngine, i64>,
    events: TypedStream<BoxedEngine, i64>,
    live_job: i64,
    dead_job: i64,
}

impl Sender {
    async fn prepare(address: &Address) -> Self {
        let store = address.open().await;
        let work = store.queue("work", QueueOpts::default()).unwrap().typed();
        let dead_job = work.job(&1).send().await.unwrap();
        let claim = work.claim_one("app").await.unwrap().unwrap();
        assert!(claim.fail(None).await.unwrap());
        let live_job = work.job(&1).send().await.unwrap();
        work.job(&1).every("hourly", HOUR).await.unwrap();
        let events = store.stream("events").unwrap().typed();
        Self {
            store,
            work,
            events,
            live_job,
            dead_job,
        }
    }

    async fn apply(&self, tx: &mut Tx<'_>, command: String) -> alkstore::Result<()> {
        let apply = sqlx::query(AssertSqlSafe(self.store.apply_sql()?)).bind(command);
        connection(tx).execute(apply).await.unwrap();
        Ok(())
    }

    /// Runs the scheduler until it has sent a job.
    async fn tick(&self) -> alkstore::Result<()> {
        let ticks = self
            .store
            .queue("ticks", QueueOpts::default())?
            .typed::<i64>();
        retry(|| ticks.job(&1).every("often", SECOND)).await;
        let scheduler = Running::start(self.store.worker("app", "scheduler").schedules());
        eventually(async || retry(|| ticks.claim_one("app")).await.is_some()).await;
        scheduler.stop().await;
        Ok(())
    }
}

type Tx<'c> = JoinedTx<'c, BoxedEngine>;
type Write = for<'a> fn(&'a Sender, &'a mut Tx<'_>) -> LocalBoxFuture<'a, alkstore::Result<()>>;

fn connection<'a>(tx: &'a mut Tx<'_>) -> &'a mut PgConnection {
    tx.connection().downcast_mut().unwrap()
}

async fn sql(tx: &mut Tx<'_>, text: &'static str) -> alkstore::Result<()> {
    connection(tx).execute(text).await.unwrap();
    Ok(())
}

/// Lists calls as [`Write`]s, each with its source text.
macro_rules! writes {
    ($(|$sender:pat_param, $tx:pat_param| $call:expr,)+) => {
        &[$((stringify!($call), |$sender, $tx| Box::pin(async move { $call.await.map(drop) }))),+]
    };
}

#[rustfmt::skip]
const WRITES: &[(&str, Write)] = writes![
    |s, _| s.work.job(&1).send(),
    |s, _| s.work.each(&[1, 2, 3]).send(),
    |s, _| s.work.job(&1).unique("a", OnConflict::Keep).send(),
    |s, _| s.work.job(&1).group("a").send(),
    |s, _| s.work.each(&[1, 2]).then(s.work.job(&3)).send(),
    |s, _| s.work.workflow(s.live_job).signal_untyped("paid", &()),
    |s, _| s.work.requeue(s.dead_job),
    |s, _| s.store.run_schedule("hourly"),
    |s, _| s.store.try_lock("lock", "app", 3600),
    |s, _| s.events.event(&1).send(),
    |s, tx| s.work.job(&1).send_tx(tx),
    |s, tx| s.work.each(&[1; 1001]).send_tx(tx),
    |s, tx| s.work.job(&1).unique("b", OnConflict::RunAgain).send_tx(tx),
    |s, tx| s.work.each(&[1, 2]).group("b").send_tx(tx),
    |s, tx| s.work.each(&[1, 2]).then(s.work.job(&3)).send_tx(tx),
    |s, tx| s.work.workflow(s.live_job).signal_untyped_tx(tx, "paid", &()),
    |s, tx| s.work.workflow(s.live_job).request_cancel_tx(tx),
    |_, tx| tx.publish_tx("another", &1),
    |s, tx| s.events.event(&1).send_tx(tx),
    |s, tx| s.apply(tx, s.work.job(&1).command()?),
    |s, tx| s.apply(tx, s.events.event(&1).command()?),
    |_, tx| sql(tx, "SELECT alkstore.enqueue('work', '1')"),
    |_, tx| sql(tx, "SELECT alkstore.enqueue('work', '1', unique_key => 'c')"),
    |_, tx| sql(tx, "SELECT alkstore.append('events', '1')"),
    |s, _| s.tick(),
];

/// Counts the locks that only the skip takes: its advisory lock, and one on a table that it reads.
const KEPT_LOCKS: &str = "SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND (
    relation = 'alkstore.reserved_ids'::regclass
    OR locktype = 'advisory' AND (classid::bigint << 32 | objid::bigint) = hashtextextended('alkstore', 9))";

async fn number(session: &mut PgConnection, query: &str) -> i64 {
    let value = sqlx::query_scalar::<_, Option<i64>>(AssertSqlSafe(query));
    value.fetch_one(session).await.unwrap().unwrap_or(0)
}

/// Returns the last id that each sequence has covered.
async fn positions(session: &mut PgConnection) -> Vec<i64> {
    let mut positions = Vec::new();
    for (name, increment, _) in SEQUENCES {
        let last = format!("SELECT pg_sequence_last_value('alkstore.{name}') + {increment} - 1");
        positions.push(number(session, &last).await);
    }
    positions
}

#[rstest]
#[case::small_ids(1, 10_000, "origin")]
#[case::large_ids(1 << 31, 10_000_000, "origin")]
#[case::replica_role(1, 10_000, "replica")]
#[tokio::test(flavor = "multi_thread")]
async fn every_first_write_skips_ahead(
    #[case] first_id: i64,
    #[case] draws: i64,
    #[case] role: &str,
) {
    let Some(node) = Node::migrated().await else {
        return;
    };
    node.sql(&format!(
        "SELECT setval('alkstore.jobs_id_seq', {first_id}); GRANT producer TO app;
         ALTER ROLE app SET session_replication_role = {role}"
    ));
    let address = Address::of(&node, Route::Direct);
    let sender = Sender::prepare(&address).await;
    for (call, write) in WRITES {
        node.server.stop(Stop::Fast);
        node.server.restart();
        let mut session = PgConnection::connect(&node.url("app")).await.unwrap();
        let before = positions(&mut session).await;
        let mut tx = session.begin().await.unwrap();
        eventually(async || {
            let written = write(&sender, &mut sender.store.join_tx(&mut *tx)).await;
            written
                .inspect_err(|error| assert!(error.is_transient(), "{call}: {error}"))
                .is_ok()
        })
        .await;
        assert_eq!(number(&mut tx, KEPT_LOCKS).await, 0, "{call}");

        let mut has_drawn = false;
        for ((name, increment, ids), before) in SEQUENCES.iter().zip(&before) {
            let first = format!("SELECT min(id) FROM ({ids}) AS stored (id) WHERE id > {before}");
            let first = number(&mut tx, &first).await;
            assert!(
                first == 0 || first > before + draws * increment,
                "{call}: {name} gave {first} after {before}"
            );
            has_drawn |= first > 0;
        }
        assert!(has_drawn, "{call}");

        // Another session neither waits for this transaction nor skips again, and a rollback doesn't undo the skip.
        retry(|| sender.work.job(&1).send()).await;
        tx.rollback().await.unwrap();
        let after = positions(&mut session).await;
        for (index, (name, increment, _)) in SEQUENCES.iter().enumerate() {
            let moved = (after[index] - before[index]) / increment;
            assert!(
                (draws..draws + 100).contains(&moved),
                "{call}: {name} moved by {moved} draws"
            );
        }
    }
    sender.store.close().await;
}

/// The owner never opens the restored database, so nothing repairs the grants that the migrations made.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_without_grants_needs_only_the_documented_ones() {
    let Some(source) = Node::migrated().await else {
        return;
    };
    let address = Address::of(&source, Route::Direct);
    let sender = Sender::prepare(&address).await;
    let copy = source.dump_and_restore("--no-acl");
    copy.grant_as_documented();
    let lost = sender.work.job(&1).send().await.unwrap();

    let mut producer = PgConnection::connect(&copy.url("producer")).await.unwrap();
    let first = number(&mut producer, "SELECT alkstore.enqueue('work', '1')").await;
    assert!(first > lost, "{first} follows {lost}");
    producer
        .execute("SELECT alkstore.append('events', '1')")
        .await
        .unwrap();

    // Now the store's role draws first.
    copy.server.stop(Stop::Fast);
    copy.server.restart();
    address.move_to(&copy);
    let next = retry(|| sender.work.job(&1).send()).await;
    assert!(next > first + 10_000_000 * 1000, "{next} follows {first}");
    sender.store.close().await;
    let engine = PostgresOptions::new().open(&copy.url("app")).await;
    assert_works(&Store::new(engine.unwrap())).await;
}
