//! The prefetch window: how many batches to claim beyond the free slots.
//!
//! Without prefetch, quick handlers spend most of their time waiting for claims. With too much,
//! jobs sit behind a slow handler while another worker is idle. So the window is sized to the work
//! that the slots finish during a few claims, which is nothing for slow handlers.

use std::time::Duration;

/// Upper bounds of an automatic window. They limit memory, and the jobs that a crash delays.
const MAX_JOBS: usize = 200;
const MAX_BYTES: usize = 8 << 20;

/// The window holds enough work for this many claims, so that one slow claim leaves no slot idle.
const CLAIMS_COVERED: u32 = 6;

/// A slower claim probably waited for a lock, which says nothing about the next one.
const MAX_CLAIM_TIME: Duration = Duration::from_millis(50);

/// Prefetched jobs are kept at least this long, so that a scheduling hiccup doesn't release them.
const MIN_HOLD_TIME: Duration = Duration::from_millis(200);

/// A source's prefetch setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Prefetch {
    /// A fixed number of jobs; 0 turns prefetch off.
    Jobs(usize),
    Auto,
}

#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Window {
    pub(super) batches: usize,
    is_auto: bool,
    /// The least amount of work to hold, however fast claims are.
    min_work: Duration,
    claim_time: Duration,
    largest_payload: usize,
    /// The mean duration of a handler call when the window was last resized, or zero if unknown.
    time_per_call: Duration,
    /// The number and total duration of the handler calls since the window was last resized.
    calls: u32,
    call_time: Duration,
}

/// What a claim that returned jobs tells us about the next one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) claim_time: Duration,
    pub(super) largest_payload: usize,
    pub(super) jobs: usize,
    pub(super) last_attempts: usize,
}

impl Window {
    pub(crate) fn new(prefetch: Prefetch, batch_size: usize, min_work: Duration) -> Self {
        match prefetch {
            Prefetch::Jobs(jobs) => Self {
                batches: jobs.div_ceil(batch_size),
                ..Self::default()
            },
            Prefetch::Auto => Self {
                is_auto: true,
                min_work,
                ..Self::default()
            },
        }
    }

    /// An automatic window is refilled when it is half empty, a fixed one after every batch.
    pub(super) fn slack(&self) -> usize {
        if self.is_auto { self.batches / 2 } else { 0 }
    }

    /// Bounds the payload bytes of a claim, whose jobs may be much larger than the previous ones.
    pub(super) fn max_bytes(&self, jobs_in_slots: usize) -> Option<usize> {
        let for_slots = self.largest_payload.saturating_mul(jobs_in_slots);
        (self.is_auto && self.batches > 0).then(|| for_slots.saturating_add(MAX_BYTES))
    }

    /// How long a job may wait for a slot before we conclude that the handlers have slowed down.
    pub(super) fn hold_time(&self) -> Option<Duration> {
        // A job should start within `CLAIMS_COVERED` claims. Allow two more for jitter.
        let expected_with_margin = self.claim_time * (CLAIMS_COVERED + 2);
        self.is_auto
            .then(|| expected_with_margin.max(MIN_HOLD_TIME))
    }

    /// Returns how many waiting batches would start well before [`Window::hold_time`] is over.
    /// Claiming more would only lead to releasing them.
    pub(super) fn startable_in_time(&self, slots: usize) -> usize {
        let calls_per_slot = (MIN_HOLD_TIME / 2).as_nanos() / self.time_per_call.as_nanos().max(1);
        slots.saturating_mul(usize::try_from(calls_per_slot).unwrap_or(usize::MAX))
    }

    pub(super) fn record_call(&mut self, time: Duration) {
        if self.is_auto {
            self.calls = self.calls.saturating_add(1);
            self.call_time = self.call_time.saturating_add(time);
        }
    }

    pub(super) fn reset(&mut self) {
        if let Some(time) = self.call_time.checked_div(self.calls) {
            self.time_per_call = time;
        }
        self.batches = 0;
        self.calls = 0;
        self.call_time = Duration::ZERO;
    }

    pub(super) fn resize(&mut self, sample: Sample, slots: usize, batch_size: usize) {
        if !self.is_auto {
            return;
        }
        self.claim_time = sample.claim_time.min(MAX_CLAIM_TIME);
        self.largest_payload = sample.largest_payload.max(1);

        let work = (self.claim_time * CLAIMS_COVERED).max(self.min_work);
        let by_time = match self.call_time.checked_div(self.calls) {
            Some(per_call) => work.as_nanos() * slots as u128 / per_call.as_nanos().max(1),
            None => u128::MAX,
        };
        let mut max_jobs = MAX_JOBS.min(MAX_BYTES / self.largest_payload);
        if sample.last_attempts > 0 {
            // A claim stops at the next last attempt. Asking for much more locks rows in vain.
            // The factor of two leaves the window room to grow again.
            max_jobs = max_jobs.min(2 * (sample.jobs - sample.last_attempts));
        }
        // Grow by one batch per finished call, so that one quick job among slow ones adds little.
        let by_growth = self.batches + self.calls as usize;

        self.reset();
        self.batches = usize::try_from(by_time)
            .unwrap_or(usize::MAX)
            .min(max_jobs / batch_size)
            .min(by_growth);
    }
}
