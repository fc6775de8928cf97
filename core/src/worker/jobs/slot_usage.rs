//! What recent claims say about whether a queue's slots have enough work.
//!
//! A `by_key` consumer uses this to decide whether to forward more events. Counting jobs in the
//! database isn't enough: prefetched jobs look as if they were running, and a key with quick events
//! nearly always has a job that is about to be claimed.

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SlotUsage {
    /// A claim returned more jobs than there were free slots.
    pub(crate) had_surplus: bool,
    /// A claim returned a job for every free slot.
    pub(crate) filled_slots: bool,
    /// The latest claim that returned jobs would have taken more, and no limit or rate stopped it.
    pub(crate) emptied_queue: bool,
}
