//! Owned copies of writes, so that a batch can outlive its callers.

use crate::engine::{
    BoundedClaim, ClaimId, ClaimRequest, Enqueue, NewEvent, NewStep, Outcome, Settlement, Write,
};

/// An owned [`Write`]. The strings and payload are stored separately, and `borrow` puts them back.
#[derive(Debug)]
pub(super) struct OwnedWrite {
    template: Write<'static>,
    strings: [String; 3],
    payload: Vec<u8>,
}

impl From<Write<'_>> for OwnedWrite {
    fn from(write: Write<'_>) -> Self {
        let mut strings = <[String; 3]>::default();
        let template = with_contents(&write, &[], |n, text| {
            strings[n] = text.to_owned();
            ""
        });
        Self {
            template,
            strings,
            payload: write.payload().to_vec(),
        }
    }
}

impl OwnedWrite {
    pub(super) fn borrow(&self) -> Write<'_> {
        with_contents(&self.template, &self.payload, |n, _| &self.strings[n])
    }
}

/// Copies a write, substituting its payload and strings. `text` maps each string's index and
/// current value to the replacement.
fn with_contents<'a>(
    write: &Write<'_>,
    payload: &'a [u8],
    mut text: impl FnMut(usize, &str) -> &'a str,
) -> Write<'a> {
    match *write {
        Write::Insert(job) => Write::Insert(Enqueue {
            queue: text(0, job.queue),
            payload,
            headers: job.headers.map(|headers| text(1, headers)),
            group: job.group.map(|group| text(2, group)),
            ..job
        }),
        Write::Append(event) => Write::Append(NewEvent {
            stream: text(0, event.stream),
            payload,
            headers: event.headers.map(|headers| text(1, headers)),
            key: event.key.map(|key| text(2, key)),
        }),
        Write::Complete(settlement) => Write::Complete(Settlement {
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
        Write::Claim(claim) => Write::Claim(BoundedClaim {
            request: ClaimRequest {
                queue: text(0, claim.request.queue),
                worker: text(1, claim.request.worker),
                ..claim.request
            },
            ..claim
        }),
        Write::Save(step) => Write::Save(NewStep {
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
