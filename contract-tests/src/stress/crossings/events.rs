//! The stream `events`, on which the consumers meet: its producers and its record.

use std::sync::Mutex;
use std::time::Instant;

use alkstore::Result;
use alkstore::engine::locked;
use fastrand::Rng;

use super::attempts::Run;
use super::round::Round;
use crate::sql::SqlCall;

pub(super) const STREAM: &str = "events";
pub(super) const KEYS: [&str; 3] = ["a", "b", "c"];

/// The record of an event. Its index is its payload.
#[derive(Debug, Clone, Copy)]
pub(super) struct Event {
    pub(super) key: &'static str,
    began: Instant,
    committed: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Events(Mutex<Vec<Event>>);

impl Events {
    /// Returns the committed events with their numbers.
    pub(super) fn committed(&self) -> Vec<(usize, Event)> {
        let events = locked(&self.0).clone().into_iter().enumerate();
        Vec::from_iter(events.filter(|(_, event)| event.committed.is_some()))
    }
}

fn consumers(round: &Round) -> Vec<&'static str> {
    Vec::from_iter(
        round
            .features
            .iter()
            .filter_map(|feature| feature.consumer()),
    )
}

/// Waits until all consumers are listed, because a trim passes the others.
pub(super) async fn await_consumers(round: &Round) -> Result<()> {
    let stream = round.store().stream(STREAM)?;
    let are_listed = async || Ok(stream.consumers("", 99).await?.len() == consumers(round).len());
    let listed = round.expect("a consumer is not listed", are_listed).await;
    listed.map(drop)
}

/// Publishes and appends events until the time of the requests is over.
pub(super) async fn run_producer(round: &Round, mut rng: Rng) -> Result<()> {
    while !consumers(round).is_empty() && round.goes_on(&mut rng, 150).await {
        let (store, key) = (round.store(), KEYS[rng.usize(..KEYS.len())]);
        let number = {
            let (mut events, began) = (locked(&round.events.0), Instant::now());
            events.push(Event {
                key,
                began,
                committed: None,
            });
            events.len() - 1
        };
        let mut tx = round.patiently(async || store.begin_tx().await).await?;
        match rng.u8(..3) {
            0 => drop(tx.publish_with_key_tx(STREAM, Some(key), &number).await?),
            1 => {
                store
                    .stream(STREAM)?
                    .typed()
                    .event(&number)
                    .key(key)
                    .send_tx(&mut tx)
                    .await?
            }
            _ => {
                let call = SqlCall::append(STREAM, &number.to_string()).with("key", key);
                round.database.call_sql(tx.connection(), &call).await?;
            }
        }
        round.linger(rng.u64(..20)).await;
        if rng.u8(..6) > 0 {
            tx.commit().await?;
            locked(&round.events.0)[number].committed = Some(Instant::now());
        }
    }
    Ok(())
}

/// Returns the sum of the events that the consumers have yet to pass.
pub(super) async fn lag(round: &Round) -> Result<usize> {
    let (stream, mut lag) = (round.store().stream(STREAM)?, 0);
    for consumer in consumers(round) {
        let offset = usize::try_from(stream.get_offset(consumer).await?).unwrap();
        lag += round.events.committed().len().abs_diff(offset);
    }
    Ok(lag)
}

/// Checks that the runs with an effect are those of the `wanted` events, each once and in order.
pub(super) fn audit(round: &Round, consumer: &str, wanted: impl Fn(usize, &Event) -> bool) {
    let events = locked(&round.events.0).clone();
    let mut runs = round.attempts.of(consumer);
    runs.retain(|run| run.has_effect && wanted(run.number, &events[run.number]));
    for (index, run) in runs.iter().enumerate() {
        let event = events[run.number];
        let is_overtaken = |earlier: &&Run| {
            let began = events[earlier.number].began;
            earlier.id >= run.id || event.committed.is_some_and(|committed| committed < began)
        };
        if let Some(earlier) = runs[..index].iter().find(is_overtaken) {
            round.report("events are out of order", (earlier, run));
        }
        if event.committed.is_none() || run.key.as_deref() != Some(event.key) {
            round.report("an event was not published", (run, event));
        }
    }
    for (number, event) in round.events.committed() {
        let effects = runs.iter().filter(|run| run.number == number).count();
        if wanted(number, &event) && effects != 1 {
            round.report("an event has not one effect", (consumer, event, effects));
        }
    }
}
