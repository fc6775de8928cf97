//! A logical copy takes over the address while the application keeps running. It has all the rows,
//! but not the sequences' values.

use alkstore::{DAY, Policy, QueueOpts, SignalName};
use alkstore_contract_tests::postgres_server::Stop;
use rstest::rstest;

use super::app::{App, Check, Running, book, book_step, checks, retry, run_checks};
use super::site::{Address, Node, Route};
use crate::support::soon;

/// How the copy got its schema.
#[derive(Clone, Copy, PartialEq)]
enum Schema {
    Dumped,
    /// A script also sets each sequence to its column's maximum before the switch.
    DumpedWithMaxima,
    /// The copy's server ran the migrations itself, before the data arrived.
    Migrated,
}

const SET_MAXIMA: &str = "SET search_path = alkstore;
    SELECT setval('jobs_id_seq', coalesce(max(id), 1)) FROM jobs;
    SELECT setval('locks_token_seq', coalesce(max(token), 1)) FROM locks;
    SELECT setval('streams_id_seq', coalesce(max(id), 1)) FROM streams;
    SELECT setval('staged_events_seq', coalesce(max(id), 1)) FROM staged_events";

const CHECKS: &[Check] = checks![
    appended_events_arrive,
    new_orders_get_their_own_payments,
    fencing_tokens_keep_rising
];

#[rstest]
#[case::direct(Route::Direct, Schema::Dumped)]
#[case::maxima(Route::Direct, Schema::DumpedWithMaxima)]
#[case::migrated(Route::Direct, Schema::Migrated)]
#[case::over_pool(Route::OverPool, Schema::Dumped)]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
#[case::pooler(Route::Pooler, Schema::Dumped)]
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_reuses_no_ids(#[case] route: Route, #[case] schema: Schema) {
    let Some(source) = Node::migrated().await else {
        return;
    };
    let copy = match schema {
        Schema::Migrated => Node::for_copy().migrate().await,
        _ => source.dump_and_restore("--schema-only"),
    };
    // The new schema's rows would conflict with the source's.
    copy.sql("TRUNCATE alkstore.schema_version, alkstore.step_key_salt");
    source.sql("CREATE PUBLICATION moving FOR ALL TABLES");
    copy.sql(&format!(
        "CREATE SUBSCRIPTION moving CONNECTION '{}' PUBLICATION moving",
        source.url("postgres")
    ));
    let address = Address::of(&source, route);
    let switch = Box::pin(async {
        copy.wait_until("SELECT bool_and(srsubstate IN ('s', 'r')) FROM pg_subscription_rel")
            .await;
        copy.catch_up_with(&source).await;
        copy.sql("DROP SUBSCRIPTION moving");
        if schema == Schema::DumpedWithMaxima {
            copy.sql(SET_MAXIMA);
        }
        source.server.stop(Stop::Immediate);
        address.move_to(&copy);
    });
    run_checks(&address, CHECKS, vec![switch]).await;
}

async fn append(app: &App<'_>, numbers: &[i64]) {
    retry(|| async {
        let mut tx = app.store.begin_tx().await?;
        app.stream().each(numbers).send_tx(&mut tx).await?;
        tx.commit().await
    })
    .await;
}

async fn appended_events_arrive(app: &App<'_>) {
    let consumer = app.stream().consumer("reader").batches(100);
    let worker = Running::start(
        app.worker()
            .handle_tx(consumer, async |tx, batch, numbers| {
                for number in numbers.into_iter().filter(|number| *number > 0) {
                    book(tx, batch.state, number).await?;
                }
                Ok(())
            }),
    );
    // Readers ignore staged events with ids up to `staged_after`, so raise it above the copy's first ids.
    let is_raised = "SELECT count(*) FROM alkstore.streams WHERE name = $1 AND staged_after > 50";
    let mut last = 0;
    soon(async {
        while app.numbers(is_raised).await == [0] {
            last += 1;
            append(app, &[&[0; 99][..], &[last]].concat()).await;
            app.expect_effects(1..=last).await;
        }
    })
    .await;
    app.next_change().await;
    append(app, &Vec::from_iter(last + 1..=last + 50)).await;
    app.expect_effects(1..=last + 50).await;
    worker.stop().await;
}

async fn new_orders_get_their_own_payments(app: &App<'_>) {
    const PAID: SignalName<i64> = SignalName::new("paid");
    let orders = app.queue(QueueOpts::default());
    orders
        .set_policy(Policy::default().keep_done(DAY))
        .await
        .unwrap();
    let worker = Running::start(app.worker().handle(orders.slots(1), async |mut run, _| {
        let amount = run.receive(PAID, DAY).await?.ok_or("unpaid")?;
        book_step(&run, "book", amount).await
    }));
    let mut ids = Vec::new();
    for amounts in [1..=5, 6..=10] {
        if !ids.is_empty() {
            app.next_change().await;
        }
        for amount in amounts.clone() {
            let id = retry(|| orders.job(&amount).send()).await;
            retry(|| async { orders.workflow(id).signal(PAID, &amount).await }).await;
            ids.push(id);
        }
        app.expect_effects(1..=*amounts.end()).await;
    }
    assert!(ids.is_sorted_by(|a, b| a < b), "{ids:?}");
    worker.stop().await;
}

async fn fencing_tokens_keep_rising(app: &App<'_>) {
    let mut last = 0;
    for _ in 0..10 {
        last = app.draw_token().await;
    }
    app.next_change().await;
    let next = app.draw_token().await;
    assert!(next > last, "{next} follows {last}");
}

/// The original server has drawn ids before, and hasn't restarted since.
#[tokio::test(flavor = "multi_thread")]
async fn switching_back_from_a_copy_reuses_no_ids() {
    let Some(original) = Node::migrated().await else {
        return;
    };
    let send = |node: &Node| -> i64 {
        node.sql("SELECT alkstore.enqueue('work', 1)")
            .parse()
            .unwrap()
    };
    send(&original);
    let copy = original.dump_and_restore("--no-comments");
    // The subscription misses this reservation.
    copy.sql("SELECT alkstore.reserve_ids()");
    copy.sql("CREATE PUBLICATION back FOR ALL TABLES");
    original.sql(&format!(
        "CREATE SUBSCRIPTION back CONNECTION '{}' PUBLICATION back WITH (copy_data = false)",
        copy.url("postgres")
    ));
    let reference = include_str!("../../../../docs/reference/postgres.md");
    let mut blocks = reference
        .split("```")
        .filter_map(|block| block.strip_prefix("sql"));
    copy.sql(blocks.find(|sql| sql.contains("reserve_ids")).unwrap());
    let on_copy = send(&copy);
    original
        .wait_until("SELECT count(*) = 2 FROM alkstore.jobs")
        .await;
    original.sql("DROP SUBSCRIPTION back");
    let next = send(&original);
    assert!(next > on_copy, "{next} follows {on_copy}");
}
