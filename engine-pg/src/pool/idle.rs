//! Idle connections.

use std::time::{Duration, Instant};

use sqlx::PgConnection;
use tokio::runtime::Handle;

use super::Purpose;
use super::session::Session;

/// Idle time after which a connection is checked before use.
const CHECK_AFTER: Duration = Duration::from_secs(1);
/// Idle time after which a connection is closed.
const MAX_IDLE: Duration = Duration::from_secs(600);
/// How long after a read-only error we reject read-only sessions from the application's pool.
const READ_ONLY_CHECKS: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct IdleSessions {
    closed: bool,
    /// Idle sessions and when they were returned, oldest first.
    sessions: Vec<(Session, Instant)>,
    /// When a connection was last found broken. Sessions that were idle then may be broken too.
    lost: Option<Instant>,
    /// When the latest read-only error occurred. Older sessions may be connected to that server.
    read_only: Option<Instant>,
}

impl IdleSessions {
    /// Takes the best session that is ready for `purpose`, and returns it with `true`. Failing that,
    /// returns the most recently used one with `false`, and the caller must check it.
    ///
    /// Ignores sessions created by other runtimes, which only respond while their runtime is running.
    pub(super) fn take(&mut self, purpose: Purpose) -> Option<(Session, bool)> {
        let runtime = Handle::try_current().ok()?.id();
        let now = Instant::now();
        let is_ready = |session: &Session, since: Instant| {
            now.duration_since(since) < CHECK_AFTER
                && now < session.expires
                && self.lost.is_none_or(|lost| since > lost)
                && !self.may_be_read_only(session)
                && !session.streak.needs_switch(purpose)
        };
        // Among equal ranks the highest index wins, so that spare sessions stay idle and expire.
        let (rank, index) = self
            .sessions
            .iter()
            .enumerate()
            .filter(|(_, (session, _))| session.runtime == runtime)
            .map(|(index, (session, since))| {
                let rank = is_ready(session, *since)
                    .then(|| (purpose.accepts(session.mark), session.streak.rank(purpose)));
                (rank, index)
            })
            .max()?;
        let (session, _) = self.sessions.remove(index);
        Some((session, rank.is_some()))
    }

    /// Returns a session to the pool, and takes out those that have been idle for too long.
    pub(super) fn put(&mut self, session: Session) -> Vec<Session> {
        if self.closed {
            return Vec::new();
        }
        let now = Instant::now();
        let is_old = |since: &Instant| now.duration_since(*since) > MAX_IDLE;
        let old = self.sessions.partition_point(|(_, since)| is_old(since));
        self.sessions.push((session, now));
        self.sessions
            .drain(..old)
            .map(|(session, _)| session)
            .collect()
    }

    /// Closes the oldest sessions until at most `max` are left, so that a new one fits into the
    /// pool.
    pub(super) fn truncate(&mut self, max: usize) {
        let excess = self.sessions.len().saturating_sub(max);
        self.sessions.drain(..excess);
    }

    pub(super) fn take_any(&mut self) -> Option<Session> {
        self.sessions.pop().map(|(session, _)| session)
    }

    /// Takes all sessions, and closes those that are returned later.
    pub(super) fn close(&mut self) -> Vec<PgConnection> {
        self.closed = true;
        self.sessions
            .drain(..)
            .map(|(session, _)| session.connection)
            .collect()
    }

    pub(super) fn suspect_lost(&mut self) {
        self.lost = Some(Instant::now());
    }

    pub(super) fn suspect_read_only(&mut self) {
        self.read_only = Some(Instant::now());
    }

    pub(super) fn may_be_read_only(&self, session: &Session) -> bool {
        self.read_only.is_some_and(|found| session.checked < found)
    }

    pub(super) fn found_read_only_lately(&self) -> bool {
        self.read_only
            .is_some_and(|found| found.elapsed() < READ_ONLY_CHECKS)
    }
}
