//! New business. Each success of the store is acknowledged to the journal.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use alkstore::{JobState, OnConflict, Policy, SECOND, Waited};
use alkstore_sql::{Dialect, query, query_scalar};
use fastrand::Rng;

use crate::bank::{Bank, CHANNEL, LEASE_S, MAX_ATTEMPTS};
use crate::books::{Entry, Kind, Tx};
use crate::client::{pause, retry};
use crate::journal::{Note, ack, now};
use crate::{Plant, Result, lag};

/// Makes a transfer, unless the workers are behind.
pub(crate) async fn transfer(bank: &Bank, rng: &mut Rng) -> Result {
    // A lag ends only after a transfer, and the sagas' backlog can't shrink until then.
    if bank.is_behind.load(Relaxed) && !lag::has_begun().await {
        return Ok(());
    }
    transfer_now(bank, rng).await
}

/// Moves money, with its jobs, message, event and notify. One transaction in ten rolls back.
pub(crate) async fn transfer_now(bank: &Bank, rng: &mut Rng) -> Result {
    let accounts = bank.load.accounts;
    let (id, value, payer) = (new_id(rng), rng.i64(1..10_000), rng.i64(0..accounts));
    let payee = (payer + rng.i64(1..accounts)) % accounts;
    let begun = now();
    let mut tx = bank.begin().await?;
    // In the order of the accounts, which avoids deadlocks.
    let mut changes = [(payer, -value, 1), (payee, value, 0)];
    changes.sort_unstable();
    for (account, cents, step) in changes {
        let sql = "UPDATE accounts SET balance = balance + $1, serial = serial + $2 WHERE id = $3";
        let update = query(sql).bind(cents).bind(step).bind(account);
        update.execute(&mut tx).await?;
    }
    let serial = query_scalar("SELECT serial FROM accounts WHERE id = $1");
    let serial = serial.bind(payer).fetch_one(&mut tx).await?;
    let entry = Entry {
        id,
        payer,
        payee,
        value,
        serial,
    };
    entry.book(&mut tx, Kind::Transfer).await?;
    announce(bank, &mut tx, &entry, rng).await?;
    bank.load.linger(rng.u64(..20)).await;
    if bank.config.has(Plant::FalseAck) {
        ack(Kind::Transfer, new_id(rng), begun);
    }
    if rng.u8(..10) == 0 {
        Note::RolledBack(id).send();
        // The other half is dropped.
        if rng.bool() {
            tx.rollback().await?;
        }
        return Ok(());
    }
    tx.commit().await.inspect_err(|_| {
        Note::InDoubt {
            id,
            during: begun..now(),
        }
        .send()
    })?;
    ack(Kind::Transfer, id, begun);
    Ok(())
}

async fn announce(bank: &Bank, tx: &mut Tx, entry: &Entry, rng: &mut Rng) -> Result {
    let (fees, key) = (bank.queue(Kind::Fee)?, entry.payer.to_string());
    for _ in 0..=u8::from(bank.config.has(Plant::DoubleJob)) {
        let fee = fees.job(entry).group(&key).delay(rng.u32(..2) * SECOND);
        fee.send_tx(tx).await?;
    }
    if !bank.config.has(Plant::NoMessage) {
        bank.outbox()?.job(entry).send_tx(tx).await?;
    }
    let (reviews, statements) = (
        bank.queue(Kind::UniqueRunAgain)?,
        bank.queue(Kind::Statement)?,
    );
    let review = reviews
        .job(entry)
        .group(&key)
        .unique(&key, OnConflict::RunAgain);
    review.send_tx(tx).await?;
    let statement = statements.job(entry).debounce(&key, SECOND, 3 * SECOND);
    statement.send_tx(tx).await?;
    let opts = lag::workflow_opts().await;
    let wires = bank.store.queue(&Kind::Debit.name(), opts)?;
    let (wires, wire) = (wires.typed::<Entry>(), entry.id.to_string());
    let run = wires.job(entry).unique(&wire, OnConflict::Keep);
    run.send_tx(tx).await?;
    tx.notify_tx(CHANNEL, &entry.id).await?;
    if rng.u8(..3) == 0 {
        return announce_in_sql(bank, tx, entry).await;
    }
    let (grouped, transfers) = (bank.queue(Kind::Grouped)?, bank.stream(Kind::Transfer)?);
    let job = grouped.job(entry).group(&key).priority(rng.i64(0..3));
    job.send_tx(tx).await?;
    if rng.bool() {
        transfers.event(entry).key(&key).send_tx(tx).await?;
    } else {
        tx.publish_with_key_tx(transfers.name(), Some(&key), entry)
            .await?;
    }
    Ok(())
}

async fn announce_in_sql(bank: &Bank, tx: &mut Tx, entry: &Entry) -> Result {
    let (enqueue, append) = match Dialect::of(&bank.store)? {
        Dialect::Postgres => (
            "SELECT alkstore.enqueue('Grouped', $1, group_key => $2, backoff_base_s => 1,
                 max_attempts => $3, visibility_timeout_s => $4)",
            "SELECT alkstore.append('Transfer', $1, key => $2)",
        ),
        Dialect::Sqlite => (
            "INSERT INTO alkstore_enqueue
                 (queue, payload, group_key, backoff_base_s, max_attempts, visibility_timeout_s)
             VALUES ('Grouped', $1, $2, 1, $3, $4)",
            "INSERT INTO alkstore_append (stream, payload, key) VALUES ('Transfer', $1, $2)",
        ),
    };
    let (json, key) = (serde_json::to_string(entry)?, entry.payer.to_string());
    query(enqueue)
        .bind(&json)
        .bind(&key)
        .bind(MAX_ATTEMPTS)
        .bind(LEASE_S)
        .execute(&mut *tx)
        .await?;
    query(append).bind(&json).bind(&key).execute(tx).await?;
    Ok(())
}

/// Enqueues a job and waits for its output, which names an entry of the attempt that committed.
pub(crate) async fn request(bank: &Bank, rng: &mut Rng) -> Result {
    if bank.has_jobs(Kind::Request, JobState::Pending, 3).await? {
        return Ok(());
    }
    let (queue, entry, begun) = (bank.queue(Kind::Request)?, Entry::new(new_id(rng)), now());
    let id = queue.job(&entry).send().await?;
    ack(Kind::Request, entry.id, begun);
    let output = match queue.wait(id, Duration::from_secs(5)).await? {
        Waited::Live(_) => return Ok(()),
        Waited::Done(job) => job.output_as().ok().flatten(),
        _ => None,
    };
    // No entry has a negative id, so the audit reports any other answer.
    ack(Kind::Output, output.unwrap_or(-id), begun);
    Ok(())
}

/// Repeats a unique enqueue until it has succeeded twice.
pub(crate) async fn pay_once(bank: &Bank, rng: &mut Rng) -> Result {
    if bank
        .has_jobs(Kind::UniqueKeep, JobState::Pending, 3)
        .await?
    {
        return Ok(());
    }
    let (queue, entry, begun) = (
        bank.queue(Kind::UniqueKeep)?,
        Entry::new(new_id(rng)),
        now(),
    );
    let key = entry.id.to_string();
    let enqueue = async || {
        let job = queue.job(&entry).unique_for(300 * SECOND);
        Ok(job.unique(&key, OnConflict::Keep).send().await?)
    };
    retry(&enqueue).await;
    ack(Kind::UniqueKeep, entry.id, begun);
    pause(rng.u64(..50)).await;
    retry(&enqueue).await;
    Ok(())
}

/// Sends salaries as the members of a fan-in, whose follow-up is the payslip.
pub(crate) async fn payroll(bank: &Bank, rng: &mut Rng) -> Result {
    if bank.is_behind.load(Relaxed) {
        return Ok(());
    }
    let (first, value, begun) = (new_id(rng), rng.i64(2..8), now());
    let entry = |serial| Entry {
        serial,
        value,
        ..Entry::new(first + serial)
    };
    let entries: Vec<_> = (0..value).map(entry).collect();
    let (salaries, payslips) = (bank.queue(Kind::Salary)?, bank.queue(Kind::Payslip)?);
    let mut tx = bank.begin().await?;
    entries[0].book(&mut tx, Kind::Payroll).await?;
    let fan_in = salaries.each(&entries).then(payslips.job(&entries[0]));
    fan_in.send_tx(&mut tx).await?;
    tx.commit().await?;
    ack(Kind::Payroll, first, begun);
    Ok(())
}

/// Publishes a batch, and gives each idle gated queue more jobs than may run at once.
pub(crate) async fn batches(bank: &Bank, rng: &mut Rng) -> Result {
    const SIZE: i64 = 3;
    for kind in [Kind::Published, Kind::Limited, Kind::Rated] {
        let queue = bank.queue(kind)?;
        if bank.has_jobs(kind, JobState::Pending, 1).await? {
            continue;
        }
        for payer in 0..2 {
            let (first, begun) = (new_id(rng), now());
            let entry = |serial| Entry {
                payer,
                serial,
                value: SIZE,
                ..Entry::new(first + serial)
            };
            let entries: Vec<_> = (0..SIZE).map(entry).collect();
            if kind == Kind::Published {
                bank.stream(kind)?.each(&entries).send().await?;
            } else {
                queue
                    .each(&entries)
                    .group(&payer.to_string())
                    .send()
                    .await?;
            }
            entries.iter().for_each(|entry| ack(kind, entry.id, begun));
        }
    }
    Ok(())
}

/// Replaces the policy of a busy queue whose books must be right under any policy.
pub(crate) async fn change_policy(bank: &Bank, rng: &mut Rng) -> Result {
    let kind = if rng.bool() {
        Kind::Fee
    } else {
        Kind::UniqueRunAgain
    };
    let mut policy = Policy::default();
    policy.group_limit = rng.bool().then(|| rng.i64(1..3));
    policy.limit = rng.bool().then(|| rng.i64(2..5));
    policy.keep_done_s = rng.bool().then_some(5);
    if rng.u8(..4) == 0 {
        policy = policy.rate((50 * bank.load.scale).into(), SECOND).burst(5);
    }
    if rng.u8(..4) == 0 {
        policy = policy.group_rate(10, SECOND);
    }
    Ok(bank.queue(kind)?.set_policy(policy).await?)
}

/// Reads a counter in one transaction and raises it in another, which only the lock makes safe.
pub(crate) async fn count_under_lock(bank: &Bank, rng: &mut Rng) -> Result {
    let (store, id) = (&bank.store, new_id(rng));
    let name = format!(
        "counter {}",
        if bank.config.has(Plant::NoLock) {
            id
        } else {
            0
        }
    );
    let counted = store.run_locked(
        &name,
        Duration::from_secs(LEASE_S.unsigned_abs()),
        async |lock| {
            Note::Granted(lock.token()).send();
            let next = "SELECT coalesce(max(serial), 0) + 1 FROM entries WHERE kind = 'Lock'";
            let serial = query_scalar(next).fetch_one(store).await?;
            pause(rng.u64(..600)).await;
            let begun = now();
            let mut tx = bank.begin().await?;
            if tx.assert_lock(lock).await? {
                let entry = Entry {
                    serial,
                    value: lock.token(),
                    ..Entry::new(id)
                };
                entry.book(&mut tx, Kind::Lock).await?;
                tx.commit().await?;
                ack(Kind::Lock, id, begun);
            }
            Ok(())
        },
    );
    counted.await.map(drop)
}

pub(crate) fn new_id(rng: &mut Rng) -> i64 {
    rng.i64(1..1 << 62)
}
