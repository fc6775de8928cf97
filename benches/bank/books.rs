//! The business tables. Entries have no unique key, so a doubled effect stays visible.

use alkstore_postgres::sqlx::{
    AssertSqlSafe, Executor as _, PgConnection, Row as _, SqliteConnection,
};
use serde::{Deserialize, Serialize};

use crate::Result;

pub(crate) type Tx = alkstore::Tx<alkstore::BoxedEngine>;

/// The mechanism that writes an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Kind {
    Transfer,
    Fee,
    Grouped,
    Consumer,
    BatchConsumer,
    KeyConsumer,
    Published,
    UniqueKeep,
    UniqueRunAgain,
    Limited,
    Rated,
    Request,
    Output,
    Lock,
    Interval,
    Cron,
    /// The first step of a run, whose queue has this name.
    Debit,
    /// Its last step.
    Credit,
    /// The transaction that sends a fan-in.
    Payroll,
    /// A member of it, handled in a batch. The first of each payroll dies instead.
    Salary,
    /// The reaction to that death.
    Refund,
    /// The follow-up, with the numbers of members that it has found done and dead.
    Payslip,
    /// A debounced job.
    Statement,
    /// The transaction that starts a [saga](crate::saga), whose queue has this name.
    Purchase,
    /// The saga's charge, which takes the money from the payer.
    Hold,
    /// The job that confirms or cancels a purchase.
    Decision,
    /// The end of a purchase, which pays the held money out or back.
    Settlement,
    /// The job that a saga's rollback enqueues. It refunds the charge, if there was one.
    Compensation,
}

impl Kind {
    pub(crate) const ALL: [Self; 28] = [
        Self::Transfer,
        Self::Fee,
        Self::Grouped,
        Self::Consumer,
        Self::BatchConsumer,
        Self::KeyConsumer,
        Self::Published,
        Self::UniqueKeep,
        Self::UniqueRunAgain,
        Self::Limited,
        Self::Rated,
        Self::Request,
        Self::Output,
        Self::Lock,
        Self::Interval,
        Self::Cron,
        Self::Debit,
        Self::Credit,
        Self::Payroll,
        Self::Salary,
        Self::Refund,
        Self::Payslip,
        Self::Statement,
        Self::Purchase,
        Self::Hold,
        Self::Decision,
        Self::Settlement,
        Self::Compensation,
    ];

    /// Returns the name of its queue, stream, consumer or schedule.
    pub(crate) fn name(self) -> String {
        format!("{self:?}")
    }
}

/// A row of the books, and the payload of all jobs and events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) id: i64,
    pub(crate) payer: i64,
    pub(crate) payee: i64,
    /// Cents of a transfer, size of a batch, or fencing token of a lock.
    pub(crate) value: i64,
    /// Position among the payer's transfers, in a batch, or among the holders of the lock.
    /// Sagas store their scenario or ending here.
    pub(crate) serial: i64,
}

impl Entry {
    pub(crate) fn new(id: i64) -> Self {
        Self {
            id,
            ..Self::default()
        }
    }

    pub(crate) async fn book(self, tx: &mut Tx, kind: Kind) -> Result {
        self.insert(tx, kind).await?;
        crate::journal::Note::Attempted(kind).send();
        Ok(())
    }

    /// Books the entry without a note in the journal, which only clients can write to.
    pub(crate) async fn insert(self, tx: &mut Tx, kind: Kind) -> Result {
        let Self {
            id,
            payer,
            payee,
            value,
            serial,
        } = self;
        let insert = format!(
            "INSERT INTO entries (kind, id, payer, payee, value, serial)
             VALUES ('{kind:?}', {id}, {payer}, {payee}, {value}, {serial})"
        );
        execute(tx, insert).await
    }
}

/// The tables at the end of a run.
pub(crate) struct Books {
    /// Id and balance of each account.
    pub(crate) accounts: Vec<[i64; 2]>,
    entries: std::collections::HashMap<Kind, Vec<Entry>>,
}

impl Books {
    /// Returns the SQL that creates the empty tables.
    pub(crate) fn schema(is_postgres: bool) -> String {
        let counter = if is_postgres { "BIGSERIAL" } else { "INTEGER" };
        format!(
            "CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance BIGINT, serial BIGINT);
             CREATE TABLE entries (n {counter} PRIMARY KEY, kind TEXT, id BIGINT, payer BIGINT,
                 payee BIGINT, value BIGINT, serial BIGINT);
             CREATE TABLE requests (step_key TEXT PRIMARY KEY, calls BIGINT, refunds BIGINT);
             CREATE TABLE provider (open_since BIGINT PRIMARY KEY);
             CREATE INDEX holders ON entries (serial) WHERE kind = 'Lock'"
        )
    }

    pub(crate) async fn create(tx: &mut Tx, accounts: i64) -> Result {
        let schema = Self::schema(is_postgres(tx));
        execute(tx, schema).await?;
        execute(tx, "INSERT INTO provider VALUES (0)".into()).await?;
        for id in 0..accounts {
            execute(tx, format!("INSERT INTO accounts VALUES ({id}, 0, 0)")).await?;
        }
        Ok(())
    }

    pub(crate) async fn read(tx: &mut Tx) -> Result<Self> {
        let accounts = rows(tx, "SELECT id, balance FROM accounts".into()).await?;
        let mut entries = std::collections::HashMap::new();
        for kind in Kind::ALL {
            let select = format!(
                "SELECT id, payer, payee, value, serial FROM entries WHERE kind = '{kind:?}' ORDER BY n"
            );
            let rows = rows(tx, select).await?.into_iter();
            let rows = rows.map(|[id, payer, payee, value, serial]| Entry {
                id,
                payer,
                payee,
                value,
                serial,
            });
            entries.insert(kind, rows.collect());
        }
        Ok(Self { accounts, entries })
    }

    /// Returns the entries of a kind, in the order of their inserts.
    pub(crate) fn of(&self, kind: Kind) -> &[Entry] {
        &self.entries[&kind]
    }
}

pub(crate) fn is_postgres(tx: &mut Tx) -> bool {
    tx.connection().is::<PgConnection>()
}

pub(crate) async fn execute(tx: &mut Tx, sql: String) -> Result {
    rows::<0>(tx, sql).await.map(drop)
}

pub(crate) async fn number(tx: &mut Tx, sql: String) -> Result<i64> {
    let [number] = rows(tx, sql).await?.pop().ok_or("the query has no row")?;
    Ok(number)
}

pub(crate) async fn rows<const N: usize>(tx: &mut Tx, sql: String) -> Result<Vec<[i64; N]>> {
    let (connection, sql) = (tx.connection(), AssertSqlSafe(sql));
    if let Some(postgres) = connection.downcast_mut::<PgConnection>() {
        let rows = postgres.fetch_all(sql).await?;
        return Ok(rows
            .iter()
            .map(|row| std::array::from_fn(|at| row.get(at)))
            .collect());
    }
    let sqlite = connection
        .downcast_mut::<SqliteConnection>()
        .ok_or("unknown driver")?;
    let rows = sqlite.fetch_all(sql).await?;
    Ok(rows
        .iter()
        .map(|row| std::array::from_fn(|at| row.get(at)))
        .collect())
}
