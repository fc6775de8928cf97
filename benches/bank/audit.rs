//! The checks of the books, in themselves and against the journal.

mod notes;
mod sagas;

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::ops::Range;

use crate::books::{Books, Entry, Kind};
use crate::journal::Epoch;

/// Broken rules, each with its number of violations and the first of them.
#[derive(Debug, Default)]
pub(crate) struct Findings(BTreeMap<&'static str, (u64, String)>);

impl Findings {
    pub(crate) fn require(
        &mut self,
        holds: bool,
        otherwise: &'static str,
        detail: impl fmt::Debug,
    ) {
        if !holds {
            self.0
                .entry(otherwise)
                .or_insert_with(|| (0, format!("{detail:?}")))
                .0 += 1;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return writeln!(f, "the audit found nothing");
        }
        self.0.iter().try_for_each(|(rule, (count, first))| {
            writeln!(f, "FAILED: {rule} ({count} times), first {first}")
        })
    }
}

type Booked = HashSet<(Kind, i64)>;

pub(crate) fn check(books: &Books, epochs: &[Epoch], findings: &mut Findings) {
    let mut booked = Booked::new();
    for kind in Kind::ALL {
        findings.require(
            !books.of(kind).is_empty(),
            "a mechanism has no effect",
            kind,
        );
        for entry in books.of(kind) {
            findings.require(
                booked.insert((kind, entry.id)),
                "an effect is doubled",
                (kind, entry),
            );
        }
    }
    transfers(books, findings);
    accounts(books, findings);
    payrolls(books, findings);
    sagas::check(books, epochs, findings);
    for kind in [Kind::Published, Kind::Limited, Kind::Rated] {
        for entry in books.of(kind) {
            let is_whole =
                (0..entry.value).all(|at| booked.contains(&(kind, entry.id - entry.serial + at)));
            findings.require(is_whole, "a batch is torn", (kind, entry));
        }
    }
    for pair in books.of(Kind::Lock).windows(2) {
        findings.require(
            pair[1].serial == pair[0].serial + 1,
            "a lock had two holders",
            pair,
        );
        findings.require(
            pair[1].value > pair[0].value,
            "a fencing token did not grow",
            pair,
        );
    }
    notes::check(books, &booked, epochs, findings);
}

/// Checks that each boundary from the first to the next one has had its effect.
pub(crate) fn schedules(
    books: &Books,
    interval: Range<i64>,
    cron: Range<i64>,
    findings: &mut Findings,
) {
    let counts = (books.of(Kind::Interval).len(), interval.step_by(3).count());
    findings.require(
        counts.0 == counts.1,
        "interval jobs and boundaries differ",
        counts,
    );
    let mut fired: Vec<_> = books.of(Kind::Cron).iter().map(|entry| entry.id).collect();
    fired.sort_unstable();
    findings.require(
        cron.step_by(60).eq(fired.clone()),
        "cron jobs and boundaries differ",
        fired,
    );
}

fn transfers(books: &Books, findings: &mut Findings) {
    let set = |kind| books.of(kind).iter().collect::<HashSet<_>>();
    let transfers = set(Kind::Transfer);
    for kind in [
        Kind::Fee,
        Kind::Grouped,
        Kind::Consumer,
        Kind::BatchConsumer,
        Kind::KeyConsumer,
        Kind::Debit,
        Kind::Credit,
    ] {
        for entry in transfers.symmetric_difference(&set(kind)) {
            findings.require(false, "transfers and effects differ", (kind, entry));
        }
    }
    for entry in [Kind::UniqueRunAgain, Kind::Statement]
        .into_iter()
        .flat_map(|kind| books.of(kind))
    {
        findings.require(
            transfers.contains(entry),
            "a unique job has no transfer",
            entry,
        );
    }
    for (one, other) in books
        .of(Kind::Consumer)
        .iter()
        .zip(books.of(Kind::BatchConsumer))
    {
        findings.require(one == other, "consumers saw different orders", (one, other));
    }
}

fn accounts(books: &Books, findings: &mut Findings) {
    for &(account, balance) in &books.accounts {
        let paid = |kind| {
            books
                .of(kind)
                .iter()
                .filter(move |entry| entry.payer == account)
        };
        let received = books
            .of(Kind::Transfer)
            .iter()
            .chain(books.of(Kind::Settlement))
            .filter(|entry| entry.payee == account);
        let spent = paid(Kind::Transfer).chain(paid(Kind::Hold));
        let changes = received
            .map(|entry| entry.value)
            .chain(spent.map(|entry| -entry.value));
        findings.require(
            changes.sum::<i64>() == balance,
            "a balance is wrong",
            account,
        );
        for kind in [
            Kind::Transfer,
            Kind::Grouped,
            Kind::Consumer,
            Kind::KeyConsumer,
        ] {
            for (entry, serial) in paid(kind).zip(1..) {
                findings.require(
                    entry.serial == serial,
                    "an account is out of order",
                    (kind, serial, entry),
                );
            }
        }
        for unique in [Kind::UniqueRunAgain, Kind::Statement] {
            let last = [Kind::Transfer, unique].map(|kind| paid(kind).next_back());
            findings.require(
                last[0] == last[1],
                "a unique job missed the last change",
                (unique, last),
            );
        }
    }
}

/// Checks that each payroll has its salaries, a refund for the one that died, and a payslip that
/// came after all of them.
fn payrolls(books: &Books, findings: &mut Findings) {
    let set = |kind| books.of(kind).iter().copied().collect::<HashSet<_>>();
    let salaries = books.of(Kind::Payroll).iter().flat_map(|&first| {
        (1..first.value).map(move |serial| Entry {
            id: first.id + serial,
            serial,
            ..first
        })
    });
    let payslips = books.of(Kind::Payroll).iter().map(|&first| Entry {
        value: first.value - 1,
        serial: 1,
        ..first
    });
    for (kind, expected) in [
        (Kind::Salary, salaries.collect()),
        (Kind::Refund, set(Kind::Payroll)),
        (Kind::Payslip, payslips.collect()),
    ] {
        for entry in expected.symmetric_difference(&set(kind)) {
            findings.require(false, "payrolls and effects differ", (kind, entry));
        }
    }
}
