//! Compensations don't wait for the lease of a requeued child whose handler has ended.
//!
//! The contract lets other engines wait, so this isn't a contract case. The tests of both engines call it.

use alkstore::testing::Clock;
use alkstore::worker::Failure;
use alkstore::{BoxedStore, DAY, Policy, QueueOpts, Result, SECOND};

#[derive(Debug, Clone, Copy)]
enum End {
    Ack,
    AckInTx,
    AckInSharedTx,
    Failure,
    CancelRequest,
    /// One transaction acks two children and deletes the third, whose handler may still be running.
    Deletion,
}

/// The store must use `clock`, which must be stopped.
pub async fn check(store: &BoxedStore, clock: &Clock) -> Result<()> {
    use End::{Ack, AckInSharedTx, AckInTx, CancelRequest, Deletion, Failure};

    let limit = Policy::default().limit(3);
    let keep_done = Policy::default().keep_done(DAY);
    let mut wrong = Vec::new();
    for (nth, policy) in [Policy::default(), limit, keep_done]
        .into_iter()
        .enumerate()
    {
        for end in [
            Ack,
            AckInTx,
            AckInSharedTx,
            Failure,
            CancelRequest,
            Deletion,
        ] {
            let name = format!("{end:?}-{nth}");
            if compensates(store, clock, &name, policy, end).await? == matches!(end, Deletion) {
                wrong.push(name);
            }
        }
    }
    assert_eq!(wrong, [""; 0]);
    Ok(())
}

/// Returns whether a parent's compensation can start after its requeued children have ended under endless leases.
async fn compensates(
    store: &BoxedStore,
    clock: &Clock,
    name: &str,
    policy: Policy,
    end: End,
) -> Result<bool> {
    let mut opts = QueueOpts::default();
    opts.visibility_timeout_s = i64::MAX;
    let queue = |role| {
        store
            .queue(&format!("{role}-{name}"), opts.clone())
            .map(|queue| queue.typed::<i64>())
    };
    let (parents, children, refunds) = (queue("parents")?, queue("children")?, queue("refunds")?);
    children.set_policy(policy).await?;
    let parent = store.worker("w", (children.clone(), refunds.clone()));
    let parent = parent.handle(parents.slots(1), async |mut run, _| {
        let (children, refunds) = run.state.clone();
        run.add_compensation("refund", refunds.job(&0)).await?;
        run.join("charge", children.each(&[0; 3]), DAY).await?;
        Err::<(), _>(Failure::permanent("declined"))
    });
    parents.job(&0).send().await?;
    parent.drain_now().await?;
    let mut ids = Vec::new();
    for child in children.claim_batch("w", 3).await? {
        let id = child.id;
        assert!(child.fail(None).await?);
        assert!(children.requeue(id).await?.is_some());
        ids.push(id);
    }
    assert_eq!(ids.len(), 3);

    let (worker, slot) = (store.worker("w", ()), children.slots(1));
    let worker = match end {
        End::Ack | End::Deletion => worker.handle(slot, async |_, _| Ok(())),
        End::AckInTx => worker.handle_tx(slot, async |_, _, _| Ok(())),
        End::AckInSharedTx => worker.handle_tx(slot.per_commit(3), async |_, _, _| Ok(())),
        End::Failure => worker.handle(slot, async |_, _| {
            Err::<(), _>(Failure::permanent("declined"))
        }),
        End::CancelRequest => worker.handle(slot, async |mut run, _| run.sleep("wait", DAY).await),
    };
    if let End::Deletion = end {
        let running = children.claim_batch("w", 3).await?;
        let mut tx = store.begin_tx().await?;
        assert!(tx.ack_tx(&running[0]).await? && tx.ack_tx(&running[1]).await?);
        assert!(children.cancel_tx(&mut tx, running[2].id).await?);
        tx.commit().await?;
    }
    worker.drain_now().await?;
    if let End::CancelRequest = end {
        for id in ids {
            children.workflow(id).request_cancel().await?;
        }
        worker.drain_now().await?;
    }

    assert_eq!(parent.drain_now().await?.dead, 1);
    clock.advance(SECOND);
    Ok(refunds.claim_one("w").await?.is_some())
}
