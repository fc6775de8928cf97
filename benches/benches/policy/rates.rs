//! Claims from many groups that have a rate each.

use std::collections::HashMap;

use alkstore::SECOND;

use super::*;

/// Fills a queue whose groups have one claim in a period.
async fn rated(engine: &str, groups: usize, jobs: usize, period: Duration) -> Result<Fresh> {
    let fresh = Fresh::new(engine, Policy::default().group_rate(1, period)).await?;
    let (queue, payloads) = (
        fresh.queue.clone().typed(),
        Vec::from_iter((0..groups * jobs).map(|n| n % groups)),
    );
    queue
        .each(&payloads)
        .group_by(ToString::to_string)
        .send()
        .await?;
    Ok(fresh)
}

pub(super) async fn run(engine: &str) -> Result<()> {
    print_header(
        &format!("{engine}: 900 single claims under a rate, µs"),
        &["groups", "median", "p99"],
    );
    let mut shapes = Vec::new();
    // In both, as many jobs are due in a second. Nearly all of the 10,000 groups must wait.
    for (groups, jobs, period) in [(100, 20, SECOND / 10), (10_000, 3, 10 * SECOND)] {
        let fresh = rated(engine, groups, jobs, period).await?;
        for _ in 0..groups / 100 {
            fresh
                .queue
                .ack_batch(&fresh.queue.claim_batch("w", 100).await?)
                .await?;
        }
        shapes.push((groups, fresh, Vec::new()));
    }
    for _ in 0..900 {
        for (_, fresh, times) in &mut shapes {
            loop {
                let begun = Instant::now();
                if let Some(job) = fresh.queue.claim_one("w").await? {
                    times.push(begun.elapsed());
                    job.ack().await?;
                    break;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
    for (groups, _, mut times) in shapes {
        let [median, p99] = [0.5, 0.99].map(|share| micros(quantile(&mut times, share)));
        print_row(&[groups.to_string(), median, p99]);
    }

    print_header(
        &format!("{engine}: a worker, 10,000 groups of 3 jobs, 1 in 5 s"),
        &["s", "shortest gap, s"],
    );
    let fresh = rated(engine, 10_000, 3, 5 * SECOND).await?;
    let (queue, claims) = (
        fresh.queue.clone().typed::<usize>(),
        Arc::new(std::sync::Mutex::new(Vec::new())),
    );
    let seen = Arc::clone(&claims);
    let time = fresh.work(30_000, |worker| {
        worker.handle(queue.slots(64), move |attempt, group| {
            alkstore::engine::locked(&seen)
                .push((group, attempt.claimed_at.expect("it is claimed")));
            std::future::ready(attempt.state.one_less())
        })
    });
    let (time, mut last) = (time.await?, HashMap::new());
    let claims = alkstore::engine::locked(&claims);
    let gaps = claims
        .iter()
        .filter_map(|(group, at)| Some(at - last.insert(group, at)?));
    print_row(&[
        format!("{:.1}", time.as_secs_f64()),
        gaps.min().unwrap_or(0).to_string(),
    ]);
    Ok(())
}
