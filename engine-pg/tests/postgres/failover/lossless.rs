//! A change of server that loses no commit interrupts nothing, which jobs with one attempt rely on.

use alkstore::{DAY, OnConflict, QueueOpts, SignalName};
use alkstore_contract_tests::postgres_server::Stop;
use rstest::rstest;

use super::app::{App, Check, Gate, Running, book_step, checks, retry, run_checks};
use super::site::{Address, Node, Route};

const CHECKS: &[Check] = checks![jobs_run_once, workflows_run_once, a_claim_stays_valid];

#[rstest]
#[case::restart(Stop::Fast)]
#[case::crash(Stop::Kill)]
#[tokio::test(flavor = "multi_thread")]
async fn one_attempt_is_enough_on_the_same_server(#[case] stop: Stop) {
    let Some(node) = Node::migrated().await else {
        return;
    };
    let restart = Box::pin(async {
        node.server.stop(stop);
        node.server.restart();
    });
    run_checks(&Address::of(&node, Route::Direct), CHECKS, vec![restart]).await;
}

#[rstest]
#[case::switchover(Stop::Fast, Route::Direct)]
#[case::synchronous_failover(Stop::Immediate, Route::Direct)]
#[case::synchronous_failover_over_pool(Stop::Immediate, Route::OverPool)]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
#[case::synchronous_failover_behind_a_pooler(Stop::Immediate, Route::Pooler)]
#[tokio::test(flavor = "multi_thread")]
async fn one_attempt_is_enough_on_a_promoted_standby(#[case] stop: Stop, #[case] route: Route) {
    let Some(primary) = Node::migrated().await else {
        return;
    };
    let standby = primary.start_standby().await;
    // A clean shutdown sends all commits even to an asynchronous standby.
    if stop != Stop::Fast {
        primary.configure("synchronous_standby_names = '*'");
        primary
            .wait_until("SELECT sync_state = 'sync' FROM pg_stat_replication")
            .await;
    }
    let address = Address::of(&primary, route);
    let promote = Box::pin(async {
        primary.server.stop(stop);
        standby.promote();
        address.move_to(&standby);
    });
    run_checks(&address, CHECKS, vec![promote]).await;
}

fn one_attempt() -> QueueOpts {
    QueueOpts::default().max_attempts(1)
}

async fn jobs_run_once(app: &App<'_>) {
    let (jobs, gate) = (app.queue(one_attempt()), Gate::default());
    jobs.job(&1).send().await.unwrap();
    jobs.job(&2).group("group").send().await.unwrap();
    jobs.job(&3)
        .unique("key", OnConflict::Keep)
        .send()
        .await
        .unwrap();
    let in_handler = gate.clone();
    let worker = Running::start(app.worker().handle(jobs.slots(4), async move |_, _| {
        in_handler.pass().await;
        Ok(())
    }));
    gate.wait_for(3).await;
    app.next_change().await;
    gate.open();
    app.expect_effects([]).await;
    assert_eq!(gate.arrivals(), 3);
    worker.stop().await;
}

/// Each workflow is at another point during the change, so each makes another kind of write first.
async fn workflows_run_once(app: &App<'_>) {
    const GO: SignalName<()> = SignalName::new("go");
    const POINTS: [i64; 5] = [1, 2, 3, 4, 5];
    let (workflows, gate) = (app.queue(one_attempt()), Gate::default());
    // With its signal already there, a workflow has no reason to replay.
    for point in POINTS {
        let id = workflows.job(&point).send().await.unwrap();
        retry(|| async { workflows.workflow(id).signal(GO, &()).await }).await;
    }
    let in_handler = gate.clone();
    let worker = Running::start(app.worker().handle(
        workflows.slots(6),
        async move |mut run, point| {
            pause_if(point == 1, &in_handler).await;
            book_step(&run, "debit", -point).await?;
            let call = async || {
                pause_if(point == 2, &in_handler).await;
                Ok(())
            };
            run.step("call", call).await?;
            pause_if(point == 3, &in_handler).await;
            run.receive(GO, DAY).await?;
            pause_if(point == 4, &in_handler).await;
            book_step(&run, "credit", point).await?;
            pause_if(point == 5, &in_handler).await;
            Ok(())
        },
    ));
    gate.wait_for(POINTS.len()).await;
    app.next_change().await;
    gate.open();
    app.expect_effects((-5..=-1).chain(POINTS)).await;
    assert_eq!(gate.arrivals(), POINTS.len());
    worker.stop().await;
}

async fn pause_if(condition: bool, gate: &Gate) {
    if condition {
        gate.pass().await;
    }
}

async fn a_claim_stays_valid(app: &App<'_>) {
    let jobs = app.queue(one_attempt());
    jobs.job(&1).send().await.unwrap();
    let claim = jobs.claim_one("app").await.unwrap().unwrap();
    app.next_change().await;
    assert!(retry(|| claim.heartbeat(300)).await);
}
