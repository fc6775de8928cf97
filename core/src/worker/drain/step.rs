//! The work of a drain at one time of its clock.
//!
//! A long drain has thousands of steps, in each of which few queues have a job. One call finds the others.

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
use crate::worker::run::Part;

pub(super) struct Step<'s, 'p, E: Engine> {
    shared: &'s Arc<Shared<E>>,
    leases: &'s Leases<E>,
    empty_claims: &'s mut EmptyClaims<'p>,
    sweep: Sweep,
    /// The queues without live jobs, if they were read after the last work.
    empty: Option<Vec<String>>,
    /// Number of queues that this round has claimed from.
    claims: usize,
}

/// The queues that a step sweeps, if the worker does.
#[derive(PartialEq, Eq)]
pub(super) enum Sweep {
    All,
    /// In the others a sweep lets nothing run.
    WithJobs,
}

/// The result of a part's turn.
pub(crate) enum Turn {
    Worked,
    /// There is nothing to do before this time has passed.
    Idle(Option<Duration>),
    /// An event has failed, or was put off for this time. That stops its consumer for this step.
    Stopped(Option<Duration>),
}

impl Turn {
    pub(crate) fn of(has_worked: bool) -> Self {
        match has_worked {
            true => Self::Worked,
            false => Self::Idle(None),
        }
    }
}

/// The time until a part has work, and its queue if it has one.
pub(super) type Wait<'p, E> = (Duration, Option<&'p Queue<E>>);

impl<'s, 'p, E: Engine> Step<'s, 'p, E> {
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

    /// Gives the parts turns until all are idle, and returns what they wait for.
    pub(super) async fn run(mut self, parts: &'p [Part<E>]) -> Result<Vec<Wait<'p, E>>> {
        let mut parts = Vec::from_iter(parts);
        // The jobs of schedules then run in the same round, and so do notices.
        parts.sort_by_key(|part| (!matches!(part, Part::Schedules), self.has_notices(part)));
        let (mut put_off, mut was_idle) = (Vec::new(), false);
        loop {
            let (mut going, mut waits, mut is_idle) = (Vec::new(), Vec::new(), true);
            for part in parts {
                let turn = self.turn(part).await?;
                match (&turn, part) {
                    (Turn::Idle(None), _) => {}
                    (Turn::Idle(Some(next)), Part::Queue(part)) => {
                        waits.push((*next, Some(&part.queue)))
                    }
                    (Turn::Idle(Some(next)), _) => waits.push((*next, None)),
                    (Turn::Worked | Turn::Stopped(_), _) => (is_idle, self.empty) = (false, None),
                }
                match turn {
                    Turn::Stopped(time) => put_off.extend(time.map(|time| (time, None))),
                    _ => going.push(part),
                }
            }
            // A claim that got no job may have ended the last member that an earlier queue waits for.
            let is_sure = std::mem::take(&mut self.claims) < 2 || was_idle;
            was_idle = is_idle;
            if is_idle && is_sure {
                return Ok([waits, put_off].concat());
            }
            parts = going;
        }
    }

    async fn turn(&mut self, part: &'p Part<E>) -> Result<Turn> {
        let shared = self.shared;
        shared.store.seam().inspect(|seam| seam.set_work(None));
        if self.has_notices(part) {
            // A claim that got no job may have ended some.
            self.empty = None;
        }
        Ok(match part {
            Part::Queue(part) if self.is_empty(&part.queue).await? => Turn::Idle(None),
            Part::Queue(part) => {
                self.claims += 1;
                Box::pin(part.drain(self.leases, self.empty_claims)).await?
            }
            Part::Consumer(consumer) => Box::pin(consumer.try_page(shared)).await?,
            Part::Forward(forward) => Turn::of(Box::pin(forward.drain(shared)).await?),
            Part::Trim(trim) => Box::pin(trim.trim(shared))
                .await
                .map(|()| Turn::Idle(None))?,
            Part::Schedules => match Box::pin(scheduler::fire_due(&shared.store)).await? {
                Some(Duration::ZERO) => Turn::Worked,
                next => Turn::Idle(next),
            },
            Part::Sweep(_) => {
                let mut swept = 0;
                for queue in &shared.queues {
                    if self.sweep == Sweep::All || !self.is_empty(queue).await? {
                        let counts = Box::pin(queue.sweep_expired()).await?;
                        swept += counts.expired + counts.purged;
                    }
                }
                Turn::of(swept > 0)
            }
        })
    }

    fn has_notices(&self, part: &Part<E>) -> bool {
        let Part::Queue(part) = part else {
            return false;
        };
        let of = part.queue.shared_name().strip_suffix(NOTICES);
        (self.shared.death_notices.iter()).any(|notices| Some(&*notices.queue) == of)
    }

    async fn is_empty(&mut self, queue: &Queue<E>) -> Result<bool> {
        if self.empty.is_none() {
            let queues = self.shared.queues.iter();
            let names = Vec::from_iter(queues.map(|queue| &**queue.shared_name()));
            self.empty = Some(Box::pin(self.shared.store.live()?.empty_queues(&names)).await?);
        }
        let mut empty = self.empty.iter().flatten();
        Ok(empty.any(|name| **name == **queue.shared_name()))
    }
}
