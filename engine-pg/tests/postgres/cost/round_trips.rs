//! The round trips of operations.

use alkstore::{EnqueueOpts, Store, Tx};
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::Postgres;
use serde_json::json;

use crate::cost::options;
use crate::relay::Relay;
use crate::support::queue;

#[tokio::test]
async fn an_operation_takes_one_round_trip() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let database = server.create_database();
    let relay = Relay::to(server.address());
    let url = relay.url(&database);
    let store = Store::new(options().pool(1).open(&url).await.unwrap());
    let (work, stream) = (queue(&store, "work"), store.stream("stream").unwrap());
    // The first use prepares the statement, and a check of an idle connection can add a round trip,
    // so the smallest of several counts is compared.
    macro_rules! one_round_trip {
        ($name:literal, $operation:expr) => {{
            let mut least = u64::MAX;
            let mut last = None;
            for _ in 0..5 {
                let before = relay.round_trips();
                last = Some($operation.await.unwrap());
                least = least.min(relay.round_trips() - before);
            }
            assert_eq!(least, 1, $name);
            last.unwrap()
        }};
    }
    let plain = EnqueueOpts::default;
    one_round_trip!("enqueue", work.enqueue(&1, plain()));
    one_round_trip!(
        "enqueue_batch",
        work.clone().typed().each(&[1; 1500]).send()
    );
    let (typed, mut tx) = (
        queue(&store, "typed").typed(),
        store.begin_tx().await.unwrap(),
    );
    one_round_trip!("each", typed.each(&[1; 500]).send_tx(&mut tx));
    one_round_trip!(
        "groups",
        typed
            .each(&[1; 500])
            .group_by(i64::to_string)
            .send_tx(&mut tx)
    );
    one_round_trip!(
        "keys",
        typed
            .each(&[1; 500])
            .unique_by(i64::to_string, alkstore::OnConflict::Keep)
            .send_tx(&mut tx)
    );
    tx.rollback().await.unwrap();
    let jobs = one_round_trip!("claim_batch", work.claim_batch("w", 100));
    one_round_trip!("ack_batch", work.ack_batch(&jobs));
    let job = one_round_trip!("claim_one", work.claim_one("w")).unwrap();
    one_round_trip!("heartbeat", job.heartbeat(60));
    let mut jobs = work.claim_batch("w", 21).await.unwrap().into_iter();
    let mut next = || jobs.next().unwrap();
    one_round_trip!("ack", next().ack());
    one_round_trip!("retry", next().retry("later", Some(60)));
    one_round_trip!("fail", next().fail(Some("never")));
    // A cancel that deletes nothing also reads the job, in case it is a saga.
    assert!(one_round_trip!("cancel", work.cancel(next().id)));
    // So does a lookup that finds nothing, in case the job was requeued.
    let id = next().id;
    assert!(one_round_trip!("get_job", work.get_job(id)).is_some());
    one_round_trip!("publish", stream.publish(&1));
    one_round_trip!(
        "publish_batch",
        stream.clone().typed().each(&[1; 1500]).send()
    );
    one_round_trip!("read_since", stream.read_since(0, 1000));
    one_round_trip!("save_offset", stream.save_offset("c", 1));
    one_round_trip!("get_offset", stream.get_offset("c"));
    one_round_trip!("try_lock", store.try_lock("lock", "me", 60));
    // The reset of the session shares the round trip of the commit or rollback.
    for commit in [true, false] {
        let mut least = u64::MAX;
        for _ in 0..3 {
            let before = relay.round_trips();
            let tx = store.begin_tx().await.unwrap();
            match commit {
                true => tx.commit().await.unwrap(),
                false => tx.rollback().await.unwrap(),
            }
            least = least.min(relay.round_trips() - before);
        }
        assert_eq!(least, 2, "begin and end, commit: {commit}");
    }
    // A step travels with its commit, if its value is null or a boolean.
    let (runs, count) = (queue(&store, "runs").typed(), relay.clone());
    let worker = store
        .worker("w", ())
        .handle(runs.slots(1), async move |run, ()| {
            for (value, expected) in [(json!(null), 2), (json!(true), 2), (json!(7), 3)] {
                let mut least = u64::MAX;
                for number in 0..5 {
                    let before = count.round_trips();
                    let body = async |_: &mut Tx<Postgres>| Ok(value.clone());
                    run.step_tx(&format!("{value} {number}"), body).await?;
                    least = least.min(count.round_trips() - before);
                }
                assert_eq!(least, expected, "a step with {value}");
            }
            Ok(())
        });
    runs.job(&()).send().await.unwrap();
    let drained = worker.drain_now().await.unwrap();
    assert_eq!((drained.done, drained.failures), (1, vec![]));
    // A plain job's ack travels with the commit, so `handle_tx` adds only `BEGIN` and `COMMIT`.
    let acks = queue(&store, "acks").typed();
    acks.each(&[(); 8]).send().await.unwrap();
    let (sender, starts) = std::sync::mpsc::channel();
    let worker =
        store
            .worker("w", relay.clone())
            .handle_tx(acks.slots(8), async move |_, attempt, ()| {
                sender.send(attempt.state.round_trips())?;
                Ok(())
            });
    assert_eq!(worker.drain_now().await.unwrap().done, 8);
    let starts = Vec::from_iter(starts.try_iter());
    assert_eq!(
        starts.windows(2).map(|pair| pair[1] - pair[0]).min(),
        Some(2)
    );
    // Calls that share a commit need only the handover between them.
    acks.each(&[(); 8]).send().await.unwrap();
    let (sender, starts) = std::sync::mpsc::channel();
    let worker = store.worker("w", relay.clone());
    let worker = worker.handle_tx(acks.slots(1).per_commit(8), async move |_, attempt, ()| {
        Ok(sender.send(attempt.state.round_trips())?)
    });
    assert_eq!(worker.drain_now().await.unwrap().done, 8);
    let starts = Vec::from_iter(starts.try_iter());
    assert!(
        starts.windows(2).any(|pair| pair[1] - pair[0] == 1),
        "{starts:?}"
    );
}

#[tokio::test]
async fn a_consumer_with_a_backlog_takes_one_round_trip_per_event() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let database = server.create_database();
    let relay = Relay::to(server.address());
    let url = relay.url(&database);
    let store = Store::new(options().pool(1).open(&url).await.unwrap());
    let stream = store.stream("stream").unwrap().typed();
    stream.each(&[(); 20]).send().await.unwrap();
    let (sender, starts) = std::sync::mpsc::channel();
    let worker = store.worker("w", relay.clone());
    let worker = worker.handle(stream.consumer("c"), async move |event, ()| {
        Ok(sender.send(event.state.round_trips())?)
    });
    assert_eq!(worker.drain_now().await.unwrap().done, 20);
    assert_eq!(stream.get_offset("c").await.unwrap(), 20);
    // A slow save is followed by a read of the offset, so the smallest count is compared.
    let starts = Vec::from_iter(starts.try_iter());
    assert_eq!(
        starts.windows(2).map(|pair| pair[1] - pair[0]).min(),
        Some(1)
    );
}

#[tokio::test]
async fn common_reads_run_one_statement_on_the_applications_pool() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let database = server.create_database();
    let relay = Relay::to(server.address());
    let pool = sqlx::postgres::PgPoolOptions::new().max_connections(1);
    let pool = pool.connect_lazy(&relay.url(&database)).unwrap();
    let store = Store::new(options().over_pool(pool.clone()).await.unwrap());
    let stream = store.stream("stream").unwrap();
    let statements = async || {
        // The only connection is free again once its settings have been restored.
        let _connection = pool.acquire().await.unwrap();
        relay.take_traffic().statements
    };
    let work = queue(&store, "work");
    let id = work.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    statements().await;
    work.get_job(id).await.unwrap().unwrap();
    assert_eq!(statements().await, 1, "get_job");
    stream.read_since(0, 10).await.unwrap();
    assert_eq!(statements().await, 1, "read_since");
}
