//! Random sequences of operations.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::strategy::Union;

use super::claim::{self, ClaimOperation};
use super::lock::{self, LockOperation};
use super::outbox::{self, OutboxOperation};
use super::policy::PolicyOperation;
use super::queue::{self, QueueOperation};
use super::scheduler::{self, ScheduleOperation};
use super::stream::{self, StreamOperation};
use super::tx::{self, TxOperation};
use super::values::{either, seconds};
use crate::{Extension, Harness};

/// One operation. Its first number selects the store.
#[derive(Debug, Clone)]
pub(super) enum Operation {
    Queue(usize, QueueOperation),
    Claim(ClaimOperation),
    Stream(usize, StreamOperation),
    Lock(usize, LockOperation),
    Outbox(usize, OutboxOperation),
    Schedule(usize, ScheduleOperation),
    Tx(usize, TxOperation),
    Policy(usize, PolicyOperation),
    /// Moves the clock forwards.
    Advance(i64),
    /// Ends a process, with or without a close, and starts another.
    Reopen {
        store: usize,
        close: bool,
    },
    /// Reads all jobs, events, offsets, locks and schedules.
    ReadStoredData,
}

impl Operation {
    /// Returns `false` if the operation needs an extension that the engine lacks.
    pub(super) fn runs_on(&self, h: &impl Harness) -> bool {
        match self {
            Self::Stream(_, StreamOperation::Rewind(..)) => h.has(Extension::Rewind),
            Self::Policy(_, PolicyOperation::RunNow(_)) => h.has(Extension::Runs),
            Self::Queue(_, QueueOperation::EnqueueUnique(_, _, _, (.., on_conflict)))
                if *on_conflict != alkstore::OnConflict::Keep =>
            {
                // Only an engine with workflows must keep a replaced job in its place.
                h.has(Extension::Runs)
            }
            _ => true,
        }
    }
}

/// Returns sequences of 40 operations on average.
///
/// Half of the operations of a sequence are about one mechanism, so that it gets into unusual
/// states.
pub(super) fn sequence() -> impl Strategy<Value = Vec<Operation>> {
    let every = Union::new_weighted(mechanisms()).boxed();
    let mostly = |(_, mechanism)| {
        let operation = prop_oneof![
            20 => mechanism,
            20 => every.clone(),
            8 => prop_oneof![11 => seconds(), 1 => Just(3600)].prop_map(Operation::Advance),
            1 => (either(), any::<bool>())
                .prop_map(|(store, close)| Operation::Reopen { store, close }),
        ];
        vec(operation, 1..80).boxed()
    };
    Union::new(mechanisms().into_iter().map(mostly))
}

/// Returns the operations of each mechanism with their weights.
fn mechanisms() -> Vec<(u32, BoxedStrategy<Operation>)> {
    let queues = prop_oneof![
        2 => (either(), queue::operation())
            .prop_map(|(store, queue)| Operation::Queue(store, queue)),
        1 => claim::operation().prop_map(Operation::Claim),
    ];
    let unique_jobs = prop_oneof![
        2 => (either(), queue::unique())
            .prop_map(|(store, queue)| Operation::Queue(store, queue)),
        1 => claim::operation().prop_map(Operation::Claim),
    ];
    let streams = (either(), stream::operation());
    let locks = (either(), lock::operation());
    let outboxes = (either(), outbox::operation());
    let schedules = (either(), scheduler::operation());
    let transactions = (either(), tx::operation());
    vec![
        (8, queues.boxed()),
        (3, unique_jobs.boxed()),
        (
            3,
            streams
                .prop_map(|(store, stream)| Operation::Stream(store, stream))
                .boxed(),
        ),
        (
            2,
            locks
                .prop_map(|(store, lock)| Operation::Lock(store, lock))
                .boxed(),
        ),
        (
            2,
            outboxes
                .prop_map(|(store, outbox)| Operation::Outbox(store, outbox))
                .boxed(),
        ),
        (
            2,
            schedules
                .prop_map(|(store, schedule)| Operation::Schedule(store, schedule))
                .boxed(),
        ),
        (
            3,
            transactions
                .prop_map(|(store, tx)| Operation::Tx(store, tx))
                .boxed(),
        ),
    ]
}
