//! Owned copies of writes, so that a batch can outlive its callers.

use crate::engine::{
    BoundedClaim, Change, ClaimId, ClaimRequest, Enqueue, NewEvent, NewStep, Outcome, Settlement,
};

/// An owned [`Change`]. The strings and payload are stored separately, and `borrow` puts them back.
#[derive(Debug)]
pub(super) struct OwnedWrite {
    template: Change<'static>,
    strings: [String; 3],
    payload: Vec<u8>,
}

impl From<Change<'_>> for OwnedWrite {
    fn from(change: Change<'_>) -> Self {
        let mut strings = <[String; 3]>::default();
        let template = with_contents(&change, &[], |n, text| {
            strings[n] = text.to_owned();
            ""
        });
        Self {
            template,
            strings,
            payload: change.payload().to_vec(),
        }
    }
}

impl OwnedWrite {
    pub(super) fn borrow(&self) -> Change<'_> {
        with_contents(&self.template, &self.payload, |n, _| &self.strings[n])
    }
}

/// Copies a write, substituting its payload and strings. `text` maps each string's index and
/// current value to the replacement.
fn with_contents<'a>(
    change: &Change<'_>,
    payload: &'a [u8],
    mut text: impl FnMut(usize, &str) -> &'a str,
) -> Change<'a> {
    match *change {
        Change::Enqueue(job) => Change::Enqueue(Enqueue {
            queue: text(0, job.queue),
            payload,
            headers: job.headers.map(|headers| text(1, headers)),
            group: job.group.map(|group| text(2, group)),
            ..job
        }),
        Change::Append(event) => Change::Append(NewEvent {
            stream: text(0, event.stream),
            payload,
            headers: event.headers.map(|headers| text(1, headers)),
            key: event.key.map(|key| text(2, key)),
        }),
        Change::Settle(settlement) => Change::Settle(Settlement {
            claim: ClaimId {
                queue: text(0, settlement.claim.queue),
                ..settlement.claim
            },
            outcome: match settlement.outcome {
                Outcome::Done => Outcome::Done,
                Outcome::Retry { delay, error } => Outcome::Retry {
                    delay,
                    error: text(1, error),
                },
                Outcome::Release { delay } => Outcome::Release { delay },
                Outcome::Dead { error } => Outcome::Dead {
                    error: text(1, error),
                },
            },
            output: None,
            ..settlement
        }),
        Change::Claim(claim) => Change::Claim(BoundedClaim {
            request: ClaimRequest {
                queue: text(0, claim.request.queue),
                worker: text(1, claim.request.worker),
                ..claim.request
            },
            ..claim
        }),
        Change::Save(step) => Change::Save(NewStep {
            claim: ClaimId {
                queue: text(0, step.claim.queue),
                ..step.claim
            },
            name: text(1, step.name),
            value: Some(payload),
            error: step.error.map(|error| text(2, error)),
            // Only plain steps are batched.
            headers: None,
            ..step
        }),
    }
}
