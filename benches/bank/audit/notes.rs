//! The checks and counts of the journal.

use std::collections::{BTreeMap, HashSet};

use super::{Booked, Findings};
use crate::bank::{GROUP_LIMIT, LIMIT, RATE};
use crate::books::{Books, Kind};
use crate::journal::{Epoch, Note, SECOND};

pub(super) fn check(books: &Books, booked: &Booked, epochs: &[Epoch], findings: &mut Findings) {
    let notes = || epochs.iter().flat_map(|epoch| &epoch.notes);
    println!("\nmechanism       acknowledged  attempts  entries");
    for kind in Kind::ALL {
        let acks = notes().filter(|note| note.acks(kind)).count();
        let attempts = notes()
            .filter(|note| matches!(note, Note::Attempted(of) if *of == kind))
            .count();
        println!(
            "{:16}{acks:12}{attempts:10}{:9}",
            kind.name(),
            books.of(kind).len()
        );
    }
    println!();
    outcomes(books, booked, epochs, findings);
    tokens(epochs, findings);
    let lost: usize = epochs
        .iter()
        .map(|epoch| losses(epoch, booked, findings))
        .sum();
    println!("{lost:8} acknowledged operations lost");
    let peak = |of: &dyn Fn(&Epoch) -> usize| epochs.iter().map(of).max().unwrap_or(0);
    let in_group = peak(&|epoch| most_held(epoch, &[0]).max(most_held(epoch, &[1])));
    for (most, limit, unit, otherwise) in [
        (
            peak(&|epoch| most_held(epoch, &[0, 1])),
            LIMIT,
            "at once",
            "a limit is exceeded",
        ),
        (
            in_group,
            GROUP_LIMIT,
            "in a group",
            "a group limit is exceeded",
        ),
        (
            peak(&most_in_a_second),
            RATE,
            "in a second",
            "a rate is exceeded",
        ),
    ] {
        println!("{most:8} claims {unit} at most, of {limit} allowed");
        findings.require(most <= limit.into(), otherwise, most);
    }
    let mut errors = BTreeMap::<_, u32>::new();
    for note in notes() {
        if let Note::CallFailed(error) = note {
            *errors
                .entry(error.split_once(": ").map_or(&**error, |(_, cause)| cause))
                .or_default() += 1;
        }
    }
    println!("\ncauses of failed calls");
    errors
        .iter()
        .for_each(|(error, count)| println!("{count:8} {error}"));
}

/// Checks rollbacks and what handlers were given, and prints the counts of notes.
fn outcomes(books: &Books, booked: &Booked, epochs: &[Epoch], findings: &mut Findings) {
    let exists = |id| booked.contains(&(Kind::Transfer, id));
    let (mut delivered, mut rolled_back) = (HashSet::new(), Vec::new());
    let mut counts = BTreeMap::<_, u64>::new();
    for epoch in epochs {
        let unreplicated = transfers_during_lags(epoch);
        // A handler may act outside the database, where a power cut undoes nothing.
        let may_hand_out =
            |id| exists(id) || epoch.may_lose_after.is_some() || unreplicated.contains(&id);
        for note in &epoch.notes {
            let (name, count) = match *note {
                Note::Delivered(id) => {
                    findings.require(may_hand_out(id), "a message has no transfer", id);
                    match (delivered.insert(id), exists(id)) {
                        (true, true) => ("messages delivered", 1),
                        (true, false) => ("messages delivered for a lost transfer", 1),
                        (false, _) => ("messages delivered again", 1),
                    }
                }
                Note::Received(kind, id) => {
                    let rule = "a received job or event has no transfer";
                    findings.require(may_hand_out(id), rule, (kind, id));
                    match exists(id) {
                        true => continue,
                        false => ("jobs and events received for a lost transfer", 1),
                    }
                }
                Note::RolledBack(id) => {
                    rolled_back.push(id);
                    ("transfers rolled back", 1)
                }
                Note::InDoubt { id, .. } if exists(id) => ("transfers in doubt that committed", 1),
                Note::InDoubt { .. } => ("transfers in doubt that did not commit", 1),
                Note::Requeued(jobs) => ("dead jobs requeued", jobs),
                Note::ChargeRefused => ("charges refused after their compensation", 1),
                Note::Woken { .. } => ("wakes", 1),
                Note::WriteRefused => ("writes refused", 1),
                _ => continue,
            };
            *counts.entry(name).or_default() += count;
        }
    }
    for id in rolled_back {
        findings.require(
            !exists(id) && !delivered.contains(&id),
            "a rollback had an effect",
            id,
        );
    }
    for entry in books.of(Kind::Transfer) {
        findings.require(delivered.contains(&entry.id), "a message is missing", entry);
    }
    counts
        .iter()
        .for_each(|(name, count)| println!("{count:8} {name}"));
}

/// Checks that a power cut under the default takes back no fencing token, even an unused one.
fn tokens(epochs: &[Epoch], findings: &mut Findings) {
    let mut last_durable = None;
    for epoch in epochs {
        let granted = epoch.notes.iter().filter_map(|note| match note {
            Note::Granted(token) => Some(*token),
            _ => None,
        });
        for token in granted.clone() {
            let is_new = Some(token) > last_durable;
            findings.require(is_new, "a fencing token was granted again", token);
        }
        if epoch.may_lose_after.is_none() {
            last_durable = last_durable.max(granted.max());
        }
    }
}

fn transfers_during_lags(epoch: &Epoch) -> HashSet<i64> {
    let ids = epoch.notes.iter().filter_map(|note| match note {
        Note::Acked(ack) if ack.kind == Kind::Transfer && epoch.lagged(&ack.during) => Some(ack.id),
        Note::InDoubt { id, during } if epoch.lagged(during) => Some(*id),
        _ => None,
    });
    ids.collect()
}

/// Checks that only unsynced or unreplicated suffixes of the acknowledgements are lost, and returns
/// their total length.
fn losses(epoch: &Epoch, booked: &Booked, findings: &mut Findings) -> usize {
    let acks = epoch.notes.iter().filter_map(|note| match note {
        Note::Acked(ack) => Some(ack),
        _ => None,
    });
    let (kept, lost): (Vec<_>, Vec<_>) = acks.partition(|ack| booked.contains(&(ack.kind, ack.id)));
    let last_kept = kept.iter().map(|ack| ack.during.start).max();
    for ack in &lost {
        if epoch
            .may_lose_after
            .is_some_and(|sync| ack.during.end >= sync)
        {
            findings.require(
                Some(ack.during.end) >= last_kept,
                "a loss is no suffix",
                ack,
            );
        } else if epoch.lagged(&ack.during) {
            // A teller sends each `UniqueKeep` job twice, which can bring a lost one back.
            let later = kept
                .iter()
                .filter(|kept| kept.kind != Kind::UniqueKeep && kept.during.start > ack.during.end);
            let next_kept = later.map(|kept| kept.during.end).min();
            let is_suffix = epoch
                .lags_during(&ack.during)
                .any(|lag| next_kept.is_none_or(|at| at > lag.end));
            findings.require(is_suffix, "a loss is no suffix", ack);
        } else {
            findings.require(false, "an acknowledged operation is lost", ack);
        }
    }
    lost.len()
}

/// Returns the most claims of these groups that were certainly valid at one time.
fn most_held(epoch: &Epoch, groups: &[i64]) -> usize {
    most_overlapping(epoch.notes.iter().filter_map(|note| match note {
        // The new primary can't count a claim that it never received.
        Note::Held { during, .. } if epoch.lagged(during) => None,
        Note::Held { group, during } if groups.contains(group) => Some(during.clone()),
        _ => None,
    }))
}

/// Returns the most claims that were certainly made within one second.
fn most_in_a_second(epoch: &Epoch) -> usize {
    // Each range has the ends of the seconds that contain the whole call.
    most_overlapping(epoch.notes.iter().filter_map(|note| match note {
        Note::Claimed(during) if !epoch.lagged(during) => Some(during.end..during.start + SECOND),
        _ => None,
    }))
}

fn most_overlapping(times: impl Iterator<Item = std::ops::Range<i64>>) -> usize {
    let times = times.filter(|time| !time.is_empty());
    let mut steps: Vec<_> = times
        .flat_map(|time| [(time.start, 1), (time.end, -1)])
        .collect();
    steps.sort_unstable();
    let levels = steps.into_iter().scan(0_usize, |level, (_, step)| {
        *level = level.saturating_add_signed(step);
        Some(*level)
    });
    levels.max().unwrap_or(0)
}
