//! A simulated database, producer, slots and background thread around the real state machine.

mod checks;
mod events;

use std::collections::{BTreeMap, BTreeSet};

use super::*;
pub(super) use events::Event;
use events::{Disturbance, Step};

const SLOTS: usize = 2;

/// The job with an expiry. It is the one that gets prefetched.
const EXPIRING: i64 = 2;

/// Time passes in whole seconds. One tick is enough to use up a lease, or a run limit and
/// `abort_after` together.
const TICK: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, Default, Hash)]
pub(super) struct Scenario {
    pub(super) in_tx: bool,
    pub(super) shares_commits: bool,
    pub(super) shares_flushes: bool,
    pub(super) has_batches: bool,
    pub(super) has_last_attempts: bool,
    pub(super) ignores_free_slots: bool,
}

/// A live job in the database.
#[derive(Debug, Clone, Copy, Default, Hash)]
struct Row {
    claims: i64,
    is_leased: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Producer {
    Idle,
    Sent(ClaimPlan),
    /// The claim has committed, and its reply is on the way.
    Committed {
        jobs: Vec<Key>,
        is_limited: bool,
    },
    Admitting,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Slot {
    Free,
    AtGate(Vec<Key>),
    InHandler(Vec<Key>),
    Committing(Key),
}

/// What the simulation knows about a held job, independently of the state machine.
#[derive(Debug, Clone, Default, Hash)]
struct Held {
    must_not_start: bool,
    must_be_interrupted: bool,
    is_interrupted: bool,
    has_lost_lease: bool,
    started_at: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Shutdown {
    NotBegun,
    Grace,
    Finished,
}

#[derive(Debug, Clone, Hash)]
pub(super) struct World {
    scenario: Scenario,
    state: State<Key>,
    disturbances_left: u8,
    now: Instant,
    shutdown: Shutdown,

    rows: BTreeMap<i64, Row>,
    is_paused: bool,
    /// The queue has a limit, which is never reached.
    is_limited: bool,
    has_wake: bool,
    /// Jobs cancelled through the worker's own store, and by `cancel_running` elsewhere.
    cancelled_here: BTreeSet<i64>,
    cancelled_elsewhere: BTreeSet<i64>,

    held: BTreeMap<Key, Held>,
    producer: Producer,
    slots: Vec<Slot>,
    releases: Vec<Key>,
    /// Acks, retries and blocked releases in flight, and whether each deletes its job.
    writes: BTreeMap<Key, bool>,
    heartbeat_alarm: Option<Instant>,
}

impl World {
    pub(super) fn new(scenario: Scenario, prefetch: Prefetch, disturbances: u8) -> Self {
        let batch_size = if scenario.has_batches { 2 } else { 1 };
        let mut state = new_state(SLOTS, batch_size, prefetch);
        if scenario.shares_flushes {
            state.capacity.slots = 1;
            state.capacity.overlap = SLOTS - 1;
        }
        if prefetch == Prefetch::Auto {
            // As if earlier jobs had been quick. Three jobs are too few to open the window.
            state.window.batches = 1;
        }
        Self {
            scenario,
            state,
            disturbances_left: disturbances,
            now: at(0),
            shutdown: Shutdown::NotBegun,
            rows: (0..3).map(|id| (id, Row::default())).collect(),
            is_paused: false,
            is_limited: false,
            has_wake: false,
            cancelled_here: BTreeSet::new(),
            cancelled_elsewhere: BTreeSet::new(),
            held: BTreeMap::new(),
            producer: Producer::Idle,
            slots: Vec::new(),
            releases: Vec::new(),
            writes: BTreeMap::new(),
            heartbeat_alarm: None,
        }
    }

    pub(super) fn apply(&mut self, event: Event) {
        match event {
            Event::Step(step) => self.step(step),
            Event::HandlerSucceeds(slot) => self.end_handler(slot, true),
            Event::WriteReturns(key) => {
                let deletes = self.writes.remove(&key) == Some(true);
                self.write(key, deletes);
            }
            Event::ShutdownAdvances => self.advance_shutdown(),
            Event::Disturbance(disturbance) => {
                self.disturbances_left -= 1;
                self.disturb(disturbance);
            }
        }
        for action in Vec::from_iter(self.state.take_actions()) {
            match action {
                Action::Interrupt(key) => self.held(key).is_interrupted = true,
                Action::SetAlarm(Alarm::Heartbeat, at) => {
                    self.heartbeat_alarm = Some(self.heartbeat_alarm.unwrap_or(at).min(at));
                }
                Action::TimeOut(_) | Action::SetAlarm(..) => {}
            }
        }
        self.fetch_work();
        self.normalize();
    }

    /// Fetching acks and new slots at once hides no ordering: the write or the slot's first step
    /// can still be delayed for any length of time.
    fn fetch_work(&mut self) {
        let is_woken = self.state.needs_producer();
        let acks = self.state.take_acks();
        let new_slots = self.state.take_unspawned_tasks();
        assert!(is_woken || acks.len() + new_slots == 0, "a missed wake-up");
        self.writes.extend(acks.into_iter().map(|key| (key, true)));
        self.slots.extend(vec![Slot::Free; new_slots]);
    }

    /// Erases differences that can't affect what happens next, so that equivalent worlds merge.
    fn normalize(&mut self) {
        self.slots.sort();
        self.releases.sort();
        self.state.releases.sort_by_key(|release| release.job);
        let in_reply = match &self.producer {
            Producer::Committed { jobs, .. } => &jobs[..],
            _ => &[],
        };
        let may_run = |id: &i64| {
            let mut keys = self.held.keys().chain(in_reply);
            keys.any(|key| key.id == *id && !self.writes.contains_key(key))
        };
        self.cancelled_here.retain(may_run);
        self.cancelled_elsewhere.retain(may_run);
        for key in self.writes.keys().chain(&self.releases) {
            let held = self.held.get_mut(key).expect("the job is held");
            *held = Held {
                has_lost_lease: held.has_lost_lease,
                ..Held::default()
            };
        }
        if self.shutdown == Shutdown::Grace {
            // There will be no further claim.
            self.has_wake = false;
            self.state.supply = Supply::Likely;
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Wake => {
                self.has_wake = false;
                self.state.woken();
            }
            Step::Producer => self.advance_producer(),
            Step::ReleaseOrphans => {
                let leased = Vec::from_iter(self.leased());
                for key in leased {
                    if !self.state.holds(key) {
                        self.unlease(key.id);
                    }
                }
                self.state.orphans_searched();
            }
            Step::Slot(index) => self.advance_slot(index),
            Step::SendReleases => self.releases = released(&mut self.state),
            Step::ReleasesReturn => {
                for key in std::mem::take(&mut self.releases) {
                    self.write(key, false);
                }
                self.state.releases_sent();
            }
            Step::CheckCancels => {
                for key in self.state.take_cancel_check().expect("a check is due") {
                    if !self.rows.contains_key(&key.id) {
                        self.state.revoke(key, Revoked::Lost);
                        self.expect_interrupt(key);
                    }
                }
            }
            Step::Heartbeat => self.heartbeat(false),
            Step::BatchTimer => self.fire_timer(),
        }
    }

    fn disturb(&mut self, disturbance: Disturbance) {
        match disturbance {
            Disturbance::ClaimFails => {
                self.producer = Producer::Idle;
                self.state.claim_in_doubt();
            }
            Disturbance::HandlerFails(slot) => self.end_handler(slot, false),
            Disturbance::CommitFails(index) => {
                let Slot::Committing(key) = std::mem::replace(&mut self.slots[index], Slot::Free)
                else {
                    unreachable!("only a committing slot has this event");
                };
                self.fail(key);
            }
            Disturbance::WriteFails(key) => {
                // The worker gives up and reports the job as lost. Its lease then expires.
                self.writes.remove(&key);
                self.write(key, false);
            }
            Disturbance::ReleasesFailOrBlock => {
                let releases = self.releases.drain(..);
                self.writes.extend(releases.map(|key| (key, false)));
                self.state.releases_sent();
            }
            Disturbance::CancelHere(id) => {
                self.rows.remove(&id);
                self.cancelled_here.insert(id);
                self.state.cancelled(id, Revoked::Withdrawn);
            }
            Disturbance::CancelRunningElsewhere(id) => {
                self.rows.remove(&id);
                self.cancelled_elsewhere.insert(id);
                self.state.cancel_notified();
            }
            Disturbance::Pause => self.is_paused = true,
            Disturbance::SetLimit => self.is_limited = true,
            Disturbance::LeaseExpires(id) => self.unlease(id),
            Disturbance::JobExpires => {
                self.rows.remove(&EXPIRING);
                self.state.database_time_reached(1);
                for key in Vec::from_iter(self.held.keys().copied()) {
                    if key.id == EXPIRING {
                        self.expect_interrupt(key);
                    }
                }
            }
            Disturbance::TimePasses => self.now += TICK,
            Disturbance::HeartbeatFails => self.heartbeat(true),
            Disturbance::PrefetchTimer => self.fire_timer(),
        }
    }

    fn advance_producer(&mut self) {
        self.producer = match self.producer.clone() {
            Producer::Idle => {
                assert_eq!(self.shutdown, Shutdown::NotBegun, "claim during shutdown");
                assert!(self.releases.is_empty(), "a claim overtakes a release");
                let plan = self.state.begin_claim(usize::MAX, self.now);
                Producer::Sent(plan.expect("the state asked for a claim"))
            }
            Producer::Sent(plan) => Producer::Committed {
                jobs: self.commit_claim(plan),
                is_limited: self.is_limited,
            },
            Producer::Committed { jobs, is_limited } => {
                let arrivals = jobs.into_iter().map(|key| self.receive(key, is_limited));
                let arrivals = arrivals.collect();
                self.state.claim_returned(arrivals, self.now);
                Producer::Admitting
            }
            Producer::Admitting => {
                for key in self.state.surplus() {
                    self.state.reject(key, 0);
                }
                self.state.admit(self.scenario.has_batches, Uptime::ZERO);
                Producer::Idle
            }
        };
    }

    fn commit_claim(&mut self, plan: ClaimPlan) -> Vec<Key> {
        assert!(plan.jobs > 0, "an empty claim");
        let mut limit = plan.jobs;
        if self.scenario.has_last_attempts && !self.scenario.ignores_free_slots {
            limit = limit.min(plan.jobs_with_a_slot);
        }
        let rows = self.rows.iter_mut();
        let ready = rows.filter(|(_, row)| !row.is_leased && !self.is_paused);
        let claimed = ready.take(limit).map(|(&id, row)| {
            row.claims += 1;
            row.is_leased = true;
            let claims = row.claims;
            Key {
                id,
                claims,
                stamp: 0,
            }
        });
        claimed.collect()
    }

    fn receive(&mut self, key: Key, is_limited: bool) -> Arrival<Key> {
        for earlier in Vec::from_iter(self.held.keys().copied()) {
            if earlier.id == key.id {
                self.expect_interrupt(earlier);
            }
        }
        self.held.insert(key, Held::default());
        Arrival {
            key,
            job: key,
            lease: Lease::new(TICK, self.now, 0.0),
            expiry: (key.id == EXPIRING).then(|| Expiry {
                second: 1,
                // Far enough away by the local clock for the job to share a transaction.
                ..expiry(100)
            }),
            payload_bytes: 1,
            may_have_run: false,
            is_last_attempt: self.scenario.has_last_attempts,
            is_limited,
        }
    }

    fn advance_slot(&mut self, index: usize) {
        let next = match self.slots.remove(index) {
            Slot::Free => self.state.take_batch(None).map(Slot::AtGate),
            Slot::AtGate(jobs) => Some(self.pass_gate(jobs)),
            Slot::Committing(key) => {
                if self.leased().any(|leased| leased == key) {
                    self.write(key, true);
                    // The executor reports the handler's result even after a commit.
                    self.state.succeeded(key);
                } else {
                    self.fail(key);
                }
                Some(Slot::Free)
            }
            Slot::InHandler(_) => unreachable!("handlers have their own events"),
        };
        self.slots.extend(next);
    }

    fn pass_gate(&mut self, jobs: Vec<Key>) -> Slot {
        if jobs.iter().any(|key| self.state.is_stale(*key, self.now)) {
            self.recheck();
        }
        let mut started = Vec::new();
        for key in jobs {
            if self.state.try_start(key) {
                self.check_start(key);
                self.held(key).started_at = Some(self.now);
                let limit = self.now + TICK / 2;
                self.state.set_run_limit(key, Some(limit), TICK / 2);
                started.push(key);
            } else {
                // A refused job's attempt can still produce a result, which must be ignored.
                assert!(!self.state.try_start(key));
                assert_eq!(self.state.finished(key), None);
                self.state.succeeded(key);
            }
        }
        if started.is_empty() {
            Slot::Free
        } else {
            Slot::InHandler(started)
        }
    }

    fn recheck(&mut self) {
        let rules = Rules {
            is_paused: self.is_paused,
            is_limited: self.is_limited,
        };
        for key in self.state.keys() {
            let is_live = self.rows.contains_key(&key.id);
            let bypasses_limit = self.is_limited && !self.state.jobs[&key].is_limited;
            self.held(key).must_not_start |= !is_live || rules.is_paused || bypasses_limit;
            self.state.rechecked(key, is_live, rules, self.now);
        }
    }

    fn end_handler(&mut self, index: usize, has_succeeded: bool) {
        let Slot::InHandler(mut jobs) = std::mem::replace(&mut self.slots[index], Slot::Free)
        else {
            unreachable!("only a running handler has this event");
        };
        if self.scenario.shares_commits
            && has_succeeded
            && let Some(next) = self.state.take_to_share(jobs[0], self.now)
        {
            if let Slot::InHandler(started) = self.pass_gate(vec![next]) {
                jobs.extend(started);
            }
            self.slots[index] = Slot::InHandler(jobs);
            return;
        }
        for key in jobs {
            self.held(key).started_at = None;
            self.state.set_run_limit(key, None, TICK / 2);
            if !has_succeeded {
                self.fail(key);
            } else if self.scenario.in_tx {
                self.state.committing(key);
                self.slots[index] = Slot::Committing(key);
            } else {
                self.state.succeeded(key);
            }
        }
    }

    fn fail(&mut self, key: Key) {
        assert_eq!(self.state.finished(key), Some(key));
        self.writes.insert(key, false);
    }

    /// A job's last write. It only takes effect while the claim holds.
    fn write(&mut self, key: Key, deletes: bool) {
        if self.leased().any(|leased| leased == key) {
            if deletes {
                self.rows.remove(&key.id);
            } else {
                self.unlease(key.id);
            }
        }
        assert_eq!(self.state.remove(key), Some(key), "a job ended twice");
        self.held.remove(&key);
    }

    fn heartbeat(&mut self, fails: bool) {
        let now = self.now;
        for key in self.state.jobs_to_renew(TICK, now) {
            let renewal = if fails {
                Renewal::Failed
            } else if self.leased().any(|leased| leased == key) {
                Renewal::Renewed
            } else {
                Renewal::Refused
            };
            let lease = self.state.jobs[&key].lease.expect("it is being renewed");
            if renewal == Renewal::Refused || fails && lease.expires_at <= now {
                self.held(key).has_lost_lease = true;
                self.expect_interrupt(key);
            }
            self.state.heartbeat_returned(key, renewal, now, now);
        }
        self.heartbeat_alarm = self.state.next_heartbeat(now).map(|(at, _)| at);
    }

    fn fire_timer(&mut self) {
        let at = self.state.next_timer().expect("a timer is set");
        self.state.timer_fired(at);
    }

    fn advance_shutdown(&mut self) {
        if self.shutdown == Shutdown::NotBegun {
            self.shutdown = Shutdown::Grace;
            self.state.shut_down();
            return;
        }
        // All time limits have passed, whatever the handlers and the database were doing.
        let held = Vec::from_iter(self.held.keys().copied());
        let is_acking = |key: &&Key| self.writes.get(key) == Some(&true);
        let expected = held.iter().partition(is_acking);
        let leftovers = self.state.take_all();
        assert_eq!((leftovers.succeeded, leftovers.unfinished), expected);
        for key in held {
            // A handler that blocked its thread can return even now.
            assert!(!self.state.try_start(key));
            assert_eq!(self.state.finished(key), None);
            assert_eq!(self.state.remove(key), None);
        }
        // Nothing can follow, so all finished worlds count as one state.
        *self = Self::new(self.scenario, Prefetch::Jobs(0), 0);
        self.shutdown = Shutdown::Finished;
    }

    fn expect_interrupt(&mut self, key: Key) {
        let held = self.held(key);
        held.must_not_start = true;
        held.must_be_interrupted |= held.started_at.is_some();
    }

    fn held(&mut self, key: Key) -> &mut Held {
        self.held.get_mut(&key).expect("the job is held")
    }

    fn unlease(&mut self, id: i64) {
        self.rows.get_mut(&id).expect("the job is live").is_leased = false;
        self.has_wake = true;
    }

    fn leased(&self) -> impl Iterator<Item = Key> {
        let leased = self.rows.iter().filter(|(_, row)| row.is_leased);
        leased.map(|(&id, &Row { claims, .. })| Key {
            id,
            claims,
            stamp: 0,
        })
    }

    fn has_ready_job(&self) -> bool {
        !self.is_paused && self.rows.values().any(|row| !row.is_leased)
    }
}
