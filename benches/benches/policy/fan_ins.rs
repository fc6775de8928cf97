//! Members of fan-ins against plain jobs, from their enqueue to the start of the follow-up.

use super::*;

pub(super) async fn run(engine: &str) -> Result<()> {
    print_header(
        &format!("{engine}: 10,000 jobs are sent and run"),
        &["handler", "plain, jobs/s", "one fan-in", "1,000 fan-ins"],
    );
    for in_tx in [false, true] {
        let mut times = [(); 3].map(|()| Vec::new());
        for _ in 0..if in_tx { 3 } else { ROUNDS } {
            for (fan_ins, times) in [0, 1, 1000].into_iter().zip(&mut times) {
                times.push(send_and_work(engine, 10_000, fan_ins, in_tx).await?.0);
            }
        }
        print_ratios(
            if in_tx { "in a transaction" } else { "plain" },
            10_000.0,
            &mut times,
        );
    }
    print_header(
        &format!("{engine}: one fan-in"),
        &["members", "ms", "the worker's memory, MB"],
    );
    let mut sizes = [10_000, 100_000].map(|members| (members, Vec::new(), 0));
    for _ in 0..3 {
        for (members, times, most) in &mut sizes {
            let (time, bytes) = send_and_work(engine, *members, 1, false).await?;
            times.push(time);
            *most = bytes.max(*most);
        }
    }
    for (members, mut times, bytes) in sizes {
        let megabytes = format!(
            "{:.1}",
            f64::from(u32::try_from(bytes / 1000).unwrap_or(u32::MAX)) / 1000.0
        );
        print_row(&[
            members.to_string(),
            quantile(&mut times, 0.5).as_millis().to_string(),
            megabytes,
        ]);
    }
    Ok(())
}

/// Returns the time for some jobs, and the most bytes by which the heap has grown during their run.
async fn send_and_work(
    engine: &str,
    jobs: usize,
    fan_ins: usize,
    in_tx: bool,
) -> Result<(Duration, usize)> {
    let fresh = Fresh::new(engine, Policy::default()).await?;
    let rows = fresh.queue.clone().typed::<String>();
    let sums = fresh
        .store
        .queue("sums", QueueOpts::default())?
        .typed::<()>();
    let (payloads, begun) = (
        vec![PAYLOAD.to_owned(); jobs / fan_ins.max(1)],
        Instant::now(),
    );
    if fan_ins == 0 {
        rows.each(&payloads).send().await?;
    }
    for _ in 0..fan_ins {
        rows.each(&payloads).then(sums.job(&())).send().await?;
    }
    let (sending, before) = (begun.elapsed(), heap());
    let most = Arc::new(AtomicUsize::new(before));
    let seen = Arc::clone(&most);
    let sampling = tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_millis(20)).await;
            seen.fetch_max(heap(), Ordering::Relaxed);
        }
    });
    let working = fresh.work(jobs + fan_ins, |worker| {
        let worker = worker.handle(sums.slots(8), async |attempt, ()| attempt.state.one_less());
        match in_tx {
            true => worker.handle_tx(rows.slots(8), async |_, attempt, _| {
                attempt.state.one_less()
            }),
            false => worker.handle(rows.slots(8), async |attempt, _| attempt.state.one_less()),
        }
    });
    let time = sending + working.await?;
    sampling.abort();
    Ok((time, most.load(Ordering::Relaxed) - before))
}

/// Returns the number of bytes that the process has allocated, or 0 where the allocator does not tell.
#[allow(unsafe_code, reason = "the call only reads the allocator's counters")]
fn heap() -> usize {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: it has no arguments and no preconditions.
        let info = unsafe { libc::mallinfo2() };
        info.uordblks + info.hblkhd
    }
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    0
}
