//! Steps that commit in a transaction of the application's own driver.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::command::{Command, StepAddress, as_text};
use crate::error::Result;
use crate::payload;
use crate::queue::workflow::history::VALUE_LIMIT;
use crate::worker::workflow::{Call, Lookup, decode, failure, replayed};
use crate::worker::{Attempt, Failure};

/// Creates the command that stores a step with a value of type `T`. See [`Attempt::step_sql`].
///
/// A checkpoint borrows nothing, so you can move it into `spawn_blocking`.
pub struct Checkpoint<T> {
    address: StepAddress,
    /// Whether the latest value couldn't be encoded. The body may replace that error with its own.
    is_unstorable: Arc<AtomicBool>,
    value: PhantomData<fn(T)>,
}

impl<T> fmt::Debug for Checkpoint<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Checkpoint").field(&self.address).finish()
    }
}

impl<T: Serialize + DeserializeOwned> Checkpoint<T> {
    /// Returns the parameter for the engine's [`APPLY`](crate::Store::apply_sql) statement. Run
    /// that as the transaction's **last statement, outside any savepoint**.
    ///
    /// # Errors
    ///
    /// [`Error::Codec`](crate::Error::Codec) if the value can't be encoded and decoded again, and
    /// [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge) if its JSON is 1 MiB or more.
    pub fn command(&self, value: &T) -> Result<String> {
        let encoded = payload::encode(value, VALUE_LIMIT);
        self.is_unstorable
            .store(encoded.is_err(), Ordering::Relaxed);
        let value = encoded?;
        // Once committed, a value that doesn't decode would fail every replay.
        payload::decode::<T>(&value)?;
        Command::Step {
            address: &self.address,
            value: as_text(&value)?,
        }
        .encode()
    }
}

/// # Steps with other drivers
impl<S> Attempt<S> {
    /// Runs a workflow step in a transaction of your own driver or ORM, so that its writes happen
    /// **exactly once**. Returns the value that you gave to the checkpoint.
    ///
    /// `body` begins a transaction on the store's database, does its work, applies the
    /// [checkpoint's command](Checkpoint::command), and commits. The command fails the transaction
    /// if the step is already stored, or if the job was cancelled or has gone to another attempt.
    ///
    /// Unlike our own writes, the command accepts a lease that has expired but hasn't been taken
    /// over, because your transaction may be what kept the worker from renewing it. In other
    /// respects, this works like [`Attempt::step`].
    ///
    /// # Errors
    ///
    /// Same as [`Attempt::step`], except that the step succeeds whenever it is stored. So a commit
    /// whose reply was lost isn't an error.
    ///
    /// If `body` returns `Ok` and the step isn't stored, the handler is stopped and the job dies,
    /// because a retry could repeat writes that were committed without the checkpoint.
    ///
    /// On Postgres above `READ COMMITTED`, the command fails if the lease was renewed during your
    /// transaction, so make the lease many times longer than the transaction.
    ///
    /// On SQLite, a refused command rolls the transaction back. sqlx before 0.9.1 doesn't notice
    /// that, and can lose later commits on the connection. Don't use this method with those
    /// versions on SQLite.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the writes and the step are both committed or both discarded, even
    /// if another thread finishes the transaction later. You can call `step_sql` again with the
    /// same name, and only one of the transactions will commit.
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Failure};
    /// # const APPLY: &str = "";
    /// # struct Client;
    /// # impl Client {
    /// #     async fn transaction(&mut self) -> std::io::Result<Self> { Ok(Self) }
    /// #     async fn execute(&self, _: &str, _: &[&String]) -> std::io::Result<()> { Ok(()) }
    /// #     async fn commit(self) -> std::io::Result<()> { Ok(()) }
    /// # }
    /// async fn book(run: Attempt<()>, mut client: Client) -> Result<(), Failure> {
    ///     run.step_sql("book", async |checkpoint| {
    ///         let tx = client.transaction().await?;
    ///         tx.execute("UPDATE seats SET free = free - 1", &[]).await?;
    ///         tx.execute(APPLY, &[&checkpoint.command(&())?]).await?;
    ///         Ok(tx.commit().await?)
    ///     }).await
    /// }
    /// ```
    pub async fn step_sql<T, F>(&self, name: &str, body: F) -> Result<T, Failure>
    where
        T: Serialize + DeserializeOwned,
        F: AsyncFnOnce(Checkpoint<T>) -> Result<(), Failure>,
    {
        let step = async {
            let runner = self.steps.runner(name)?;
            let running = match runner.find(name, Call::SqlStep).await? {
                Lookup::Completed(value) => return replayed(&*runner, name, value),
                Lookup::Failed(failure) => {
                    return Err(runner.replay().refuse_failure(name, failure));
                }
                Lookup::Open(running) => running,
            };
            let address = runner
                .address_of(&running)
                .map_err(|error| failure(name, &error))?;
            runner.begin(name).await?;
            let is_unstorable = Arc::new(AtomicBool::new(false));
            let checkpoint = Checkpoint {
                address,
                is_unstorable: Arc::clone(&is_unstorable),
                value: PhantomData,
            };
            let mut result = runner.replay().body(|| body(checkpoint)).await?;
            if is_unstorable.load(Ordering::Relaxed) {
                result = result.map_err(Failure::permanent);
            } else if let Err(failure) = &result {
                runner.replay().note_failed_body(name, failure);
            }
            let value = runner.read_checkpoint(running, result).await?;
            Ok(decode(name, Some(&value))?)
        };
        self.steps.unless_halted(name, step).await
    }
}
