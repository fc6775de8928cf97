//! Noticing that a running consumer has been deleted.
//!
//! A deleted consumer's offset reads as 0, so it would start over and repeat the effects of every
//! event. A new or rewound consumer is at 0 too. But a new one has never been further, and a rewound
//! one is still listed.

use crate::engine::Engine;
use crate::error::Result;
use crate::outlined::outlined;
use crate::stream::Stream;
use crate::worker::Shared;
use crate::worker::summary::End;

/// Number of consumers to list at a time.
const PAGE: usize = 100;
/// A stream can stay empty for good, so a standby soon reads the offset less often.
const ELECTIONS_PER_READ: u64 = 8;

/// What one run of a worker knows about a consumer's saved offset.
#[derive(Clone, Copy, Default)]
pub(super) struct DeletionWatch {
    has_progress: bool,
    lost_elections: u64,
}

impl DeletionWatch {
    /// Returns whether the saved offset has ever been above 0.
    pub(super) fn has_progress(self) -> bool {
        self.has_progress
    }

    /// Returns whether a standby should read the offset after losing an election. It stops once that
    /// has been above 0.
    pub(super) fn standby_must_read(&mut self) -> bool {
        self.lost_elections += 1;
        let elections = self.lost_elections;
        !self.has_progress
            && (elections < ELECTIONS_PER_READ || elections.is_multiple_of(ELECTIONS_PER_READ))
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
