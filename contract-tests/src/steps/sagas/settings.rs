//! Leases that put a saga's compensations at risk.

use alkstore::StopToken;
use tokio::sync::{mpsc, oneshot};
use tracing::Level;

use super::*;
use crate::support::{capture_logs, never};

const SAGA: i64 = 0;
const PARENT: i64 = 1;
const CHILD: i64 = 2;
const PLAIN: i64 = 3;
const LONG_LEASE_SAGA: i64 = 4;

/// Adds a compensation if the role is a saga's, and calls a child if it is [`PARENT`].
async fn begin<E: Engine>(
    run: &mut Attempt<()>,
    role: i64,
    (undo, children): (TypedQueue<E, String>, TypedQueue<E, i64>),
) -> Result<(), Failure> {
    if !matches!(role, CHILD | PLAIN) {
        run.add_compensation("refund", undo.job(&"refund".to_owned()))
            .await?;
    }
    if role == PARENT {
        run.call::<()>("child", children.job(&CHILD), HOUR)
            .await??;
    }
    Ok(())
}

/// Runs or drains the worker, and returns its warnings that contain `text`.
async fn warnings<E: Engine>(worker: Worker<E, ()>, is_drain: bool, text: &str) -> Vec<String> {
    let (summary, logs) = capture_logs(async move {
        match is_drain {
            true => *Box::pin(worker.drain_now()).await.unwrap(),
            false => until_idle(worker).await,
        }
    })
    .await;
    assert!(summary.done > 0 && summary.retried == 0, "{summary:?}");
    logs.lines(Level::WARN, text)
}

/// Each job is deleted during a step that ignores its cancellation token. A plain workflow's handler
/// keeps running, and so does that of a saga whose lease hasn't ended.
// Guarantees: SG13
pub(in crate::steps) async fn a_sagas_handler_is_dropped_when_its_lost_lease_ends<H: Harness>(
    h: &H,
) {
    let runs = Runs::of(h.open().await, &h.clock());
    runs.send(LONG_LEASE_SAGA).await;
    runs.send(PARENT).await;
    let runs = runs.with_opts(QueueOpts::default().lease(2 * SECOND));
    runs.queue.each(&[PLAIN, SAGA]).send().await.unwrap();
    let queues = (runs.undo(), runs.queue.clone());
    let (started, mut steps) = mpsc::unbounded_channel();
    let handler = async move |mut run: Attempt<()>, role| {
        begin(&mut run, role, queues).await?;
        // The channel closes if the handler is dropped, or if the test lets the step finish.
        let (mut alive, dropped) = oneshot::channel::<()>();
        let charge = async || {
            started.send((role, run.id, dropped))?;
            alive.closed().await;
            Ok(())
        };
        run.step("charge", charge).await
    };
    let worker = runs.store.worker("w", ()).abort_after(HOUR);
    let stop = StopToken::new();
    let running = tokio::spawn(
        worker
            .handle(runs.queue.slots(5), handler)
            .run(stop.clone()),
    );

    let (mut cut_off, mut spared) = (Vec::new(), Vec::new());
    for _ in 0..4 {
        let (role, id, dropped) = within(h, steps.recv()).await.unwrap();
        assert!(runs.queue.cancel_running(id).await.unwrap());
        match role {
            SAGA | CHILD => cut_off.push(dropped),
            _ => spared.push(dropped),
        }
    }
    within(h, futures::future::join_all(cut_off)).await;
    never(h, futures::future::select_all(spared)).await;
    stop.cancel();
    within(h, running).await.unwrap().unwrap();
}

// Guarantees: SG13, K20
pub(in crate::steps) async fn a_sagas_short_lease_causes_one_warning_per_queue<H: Harness>(h: &H) {
    let runs = open(h).await;
    // Two thirds of these leases are just below and just above `abort_after`.
    let (short, abort_after, long) = (60 * SECOND, 41 * SECOND, 63 * SECOND);
    let queue = |name, lease| {
        let opts = QueueOpts::default().lease(lease);
        runs.store.queue(name, opts).unwrap().typed::<i64>()
    };
    let children = queue("payments", short);
    for (is_drain, expected) in [(true, &[][..]), (false, &["orders", "payments"])] {
        let mut worker = runs.store.worker("w", ()).abort_after(abort_after);
        for (queue, roles) in [
            (queue("orders", short), &[SAGA; 2][..]),
            (queue("reports", short), &[PLAIN; 2]),
            (queue("trips", long), &[PARENT; 2]),
            (children.clone(), &[]),
        ] {
            queue.each(roles).send().await.unwrap();
            let queues = (runs.undo(), children.clone());
            worker = worker.handle(queue.slots(1), async move |mut run, role| {
                begin(&mut run, role, queues).await?;
                run.point_of_no_return("ship", async || Ok(())).await
            });
        }
        let lines = warnings(worker, is_drain, "`abort_after`").await;
        assert_eq!(lines.len(), expected.len(), "{lines:?}");
        for name in expected {
            assert!(lines.iter().any(|line| line.contains(name)), "{lines:?}");
        }
    }
}
