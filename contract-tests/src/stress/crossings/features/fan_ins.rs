//! Fan-ins whose members are jobs of the queue `work`, and so meet all its features (FI1 to FI3).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;

use alkstore::engine::locked;
use alkstore::{EndedMember, EnqueueOutcome, Enqueued, MemberEnd};

use super::prelude::*;

const SUMS: &str = "sums";

#[derive(Default)]
pub(super) struct FanIns {
    /// The calls of the members, by the id of their committed fan-in.
    sent: Mutex<BTreeMap<i64, Vec<usize>>>,
    /// The ends that the attempts at each follow-up have read.
    read: Arc<Mutex<BTreeMap<i64, Vec<EndedMember>>>>,
}

impl fmt::Debug for FanIns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FanIns")
    }
}

impl FanIns {
    async fn send(&self, round: &Round, rng: &mut Rng) -> Result<()> {
        let expires_s = one_in(rng, 4).then_some(1);
        let job = NewJob {
            expires_s,
            ..NewJob::default()
        };
        let steps = vec![TxAction::Enqueue(job); rng.usize(..5)];
        let calls = round.work.record(Request { key: None, steps }, Commit::No);
        let (work, sums) = (round.queue(QUEUE).typed(), round.queue(SUMS).typed());
        let mut members = work.each(&calls);
        if let Some(seconds) = expires_s {
            members = members.expires(Duration::from_secs(seconds.into()));
        }
        let store = round.store();
        let mut tx = round.patiently(async || store.begin_tx().await).await?;
        let sent = members
            .then(sums.job(&()).max_attempts(99))
            .send_tx(&mut tx)
            .await?;
        round.linger(rng.u64(..20)).await;
        if one_in(rng, 6) {
            return tx.rollback().await;
        }
        tx.commit().await?;
        for (call, id) in std::iter::zip(&calls, sent.members) {
            round.work.update(*call, |call| {
                (call.enqueued, call.commit) =
                    (Some(Enqueued::new(id, EnqueueOutcome::New)), Commit::Yes);
            });
        }
        locked(&self.sent).insert(sent.id, calls);
        Ok(())
    }
}

impl Feature for FanIns {
    fn worker(&self, store: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        let (sums, read) = (
            store.queue(SUMS, QueueOpts::default())?.typed::<()>(),
            Arc::clone(&self.read),
        );
        Ok(
            worker.handle_tx(sums.slots(2), async move |tx, attempt, ()| {
                let attempts = &attempt.state.attempts;
                let run = attempts.begin(SUMS, 0, attempt.id, None);
                let ends = tx.ended_members_tx(attempt.id, 0, 99).await?;
                // An attempt that has lost its claim may find the fan-in gone.
                if let Some(fan_in) = tx.fan_in_tx(attempt.id).await? {
                    if fan_in.ended() != fan_in.members {
                        (attempt.state)
                            .report("a follow-up runs before a member has ended", &fan_in);
                    }
                    locked(&read).entry(attempt.id).or_insert(ends);
                }
                Ok(attempts.done(run, Some(tx)).await?)
            }),
        )
    }

    fn run<'a>(&'a self, round: &'a Arc<Round>, mut rng: Rng) -> Task<'a> {
        Box::pin(async move {
            while round.goes_on(&mut rng, 200).await {
                self.send(round, &mut rng).await?;
            }
            Ok(())
        })
    }

    fn audit(&self, round: &Round) {
        let (sent, read) = (locked(&self.sent), locked(&self.read));
        let runs = round.attempts.of(SUMS);
        let mut effects =
            Vec::from_iter(runs.iter().filter(|run| run.has_effect).map(|run| run.id));
        effects.sort_unstable();
        if !effects.iter().eq(sent.keys()) {
            return round.report(
                "the follow-ups are not those of the fan-ins",
                (effects, sent.keys()),
            );
        }
        let History { calls, done, .. } = History::of(round);
        for (id, members) in &*sent {
            let ids = members
                .iter()
                .map(|call| calls[*call].enqueued.map(|job| job.id));
            if !ids.eq(read[id].iter().map(|member| Some(member.id))) {
                round.report("a follow-up reads other members", (id, &read[id]));
            }
            for member in &read[id] {
                let has_run = done.iter().any(|run| run.id == member.id);
                let has_died = locked(&round.work.dead).contains(&member.id);
                let is_right = match member.end {
                    MemberEnd::Done => has_run && !has_died,
                    MemberEnd::Cancelled => calls
                        .iter()
                        .any(|call| call.step == TxAction::Cancel(member.id) && call.has_cancelled),
                    _ => has_died,
                };
                if !is_right {
                    round.report("a member has another end", member);
                }
            }
        }
    }
}
