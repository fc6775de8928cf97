//! Running a consumer in a test drain.
//!
//! Attempts aren't persisted, and retries are immediate unless the handler requests a delay.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::batch::Pending;
use super::chunk::Chunk;
use super::count::AttemptCount;
use super::retry::Handled;
use super::{ConsumerPart, Instance};
use crate::engine::{Engine, locked};
use crate::error::Result;
use crate::worker::Shared;
use crate::worker::part_status::PartStatus;

/// Number of events that a drain reads at a time.
const PAGE: i64 = 100;

/// A consumer's state during a delay that its handler requested. Kept between drains.
pub(crate) struct Postponement {
    /// When the delay began, by the store's clock.
    since: SystemTime,
    time: Duration,
    offset: i64,
    unbatched_up_to: i64,
    count: AttemptCount,
}

impl<E: Engine> ConsumerPart<E> {
    /// Processes a page of events. Without an attempt limit, each event is tried once.
    pub(crate) async fn try_page(&self, shared: &Arc<Shared<E>>) -> Result<PartStatus> {
        let mut instance = Instance::new(self, shared);
        self.skip_history_if_new().await?;
        let start = self.stream.get_offset(&self.consumer).await?;
        instance.start_after(start).await?;
        let postponed = locked(&self.postponed).take();
        if let Some(postponed) = postponed.filter(|postponed| postponed.offset == start) {
            let passed = shared.store.now().await?.duration_since(postponed.since);
            let left = postponed.time.saturating_sub(passed.unwrap_or_default());
            if !left.is_zero() {
                *locked(&self.postponed) = Some(postponed);
                return Ok(PartStatus::Idle(Some(left)));
            }
            instance.count = postponed.count;
            instance.unbatched_up_to = postponed.unbatched_up_to;
        }
        let batch = i64::try_from(self.rules.batch.unwrap_or(1)).unwrap_or(i64::MAX);
        let page = batch * (PAGE / batch).max(1);
        let mut pending = Pending::from(self.stream.read_since(start, page).await?);
        while let Some(event) = pending.pop_front() {
            let mut chunk = instance.start_chunk(event).await?;
            instance.fill(&mut chunk, &mut pending, None).await?;
            if chunk.is_batch() {
                let after = chunk.after;
                let last = chunk.last();
                if !instance.handle_batch(chunk, &mut pending).await? {
                    // If the batch stopped because the offset moved, the first individual event
                    // will detect that.
                    instance.unbatched_up_to = last;
                    if instance.must_wait() {
                        return instance.postpone().await;
                    }
                    pending = self.stream.read_since(after, batch).await?.into();
                }
                continue;
            }
            match instance.handle_without_backoff(&chunk).await? {
                Some(Handled::Done) => instance.move_to(chunk.last()),
                Some(Handled::Moved) => return Ok(PartStatus::Worked),
                Some(Handled::Stopped) => return Ok(PartStatus::Stopped(None)),
                None => return instance.postpone().await,
            }
        }
        Ok(PartStatus::of(instance.offset > start))
    }
}

impl<E: Engine> Instance<'_, E> {
    /// Processes a chunk, retrying without backoff. Returns `None` if the handler requests a delay.
    async fn handle_without_backoff(&mut self, chunk: &Chunk) -> Result<Option<Handled>> {
        for _ in 0..self.part.rules.max_attempts.unwrap_or(1) {
            let handled = self.attempt(chunk).await?;
            if handled.is_some() || self.must_wait() {
                return Ok(handled);
            }
        }
        Ok(Some(Handled::Stopped))
    }

    fn must_wait(&self) -> bool {
        !self.requested_delay.is_zero()
    }

    async fn postpone(self) -> Result<PartStatus> {
        let since = self.shared.store.now().await?;
        *locked(&self.part.postponed) = Some(Postponement {
            since,
            time: self.requested_delay,
            offset: self.offset,
            unbatched_up_to: self.unbatched_up_to,
            count: self.count,
        });
        Ok(PartStatus::Stopped(Some(self.requested_delay)))
    }
}
