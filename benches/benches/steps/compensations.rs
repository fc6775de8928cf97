//! Compares a compensation that is never needed with a step that sends a job.
//!
//! A saga also pays once for its pivot. The difference between a short and a long workflow leaves that out.

use std::time::Duration;

use alkstore::{JobState, Open, QueueOpts};
use alkstore_benches::table::{print_header, print_row, quantile};
use alkstore_test_postgres::PostgresServer;

use super::saga::{Variant, workflow};
use super::{Fresh, Result, scaled};

const VARIANTS: [Variant; 3] = [
    Variant::Sends,
    Variant::SendsAndPivot,
    Variant::Compensations,
];
/// Jobs that the long workflow stores. The short one stores one.
const MANY: u32 = 10;

pub(super) async fn compare<E: Open>(engine: &str, server: Option<&PostgresServer>) -> Result<()> {
    let (rounds, workflows) = scaled(5, 400);
    print_header(
        &format!("{engine}: {workflows} workflows that store jobs, µs per workflow"),
        &[
            "slots",
            "jobs stored",
            "`send_tx`, then a step",
            "`send_tx`, then a pivot",
            "`add_compensation`, then a pivot",
            "ratio of last to first",
        ],
    );
    for slots in [8, 64] {
        let mut times: [[Vec<Duration>; 3]; 2] = Default::default();
        for variant in VARIANTS.repeat(rounds) {
            for (jobs, times) in [1, MANY].into_iter().zip(&mut times) {
                let time = measure::<E>(server, variant, jobs, slots, workflows).await?;
                times[variant as usize].push(time);
            }
        }
        let [short, long] = times.map(|times| {
            times.map(|mut times| quantile(&mut times, 0.5).as_secs_f64() * 1e6 / workflows as f64)
        });
        let further = [0, 1, 2].map(|at| (long[at] - short[at]) / f64::from(MANY - 1));
        for (jobs, micros) in [
            ("1".to_owned(), short),
            (MANY.to_string(), long),
            ("each after the first".to_owned(), further),
        ] {
            let mut row = vec![slots.to_string(), jobs];
            row.extend(micros.map(|time| format!("{time:.0}")));
            row.push(format!("{:.2}", micros[2] / micros[0]));
            print_row(&row);
        }
    }
    Ok(())
}

async fn measure<E: Open>(
    server: Option<&PostgresServer>,
    variant: Variant,
    jobs: u32,
    slots: usize,
    workflows: usize,
) -> Result<Duration> {
    let fresh = Fresh::<E>::new(server).await?;
    let undo = fresh.store.queue("undo", QueueOpts::default())?.typed();
    let mut time = Duration::ZERO;
    // The first pass isn't timed, because a database's first saga raises the schema version.
    for workflows in [8, workflows] {
        let (source, undo) = (fresh.queue.slots(slots), undo.clone());
        let working = fresh.work(workflows, |worker| {
            worker.handle(source, async move |run, _| {
                workflow(&run, &undo, variant, jobs).await?;
                run.state.one_less()
            })
        });
        time = working.await?;
    }
    let sent = undo.jobs(JobState::Pending, None, 1).await?.jobs;
    assert_eq!(sent.is_empty(), variant == Variant::Compensations);
    fresh.store.close().await;
    Ok(time)
}
