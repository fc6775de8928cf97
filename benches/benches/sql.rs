//! A transaction with one job: by `enqueue_tx`, and by SQL with and without its wake.
//!
//! On Postgres, a commit with a wake can't share its flush with others.

#![allow(
    clippy::expect_used,
    missing_docs,
    reason = "a bench panics if it cannot start; criterion's macros generate public items"
)]

use std::sync::LazyLock;
use std::time::Instant;

use alkstore::{Engine, EnqueueOpts, Store};
use alkstore_benches::{Bench, Cases, PAYLOAD, TASKS, Timer, on_each_engine};
use alkstore_sql::{Dialect, query};
use criterion::{criterion_group, criterion_main};
use tokio::task::JoinSet;

static JSON: LazyLock<String> = LazyLock::new(|| format!("\"{PAYLOAD}\""));

#[derive(Clone, Copy)]
enum Producer {
    Api,
    Sql { wake: bool },
}

struct Producers;

impl Bench for Producers {
    const NAME: &'static str = "sql";

    fn run<E: Engine>(cases: &mut Cases<'_, E>) {
        let empty = async |store| Ok(store);
        for callers in [1, TASKS] {
            for (name, producer) in [
                ("enqueue_tx", Producer::Api),
                ("sql", Producer::Sql { wake: true }),
                ("sql without wake", Producer::Sql { wake: false }),
            ] {
                cases.add(
                    &format!("{callers}/{name}"),
                    callers,
                    empty,
                    |Timer { bencher, runtime }, store| {
                        let measure = async |jobs| {
                            let begun = Instant::now();
                            let tasks =
                                (0..callers).map(|_| produce(store.clone(), producer, jobs));
                            JoinSet::from_iter(tasks).join_all().await;
                            begun.elapsed()
                        };
                        bencher.iter_custom(|jobs| runtime.block_on(measure(jobs)));
                    },
                );
            }
        }
    }
}

async fn produce<E: Engine>(store: Store<E>, producer: Producer, jobs: u64) {
    let enqueue = match Dialect::of(&store).expect("one of two engines") {
        Dialect::Postgres => "SELECT alkstore.enqueue('mail', $1, wake => $2)",
        Dialect::Sqlite => {
            "INSERT INTO alkstore_enqueue (queue, payload, wake) VALUES ('mail', $1, $2)"
        }
    };
    for _ in 0..jobs {
        let mut tx = store.begin_tx().await.expect("it begins");
        match producer {
            Producer::Api => {
                tx.enqueue_tx("mail", EnqueueOpts::default(), PAYLOAD)
                    .await
                    .expect("it enqueues");
            }
            Producer::Sql { wake } => {
                let call = query(enqueue).bind(&*JSON).bind(wake);
                call.execute(&mut tx).await.expect("it enqueues");
            }
        }
        tx.commit().await.expect("it commits");
    }
}

criterion_group!(benches, on_each_engine::<Producers>);
criterion_main!(benches);
