//! A wrapper around sqlx's [`PgListener`] that copes with heavy notification traffic.
//!
//! While sqlx waits for a statement's response, it buffers all preceding notifications without
//! yielding. That would stall the background runtime, which also sends heartbeats. The session
//! therefore tracks two levels of load:
//!
//! - A *burst* is a high rate of notifications. No statement may be sent during one.
//! - A *flood* means that notifications arrive faster than we can read them.
//!
//! See "Notification floods" in `docs/decisions/wakes.md`.

use std::collections::HashSet;
use std::time::Duration;

use alkstore::Result;
use futures::future::poll_immediate;
use sqlx::postgres::{PgConnectOptions, PgListener, PgNotification, PgPoolOptions};
use sqlx::{AssertSqlSafe, Executor as _, PgPool};
use tokio::task::{coop, yield_now};
use tokio::time::{Instant, sleep_until, timeout};

use super::LISTENING;
use crate::error::{self, failed};
use crate::pool::tcp;
use crate::sql::identifier;

/// Maximum number of channels per statement, so that it finishes within the timeout. `LISTEN` gets
/// slower as a session listens to more channels.
pub(super) const MAX_CHANNELS: usize = 500;

/// Lower and upper bounds for the response timeout.
const MIN_RESPONSE_TIMEOUT: Duration = Duration::from_millis(1500);
const MAX_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The response timeout as a multiple of the connect time, which is itself several round trips.
const RESPONSE_TIMEOUT_FACTOR: u32 = 3;

/// How long to process notifications before yielding to other tasks.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// Number of notifications between checks of [`TIME_SLICE`].
const CLOCK_EVERY: usize = 64;
/// Reading this many notifications without catching up counts as a flood.
const FLOOD: usize = 50_000;
/// A burst starts when more than this many notifications arrive within this window.
const BURST_THRESHOLD: u32 = 300;
const BURST_WINDOW: Duration = Duration::from_millis(100);
/// A burst ends after this long without a notification.
const BURST_END: Duration = Duration::from_millis(20);

/// A response timeout that adapts to network latency. A session that exceeds it is treated as lost.
#[derive(Debug)]
pub(super) struct ResponseTimeout {
    current: Duration,
    max: Duration,
}

impl ResponseTimeout {
    /// Starts at `max`, until the first connection gives a latency measurement.
    pub(super) fn new(max: Duration) -> Self {
        let max = max.clamp(MIN_RESPONSE_TIMEOUT, MAX_RESPONSE_TIMEOUT);
        Self { current: max, max }
    }

    fn set_from_connect(&mut self, elapsed: Duration) {
        self.current = (elapsed * RESPONSE_TIMEOUT_FACTOR).clamp(MIN_RESPONSE_TIMEOUT, self.max);
    }

    async fn apply<T>(&mut self, answer: impl Future<Output = sqlx::Result<T>>) -> Result<T> {
        let limit = self.current;
        match timeout(limit, answer).await {
            Ok(answer) => answer.map_err(|error| failed(LISTENING, error)),
            Err(_) => {
                // Latency may have increased, so allow longer next time.
                self.current = (limit * 2).min(self.max);
                Err(error::timed_out(LISTENING, limit))
            }
        }
    }
}

/// Why [`Session::receive`] returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Received {
    /// No more notifications are ready.
    All,
    /// It read [`FLOOD`] notifications without catching up.
    Flood,
}

/// A listening connection. Check [`Session::burst_until`] before sending a statement.
pub(super) struct Session {
    driver: PgListener,
    /// The pool that sqlx returns the connection to when the session is dropped.
    pub(super) pool: PgPool,
    channels: HashSet<String>,
    /// The start of the current [`BURST_WINDOW`], and the notifications counted in it.
    window_start: Instant,
    window_count: u32,
    burst_until: Instant,
}

impl Session {
    pub(super) async fn connect(
        options: PgConnectOptions,
        limit: &mut ResponseTimeout,
    ) -> Result<Self> {
        let began = Instant::now();
        let pool = PgPoolOptions::new()
            .max_connections(1)
            .acquire_timeout(limit.current)
            .test_before_acquire(false)
            .max_lifetime(None)
            .idle_timeout(None);
        let connecting = async {
            let pool = pool.connect_with(options).await?;
            let mut driver = PgListener::connect_with(&pool).await?;
            driver.ignore_pool_close_event(true);
            // Receivers must be told about every reconnect, but sqlx would reconnect silently.
            driver.eager_reconnect(false);
            Ok((driver, pool))
        };
        let (mut driver, pool) = limit.apply(connecting).await?;
        limit.set_from_connect(began.elapsed());
        limit
            .apply(driver.execute(AssertSqlSafe(tcp::limit_listener())))
            .await?;
        let now = Instant::now();
        Ok(Self {
            driver,
            pool,
            channels: HashSet::new(),
            window_start: now,
            window_count: 0,
            burst_until: now,
        })
    }

    /// Returns the time at which the current burst ends if no more notifications arrive.
    pub(super) fn burst_until(&self) -> Option<Instant> {
        (self.burst_until > Instant::now()).then_some(self.burst_until)
    }

    /// Closes the session once the current burst is over. When sqlx closes a connection, it reads
    /// all pending notifications without yielding.
    pub(super) fn close_in_background(mut self) {
        tokio::spawn(async move {
            while let Ok(received) = self.receive(|_| ()).await {
                match self.burst_until() {
                    _ if received == Received::Flood => {}
                    Some(end) => sleep_until(end).await,
                    None => return,
                }
            }
        });
    }

    /// Returns the distinct `channels` that the session isn't listening to yet.
    pub(super) fn not_listened_to<'c>(
        &self,
        channels: impl Iterator<Item = &'c str>,
    ) -> Vec<String> {
        let new: HashSet<_> = channels
            .filter(|channel| !self.channels.contains(*channel))
            .collect();
        new.into_iter().map(str::to_owned).collect()
    }

    /// Runs `LISTEN` for up to [`MAX_CHANNELS`] channels. Makes a round trip even if given none.
    pub(super) async fn listen(
        &mut self,
        channels: &[String],
        limit: &mut ResponseTimeout,
    ) -> Result<()> {
        let listen = channels
            .iter()
            .map(|channel| format!("LISTEN {}; ", identifier(channel)));
        let text = listen.chain(["SELECT 1".to_owned()]).collect::<String>();
        let answer = self.driver.execute(AssertSqlSafe(text));
        limit.apply(answer).await?;
        self.channels.extend(channels.iter().cloned());
        Ok(())
    }

    /// Runs `UNLISTEN` for up to [`MAX_CHANNELS`] channels that aren't in `wanted`, and returns
    /// whether more may remain. Always makes a round trip.
    pub(super) async fn unlisten_some(
        &mut self,
        wanted: &HashSet<String>,
        limit: &mut ResponseTimeout,
    ) -> Result<bool> {
        let unwanted = self
            .channels
            .extract_if(|channel| !wanted.contains(channel))
            .take(MAX_CHANNELS);
        let unlisten: Vec<_> = unwanted
            .map(|channel| format!("; UNLISTEN {}", identifier(&channel)))
            .collect();
        let text = format!("SELECT 1{}", unlisten.concat());
        let answer = self.driver.execute(AssertSqlSafe(text));
        limit.apply(answer).await?;
        Ok(unlisten.len() == MAX_CHANNELS)
    }

    /// Waits for the next notification.
    pub(super) async fn next(&mut self) -> Result<PgNotification> {
        let fail = |error| failed(LISTENING, error);
        let notification = self.driver.try_recv().await.map_err(fail)?;
        self.count();
        let closed = std::io::ErrorKind::UnexpectedEof;
        notification.ok_or_else(|| fail(sqlx::Error::Io(closed.into())))
    }

    /// Passes up to [`FLOOD`] notifications to `receive`, without waiting for new ones.
    pub(super) async fn receive(
        &mut self,
        mut receive: impl FnMut(&PgNotification),
    ) -> Result<Received> {
        let mut slice = TimeSlice::begin();
        for _ in 0..FLOOD {
            match self.next_if_ready().await {
                Some(Ok(notification)) => receive(&notification),
                Some(Err(error)) => return Err(error),
                None => return Ok(Received::All),
            }
            slice.yield_at_end().await;
        }
        Ok(Received::Flood)
    }

    /// Drains the notifications that sqlx buffered while waiting for a response.
    pub(super) async fn receive_buffered(&mut self, mut receive: impl FnMut(&PgNotification)) {
        let mut slice = TimeSlice::begin();
        while let Some(notification) = self.driver.next_buffered() {
            receive(&notification);
            slice.yield_at_end().await;
        }
    }

    fn count(&mut self) {
        let now = Instant::now();
        if now - self.window_start > BURST_WINDOW {
            self.window_start = now;
            self.window_count = 0;
        }
        self.window_count = self.window_count.saturating_add(1);
        if self.window_count > BURST_THRESHOLD || self.burst_until > now {
            self.burst_until = now + BURST_END;
        }
    }

    async fn next_if_ready(&mut self) -> Option<Result<PgNotification>> {
        loop {
            let next = poll_immediate(self.next()).await;
            if next.is_some() || coop::has_budget_remaining() {
                return next;
            }
            // The task ran out of Tokio's cooperative budget, so the socket may still have data.
            yield_now().await;
        }
    }
}

/// Makes a busy loop yield about once per [`TIME_SLICE`].
struct TimeSlice {
    began: Instant,
    count: usize,
}

impl TimeSlice {
    fn begin() -> Self {
        Self {
            began: Instant::now(),
            count: 0,
        }
    }

    async fn yield_at_end(&mut self) {
        self.count += 1;
        if self.count.is_multiple_of(CLOCK_EVERY) && self.began.elapsed() >= TIME_SLICE {
            yield_now().await;
            self.began = Instant::now();
        }
    }
}
