//! Operations on a queue with policies and groups.

use std::time::Duration;

use alkstore::{JobState, OnConflict, Policy, Result, Waited};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::engine::EngineUnderTest;
use super::observation::Observation;
use super::operation::Operation;
use super::queue::QueueOperation;
use super::values::{either, pick, seconds};
use super::{claim, queue, tx};
use crate::Harness;

#[derive(Debug, Clone)]
pub(super) enum PolicyOperation {
    Set(Policy),
    AckWith(usize),
    Wait(usize),
    RunNow(usize),
    RequeueFirst,
    PurgeFirst,
    /// Its counts are not compared, because acks may have deleted any number of done jobs before.
    Sweep,
    List,
}

pub(super) fn sequence() -> impl Strategy<Value = Vec<Operation>> {
    use PolicyOperation as Op;
    let own = prop_oneof![
        2 => policy().prop_map(Op::Set),
        4 => pick().prop_map(Op::AckWith),
        1 => pick().prop_map(Op::Wait),
        3 => pick().prop_map(Op::RunNow),
        6 => select(vec![Op::RequeueFirst, Op::PurgeFirst, Op::List]),
    ];
    // Without the boxes, generating a value overflows a test thread's stack in a debug build for Windows.
    let of_queue = prop_oneof![3 => queue::operation().boxed(), 1 => queue::unique().boxed()];
    let group = option::weighted(0.85, select(vec!["a", "a", "a", "b", "é 'c'"]));
    let operation = prop_oneof![
        16 => (either(), of_queue, group).prop_map(grouped),
        5 => claim::operation().prop_map(Operation::Claim),
        6 => (either(), own).prop_map(|(store, own)| Operation::Policy(store, own)),
        1 => (either(), tx::operation()).prop_map(|(store, tx)| Operation::Tx(store, tx)),
        2 => prop_oneof![5 => seconds(), 1 => Just(3600)].prop_map(Operation::Advance),
    ];
    (policy(), vec(operation.boxed(), 1..120)).prop_map(|(first, rest)| {
        [
            vec![Operation::Policy(0, Op::Set(first))],
            rest,
            vec![Operation::Policy(0, Op::List)],
        ]
        .concat()
    })
}

fn policy() -> impl Strategy<Value = Policy> {
    let kept = option::of(select(vec![3, 60, i64::MAX]));
    let rules = (
        kept,
        option::weighted(0.3, 1..4_i64),
        option::weighted(0.15, 1..6_i64),
        option::weighted(0.8, select(vec![1, 1, 2])),
        any::<bool>(),
    );
    rules.prop_map(|(kept, limit, burst, group_limit, holds)| {
        // The clocks of two engines differ by milliseconds, so no sequence comes near the end of an interval.
        let mut policy = burst.map_or_else(Policy::default, |burst| {
            Policy::default()
                .rate(1, Duration::from_secs(2900))
                .burst(burst)
        });
        (policy.keep_done_s, policy.limit, policy.group_limit) = (kept, limit, group_limit);
        policy.hold_on_dead = holds && group_limit.is_some();
        policy
    })
}

fn grouped((store, mut operation, group): (usize, QueueOperation, Option<&str>)) -> Operation {
    match &mut operation {
        QueueOperation::Enqueue(_, _, opts, _) | QueueOperation::EnqueueBatch(_, _, opts, _) => {
            opts.group = group.map(Into::into)
        }
        QueueOperation::EnqueueUnique(_, _, opts, (.., key, on_conflict)) => {
            opts.group = group.map(Into::into);
            // Either of two claims may end an expired job and start its next run, so no key has both.
            match (*key, *on_conflict) {
                ("k", _) => opts.expires = None,
                (_, OnConflict::RunAgain) => *on_conflict = OnConflict::Replace,
                _ => {}
            }
        }
        QueueOperation::Sweep(_) => return Operation::Policy(store, PolicyOperation::Sweep),
        _ => {}
    }
    Operation::Queue(store, operation)
}

impl<H: Harness> EngineUnderTest<'_, H> {
    pub(super) async fn policy(
        &mut self,
        store: usize,
        operation: &PolicyOperation,
    ) -> Result<Observation> {
        let queue = self.plain(store, 0)?;
        let mut observed = Vec::new();
        match *operation {
            PolicyOperation::Set(policy) => queue.set_policy(policy).await?,
            PolicyOperation::AckWith(pick) => {
                if let Some(handle) = self.known.take_handle(pick) {
                    observed.push(Observation::Flag(handle.ack_with(&pick).await?));
                }
            }
            PolicyOperation::Wait(pick) => {
                if let Waited::Done(job) | Waited::Dead(job) | Waited::Live(job) =
                    queue.wait(self.known.id(pick), Duration::ZERO).await?
                {
                    observed.push(self.known.found(Some(&job)));
                }
            }
            PolicyOperation::RunNow(pick) => {
                observed.push(Observation::RunNow(
                    queue.run_now(self.known.id(pick)).await?,
                ));
            }
            PolicyOperation::RequeueFirst => {
                for dead in queue.jobs(JobState::Dead, None, 1).await?.jobs {
                    observed.push(
                        self.known
                            .enqueued(queue.requeue(dead.id).await?.as_slice()),
                    );
                }
            }
            PolicyOperation::PurgeFirst => observed.push(Observation::Flag(
                queue.purge_dead(|_| true, 1).await?.changed == 1,
            )),
            PolicyOperation::Sweep => _ = queue.sweep_expired().await?,
            PolicyOperation::List => {
                for state in [
                    JobState::Pending,
                    JobState::Waiting,
                    JobState::Processing,
                    JobState::Done,
                ] {
                    let jobs = queue.jobs(state, None, 1000).await?.jobs;
                    observed.push(Observation::All(
                        jobs.iter().map(|job| self.known.found(Some(job))).collect(),
                    ));
                }
                observed.extend(
                    queue
                        .held_groups(9)
                        .await?
                        .iter()
                        .map(|held| Observation::Count(held.waiting)),
                );
            }
        }
        Ok(Observation::All(observed))
    }
}
