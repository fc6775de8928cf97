//! Backlogs under a limit and in groups, where an engine may send acks together with claims.

use alkstore::{MINUTE, Policy};

use super::*;

/// Two instances share the backlog, and the first stops halfway through.
// Guarantees: K19
pub(super) async fn a_backlog_keeps_its_limit_and_order_across_instances<H: Harness>(h: &H) {
    const JOBS: i64 = 120;
    const GROUPS: i64 = 4;
    let queue = jobs(&h.open().await);
    let policy = Policy::default().limit(3).group_limit(1);
    queue.set_policy(policy).await.unwrap();
    let numbers = Vec::from_iter(0..JOBS);
    let all = queue.each(&numbers).group_by(|n| (n % GROUPS).to_string());
    all.send().await.unwrap();
    // A worker recognizes a backlog by its age.
    h.clock().advance(MINUTE);

    let started = Arc::new(std::sync::Mutex::new(Vec::new()));
    let places = Arc::new(tokio::sync::Semaphore::new(3));
    let stops = [StopToken::new(), StopToken::new()];
    let instance = async |name, stop: &StopToken| {
        let store = h.open().await;
        let state = (Arc::clone(&started), Arc::clone(&places), stops.clone());
        let worker = store.worker(name, state);
        let worker = worker.handle(jobs(&store).slots(8), async |attempt, n| {
            let (started, places, stops) = &attempt.state;
            let _place = places.try_acquire()?;
            tokio::time::sleep(Duration::from_millis(2)).await;
            let mut started = started.lock().unwrap();
            started.push(n);
            match i64::try_from(started.len())? {
                JOBS => stops[1].cancel(),
                count if count == JOBS / 2 => stops[0].cancel(),
                _ => {}
            }
            Ok(())
        });
        worker.run(stop.clone()).await.unwrap()
    };
    let both = async { futures::join!(instance("a", &stops[0]), instance("b", &stops[1])) };
    let (first, second) = tokio::time::timeout(MINUTE, both).await.unwrap();
    assert_eq!(first.done + second.done, JOBS.unsigned_abs());
    assert_eq!(first.retried + second.retried + first.lost + second.lost, 0);

    let mut started = started.lock().unwrap().clone();
    let mut expected = numbers;
    for order in [&mut started, &mut expected] {
        order.sort_by_key(|n| n % GROUPS);
    }
    assert_eq!(started, expected);
}
