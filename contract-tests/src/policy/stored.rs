use alkstore::OnConflict;

use super::*;
use crate::transfer::{assert_same, copy, records, reference};

/// Every store reads the last policy that was set, and a senseless one changes nothing.
// Guarantees: Y1
pub(super) async fn the_last_valid_policy_holds<H: Harness>(h: &H) {
    let (store, queue) = open(h, keeping()).await;
    let none = Policy::default();
    let full = serial()
        .hold_on_dead()
        .limit(i64::MAX)
        .rate(3, MINUTE)
        .burst(i64::MAX)
        .keep_done(Duration::MAX);
    work(&h.open().await).set_policy(full).await.unwrap();
    for bad in [
        none.limit(0),
        none.group_limit(-1),
        none.burst(2),
        none.hold_on_dead(),
        none.keep_done(Duration::ZERO),
        none.rate(0, MINUTE),
        none.rate(1, Duration::ZERO),
        none.rate(1, Duration::MAX),
        none.rate(i64::MAX, MINUTE),
    ] {
        assert!(
            matches!(
                refused(queue.set_policy(bad)),
                Error::InvalidArgument { .. }
            ),
            "{bad:?}"
        );
    }
    for bad in ["", " ", "a\0", &"x".repeat(256)] {
        assert!(matches!(
            refused(queue.enqueue(&1, of(bad))),
            Error::InvalidName { .. }
        ));
    }
    assert_eq!(store.stats().await.unwrap().queues[0].policy, full);
    put(&queue, "a", [1, 2]).await;
    assert_eq!(run_all(&queue).await, [1, 2]);
    queue.set_policy(none).await.unwrap();
    assert_eq!(queue.policy().await.unwrap(), none);
}

/// A lower group limit applies to the jobs that were not claimed, and a higher one or none opens the rest.
// Guarantees: Y1
pub(super) async fn a_changed_policy_strands_no_job<H: Harness>(h: &H) {
    let (_, queue) = open(h, Policy::default()).await;
    queue
        .clone()
        .typed()
        .each(&Vec::from_iter(1..=300))
        .group("a")
        .send()
        .await
        .unwrap();
    let first = queue.claim_one("w").await.unwrap().unwrap();
    queue.set_policy(serial().hold_on_dead()).await.unwrap();
    claim(&queue, []).await;
    first.fail(None).await.unwrap();
    claim(&queue, []).await;
    queue
        .set_policy(Policy::default().group_limit(2))
        .await
        .unwrap();
    claim(&queue, [2, 3]).await;
    queue.set_policy(Policy::default()).await.unwrap();
    let rest = queue.claim_batch("w", 1000).await.unwrap();
    assert!(rest.iter().map(|job| number(job)).eq(4..=300));
}

/// Policies, groups and done jobs arrive as they were, and the groups go on in order.
// Guarantees: Y13
pub(super) async fn a_copy_has_policies_groups_and_done_jobs<H: Harness>(h: &H) {
    let (store, queue) = open(h, serial().hold_on_dead().keep_done(MINUTE)).await;
    put(&queue, "a", [0, 1, 2]).await;
    let [done] = claim(&queue, [0]).await;
    done.ack_with("é").await.unwrap();
    let again = async |number: i64| {
        queue
            .clone()
            .typed()
            .job(&number)
            .unique("key", OnConflict::RunAgain)
            .group("b")
            .send()
            .await
            .unwrap()
    };
    again(7).await;
    let [dead, running] = claim(&queue, [1, 7]).await;
    again(8).await;
    let id = dead.id;
    dead.fail(None).await.unwrap();
    put(&queue, "c", [5, 6]).await;

    let (before, other, back) = (records(&store).await, reference(), H::new().await);
    let text = serde_json::to_string(&before).unwrap();
    assert_eq!(text.matches("extended_job").count(), 6, "{text}");
    assert_eq!(
        serde_json::from_str::<Vec<alkstore::Record>>(&text).unwrap(),
        before
    );
    copy(&store, &other).await;
    let store = back.open().await;
    copy(&other, &store).await;
    assert_same(&records(&store).await, &before);
    let queue = work(&store);
    assert_eq!(run_all(&queue).await, [5, 6]);
    queue.requeue(id).await.unwrap();
    assert_eq!(run_all(&queue).await, [1, 2]);
    queue.cancel(running.id).await.unwrap();
    assert_eq!(claim(&queue, [8]).await[0].group.as_deref(), Some("b"));
}

/// An engine without policies says so, and does not store the job without its group.
// Guarantees: Y1
pub(super) async fn groups_and_policies_are_never_ignored<H: Harness>(h: &H) {
    let queue = work(&h.open().await);
    match queue.enqueue(&1, of("a")).await {
        Ok(id) => assert_eq!(
            queue.get_job(id).await.unwrap().unwrap().group.as_deref(),
            Some("a")
        ),
        Err(error) => assert!(format!("{error:#}").contains("lacks policies"), "{error:#}"),
    }
    assert_eq!(
        queue.set_policy(serial()).await.is_ok(),
        queue.policy().await.unwrap() == serial()
    );
}
