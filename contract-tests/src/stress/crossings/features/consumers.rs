//! Consumers that process one event after another (K6), and trims behind them (KC9).

use std::sync::Mutex;

use alkstore::StreamEvent;
use alkstore::engine::locked;
use alkstore::worker::TrimOpts;

use super::prelude::*;

const PLAIN: &str = "plain";
const SKIPPING: &str = "skipping";
const PARKED: &str = "parked";

async fn consume(
    consumer: &'static str,
    tx: &mut Tx<BoxedEngine>,
    round: &Round,
    event: &StreamEvent,
    number: usize,
) -> Result<Done, Failure> {
    let attempts = &round.attempts;
    let run = attempts.begin(consumer, number, event.offset, event.key.as_deref());
    attempts.done(run, Some(tx)).await?;
    let fails = match consumer {
        SKIPPING => is_bad(number),
        _ => number % 16 == 3 && attempts.count(consumer, number) == 1,
    };
    if fails { Err(PLANNED.into()) } else { Ok(Done) }
}

fn is_bad(number: usize) -> bool {
    number % 16 == 5
}

/// A consumer whose handler fails once at some events.
#[derive(Debug)]
pub(super) struct Plain {
    batch: usize,
}

impl Plain {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let batch = pick(rng, &[1, 10]);
        Self { batch }
    }
}

impl Feature for Plain {
    fn consumer(&self) -> Option<&'static str> {
        Some(PLAIN)
    }

    fn worker(&self, store: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        let consumer = store.stream(STREAM)?.typed().consumer(PLAIN);
        Ok(match self.batch {
            1 => worker.handle_tx(consumer, async |tx, event, n| {
                consume(PLAIN, tx, &event.state, &event, n).await
            }),
            size => worker.handle_tx(consumer.batches(size), async |tx, events, numbers| {
                for (event, n) in std::iter::zip(&*events, numbers) {
                    consume(PLAIN, tx, &events.state, event, n).await?;
                }
                Ok(Done)
            }),
        })
    }

    fn audit(&self, round: &Round) {
        events::audit(round, PLAIN, |_, _| true);
    }
}

/// A consumer that skips its bad events into a queue. It has the payloads and keys that were found there.
#[derive(Default)]
pub(super) struct Skipping(Mutex<Vec<(Option<usize>, Option<String>)>>);

impl Feature for Skipping {
    fn consumer(&self) -> Option<&'static str> {
        Some(SKIPPING)
    }

    fn worker(&self, store: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        let parked = store.queue(PARKED, QueueOpts::default())?.typed();
        let consumer = store.stream(STREAM)?.typed().consumer(SKIPPING);
        Ok(
            worker.handle_tx(consumer.skip_after(1, &parked), async |tx, event, n| {
                consume(SKIPPING, tx, &event.state, &event, n).await
            }),
        )
    }

    fn tidy<'a>(&'a self, round: &'a Round) -> Task<'a> {
        Box::pin(async move {
            let queue = round.queue(PARKED);
            let claim = async || queue.claim_batch("audit", 100).await;
            for job in round.patiently(claim).await? {
                let event = job.payload_as::<serde_json::Value>()?["event"].take();
                let event = serde_json::from_value::<StreamEvent>(event).ok();
                let parts = event.map(|event| (event.payload_as().ok(), event.key));
                locked(&self.0).push(parts.unwrap_or_default());
                round
                    .patiently(async || queue.ack_batch([&job]).await)
                    .await?;
            }
            Ok(())
        })
    }

    fn audit(&self, round: &Round) {
        events::audit(round, SKIPPING, |number, _| !is_bad(number));
        let mut parked = locked(&self.0).clone();
        parked.sort();
        let bad = round
            .events
            .committed()
            .into_iter()
            .filter(|(n, _)| is_bad(*n));
        let bad = Vec::from_iter(bad.map(|(n, event)| (Some(n), Some(event.key.to_owned()))));
        if parked != bad {
            round.report("the parked jobs are not the bad events", (parked, bad));
        }
    }
}

impl std::fmt::Debug for Skipping {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Skipping")
    }
}

#[derive(Debug)]
pub(super) struct Trims;

impl Feature for Trims {
    fn worker(&self, store: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        let opts = TrimOpts::default().max_events(1);
        let opts = opts.interval(Duration::from_millis(200));
        Ok(worker.trim(&store.stream(STREAM)?, opts))
    }
}
