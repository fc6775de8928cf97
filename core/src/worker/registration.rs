//! The worker and its options.

mod check;
#[cfg(feature = "tower")]
pub(crate) mod tower;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tracing::Span;

use super::handler::AttemptResult;
use super::jobs::state::Prefetch;
use super::run::{Part, run};
use super::shared::{Around, Limits, PrepareSpan, Shared};
use super::summary::{Counters, Summary};
use super::upkeep::activity::Unrecorded;
use crate::engine::{Engine, Job};
use crate::error::Result;
use crate::headers::Headers;
use crate::name;
use crate::queue::Queue;
use crate::stop::StopToken;
use crate::store::Store;
use check::check;

impl<E: Engine> Store<E> {
    /// Creates a worker. Its handlers share `state`, a cheap clone for each attempt, as in a web
    /// framework.
    ///
    /// `label` shows who works on a job: jobs are claimed by the label and a random part, which is new
    /// for each run.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, StopToken, Store};
    /// # async fn example<E: Engine>(store: Store<E>, stop: StopToken) -> Result<()> {
    /// store.worker("timer", ()).schedules().run(stop).await?;
    /// # Ok(()) }
    /// ```
    pub fn worker<S: Clone + Send + Sync + 'static>(&self, label: &str, state: S) -> Worker<E, S> {
        Worker {
            store: self.clone(),
            label: label.to_owned(),
            state,
            parts: Vec::new(),
            limits: Limits {
                attempt: None,
                grace: Duration::from_secs(20),
                abort: Duration::from_secs(5),
            },
            prefetch: Prefetch::Jobs(0),
            max_backlog: super::consumer::forward::DEFAULT_BACKLOG,
            refusal: None,
            death_notices: Vec::new(),
            records_activity: true,
            around: None,
            prepare_span: None,
        }
    }
}

/// The background work of a service, see [`Store::worker`].
#[must_use = "a worker does nothing until it runs"]
pub struct Worker<E: Engine, S> {
    pub(crate) store: Store<E>,
    label: String,
    pub(crate) state: S,
    pub(crate) parts: Vec<Part<E>>,
    pub(crate) limits: Limits,
    /// For the sources that have no such setting of their own.
    pub(crate) prefetch: Prefetch,
    pub(crate) max_backlog: u32,
    /// Returns the error of an argument that no source could hold.
    pub(crate) refusal: Option<Box<dyn Fn() -> Result<()> + Send + Sync>>,
    /// The queues whose deaths it handles.
    pub(crate) death_notices: Vec<crate::engine::DeathNotices>,
    pub(crate) records_activity: bool,
    around: Option<Around>,
    prepare_span: Option<PrepareSpan>,
}

impl<E: Engine, S> fmt::Debug for Worker<E, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let queues: Vec<_> = queues(&self.parts).map(Queue::name).collect();
        f.debug_struct("Worker")
            .field("label", &self.label)
            .field("queues", &queues)
            .finish_non_exhaustive()
    }
}

impl<E: Engine, S: Clone + Send + Sync + 'static> Worker<E, S> {
    /// Fires the schedules as well, see [`Store::run_schedules`].
    pub fn schedules(mut self) -> Self {
        self.parts.push(Part::Schedules);
        self
    }

    /// Sweeps the queues and outboxes whose jobs or deaths the worker handles, at about this interval, see
    /// [`Queue::sweep_expired`](crate::Queue::sweep_expired).
    pub fn sweep(mut self, interval: Duration) -> Self {
        self.parts.push(Part::Sweep(interval));
        self
    }

    /// Sets the time that running attempts have to end after a stop. Default 20 seconds. After it their
    /// tokens are cancelled.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.limits.grace = grace;
        self
    }

    /// Sets the time that cancelled attempts have to end before their futures are dropped. Default 5
    /// seconds.
    pub fn abort_after(mut self, time: Duration) -> Self {
        self.limits.abort = time;
        self
    }

    /// Wraps each attempt at a job, to carry the context of a tenant, to report errors or to measure.
    /// A panic of the handler arrives as an error. A batch does not wait for the wrappers of its jobs, and leaves out only
    /// those that return at once.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, StopToken, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let worker = store.worker("mailer", ()).around(|job, attempt| async move {
    ///     let result = attempt.await;
    ///     if let Err(failure) = &result {
    ///         println!("job {} failed: {}", job.id, failure.message());
    ///     }
    ///     result
    /// });
    /// worker.run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn around<F, Fut>(mut self, wrapper: F) -> Self
    where
        F: Fn(Arc<Job>, BoxFuture<'static, AttemptResult>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = AttemptResult> + Send + 'static,
    {
        self.around = Some(Arc::new(move |job, attempt| {
            Box::pin(wrapper(job, attempt))
        }));
        self
    }

    /// Calls a function with the span of each attempt before it is entered, and with the headers of the job or
    /// event and the number of the attempt. There it can be linked to the trace that the headers name.
    ///
    /// ```
    /// # use alkstore::{Engine, Headers, Result, StopToken, Store};
    /// # fn set_parent(span: &tracing::Span, traceparent: &str) {}
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let worker = store.worker("mailer", ()).prepare_span(|span, headers, _attempt| {
    ///     if let Some(traceparent) = headers.get("traceparent") {
    ///         set_parent(span, traceparent);
    ///     }
    /// });
    /// worker.run(StopToken::new()).await?;
    /// # Ok(()) }
    /// ```
    pub fn prepare_span(
        mut self,
        prepare: impl Fn(&Span, &Headers, i64) + Send + Sync + 'static,
    ) -> Self {
        self.prepare_span = Some(Arc::new(prepare));
        self
    }

    /// Works until `stop` is cancelled, and returns the number of attempts by their end.
    ///
    /// After a stop the worker claims no more jobs. Attempts that do not end in time are dropped, and
    /// their jobs are released in one call: they are ready at once on other workers, and the attempts do
    /// not count. The work runs on tasks of its own.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for zero slots, attempts, batch size, backlog or time
    /// between sweeps, for a trim without a limit,
    /// and for a queue that was added twice; [`Error::InvalidName`](crate::Error::InvalidName) and
    /// [`Error::ReservedName`](crate::Error::ReservedName) for the label and the names of consumers;
    /// [`Error::Database`](crate::Error::Database) if the store is closed or without a Tokio runtime;
    /// [`Error::Closed`](crate::Error::Closed) if the database is gone. The worker repeats calls that fail for
    /// other reasons.
    ///
    /// # Cancel safety
    ///
    /// A dropped call stops without a grace: attempts have the time of [`Worker::abort_after`], and
    /// their jobs are released. [`Store::close`] waits for that.
    pub async fn run(self, stop: impl Into<StopToken>) -> Result<Summary> {
        let stop = stop.into();
        let background = self.store.background();
        if background.wait_for_spawner(&stop).await.is_none() {
            return Ok(Summary::default());
        }
        let shared = self.shared(&stop)?;
        run(Arc::new(shared), self.parts).await
    }

    /// Validates the worker, and returns the state of a run.
    pub(crate) fn shared(&self, stop: &StopToken) -> Result<Shared<E>> {
        check(self)?;
        name::check_local(&self.label)?;
        let worker = format!("{}-{:08x}", self.label, fastrand::u32(..));
        name::check_local(&worker)?;
        Ok(Shared {
            activity: self.records_activity.then(Unrecorded::default),
            reporter: super::report::Reporter::new(&self.store),
            background: self.store.background().spawner()?,
            counters: Counters::default(),
            store: self.store.clone(),
            worker,
            stop: stop.child(),
            dropped: StopToken::new(),
            cancel: StopToken::new(),
            limits: self.limits,
            prefetch: self.prefetch,
            max_backlog: self.max_backlog,
            consumers: self.parts.iter().filter_map(Part::consumer).collect(),
            suspect_event: tokio::sync::Mutex::default(),
            failures: None,
            keeps_pauses: true,
            death_notices: self.death_notices.clone(),
            around: self.around.clone(),
            prepare_span: self.prepare_span.clone(),
            queues: self.queues(),
        })
    }

    /// Returns the queues whose jobs or deaths it handles.
    fn queues(&self) -> Vec<Queue<E>> {
        let mut queues = Vec::from_iter(queues(&self.parts).cloned());
        for notices in &self.death_notices {
            if queues
                .iter()
                .all(|queue| **queue.shared_name() != notices.queue)
            {
                queues.push(Queue::new(
                    self.store.clone(),
                    &notices.queue,
                    notices.settings,
                ));
            }
        }
        queues
    }
}

fn queues<E: Engine>(parts: &[Part<E>]) -> impl Iterator<Item = &Queue<E>> {
    parts.iter().filter_map(|part| match part {
        Part::Queue(part) => Some(&part.queue),
        _ => None,
    })
}
