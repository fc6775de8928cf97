//! What a seed decides: the service's settings, and what happens when.
//!
//! Time passes in a few uneven ticks, and a job gets at most one attempt per tick. Backoffs therefore
//! start long, as if the job had already been failing for a while. Otherwise no job would still be
//! backing off at the next tick, or ever run out of attempts.

use std::time::Duration;

use alkstore::{DAY, HOUR, MINUTE, QueueOpts};
use fastrand::Rng;

use crate::world::{Fault, PROVIDERS, Release};

const TICKS: usize = 16;
const ORDERS: usize = 4;
const GAPS_IN_MINUTES: [u32; 7] = [1, 10, 10, 60, 240, 480, 720];

#[derive(Debug)]
pub(crate) enum Event {
    /// Sends a job for a tenant.
    Send {
        queue: &'static str,
        name: String,
        tenant: &'static str,
    },
    Pay {
        order: String,
        payment: String,
    },
    Cancel(String),
    ChangePrice,
    Outage(&'static str, Fault),
    Recovery(&'static str),
    Deploy(Release),
}

pub(crate) struct Tick {
    pub(crate) time: Duration,
    pub(crate) events: Vec<Event>,
    pub(crate) has_operator: bool,
}

pub(crate) struct Scenario {
    pub(crate) opts: QueueOpts,
    pub(crate) ticks: Vec<Tick>,
    pub(crate) rng: Rng,
}

fn pick<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.usize(..values.len())]
}

impl Scenario {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let opts = QueueOpts::default()
            .backoff_base(pick(&mut rng, &[2 * HOUR, 8 * HOUR]))
            .backoff_max(12 * HOUR)
            .retry_for(pick(&mut rng, &[HOUR, DAY]));
        let mut time = Duration::ZERO;
        let ticks = Vec::from_iter((0..TICKS).map(|_| {
            time += pick(&mut rng, &GAPS_IN_MINUTES) * MINUTE;
            Tick {
                time,
                events: Vec::new(),
                has_operator: rng.u8(..5) == 0,
            }
        }));
        let mut scenario = Self { opts, ticks, rng };
        scenario.add_faults();
        scenario.add_orders();
        scenario.add_other_work();
        scenario
    }

    fn add(&mut self, tick: usize, event: Event) {
        self.ticks[tick.min(TICKS - 1)].events.push(event);
    }

    /// Adds two events that are between a minute and two days apart, and more often far apart.
    fn add_period(&mut self, start: Event, end: Event) {
        let first = self.rng.usize(..TICKS / 3);
        let limit = self.ticks[first].time + 2 * DAY;
        let ends = first + 1..self.ticks.partition_point(|tick| tick.time <= limit);
        let last = self.rng.usize(ends.clone()).max(self.rng.usize(ends));
        self.add(first, start);
        self.add(last, end);
    }

    fn add_faults(&mut self) {
        let mut providers = PROVIDERS;
        self.rng.shuffle(&mut providers);
        for provider in &providers[..3] {
            let throttling =
                Fault::Throttling(pick(&mut self.rng, &[Duration::ZERO, MINUTE, 6 * HOUR]));
            let fault = pick(
                &mut self.rng,
                &[Fault::Down, Fault::LostResponses, throttling],
            );
            self.add_period(Event::Outage(provider, fault), Event::Recovery(provider));
        }
        let releases = [
            Release::Stable,
            Release::NewCompensation,
            Release::Renamed,
            Release::Broken,
            Release::NoPivot,
        ];
        let release = pick(&mut self.rng, &releases);
        if release == Release::NoPivot {
            // This release only does harm if its orders die before it is reverted.
            self.opts = self.opts.clone().max_attempts(2).retry_for(HOUR);
        }
        self.add_period(Event::Deploy(release), Event::Deploy(Release::Stable));
    }

    /// Returns the tick at which the job is sent.
    fn add_job(&mut self, queue: &'static str, name: String) -> usize {
        let tick = self.rng.usize(..TICKS / 2);
        let tenant = pick(&mut self.rng, &["large", "large", "large", "small"]);
        self.add(
            tick,
            Event::Send {
                queue,
                name,
                tenant,
            },
        );
        tick
    }

    fn add_orders(&mut self) {
        for number in 0..ORDERS {
            let order = format!("order-{number}");
            let placed = self.add_job("orders", order.clone());
            // A second webhook is either a duplicate or another payment.
            for _ in 0..pick(&mut self.rng, &[0, 1, 1, 1, 1, 2, 2]) {
                let payment = format!("{order}/{}", self.rng.u8(..2));
                let tick = placed + pick(&mut self.rng, &[0, 0, 0, 1, 2, 8]);
                self.add(
                    tick,
                    Event::Pay {
                        order: order.clone(),
                        payment,
                    },
                );
            }
            if self.rng.bool() {
                let tick = placed + self.rng.usize(..7);
                self.add(tick, Event::Cancel(order));
            }
        }
    }

    fn add_other_work(&mut self) {
        for number in 0..self.rng.u8(..4) {
            self.add_job("hooks", format!("broken-{number}"));
        }
        for number in 0..2 {
            self.add_job("hooks", format!("hook-{number}"));
            self.add_job("reports", format!("report-{number}"));
        }
        for _ in 0..4 {
            let tick = self.rng.usize(..TICKS * 2 / 3);
            self.add(tick, Event::ChangePrice);
        }
    }
}
