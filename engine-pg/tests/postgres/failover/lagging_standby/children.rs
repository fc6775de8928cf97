//! Checks in which the failover loses a child's completion, which its parent has already seen.

use alkstore::{BoxedEngine, HOUR, QueueOpts, SECOND, TypedQueue};

use crate::failover::app::{App, Gate, Running, book_step};
use crate::support::eventually;

/// Holds the writes that depend on a child's result until the server stops.
pub(super) const HOLD_RESULT: &str = "
    CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_lock_shared(7), pg_sleep(600); END';
    CREATE TRIGGER hold BEFORE UPDATE ON alkstore.steps FOR EACH ROW WHEN (new.name = 'held call') EXECUTE FUNCTION hold();
    CREATE TRIGGER pivot BEFORE INSERT ON alkstore.steps FOR EACH ROW WHEN (new.name = 'held pivot') EXECUTE FUNCTION hold();
    CREATE TRIGGER continuation BEFORE DELETE ON alkstore.steps FOR EACH ROW WHEN (old.name = 'held join') EXECUTE FUNCTION hold()";
const HELD_WRITES: i64 = 3;

/// The child finishes after its parent's claim, so that claim's survival says nothing about the child.
pub(super) async fn a_call_stores_no_lost_result(app: &App<'_>) {
    let parents = app.queue(QueueOpts::default().max_attempts(1));
    let children = other_queue(app, "children");
    let (timed_out, queue) = (Gate::default(), children.clone());
    let gate = timed_out.clone();
    let worker = (app.worker()).handle(parents.slots(1), async move |mut run, _| {
        if run.claims > 1 {
            gate.pass().await;
        }
        let result = run.call::<()>("held call", queue.job(&()), SECOND).await?;
        book_step(&run, "finished children", result.is_ok().into()).await
    });
    let running = Running::start(worker);
    parents.job(&0).send().await.unwrap();
    lose_completion(app, &children, &timed_out).await;
    app.expect_effects([0]).await;
    running.stop().await;
}

pub(super) async fn a_continuation_notices_a_child_that_is_live_again(app: &App<'_>) {
    let parents = app.queue(QueueOpts::default().max_attempts(1));
    let (children, timed_out) = (other_queue(app, "children"), Gate::default());
    let (queue, gate) = (children.clone(), timed_out.clone());
    let worker = (app.worker()).handle(parents.slots(1), async move |mut run, round| {
        if round == 0 {
            run.join("held join", queue.each(&[()]), SECOND).await?;
            gate.pass().await;
            let refusal: Result<(), _> = run.continue_with(&1).await;
            assert!(refusal.is_err());
        }
        book_step(&run, "last round", round).await
    });
    let running = Running::start(worker);
    parents.job(&0).send().await.unwrap();
    lose_completion(app, &children, &timed_out).await;
    app.expect_effects([0]).await;
    running.stop().await;
}

pub(super) async fn a_pivot_notices_a_child_that_is_live_again(app: &App<'_>) {
    let queues =
        ["sagas", "children", "grandchildren", "refunds"].map(|role| other_queue(app, role));
    let [sagas, children, grandchildren, _] = queues.clone();
    let timed_out = Gate::default();
    let worker = (app.store.worker("app", (queues, timed_out.clone())))
        .handle(sagas.slots(1), async |mut run, ()| {
            let ([_, children, _, refunds], _) = run.state.clone();
            run.add_compensation("refund", refunds.job(&())).await?;
            run.join("child", children.each(&[()]), HOUR).await?;
            run.sleep("rest", HOUR).await
        })
        .handle(children.slots(1), async |mut run, ()| {
            let ([.., grandchildren, refunds], gate) = run.state.clone();
            run.add_compensation("refund", refunds.job(&())).await?;
            run.join("child", grandchildren.each(&[()]), SECOND).await?;
            gate.pass().await;
            run.point_of_no_return("held pivot", async || Ok(())).await
        });
    let running = Running::start(worker);
    sagas.job(&()).send().await.unwrap();
    lose_completion(app, &grandchildren, &timed_out).await;
    let refused = "SELECT count(*) FROM alkstore.jobs WHERE queue = 'children of ' || $1 AND last_error LIKE '%live children%'";
    eventually(async || app.numbers(refused).await == [1]).await;
    running.stop().await;
}

/// Returns a queue whose jobs may outlive the check.
fn other_queue(app: &App<'_>, role: &str) -> TypedQueue<BoxedEngine, ()> {
    let name = format!("{role} of {}", app.name);
    app.store
        .queue(&name, QueueOpts::default())
        .unwrap()
        .typed()
}

/// Completes a child whose parent waits at the gate. The failover loses that completion during the parent's next write.
async fn lose_completion(app: &App<'_>, children: &TypedQueue<BoxedEngine, ()>, timed_out: &Gate) {
    timed_out.wait_for(1).await;

    app.cut_link().await;
    let child = children.claim_one("app").await.unwrap().unwrap();
    assert!(child.ack().await.unwrap());
    timed_out.open();
    let held =
        "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = 7 AND classid = 0";
    eventually(async || app.numbers(held).await == [HELD_WRITES]).await;
    app.fail_over().await;
}
