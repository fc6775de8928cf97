//! What `?` keeps of an error.

use std::error::Error as StdError;
use std::fmt;

use alkstore::worker::Failure;
use alkstore::{DAY, HOUR, MINUTE};

use super::*;

type BoxError = Box<dyn StdError + Send + Sync>;

/// An application's error, whose message omits its source.
#[derive(Debug)]
struct Context(&'static str, BoxError);

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl StdError for Context {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&*self.1)
    }
}

fn with_context(text: &'static str, source: impl Into<BoxError>) -> Result<(), Context> {
    Err(Context(text, source.into()))
}

// Guarantees: ER1
pub(super) async fn an_error_keeps_each_cause_once<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let ids = put(&queue, 0..7).await;
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.slots(1), async |_, way| {
        let sent = with_context("not sent", Context("no route", "timeout".into()));
        let database = |cause| Error::database("no route", cause);
        match way {
            0 => sent?,
            1 => sent.map_err(Failure::permanent)?,
            2 => sent.map_err(|error| Failure::retry_after(HOUR, error))?,
            3 => sent.map_err(Failure::not_yet)?,
            4 => with_context("not sent", database("timeout"))?,
            5 => with_context("not sent: no route", database("timeout"))?,
            _ => Err(database("time\nout"))?,
        }
        Ok(())
    });
    worker.drain_now().await.unwrap();
    for id in &ids[..6] {
        let error = job(&queue, *id).await.last_error.unwrap();
        assert_eq!(error, "not sent: no route: timeout", "job {id}");
    }
    let escaped = job(&queue, ids[6]).await.last_error.unwrap();
    assert_eq!(escaped, r"no route: time\nout");
}

// Guarantees: ER2
pub(super) async fn a_wrapped_failure_keeps_its_effect<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, 0..4).await;
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.slots(1), async |_, way| {
        let permanent = Failure::permanent("out of stock");
        let throttled = Failure::retry_after(HOUR, "429");
        match way {
            0 => Err(BoxError::from(permanent))?,
            1 => with_context("not reserved", permanent)?,
            2 => Err(BoxError::from(throttled))?,
            _ => with_context("not reserved", throttled)?,
        }
        Ok(())
    });
    worker.drain_for(&h.clock(), 30 * MINUTE).await.unwrap();
    let expected = [
        (JobState::Dead, "out of stock"),
        (JobState::Dead, "not reserved: out of stock"),
        (JobState::Pending, "429"),
        (JobState::Pending, "not reserved: 429"),
    ];
    for (id, (state, error)) in std::iter::zip(ids, expected) {
        let job = job(&queue, id).await;
        assert_eq!((job.state, job.attempts), (state, 1), "{error}");
        assert_eq!(job.last_error.unwrap(), error);
    }
}

// Guarantees: ER1, ER2
pub(super) async fn a_wrapped_failure_in_a_step_rolls_a_saga_back<H: Harness>(h: &H) {
    let store = h.open().await;
    let orders = jobs(&store);
    let refunds = store.queue("refunds", QueueOpts::default()).unwrap();
    let ids = put(&orders, [1]).await;
    let worker = store.worker("w", refunds.clone().typed::<i64>());
    let worker = worker.handle(orders.slots(1), async |run, order| {
        run.add_compensation("refund", run.state.job(&order))
            .await?;
        let reserve = || with_context("not reserved", Failure::permanent("out of stock"));
        run.step("reserve", async || Ok(reserve()?)).await
    });
    let drained = worker.drain_for(&h.clock(), DAY).await.unwrap();
    assert_eq!((drained.retried, drained.dead), (0, 1));
    let error = job(&orders, ids[0]).await.last_error.unwrap();
    assert!(error.contains("not reserved: out of stock"), "{error}");
    assert!(refunds.claim_one("w").await.unwrap().is_some());
}

// Guarantees: ER1
pub(super) async fn a_cause_is_kept_if_the_message_only_has_its_letters<H: Harness>(h: &H) {
    const ERRORS: [(&str, &str, &str); 5] = [
        ("invoice 14045", "404", "invoice 14045: 404"),
        ("invoice 404", "404", "invoice 404: 404"),
        ("GET /?timeout=3", "timeout", "GET /?timeout=3: timeout"),
        ("invoice: 404 (order 7)", "404", "invoice: 404 (order 7)"),
        ("invoice 404 (404)", "404", "invoice 404 (404)"),
    ];
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let ids = put(&queue, 0..5).await;
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.slots(1), async |_, way| {
        let (text, cause, _) = ERRORS[usize::try_from(way)?];
        Ok(with_context(text, cause)?)
    });
    worker.drain_now().await.unwrap();
    for (id, (.., expected)) in std::iter::zip(ids, ERRORS) {
        assert_eq!(job(&queue, id).await.last_error.unwrap(), expected);
    }
}

/// An application's error whose variants print what they hold.
#[derive(Debug)]
enum Shop {
    Job(Failure),
    Boxed(BoxError),
    /// Prints its source's source too, as anyhow does with `{:#}`.
    Chain(BoxError),
    /// Only mentions the failure, and has another cause.
    CleanUp(Failure, BoxError),
    Both(Failure, Failure),
    /// Only mentions the failure, and goes on to say what else went wrong.
    Fallback(Failure),
}

impl fmt::Display for Shop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Job(failure) => write!(f, "{failure:?}"),
            Self::Boxed(error) => write!(f, "shop: {error}"),
            Self::Chain(error) => write!(f, "{error}: {} (order 7)", error.source().unwrap()),
            Self::CleanUp(failure, _) => write!(f, "no clean-up after {failure}"),
            Self::Both(first, second) => write!(f, "{first}, {second}"),
            Self::Fallback(first) => write!(f, "A refused ({first}), and B timed out"),
        }
    }
}

impl StdError for Shop {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        match self {
            Self::Chain(source) | Self::CleanUp(_, source) => Some(&**source),
            _ => None,
        }
    }
}

// Guarantees: ER2
pub(super) async fn a_failure_that_an_error_prints_keeps_its_effect<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let ids = put(&queue, 0..9).await;
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.slots(1), async |_, way| {
        let gone = Failure::permanent("gone");
        let add_context = |error, _| BoxError::from(Context("order", error));
        let error: BoxError = match way {
            0 => Shop::Job(gone).into(),
            1 => Shop::Boxed(gone.into()).into(),
            2 => Context("order", Shop::Job(gone).into()).into(),
            3 => Shop::Chain(gone.into()).into(),
            4 => (0..100).fold(gone.into(), add_context),
            5 => Shop::CleanUp(gone, "timeout".into()).into(),
            6 => Shop::Both(gone, "timeout".into()).into(),
            7 => Shop::Fallback(gone).into(),
            _ => Failure::retry_after(HOUR, "429: try again later").into(),
        };
        Err::<(), _>(error.into())
    });
    worker.drain_now().await.unwrap();
    let expected = [
        (JobState::Dead, "gone"),
        (JobState::Dead, "shop: gone"),
        (JobState::Dead, "order: gone"),
        (JobState::Dead, "gone (order 7)"),
        (JobState::Dead, "order: gone"),
        (JobState::Pending, "no clean-up after gone: timeout"),
        (JobState::Pending, "gone, timeout"),
        (JobState::Pending, "A refused (gone), and B timed out"),
        (JobState::Pending, "429: try again later"),
    ];
    for (id, (state, error)) in std::iter::zip(ids, expected) {
        let job = job(&queue, id).await;
        assert_eq!((job.state, job.last_error.as_deref()), (state, Some(error)));
    }
}
