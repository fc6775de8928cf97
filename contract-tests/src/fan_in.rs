//! Fan-ins: a follow-up after the ends of many members.

mod ends;
mod follow_ups;

use alkstore::{
    EndedMember, Engine, FanIn, HOUR, JobHandle, JobState, MINUTE, MemberEnd, Policy, QueueOpts,
    SentFanIn, Store, TypedQueue,
};

use crate::Harness;
use crate::support::{error_of, eventually, within};
use ends::*;
use follow_ups::*;

alkstore_macros::cases! {
    fan_in in crate::run::sendable:
    #[cover] #[needs(FanIns, CancelInTx, Policies)] each_way_to_end_tells_the_fan_in,
    #[needs(FanIns, StoppedClock)] a_member_that_fails_at_its_expiry_ends_by_its_error,
    #[needs(FanIns)] a_fan_in_without_members_is_ready_at_once,
    #[cover] #[needs(FanIns)] the_first_end_of_a_member_is_final,
    #[needs(FanIns)] members_end_at_the_same_time,
    #[cover] #[needs(FanIns)] members_end_in_open_transactions,
    #[needs(FanIns, Policies)] a_follow_up_reads_outputs_and_fans_out_again,
    #[needs(FanIns, Policies)] pages_of_members_are_bounded,
    #[needs(FanIns)] a_follow_up_expires_and_is_requeued,
    #[needs(FanIns, CancelInTx)] a_fan_in_is_cancelled_with_its_members,
    #[needs(FanIns, CancelInTx)] members_cut_their_fan_in_short,
    #[needs(FanIns)] a_cancelled_member_cuts_nothing_short,
    #[needs(FanIns, Policies)] a_copied_follow_up_keeps_its_place,
    #[needs(FanIns, Policies)] members_and_follow_ups_have_groups_and_delays,
    #[needs(FanIns, DeathNotices)] a_drain_follows_members_that_expire,
    #[cover] a_fan_in_is_stored_wholly_or_not_at_all,
    #[cover] fan_ins_are_copied_or_refused,
}

/// A store with the queues of the members and of the follow-ups. Jobs have one attempt.
struct Queues<E: Engine> {
    store: Store<E>,
    rows: TypedQueue<E, i64>,
    sums: TypedQueue<E, i64>,
}

impl<E: Engine> Queues<E> {
    fn of(store: Store<E>) -> Self {
        let opts = QueueOpts::default().max_attempts(1).lease(MINUTE);
        let [rows, sums] =
            ["rows", "sums"].map(|name| store.queue(name, opts.clone()).unwrap().typed());
        Self { store, rows, sums }
    }

    /// Sends a fan-in whose members have the payloads from 0 on.
    async fn send(&self, members: i64) -> SentFanIn {
        let payloads = Vec::from_iter(0..members);
        let fan_in = self.rows.each(&payloads).then(self.sums.job(&members));
        fan_in.send().await.unwrap()
    }

    async fn row(&self) -> JobHandle<E> {
        self.rows.claim_one("w").await.unwrap().unwrap()
    }

    async fn sum(&self) -> Option<JobHandle<E>> {
        self.sums.claim_one("w").await.unwrap()
    }

    /// Returns the numbers of all members, and of those that are done, dead, expired and cancelled.
    async fn counts(&self, id: i64) -> [i64; 5] {
        counts(&self.store.fan_in(id).await.unwrap().unwrap())
    }

    async fn ended(&self, id: i64) -> Vec<EndedMember> {
        self.store.ended_members(id, 0, 1000).await.unwrap()
    }

    /// Asserts that no row of any fan-in is left after further claims.
    async fn assert_tidy(&self, h: &impl Harness) {
        assert_eq!(self.store.fan_ins(0, 9).await.unwrap(), []);
        for queue in [&self.rows, &self.sums] {
            let _ = queue.purge_dead(|_| true, 999).await.unwrap();
            assert!(queue.claim_one("w").await.unwrap().is_none());
        }
        let mut rows = h.bookkeeping().await;
        rows.retain(|(_, count)| *count > 0);
        assert_eq!(rows, []);
    }
}

fn counts(fan_in: &FanIn) -> [i64; 5] {
    [
        fan_in.members,
        fan_in.done,
        fan_in.dead,
        fan_in.expired,
        fan_in.cancelled,
    ]
}

async fn open<H: Harness>(h: &H) -> Queues<H::Engine> {
    Queues::of(h.open().await)
}
