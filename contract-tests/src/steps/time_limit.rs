//! The time limit of an attempt whose step waits for its transaction.

use alkstore::StopToken;
use alkstore::engine::Backend as _;
use tokio::time::{sleep, timeout};

use super::*;

/// The wait for the turn of a transaction is outside of the time limit. An attempt that is
/// cancelled in it begins no step.
// Guarantees: RU2
pub(super) async fn a_step_waits_for_its_turn_as_a_transaction_does<H: Harness>(h: &H) {
    let runs = open(h).await;
    let Some(connections) = runs.store.engine().max_transactions() else {
        return;
    };
    // Handlers leave a fifth to requests.
    let turns = (connections - connections.div_ceil(5)).max(1);
    let (limit, free) = (3 * SECOND, StopToken::new());
    let hogs = runs.store.queue("hogs", QueueOpts::default()).unwrap();
    let (hogs, log, freed) = (hogs.typed::<()>(), runs.log.clone(), free.clone());
    let (begin, stop) = (StopToken::new(), StopToken::new());
    let begun = begin.clone();
    hogs.each(&vec![(); turns]).send().await.unwrap();
    let (patient, cancelled) = (runs.send(0).await, runs.send(1).await);
    let (claimed, held) = (Log::default(), Log::default());
    let (claims, holds) = (claimed.clone(), held.clone());
    let slots = runs.queue.slots(2).run_limit(limit);
    let worker = runs
        .store
        .worker("w", ())
        .handle(slots, async move |run, is_cancelled| {
            claims.add("claimed");
            begun.cancelled().await;
            let step = run.step_tx("step", async |_: &mut Tx<H::Engine>| Ok(log.add(run.id)));
            let cancel = async {
                if is_cancelled == 1 {
                    run.cancel.cancel();
                }
            };
            // The step is polled first, so that it waits.
            futures::join!(step, cancel).0.map(drop)
        });
    let hogging = runs.store.worker("hogs", ());
    let slots = hogs.slots(turns);
    let hogging = hogging.handle_tx(slots, async move |_, _, ()| {
        holds.add("holds");
        freed.cancelled().await;
        Ok(())
    });
    let script = async {
        eventually(h, async || (claimed.all().len() == 2).then_some(())).await;
        let hogged = async {
            eventually(h, async || (held.all().len() == turns).then_some(())).await;
            begin.cancel();
            sleep(limit).await;
            free.cancel();
            eventually(h, async || {
                runs.queue
                    .get_job(patient)
                    .await
                    .unwrap()
                    .is_none()
                    .then_some(())
            })
            .await;
            stop.cancel();
        };
        tokio::join!(Box::pin(hogging.run(stop.clone())), hogged)
            .0
            .unwrap();
    };
    let (summary, ()) = tokio::join!(Box::pin(worker.run(stop.clone())), script);
    assert_eq!(summary.unwrap().done, 1);
    assert_eq!(runs.log.all(), [patient.to_string()]);
    assert_eq!(runs.names(cancelled).await, [""; 0]);
}

/// The work of a handler while its step waits for a connection, all of which requests have.
#[derive(Clone, Copy)]
enum Meanwhile {
    BlocksItsThread,
    DropsCalls,
    StopsPolling,
}

// Guarantees: RU2
pub(super) async fn a_blocked_thread_counts_as_the_wait_of_its_step<H: Harness>(h: &H) {
    assert_is_cancelled(h, Meanwhile::BlocksItsThread, false).await;
}

// Guarantees: RU2
pub(super) async fn a_dropped_step_does_not_put_off_the_limit<H: Harness>(h: &H) {
    assert_is_cancelled(h, Meanwhile::DropsCalls, true).await;
}

// Guarantees: RU2
pub(super) async fn a_step_that_is_not_polled_does_not_put_off_the_limit<H: Harness>(h: &H) {
    assert_is_cancelled(h, Meanwhile::StopsPolling, true).await;
}

async fn assert_is_cancelled<H: Harness>(h: &H, meanwhile: Meanwhile, is_cancelled: bool) {
    const MOMENT: Duration = Duration::from_millis(1);
    let runs = open(h).await;
    let Some(connections) = runs.store.engine().max_transactions() else {
        return;
    };
    runs.send(0).await;
    let (store, log) = (runs.store.clone(), runs.log.clone());
    let slots = runs.queue.slots(1).run_limit(2 * SECOND);
    let worker = runs.store.worker("w", ());
    let worker = worker.handle(slots, async move |run, _| {
        let mut requests = Vec::new();
        for _ in 0..connections {
            requests.push(store.begin_tx().await?);
        }
        let step = || Box::pin(run.step_tx("step", async |_: &mut Tx<H::Engine>| Ok(())));
        let mut first = step();
        // A step yields at first, so it takes several polls to reach its wait for a connection.
        for _ in 0..5 {
            timeout(10 * MOMENT, &mut first).await.unwrap_err();
        }
        match meanwhile {
            Meanwhile::BlocksItsThread => {
                std::thread::sleep(3 * SECOND);
                // Make the overdue timers fire after the step is polled and before the limit is checked.
                // Tokio keeps one new task on this thread, so it takes two to wake another thread.
                assert!(futures::poll!(&mut first).is_pending());
                drop([(); 2].map(|()| tokio::spawn(async {})));
                std::thread::sleep(50 * MOMENT);
                tokio::task::yield_now().await;
                drop(requests);
                return first.await;
            }
            Meanwhile::DropsCalls => {
                drop(first);
                for _ in 0..200 {
                    timeout(MOMENT, step()).await.unwrap_err();
                }
            }
            Meanwhile::StopsPolling => {}
        }
        run.cancel.cancelled().await;
        log.add("cancelled");
        Ok(())
    });
    // The harness's timeout is for one event, and may be shorter than the limit.
    let done = timeout(3 * SECOND + h.event_timeout(), runs.done(&worker, NOW));
    assert_eq!(done.await.expect("the attempt ends"), 1);
    assert_eq!(runs.log.all() == ["cancelled"], is_cancelled);
}
