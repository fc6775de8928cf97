//! Noticing that a running consumer has been deleted.
//!
//! A deleted consumer's offset reads as 0, so it would start over and repeat the effects of every
//! event. A new or rewound consumer is at 0 too. But a new one has never been further, and a rewound
//! one is still listed.

use crate::engine::Engine;
use crate::error::Result;
use crate::outlined::outlined;
use crate::stream::Stream;
use crate::wake::WakeReceiver;
use crate::worker::Shared;
use crate::worker::summary::End;

/// Number of consumers to list at a time.
const PAGE: usize = 100;

/// What one run of a worker knows about a consumer's saved offset.
#[derive(Clone, Copy, Default)]
pub(super) struct DeletionWatch {
    has_progress: bool,
}

impl DeletionWatch {
    /// Returns whether the saved offset has ever been above 0.
    pub(super) fn has_progress(self) -> bool {
        self.has_progress
    }

    pub(super) fn note(&mut self, saved_offset: i64) {
        self.has_progress |= saved_offset > 0;
    }

    /// Returns whether the consumer was deleted, in which case it is logged and counted as stopped.
    pub(super) async fn must_stop<E: Engine>(
        &mut self,
        shared: &Shared<E>,
        stream: &Stream<E>,
        consumer: &str,
        saved_offset: i64,
    ) -> Result<bool> {
        self.note(saved_offset);
        if saved_offset > 0 || !self.has_progress || outlined(is_listed(stream, consumer)).await? {
            return Ok(false);
        }
        let stream = stream.name();
        tracing::error!(
            stream,
            consumer,
            "a running consumer was deleted, and has stopped"
        );
        shared.counters.add(End::Stopped, 1);
        Ok(true)
    }
}

/// Looks for a consumer's first progress while another instance is active. When that one stops after a
/// deletion, the standby must not start over.
#[derive(Default)]
pub(super) struct Standby {
    /// A stream can stay empty for good, so until it has events, only a wake causes a read.
    wakes: Option<WakeReceiver>,
    has_events: bool,
}

impl Standby {
    /// Call this after each lost election.
    pub(super) async fn look<E: Engine>(
        &mut self,
        watch: &mut DeletionWatch,
        stream: &Stream<E>,
        consumer: &str,
    ) -> Result<()> {
        // If a read fails, the receiver is dropped, so that the next call reads again.
        let mut wakes = self.wakes.take();
        if watch.has_progress {
            return Ok(());
        }
        if !self.has_events {
            match wakes.as_mut().map(WakeReceiver::try_recv).transpose()? {
                None => wakes = Some(stream.listen().await?),
                Some(None) => {
                    self.wakes = wakes;
                    return Ok(());
                }
                Some(Some(_)) => {}
            }
            self.has_events = !stream.read_since(0, 1).await?.is_empty();
        }
        watch.note(stream.get_offset(consumer).await?);
        self.wakes = wakes.filter(|_| !self.has_events);
        Ok(())
    }
}

async fn is_listed<E: Engine>(stream: &Stream<E>, consumer: &str) -> Result<bool> {
    let mut after = String::new();
    loop {
        let mut page = stream.consumers(&after, PAGE).await?;
        if page.iter().any(|listed| listed.consumer == consumer) {
            return Ok(true);
        }
        match page.pop() {
            Some(last) => after = last.consumer,
            None => return Ok(false),
        }
    }
}
