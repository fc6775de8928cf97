//! The loops that a worker consists of.

use std::sync::Arc;
use std::time::Duration;

use super::consumer::ConsumerPart;
use super::consumer::forward::ForwardPart;
use super::jobs::QueuePart;
use super::jobs::leases::Leases;
use super::maintenance::schedules::{self, Firing};
use super::maintenance::sweep;
use super::maintenance::trim::TrimPart;
use super::shared_slots::Member;
use crate::engine::Engine;
use crate::error::Result;
use crate::outlined::outlined;
use crate::queue::Queue;
use crate::store::Store;

/// One of a worker's loops. Each runs on its own task.
pub(crate) enum Part<E: Engine> {
    Queue(QueuePart<E>),
    Consumer(ConsumerPart<E>),
    Forward(ForwardPart<E>),
    Trim(TrimPart<E>),
    Schedules(Firing),
    /// Sweeps the queues. Holds the interval if the application has set one.
    Sweep(Option<Duration>),
}

impl<E: Engine> Part<E> {
    /// Returns the names of the stream and the consumer, if the part saves an offset.
    pub(crate) fn consumer(&self) -> Option<(String, String)> {
        let (stream, consumer) = match self {
            Self::Consumer(part) => (&part.stream, &*part.consumer),
            Self::Forward(part) => (&part.stream, part.consumer()),
            _ => return None,
        };
        Some((stream.name().to_owned(), consumer.to_owned()))
    }

    /// Returns the store of the part's queue or stream.
    pub(crate) fn store(&self) -> Option<&Store<E>> {
        match self {
            Self::Queue(part) => Some(part.queue.store()),
            Self::Consumer(part) => Some(part.stream.store()),
            Self::Forward(part) => Some(part.stream.store()),
            Self::Trim(part) => Some(part.stream.store()),
            Self::Schedules(_) | Self::Sweep(_) => None,
        }
    }

    /// If this is a `by_key` queue, returns its forwarder. The queue must not claim jobs until the
    /// forwarder has stored the ordering policy.
    pub(super) fn ordered_by(&self, parts: &[Self]) -> Option<ForwardPart<E>> {
        parts.iter().find_map(|part| match (self, part) {
            (Self::Queue(jobs), Self::Forward(forward))
                if jobs.queue.name() == forward.consumer() =>
            {
                Some(forward.clone())
            }
            _ => None,
        })
    }

    pub(super) async fn run(
        self,
        leases: Arc<Leases<E>>,
        ordered_by: Option<ForwardPart<E>>,
        member: Option<Member>,
    ) -> Result<()> {
        let shared = Arc::clone(&leases.shared);
        if let Some(forward) = ordered_by {
            let preparing = outlined(forward.is_prepared(&shared));
            let is_prepared = match &member {
                Some(member) => member.prepare(preparing).await?,
                None => preparing.await?,
            };
            if !is_prepared {
                return Ok(());
            }
        }
        match self {
            Self::Queue(queue) => outlined(queue.run(&leases, member)).await,
            Self::Consumer(consumer) => {
                (consumer.run)(&consumer, &shared).await?;
                // If shutdown has ended the consumer, its last failure must still be reported.
                if !shared.stop.is_cancelled() {
                    shared.idle.leave();
                }
                Ok(())
            }
            Self::Forward(forward) => (forward.run)(&forward, &leases).await,
            Self::Trim(trim) => (trim.run)(&trim, &shared).await,
            Self::Schedules(firing) => outlined(schedules::run(firing, &shared)).await,
            Self::Sweep(interval) => outlined(sweep(interval, &shared)).await,
        }
    }
}

pub(super) fn queues<E: Engine>(parts: &[Part<E>]) -> impl Iterator<Item = &Queue<E>> {
    parts.iter().filter_map(|part| match part {
        Part::Queue(part) => Some(&part.queue),
        _ => None,
    })
}

/// Applies `start_at_end` to all parts. This must come before any handler runs, or a consumer could
/// skip the events that its own worker has just published.
pub(crate) async fn skip_histories<E: Engine>(parts: &[Part<E>]) -> Result<()> {
    for part in parts {
        match part {
            Part::Consumer(part) => part.skip_history_if_new().await?,
            Part::Forward(part) => part.skip_history_if_new().await?,
            _ => {}
        }
    }
    Ok(())
}
