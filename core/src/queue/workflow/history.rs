//! Reading a workflow's steps and signals, and encoding their values.
//!
//! Identifiers call a workflow a *run*. See `docs/decisions/workflows.md`.

use serde::Serialize;

use crate::engine::{EXPORT_PAGE_BYTES, Engine, Job, RunPage, Signal, Step};
use crate::error::Result;
use crate::store::Store;
use crate::{name, payload};

/// Exclusive limit on the encoded size of a step's or signal's value, in bytes.
pub(crate) const VALUE_LIMIT: usize = 1 << 20;

pub(crate) fn encode_signal<V: Serialize + ?Sized>(name: &str, value: &V) -> Result<Vec<u8>> {
    name::check_local(name)?;
    payload::encode(value, VALUE_LIMIT)
}

/// # Reading a workflow's steps and signals
impl<E: Engine> Store<E> {
    /// Returns a workflow's recorded steps in order, including waits that are still in progress.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Job, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, checkout: Job) -> Result<()> {
    /// let is_charged = store.steps(&checkout).await?.iter().any(|step| step.name == "charge");
    /// # Ok(()) }
    /// ```
    pub async fn steps(&self, job: &Job) -> Result<Vec<Step>> {
        Ok(self.read_steps_after(job.run_or_own_id(), 0).await?.0)
    }

    /// Reads all steps with a higher number. The flag is `true` if that took one query, so they are from one snapshot.
    pub(crate) async fn read_steps_after(
        &self,
        run_id: i64,
        number: i64,
    ) -> Result<(Vec<Step>, bool)> {
        let mut page = RunPage::of(run_id);
        page.after.1 = number;
        let mut steps = Vec::new();
        loop {
            let is_first = steps.is_empty();
            let more = self.engine_if_open()?.list_steps(page).await?;
            let bytes: usize = more.iter().map(Step::page_bytes).sum();
            let reaches = |count, limit| i64::try_from(count).is_ok_and(|count| count >= limit);
            let is_full = reaches(more.len(), page.limit) || reaches(bytes, EXPORT_PAGE_BYTES);
            steps.extend(more);
            match steps.last() {
                Some(last) if is_full => page.after.1 = last.number,
                _ => return Ok((steps, is_first)),
            }
        }
    }

    /// Returns a workflow's oldest unconsumed signals. The list stops after 1000 signals or 4 MiB
    /// of values.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Job, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, checkout: Job) -> Result<()> {
    /// let unconsumed = store.signals(&checkout).await?.len();
    /// # Ok(()) }
    /// ```
    pub async fn signals(&self, job: &Job) -> Result<Vec<Signal>> {
        self.engine_if_open()?
            .list_signals(RunPage::of(job.run_or_own_id()))
            .await
    }
}
