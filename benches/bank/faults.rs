//! The faults, and the system that they hit.

use std::ops::Range;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use alkstore_test_postgres::Mode;
use clap::ValueEnum;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::books::Kind;
use crate::client::{Config, Order};
use crate::disk::{self, LogEnd, Syncs};
use crate::fleet::{CLIENTS, Fleet, TIMEOUT};
use crate::journal::{Epoch, Micros, Note, now};
use crate::lag::Standby;
use crate::outage::{self, MIN_OUTAGE};
use crate::saga::Version;
use crate::servers::Servers;
use crate::{Arguments, EngineName, Plant, Result, block_on, provider};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
pub(crate) enum Fault {
    Kill,
    Suspend,
    /// A suspension that outlasts the client's locks.
    Freeze,
    /// Nothing reaches or leaves a client for as long, but its connections stay open.
    Partition,
    Restart,
    Promotion,
    /// Promotes a standby that lacks the last commits.
    LossyPromotion,
    /// Moves to a logical copy, which has every row but none of alkstore's sequence values.
    LogicalSwitch,
    LostCommitAnswer,
    /// Loses any answer that leaves no transaction open, such as that of a claim.
    LostAnswer,
    FullDisk,
    /// Cuts the log. The clients then change between the default and `Synchronous::Normal`.
    PowerCut,
}

impl Fault {
    /// Returns the faults of one round, in random order.
    pub(crate) fn round(arguments: &Arguments, cuts_power: bool, rng: &mut Rng) -> Vec<Self> {
        let mut faults = vec![Self::Kill, Self::Kill, Self::Suspend];
        if arguments.long_faults {
            faults.push(Self::Freeze);
            faults.extend((arguments.engine == EngineName::Postgres).then_some(Self::Partition));
        }
        match arguments.engine {
            EngineName::Postgres => {
                faults.extend([Self::Restart, Self::Promotion]);
                faults.extend([Self::LossyPromotion, Self::LogicalSwitch]);
                faults.extend([Self::LostCommitAnswer, Self::LostAnswer].repeat(2));
            }
            EngineName::Sqlite if cuts_power => {
                faults.extend([Self::FullDisk, Self::PowerCut, Self::PowerCut])
            }
            EngineName::Sqlite => faults.push(Self::FullDisk),
        }
        faults.retain(|fault| arguments.only.is_empty() || arguments.only.contains(fault));
        rng.shuffle(&mut faults);
        faults
    }
}

/// The clients and their database.
pub(crate) struct System {
    pub(crate) fleet: Fleet,
    pub(crate) epochs: Vec<Epoch>,
    /// See [`Epoch::lags`].
    pub(crate) lags: Vec<Range<Micros>>,
    /// Number of cuts that removed bytes from the log, under the default and under `Normal`.
    pub(crate) shortening_cuts: [u32; 2],
    /// For each freeze or partition on Postgres, the work that didn't go on.
    pub(crate) held_up: Vec<Vec<String>>,
    servers: Option<Servers>,
    folder: tempfile::TempDir,
}

impl System {
    pub(crate) fn new(arguments: &Arguments) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let servers = (arguments.engine == EngineName::Postgres).then(Servers::start);
        let file = folder.path().join("bank.db").display().to_string();
        let mut fleet = Fleet::new(Config {
            arguments: arguments.clone(),
            target: servers.as_ref().map_or(file, Servers::url),
            uses_normal: false,
            seed: arguments.seed,
            version: Version::Original,
        });
        if arguments.long_faults {
            fleet.first_target = servers.as_ref().map(Servers::link_url);
        }
        Ok(Self {
            fleet,
            epochs: Vec::new(),
            lags: Vec::new(),
            shortening_cuts: [0; 2],
            held_up: Vec::new(),
            servers,
            folder,
        })
    }

    /// Starts the clients. The log that they find is on the disk.
    pub(crate) fn power_on(&mut self) -> Result {
        let found = LogEnd::of(&self.log());
        self.fleet
            .notes
            .extend(found.map(|end| Note::Synced { end, at: now() }));
        self.fleet.fill()
    }

    /// Injects a fault and ends it. Returns the number of times that it struck.
    pub(crate) fn inject(&mut self, fault: Fault, rng: &mut Rng) -> Result<u32> {
        self.fleet.collect()?;
        let servers = self.servers.as_mut().ok_or("the fault needs Postgres");
        match fault {
            Fault::Kill => {
                // The first client is spared, so that a leak can show.
                let client = rng.usize(1..CLIENTS);
                self.fleet.kill(client..client + 1)?;
                self.fleet.fill()?;
            }
            Fault::Suspend => {
                let client = rng.usize(..CLIENTS);
                self.fleet.signal(client, "STOP")?;
                sleep(Duration::from_millis(rng.u64(1000..4500)));
                self.fleet.signal(client, "CONT")?;
            }
            Fault::Freeze => {
                let client = rng.usize(..CLIENTS);
                self.fleet.signal(client, "STOP")?;
                self.watch_outage()?;
                self.fleet.signal(client, "CONT")?;
            }
            Fault::Partition => {
                servers?.link.set(Mode::Silent);
                self.watch_outage()?;
                self.servers.iter().for_each(|on| on.link.set(Mode::Pass));
            }
            Fault::Restart => servers?.restart(),
            Fault::Promotion => {
                let servers = servers?;
                servers.promote()?;
                servers.admit();
            }
            Fault::LossyPromotion => self.lose_commits(rng)?,
            Fault::LogicalSwitch => {
                servers?.switch_to_logical_copy()?;
                // The next fault may start a client, and opening a store advances the sequences.
                let switched = now();
                self.fleet.wait_for("a lock on the copy", |notes| {
                    has_ack_since(notes, Kind::Lock, switched)
                })?;
            }
            Fault::LostCommitAnswer => return self.lose_answers(b"C\0\0\0\x0bCOMMIT\0", rng),
            Fault::LostAnswer => return self.lose_answers(b"Z\0\0\0\x05I", rng),
            Fault::FullDisk => {
                self.fleet.order(Order::AllowWrites(rng.i64(0..100)))?;
                self.fleet.wait_for("a refused write", |notes| {
                    notes.iter().any(|note| matches!(note, Note::WriteRefused))
                })?;
                sleep(Duration::from_millis(rng.u64(..2000)));
                self.fleet.order(Order::AllowWrites(i64::MAX))?;
            }
            Fault::PowerCut => self.cut_power(rng.fork())?,
        }
        Ok(1)
    }

    pub(crate) fn log_bytes(&self) -> Result<u64> {
        match &self.servers {
            Some(servers) => servers.log_bytes(),
            None => Ok(self.log().metadata()?.len()),
        }
    }

    fn watch_outage(&mut self) -> Result {
        let begun = Instant::now();
        // On SQLite, a frozen client may hold the only write lock.
        if self.servers.is_some() {
            let left = block_on(outage::wait_for_progress(&self.fleet.config))?;
            self.held_up.push(left);
        }
        sleep(MIN_OUTAGE.saturating_sub(begun.elapsed()));
        Ok(())
    }

    fn lose_commits(&mut self, rng: &mut Rng) -> Result {
        let servers = self.servers.as_mut().ok_or("the fault needs Postgres")?;
        let has_workflow = |notes: &[Note], standby: Standby| {
            notes
                .iter()
                .any(|note| matches!(note, Note::WaitsWhile(state) if *state == standby))
        };
        self.fleet.order(Order::Announce(Standby::AboutToLag))?;
        self.fleet.wait_for("a workflow to interrupt", |notes| {
            has_workflow(notes, Standby::AboutToLag)
        })?;
        servers.execute(&provider::close_until(Micros::MAX))?;

        let begun = now();
        servers.cut_off_standby()?;
        let cut = now();
        self.fleet.order(Order::Announce(Standby::Lagging))?;
        self.fleet
            .wait_for("a step and a transfer to lose", |notes| {
                has_workflow(notes, Standby::Lagging) && has_ack_since(notes, Kind::Transfer, cut)
            })?;
        sleep(Duration::from_millis(rng.u64(..1000)));

        servers.promote()?;
        servers.execute(&provider::close_until(now()))?;
        self.lags.push(begun..now());
        servers.admit();
        self.fleet.order(Order::Announce(Standby::InSync))
    }

    fn lose_answers(&mut self, mark: &[u8], rng: &mut Rng) -> Result<u32> {
        let proxy = &self
            .servers
            .as_ref()
            .ok_or("the fault needs Postgres")?
            .proxy;
        let answers = rng.u32(1..10);
        for _ in 0..answers {
            let before = proxy.lost_answers();
            proxy.lose_answer(mark);
            self.fleet
                .wait_for("an answer to lose", |_| proxy.lost_answers() > before)?;
        }
        Ok(answers)
    }

    /// Makes syncs slow and then stalls them, each for `phase`. Returns when the stall began.
    ///
    /// The stall leaves commits that are visible but not durable. The slow syncs end just as it
    /// begins, which exposes a store that credits a sync with commits made while it was running.
    fn stall_syncs(&mut self, phase: Duration) -> Result<Micros> {
        self.fleet.order(Order::SetSyncs(Syncs::Slow))?;
        self.fleet.order(Order::Rush)?;
        sleep(phase);
        self.fleet.order(Order::SetSyncs(Syncs::Stalled))?;
        let stalled = now();
        self.fleet.order(Order::Rush)?;
        sleep(phase);
        self.fleet.collect()?;
        Ok(stalled)
    }

    fn cut_power(&mut self, mut rng: Rng) -> Result {
        let is_normal = self.fleet.config.uses_normal;
        // Long enough for a few transfers and their handlers.
        let mut phase = Duration::from_millis(300);
        let mut stalled = self.stall_syncs(phase)?;
        // Finding this planted bug must not depend on timing. A stalled checkpoint can block all
        // writers, so we let it finish before we try again.
        let must_lose = self.fleet.config.has(Plant::NoSync) && !is_normal;
        while must_lose && !has_handled_transfer_since(&self.fleet.notes, stalled) {
            phase *= 2;
            if phase > TIMEOUT {
                return Err("timed out waiting for a handled transfer to lose".into());
            }
            self.fleet.order(Order::SetSyncs(Syncs::Working))?;
            sleep(phase);
            stalled = self.stall_syncs(phase)?;
        }
        self.fleet.kill(0..CLIENTS)?;
        let notes = std::mem::take(&mut self.fleet.notes);
        let syncs = notes.iter().filter_map(|note| match note {
            Note::Synced { end, at } => Some((*end, *at)),
            _ => None,
        });
        // Losing everything finds the most early acknowledgements. A random byte tears a commit.
        let keep = |unsynced| match must_lose || rng.bool() {
            true => 0,
            false => rng.u64(..=unsynced),
        };
        let lost_bytes = disk::cut(&self.log(), syncs.clone().map(|(end, _)| end), keep)?;
        std::fs::remove_file(self.folder.path().join("bank.db-shm"))?;
        self.shortening_cuts[usize::from(is_normal)] += u32::from(lost_bytes > 0);
        let may_lose_after = is_normal.then(|| syncs.map(|(_, at)| at).max().unwrap_or(0));
        self.epochs.push(Epoch {
            notes,
            may_lose_after,
            lags: Vec::new(),
        });
        self.fleet.config.uses_normal = !is_normal;
        self.power_on()
    }

    fn log(&self) -> PathBuf {
        self.folder.path().join("bank.db-wal")
    }
}

/// Returns whether a transfer that began after `since` was both delivered and received.
fn has_handled_transfer_since(notes: &[Note], since: Micros) -> bool {
    let mut ids = notes.iter().filter_map(|note| match note {
        Note::Acked(ack) if ack.kind == Kind::Transfer && ack.during.start > since => Some(ack.id),
        _ => None,
    });
    ids.any(|id| {
        let is_delivery = |note: &Note| matches!(note, Note::Delivered(of) if *of == id);
        let is_receipt = |note: &Note| matches!(note, Note::Received(_, of) if *of == id);
        notes.iter().any(is_delivery) && notes.iter().any(is_receipt)
    })
}

fn has_ack_since(notes: &[Note], kind: Kind, since: Micros) -> bool {
    notes.iter().any(
        |note| matches!(note, Note::Acked(ack) if ack.kind == kind && ack.during.start > since),
    )
}
