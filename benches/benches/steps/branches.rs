//! The cost of `all_of`, from the handler's start to its end. Postgres is slowed down like a hosted database.
//!
//! ```sh
//! cargo bench -p alkstore-benches --bench steps -- branches
//! ```
//!
//! Medians on two Intel Xeon cores with Postgres 15:
//!
//! | | SQLite | Postgres |
//! |---|---:|---:|
//! | One / eight steps of 100 ms | 102 / 102 ms | 114 / 151 ms |
//! | 100 / 1,000 empty steps | 8.9 / 85 ms | 0.54 / 4.9 s |
//! | Their peak memory | 0.22 / 2.2 MiB | 0.23 / 2.3 MiB |
//! | The same if they fail | 0.41 / 4.1 MiB | 0.42 / 4.1 MiB |

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use alkstore::worker::StepRetry;
use alkstore::{Open, QueueOpts, Store, TypedQueue};
use alkstore_benches::table::{print_header, print_row, quantile};
use alkstore_test_postgres::{PostgresServer, Proxy};
use tokio::sync::mpsc;

use super::{Fresh, Result, scaled};

pub(super) async fn compare<E: Open>(engine: &str, server: Option<&PostgresServer>) -> Result<()> {
    let fresh = Fresh::<E>::new(server).await?;
    let proxy = server.map(|server| Proxy::to(server.address()));
    let mut url = fresh.url.clone();
    if let (Some(proxy), Some(database)) = (&proxy, &fresh.database) {
        let name = database.name();
        proxy.set_delay(Duration::from_micros(400));
        database.sql(&format!("ALTER DATABASE {name} SET commit_delay = 2000"));
        database.sql(&format!("ALTER DATABASE {name} SET commit_siblings = 0"));
        url = format!("postgres://postgres@127.0.0.1:{}/{name}", proxy.port());
    }
    let store = Store::<E>::open(&url).await?;
    let queue = store.queue("work", QueueOpts::default())?.typed();
    print_header(
        &format!("{engine}: concurrent steps, medians"),
        &["steps", "fewer", "more", "ratio"],
    );
    for (counts, body_ms, fails) in [
        ([1, 8], 100, false),
        ([100, 1000], 0, false),
        ([100, 1000], 0, true),
    ] {
        let (mut times, mut peaks) = ([Vec::new(), Vec::new()], [0; 2]);
        for _ in 0..scaled(9, 0).0 {
            for (position, count) in counts.into_iter().enumerate() {
                let (time, peak) = run(&store, &queue, (count, body_ms, fails)).await?;
                times[position].push(time);
                peaks[position] = peak;
            }
        }
        let kind = if fails { ", failing" } else { "" };
        let name = format!("{} and {} of {body_ms} ms{kind}", counts[0], counts[1]);
        let ms = times.map(|mut times| quantile(&mut times, 0.5).as_secs_f64() * 1e3);
        for (unit, [fewer, more]) in [
            ("ms", ms),
            ("peak KiB", peaks.map(|bytes| bytes as f64 / 1024.0)),
        ] {
            let ratio = format!("{:.2}", more / fewer);
            print_row(&[
                format!("{name}, {unit}"),
                format!("{fewer:.1}"),
                format!("{more:.1}"),
                ratio,
            ]);
        }
    }
    store.close().await;
    fresh.store.close().await;
    Ok(())
}

/// Returns the time that one workflow spends in `all_of`, and the most memory that its task holds meanwhile.
///
/// With `fails`, every first try fails, and so does every other second one, so the steps are
/// renumbered. Both figures then cover all attempts.
async fn run<E: Open>(
    store: &Store<E>,
    queue: &TypedQueue<E, (usize, u64, bool)>,
    payload: (usize, u64, bool),
) -> Result<(Duration, i64)> {
    queue.job(&payload).send().await?;
    let (sender, mut measured) = mpsc::unbounded_channel();
    let peak = Arc::new(AtomicI64::new(0));
    let worker = store.worker("w", Arc::clone(&peak)).handle(
        queue.slots(1),
        async move |run, (count, body_ms, fails)| {
            let steps = async {
                let body = async || {
                    tokio::time::sleep(Duration::from_millis(body_ms)).await;
                    Ok(())
                };
                let branches = (0..count).map(async |number| {
                    let name = number.to_string();
                    if !fails {
                        return run.step(&name, body).await;
                    }
                    let retry = StepRetry::attempts(2).backoff(Duration::ZERO);
                    let succeeds = run.claims > 1 && number % 2 == 1;
                    let call = async || succeeds.then_some(()).ok_or("503".into());
                    Box::pin(run.try_step(&name, retry, call)).await.map(drop)
                });
                run.all_of(count, branches).await
            };
            let (mut steps, begun) = (std::pin::pin!(steps), Instant::now());
            let mut held = 0;
            std::future::poll_fn(|context| {
                let mut poll = std::task::Poll::Pending;
                let allocated = allocation_counter::measure(|| poll = steps.as_mut().poll(context));
                run.state
                    .fetch_max(held + allocated.bytes_max.cast_signed(), Relaxed);
                held += allocated.bytes_current;
                poll
            })
            .await?;
            Ok(sender.send(begun.elapsed())?)
        },
    );
    let begun = Instant::now();
    worker.drain_now().await?;
    let (time, peak) = (measured.try_recv()?, peak.load(Relaxed));
    Ok((if payload.2 { begun.elapsed() } else { time }, peak))
}
