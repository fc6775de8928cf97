//! Running everything that is ready at one instant of a drain.
//!
//! A long drain has thousands of these passes, and most queues are empty in each. One engine call
//! finds the empty queues, so that we needn't claim from each of them.

use std::sync::Arc;
use std::time::Duration;

use super::locked::EmptyClaims;
use crate::engine::Engine;
use crate::engine::deaths::NOTICES;
use crate::error::Result;
use crate::queue::Queue;
use crate::scheduler;
use crate::worker::Shared;
use crate::worker::jobs::leases::Leases;
use crate::worker::part::Part;
use crate::worker::part_status::PartStatus;

pub(super) struct Pass<'s, 'p, E: Engine> {
    shared: &'s Arc<Shared<E>>,
    leases: &'s Leases<E>,
    empty_claims: &'s mut EmptyClaims<'p>,
    sweep: Sweep,
    /// Cached names of the queues without live jobs. Cleared whenever work is done.
    empty: Option<Vec<String>>,
    /// Number of queues that this round has claimed from.
    claims: usize,
}

/// Which queues to sweep, if the test has called `Worker::sweep`.
#[derive(PartialEq, Eq)]
pub(super) enum Sweep {
    All,
    /// Only queues with live jobs, since sweeping the others can't make anything runnable.
    WithJobs,
}

/// The time until a part has work, and its queue if it has one.
pub(super) type Wait<'p, E> = (Duration, Option<&'p Queue<E>>);

impl<'s, 'p, E: Engine> Pass<'s, 'p, E> {
    pub(super) fn new(
        leases: &'s Leases<E>,
        sweep: Sweep,
        empty_claims: &'s mut EmptyClaims<'p>,
    ) -> Self {
        Self {
            shared: &leases.shared,
            leases,
            empty_claims,
            sweep,
            empty: None,
            claims: 0,
        }
    }

    /// Runs the parts round-robin until all are idle, and returns when each will next have work.
    pub(super) async fn run(mut self, parts: &'p [Part<E>]) -> Result<Vec<Wait<'p, E>>> {
        let mut parts = Vec::from_iter(parts);
        // Run schedules first and dead job notices last, so that new jobs of both kinds are handled
        // in the same round.
        parts.sort_by_key(|part| (!matches!(part, Part::Schedules(_)), self.has_notices(part)));
        let mut postponed = Vec::new();
        let mut was_idle = false;
        loop {
            let mut active_parts = Vec::new();
            let mut waits = Vec::new();
            let mut is_idle = true;
            for part in parts {
                let status = self.run_part(part).await?;
                match (&status, part) {
                    (PartStatus::Idle(None), _) => {}
                    (PartStatus::Idle(Some(next)), Part::Queue(part)) => {
                        waits.push((*next, Some(&part.queue)))
                    }
                    (PartStatus::Idle(Some(next)), _) => waits.push((*next, None)),
                    (PartStatus::Worked | PartStatus::Stopped(_), _) => {
                        is_idle = false;
                        self.empty = None;
                    }
                }
                match status {
                    PartStatus::Stopped(time) => postponed.extend(time.map(|time| (time, None))),
                    _ => active_parts.push(part),
                }
            }
            // Even an empty claim can mark a fan-in's last member as dead, unblocking a queue that
            // we already visited. With several queues, we therefore need two idle rounds.
            let is_confirmed = std::mem::take(&mut self.claims) < 2 || was_idle;
            was_idle = is_idle;
            if is_idle && is_confirmed {
                return Ok([waits, postponed].concat());
            }
            parts = active_parts;
        }
    }

    async fn run_part(&mut self, part: &'p Part<E>) -> Result<PartStatus> {
        let shared = self.shared;
        shared
            .store
            .fault_injector()
            .inspect(|injector| injector.set_work(None));
        if self.has_notices(part) {
            // Even an empty claim can mark jobs as dead and enqueue notices, so drop the cache.
            self.empty = None;
        }
        Ok(match part {
            Part::Queue(part) if self.is_empty(&part.queue).await? => PartStatus::Idle(None),
            Part::Queue(part) => {
                self.claims += 1;
                Box::pin(part.drain(self.leases, self.empty_claims)).await?
            }
            Part::Consumer(consumer) => Box::pin(consumer.try_page(shared)).await?,
            Part::Forward(forward) => PartStatus::of(Box::pin(forward.drain(shared)).await?),
            Part::Trim(trim) => Box::pin(trim.trim(shared))
                .await
                .map(|()| PartStatus::Idle(None))?,
            Part::Schedules(firing) if !Box::pin(firing.applies(shared)).await? => {
                PartStatus::Idle(None)
            }
            Part::Schedules(_) => match Box::pin(scheduler::fire_due(&shared.store)).await? {
                Some(Duration::ZERO) => PartStatus::Worked,
                next => PartStatus::Idle(next),
            },
            // Sweeping in every round would take several times as many statements as the jobs do.
            Part::Sweep(None) => PartStatus::Idle(None),
            Part::Sweep(Some(_)) => {
                let mut swept = 0;
                for queue in &shared.queues {
                    if self.sweep == Sweep::All || !self.is_empty(queue).await? {
                        let counts = Box::pin(queue.sweep_expired()).await?;
                        swept += counts.expired + counts.purged;
                    }
                }
                PartStatus::of(swept > 0)
            }
        })
    }

    fn has_notices(&self, part: &Part<E>) -> bool {
        let Part::Queue(part) = part else {
            return false;
        };
        let watched = part.queue.shared_name().strip_suffix(NOTICES);
        (self.shared.death_notices.iter()).any(|notices| Some(&*notices.queue) == watched)
    }

    async fn is_empty(&mut self, queue: &Queue<E>) -> Result<bool> {
        if self.empty.is_none() {
            let queues = self.shared.queues.iter();
            let names = Vec::from_iter(queues.map(|queue| &**queue.shared_name()));
            self.empty =
                Some(Box::pin(self.shared.store.engine_if_open()?.empty_queues(&names)).await?);
        }
        let mut empty = self.empty.iter().flatten();
        Ok(empty.any(|name| **name == **queue.shared_name()))
    }
}
