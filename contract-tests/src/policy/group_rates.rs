//! The rates of groups.

use alkstore::testing::Clock;
use alkstore::{HOUR, SECOND};

use super::*;
use crate::Extension;
use crate::transfer::{copy, reference};

/// Returns a queue whose groups have one claim in a minute.
async fn rated<H: Harness>(h: &H, policy: Policy) -> (Store<H::Engine>, Queue<H::Engine>) {
    open(h, policy.group_rate(1, MINUTE)).await
}

/// A group that must wait delays no other, and no job without a group. Its state goes when it is idle.
// Guarantees: GR1
pub(super) async fn each_group_has_its_own_rate<H: Harness>(h: &H) {
    let (store, queue) = rated(h, Policy::default().limit(4)).await;
    let other = work(&h.open().await);
    put(&queue, "a", [1, 2]).await;
    let [first] = claim(&queue, [1]).await;
    assert!(first.is_limited && first.ack().await.unwrap());
    claim(&other, []).await;
    let next = store.engine().next_ready("work").await.unwrap().unwrap();
    assert!((40 * SECOND..=MINUTE).contains(&next), "{next:?}");
    put(&queue, "b", [3, 4]).await;
    assert_eq!(run_all(&other).await, [3]);
    queue.clone().typed().each(&[5, 6]).send().await.unwrap();
    assert_eq!(run_all(&other).await, [5, 6]);
    h.advance(30);
    claim(&queue, []).await;
    h.advance(31);
    assert_eq!(run_all(&queue).await, [2, 4]);
    // The group is empty, but not idle.
    put(&queue, "a", [7]).await;
    claim(&queue, []).await;
    h.advance(61);
    assert_eq!(run_all(&other).await, [7]);
    h.advance(61);
    claim(&queue, []).await;
    let rows = h.bookkeeping().await;
    assert!(rows.iter().all(|(_, count)| *count == 0), "{rows:?}");
}

/// Each attempt is a claim, and keeps its place. A pause saves up none, also if a job was opened before it.
// Guarantees: GR1
pub(super) async fn retries_and_late_claims_keep_the_rate_of_their_group<H: Harness>(h: &H) {
    let (_, queue) = rated(h, Policy::default()).await;
    put(&queue, "a", [1, 2, 3]).await;
    let [job] = claim(&queue, [1]).await;
    assert!(job.retry("again", Some(0)).await.unwrap());
    put(&queue, "b", [11, 12, 13]).await;
    assert_eq!(run_all(&queue).await, [11]);
    h.advance(61);
    let job = queue.claim_one("w").await.unwrap().unwrap();
    assert_eq!((number(&job), job.attempts), (1, 2));
    // Its lease lapses.
    h.advance(3600);
    let mut numbers = run_all(&queue).await;
    numbers.sort_unstable();
    assert_eq!(numbers, [1, 12]);
    h.advance(61);
    assert_eq!(run_all(&queue).await, [2, 13]);
}

/// Neither many idle groups, nor many retries, nor many expired jobs keep a claim or a drain from a job that may run.
// Guarantees: GR1
pub(super) async fn many_rated_groups_and_jobs_hide_no_other<H: Harness>(h: &H) {
    let (store, queue) = rated(h, Policy::default()).await;
    let (typed, numbers) = (queue.clone().typed(), Vec::from_iter(0..300));
    typed
        .each(&numbers)
        .group_by(i64::to_string)
        .send()
        .await
        .unwrap();
    let jobs = queue.claim_batch("w", 300).await.unwrap();
    assert_eq!(queue.ack_batch(&jobs).await.unwrap(), 300);
    put(&queue, "last", [1, 2]).await;
    assert_eq!(run_all(&queue).await, [1]);
    h.advance(3600);
    assert_eq!(run_one(&queue).await, Some(2));

    queue.set_policy(Policy::default()).await.unwrap();
    typed
        .each(&numbers)
        .group("last")
        .expires(HOUR)
        .send()
        .await
        .unwrap();
    let _held = queue.claim_batch("w", 300).await.unwrap();
    h.advance(400);
    typed.job(&-1).send().await.unwrap();
    queue
        .set_policy(Policy::default().group_rate(1, MINUTE))
        .await
        .unwrap();
    let mut run = run_all(&queue).await;
    run.sort_unstable();
    assert_eq!(run, [-1, 0]);

    typed
        .each(&[0; 700])
        .group("last")
        .expires(HOUR)
        .send()
        .await
        .unwrap();
    h.advance(4000);
    typed.job(&7).group("last").send().await.unwrap();
    let worker = store
        .worker("w", ())
        .handle(typed.slots(1), async |_, _| Ok(()));
    assert_eq!(worker.drain_now().await.unwrap().done, 1);
}

/// A rate holds for jobs that were opened before it. A higher one, its removal and a clock that is
/// set back need no long wait.
// Guarantees: GR2
pub(super) async fn a_changed_group_rate_strands_no_job<H: Harness>(h: &H) {
    let (_, queue) = rated(h, Policy::default()).await;
    let set = async |period: Option<Duration>| {
        let policy = period.map(|period| Policy::default().group_rate(1, period));
        queue.set_policy(policy.unwrap_or_default()).await.unwrap();
    };
    set(None).await;
    put(&queue, "a", [1, 2, 3, 4, 5, 6]).await;
    assert_eq!(run_one(&queue).await, Some(1));
    set(Some(HOUR)).await;
    assert_eq!(run_all(&queue).await, [2]);
    set(Some(MINUTE)).await;
    claim(&queue, []).await;
    h.advance(61);
    assert_eq!(run_all(&queue).await, [3]);
    h.advance(-9000);
    claim(&queue, []).await;
    h.advance(61);
    assert_eq!(run_all(&queue).await, [4]);
    set(None).await;
    assert_eq!(run_all(&queue).await, [5, 6]);
}

/// A worker wakes for each claim of a group, within a second too, and uses all of them.
// Guarantees: GR1
pub(super) async fn workers_follow_the_rates_of_groups<H: Harness>(h: &H) {
    let clock = Clock::stopped();
    let store = h.open_with_stopped_clock(&clock).await;
    let queue = work(&store).typed::<usize>();
    queue
        .set_policy(Policy::default().group_rate(5, SECOND))
        .await
        .unwrap();
    let groups = Vec::from_iter((0..60).map(|n| n % 3));
    queue
        .each(&groups)
        .group_by(|group| group.to_string())
        .send()
        .await
        .unwrap();
    let starts = Arc::new(Mutex::new([const { Vec::new() }; 3]));
    let worker = store.worker("w", (store.clone(), Arc::clone(&starts)));
    let worker = worker.handle(queue.slots(1), async |attempt, group| {
        let now = attempt.state.0.now().await?;
        attempt.state.1.lock().unwrap()[group].push(now);
        Ok(())
    });
    assert_eq!(worker.drain_for(&clock, SECOND).await.unwrap().done, 18);
    for starts in &*starts.lock().unwrap() {
        assert!(
            starts.windows(2).all(|two| two[0] + SECOND / 5 == two[1]),
            "{starts:?}"
        );
    }
}

/// A senseless rate is refused, and so is any by an engine without them. A copy has it.
// Guarantees: GR2
pub(super) async fn a_group_rate_is_stored_or_refused<H: Harness>(h: &H) {
    let (source, store) = (reference(), h.open().await);
    for (claims, period) in [
        (0, MINUTE),
        (1, Duration::ZERO),
        (1, Duration::MAX),
        (i64::MAX, SECOND),
    ] {
        let error = error_of(
            work(&store)
                .set_policy(Policy::default().group_rate(claims, period))
                .await,
        );
        assert!(
            matches!(
                error,
                Error::InvalidArgument {
                    argument: "group_rate",
                    ..
                }
            ),
            "{error}"
        );
    }
    let policy = Policy::default().group_rate(3, MINUTE).rate(9, SECOND);
    if let Err(error) = work(&store).set_policy(policy).await {
        assert!(!h.has(Extension::GroupRates), "{error}");
        return;
    }
    copy(&store, &source).await;
    assert_eq!(work(&source).policy().await.unwrap(), policy);
    work(&store)
        .set_policy(Policy::default().rate(9, SECOND))
        .await
        .unwrap();
    assert_eq!(work(&store).policy().await.unwrap().group_rate, None);
    work(&store).set_policy(Policy::default()).await.unwrap();
    copy(&source, &store).await;
    assert_eq!(store.stats().await.unwrap().queues[0].policy, policy);
}
