//! Locks: one holder until the deadline, and growing tokens.

use alkstore::engine::{Locks, Scope};
use alkstore::{LockInfo, Result};

use super::database::Work;
use super::{Fault, Reference, ReferenceConn};

/// A lock that has been acquired at least once.
#[derive(Debug, Clone)]
pub(super) struct Record {
    owner: String,
    /// The token of the last acquisition, also after its end.
    token: i64,
    /// The deadline of the acquisition, unless it was released.
    held_until: Option<i64>,
    /// The seconds that the last acquisition or renewal asked for; unknown after an import.
    lease_s: Option<i64>,
}

impl Locks for Reference {
    async fn acquire_lock(&self, name: &str, owner: &str, ttl: i64) -> Result<Option<i64>> {
        let acquire = |work: &mut Work<'_>| work.acquire_lock(name, owner, ttl);
        match self.database.fault {
            // A read doesn't wait for open transactions.
            Some(Fault::CheckLocksNothing) => self.read(Scope::AutoCommit, acquire).await,
            _ => self.write(Scope::AutoCommit, acquire).await,
        }
    }

    async fn renew_lock(&self, name: &str, token: i64, ttl: i64) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| work.renew_lock(name, token, ttl))
            .await
    }

    async fn resume_lock(&self, name: &str, token: i64, ttl: i64) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| work.resume_lock(name, token, ttl))
            .await
    }

    async fn release_lock(&self, name: &str, token: i64) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| work.release_lock(name, token))
            .await
    }

    async fn check_lock(
        &self,
        scope: Scope<'_, ReferenceConn>,
        name: &str,
        token: i64,
    ) -> Result<bool> {
        self.read(scope, |work| work.check_lock(name, token)).await
    }
}

impl Record {
    /// Returns the lock as it is listed, unless it was released.
    pub(super) fn info(&self, name: &str) -> Option<LockInfo> {
        let mut info = LockInfo::default();
        (info.name, info.owner) = (name.into(), self.owner.clone());
        info.token = self.token;
        info.expires_at = self.held_until?;
        Some(info)
    }
}

impl From<&LockInfo> for Record {
    fn from(info: &LockInfo) -> Self {
        Self {
            owner: info.owner.clone(),
            token: info.token,
            held_until: Some(info.expires_at),
            lease_s: None,
        }
    }
}

impl Work<'_> {
    fn check_lock(&self, name: &str, token: i64) -> bool {
        let rules = self.rules;
        let lock = self.state.locks.get(name);
        lock.is_some_and(|lock| {
            let has_lapsed = |deadline| rules.lock_lapsed(deadline);
            let holds = !lock.held_until.is_none_or(has_lapsed);
            (lock.token == token || rules.breaks(Fault::CheckIgnoresToken))
                && (holds || rules.breaks(Fault::CheckIgnoresDeadline))
        })
    }

    fn acquire_lock(&mut self, name: &str, owner: &str, ttl: i64) -> Option<i64> {
        self.use_stale_rows(
            Fault::AcquireIsNotLocked,
            |state| &mut state.locks,
            |key, _| key == name,
        );
        let until = self.rules.after(ttl);
        let (rules, name) = (self.rules, self.lock_name(name));
        let record = self
            .state
            .locks
            .entry(name.into())
            .or_insert_with(|| Record {
                owner: String::new(),
                token: 0,
                held_until: None,
                lease_s: None,
            });
        let held = record
            .held_until
            .is_some_and(|deadline| !rules.lock_lapsed(deadline));
        let is_owner = match rules.fault {
            Some(Fault::OwnersFoldCase) => record.owner.eq_ignore_ascii_case(owner),
            Some(Fault::OwnersTrimmed) => record.owner.trim_end() == owner.trim_end(),
            _ => record.owner == owner,
        };
        if held && !is_owner && !rules.breaks(Fault::LockGivenTwice) {
            // The correction would hide the faults that set a deadline too late.
            if let Some(lease_s) = record.lease_s
                && !matches!(rules.fault, Some(Fault::RelockExtends | Fault::RenewAdds))
            {
                record.held_until = record.held_until.min(Some(rules.after(lease_s)));
            }
            return None;
        }
        if held && is_owner {
            match rules.fault {
                Some(Fault::SameOwnerRefused) => return None,
                Some(Fault::RelockExtends) => record.held_until = Some(until),
                Some(Fault::RelockChangesToken) => record.token += 1,
                _ => {}
            }
            return Some(record.token);
        }
        let token = 1 + match rules.fault {
            Some(Fault::TokenReused) => record.token,
            _ => record.token.max(self.state.last_token),
        };
        let token = rules.narrowed(Fault::TokensNarrowed, token);
        self.state.last_token = token;
        *record = Record {
            owner: owner.into(),
            token,
            held_until: Some(until),
            lease_s: Some(ttl),
        };
        Some(token)
    }

    fn renew_lock(&mut self, name: &str, token: i64, ttl: i64) -> bool {
        let (rules, until) = (self.rules, self.rules.after(ttl));
        let Some(record) = self.state.locks.get_mut(self.lock_name(name)) else {
            return false;
        };
        let Some(deadline) = record.held_until else {
            return false;
        };
        let lapsed = rules.lock_lapsed(deadline) && !rules.breaks(Fault::RenewsLapsedLock);
        let stale = record.token != token && !rules.breaks(Fault::StaleTokenRenews);
        if lapsed || stale {
            return false;
        }
        record.lease_s = Some(ttl);
        record.held_until = Some(match rules.fault {
            Some(Fault::RenewAdds) => deadline.saturating_add(ttl),
            _ => until,
        });
        true
    }

    fn resume_lock(&mut self, name: &str, token: i64, ttl: i64) -> bool {
        let (rules, until) = (self.rules, self.rules.after(ttl));
        let Some(record) = self.state.locks.get_mut(self.lock_name(name)) else {
            return false;
        };
        let acquired_since = record.token != token && !rules.breaks(Fault::ResumeIgnoresNewHolder);
        let Some(deadline) = record.held_until.filter(|_| !acquired_since) else {
            return false;
        };
        if rules.lock_lapsed(deadline) && rules.breaks(Fault::LapsedLockCannotResume) {
            return false;
        }
        record.lease_s = Some(ttl);
        record.held_until = Some(until);
        true
    }

    fn release_lock(&mut self, name: &str, token: i64) -> bool {
        let (rules, name) = (self.rules, self.lock_name(name));
        let Some(record) = self.state.locks.get_mut(name) else {
            return false;
        };
        let Some(deadline) = record.held_until else {
            return false;
        };
        let lapsed = rules.lock_lapsed(deadline) && !rules.breaks(Fault::LapsedLockReleases);
        let stale = record.token != token && !rules.breaks(Fault::StaleTokenReleases);
        if lapsed || stale {
            return false;
        }
        match rules.fault {
            Some(Fault::ReleaseIgnored) => {}
            Some(Fault::TokenReused) => {
                self.state.locks.remove(name);
            }
            _ => record.held_until = None,
        }
        true
    }

    fn lock_name<'n>(&self, name: &'n str) -> &'n str {
        match self.rules.fault {
            Some(Fault::LocksShareName) => "",
            Some(Fault::LockNamesTruncated) => name.get(..512).unwrap_or(name),
            Some(Fault::LockNamesTrimmed) => name.trim_end(),
            _ => name,
        }
    }
}
