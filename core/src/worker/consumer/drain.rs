//! Running a consumer in a test drain.
//!
//! Attempts aren't persisted, and retries are immediate unless the handler requests a delay.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::batch::Pending;
use super::count::Count;
use super::retry::Handled;
use super::step::Step;
use super::{ConsumerPart, Instance};
use crate::engine::{Engine, locked};
use crate::error::Result;
use crate::worker::Shared;
use crate::worker::drain::Turn;

/// Number of events that a drain reads at a time.
const PAGE: i64 = 100;

/// A consumer's state during a delay that its handler requested. Kept between drains.
pub(crate) struct PutOff {
    /// When the delay began, by the store's clock.
    since: SystemTime,
    time: Duration,
    offset: i64,
    single_up_to: i64,
    count: Count,
}

impl<E: Engine> ConsumerPart<E> {
    /// Processes a page of events. Without an attempt limit, each event is tried once.
    pub(crate) async fn try_page(&self, shared: &Arc<Shared<E>>) -> Result<Turn> {
        let mut instance = Instance::new(self, shared);
        let start = self.stream.get_offset(&self.consumer).await?;
        instance.start_after(start).await?;
        let put_off = locked(&self.put_off).take();
        if let Some(put_off) =
            put_off.filter(|put_off| put_off.offset == start && shared.keeps_pauses)
        {
            let passed = shared.store.now().await?.duration_since(put_off.since);
            let left = put_off.time.saturating_sub(passed.unwrap_or_default());
            if !left.is_zero() {
                *locked(&self.put_off) = Some(put_off);
                return Ok(Turn::Idle(Some(left)));
            }
            (instance.count, instance.single_up_to) = (put_off.count, put_off.single_up_to);
        }
        let batch = i64::try_from(self.rules.batch.unwrap_or(1)).unwrap_or(i64::MAX);
        let page = batch * (PAGE / batch).max(1);
        let mut pending = Pending::from(self.stream.read_since(start, page).await?);
        while let Some(event) = pending.pop_front() {
            let mut step = instance.step_to(event).await?;
            instance.fill(&mut step, &mut pending, None).await?;
            if step.is_batch() {
                let (after, last) = (step.after, step.last());
                if !instance.handle_batch(step, &mut pending).await? {
                    // If the batch stopped because the offset moved, the first individual event
                    // will detect that.
                    instance.single_up_to = last;
                    if instance.pauses() {
                        return instance.put_off().await;
                    }
                    pending = self.stream.read_since(after, batch).await?.into();
                }
                continue;
            }
            match instance.handle_at_once(&step).await? {
                Some(Handled::Done) => instance.move_to(step.last()),
                Some(Handled::Moved) => return Ok(Turn::Worked),
                Some(Handled::Stopped) => return Ok(Turn::Stopped(None)),
                None => return instance.put_off().await,
            }
        }
        Ok(Turn::of(instance.offset > start))
    }
}

impl<E: Engine> Instance<'_, E> {
    /// Processes a step, retrying without backoff. Returns `None` if the handler requests a delay.
    async fn handle_at_once(&mut self, step: &Step) -> Result<Option<Handled>> {
        for _ in 0..self.part.rules.max_attempts.unwrap_or(1) {
            let handled = self.attempt(step).await?;
            if handled.is_some() || self.pauses() {
                return Ok(handled);
            }
        }
        Ok(Some(Handled::Stopped))
    }

    fn pauses(&self) -> bool {
        self.shared.keeps_pauses && !self.put_off.is_zero()
    }

    async fn put_off(self) -> Result<Turn> {
        let since = self.shared.store.now().await?;
        *locked(&self.part.put_off) = Some(PutOff {
            since,
            time: self.put_off,
            offset: self.offset,
            single_up_to: self.single_up_to,
            count: self.count,
        });
        Ok(Turn::Stopped(Some(self.put_off)))
    }
}
