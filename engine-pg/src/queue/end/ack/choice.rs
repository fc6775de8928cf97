//! Choosing the statement for a batch of acks.

use alkstore::engine::{Scope, Settlement};

/// What an ack does if another transaction has locked its job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IfLocked {
    Wait,
    /// Poll briefly and then fail. A handler's transaction does this, because the other transaction
    /// may be waiting for the handler's rows.
    BackOff,
}

impl IfLocked {
    pub(super) fn of(ack: &Settlement<'_>) -> Self {
        if ack.gives_way {
            Self::BackOff
        } else {
            Self::Wait
        }
    }
}

/// Returns whether the job only needs deleting. It has no output, and had no unique key, group,
/// policy or fan-in when it was claimed.
pub(super) fn is_plain(ack: &Settlement<'_>) -> bool {
    !ack.has_effects && ack.output.is_none()
}

/// The statement that acks a batch. `purge_quota` is how many done jobs past their retention it may
/// also delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AckStatement {
    /// One job in a transaction, whether a handler's or the application's.
    OneInTx { purge_quota: i64 },
    /// Several plain jobs in a handler's transaction.
    FastHandlerBatch,
    /// Any other batch in a handler's transaction.
    HandlerBatch { purge_quota: i64 },
    /// One plain job.
    Fast,
    /// Several plain jobs.
    FastBatch,
    /// One job without an output, in a gated queue.
    Gated { purge_quota: i64 },
    /// Any other batch. A purge is only due a few times a second, and gets its own statement.
    General { purge_quota: i64 },
}

impl AckStatement {
    /// Chooses the statement for `acks`, which must not be empty.
    ///
    /// Both closures take a lock that all queues share, so the fast paths don't call them.
    /// `take_purge_quota` also uses up the quota, which the chosen statement must then apply.
    pub(super) fn choose<C>(
        scope: &Scope<'_, C>,
        acks: &[Settlement<'_>],
        can_use_gated: impl FnOnce() -> bool,
        take_purge_quota: impl FnOnce() -> i64,
    ) -> Self {
        let first = &acks[0];
        let is_single = acks.len() == 1;
        let is_in_tx = matches!(scope, Scope::InTx(_));
        let is_from_handler = IfLocked::of(first) == IfLocked::BackOff;
        // The fast statements apply the first job's queue, claim count and locking to all the jobs.
        let fits_fast_path = acks.iter().all(|ack| {
            is_plain(ack)
                && ack.claim.queue == first.claim.queue
                && ack.claim.claims == first.claim.claims
                && IfLocked::of(ack) == IfLocked::of(first)
        });

        if is_in_tx && is_single {
            let purge_quota = take_purge_quota();
            Self::OneInTx { purge_quota }
        } else if is_in_tx && is_from_handler && fits_fast_path {
            Self::FastHandlerBatch
        } else if is_from_handler {
            let purge_quota = take_purge_quota();
            Self::HandlerBatch { purge_quota }
        } else if fits_fast_path && is_single {
            Self::Fast
        } else if fits_fast_path {
            Self::FastBatch
        } else if is_single && first.output.is_none() && can_use_gated() {
            let purge_quota = take_purge_quota();
            Self::Gated { purge_quota }
        } else {
            let purge_quota = take_purge_quota();
            Self::General { purge_quota }
        }
    }
}

#[cfg(test)]
mod tests {
    use alkstore::engine::{ClaimId, Outcome};

    use super::AckStatement::{
        Fast, FastBatch, FastHandlerBatch, Gated, General, HandlerBatch, OneInTx,
    };
    use super::*;

    const AUTO_COMMIT: Scope<'static, ()> = Scope::AutoCommit;

    fn plain() -> Settlement<'static> {
        let mut ack = Settlement::release(ClaimId {
            queue: "mail",
            id: 1,
            claims: 1,
        });
        ack.outcome = Outcome::Done;
        ack
    }

    fn plain_but(change: impl FnOnce(&mut Settlement<'static>)) -> Settlement<'static> {
        let mut ack = plain();
        change(&mut ack);
        ack
    }

    fn with_effects() -> Settlement<'static> {
        plain_but(|ack| ack.has_effects = true)
    }

    fn with_output() -> Settlement<'static> {
        plain_but(|ack| ack.output = Some(b"1"))
    }

    fn from_handler(mut ack: Settlement<'static>) -> Settlement<'static> {
        ack.gives_way = true;
        ack
    }

    #[test]
    fn plain_jobs_take_a_fast_path_without_consulting_shared_state() {
        let choose = |scope: &Scope<'_, ()>, acks: &[Settlement<'_>]| {
            let can_use_gated = || -> bool { panic!("looked up the queue") };
            AckStatement::choose(scope, acks, can_use_gated, || panic!("took the quota"))
        };
        let in_tx = Scope::InTx(&mut ());
        assert_eq!(choose(&AUTO_COMMIT, &[plain()]), Fast);
        assert_eq!(choose(&AUTO_COMMIT, &[plain(); 2]), FastBatch);
        assert_eq!(choose(&in_tx, &[plain(); 2]), FastBatch);
        assert_eq!(
            choose(&in_tx, &[from_handler(plain()); 2]),
            FastHandlerBatch
        );
    }

    #[test]
    fn one_different_job_takes_its_batch_off_the_fast_path() {
        let others = [
            with_effects(),
            with_output(),
            plain_but(|ack| ack.claim.queue = "other"),
            plain_but(|ack| ack.claim.claims = 2),
            from_handler(plain()),
        ];
        for other in others {
            let choice = AckStatement::choose(&AUTO_COMMIT, &[plain(), other], || true, || 4);
            assert_eq!(choice, General { purge_quota: 4 }, "{other:?}");
        }
    }

    #[test]
    fn a_handlers_acks_use_a_statement_that_can_back_off() {
        let choose = |scope: &Scope<'_, ()>, acks: &[Settlement<'_>]| {
            AckStatement::choose(scope, acks, || true, || 4)
        };
        let in_tx = Scope::InTx(&mut ());
        let acks = [plain(), with_effects()].map(from_handler);
        assert_eq!(choose(&in_tx, &acks[..1]), OneInTx { purge_quota: 4 });
        assert_eq!(choose(&in_tx, &acks), HandlerBatch { purge_quota: 4 });
        assert_eq!(
            choose(&AUTO_COMMIT, &acks[..1]),
            HandlerBatch { purge_quota: 4 }
        );
    }

    #[test]
    fn the_gated_ack_needs_a_single_job_without_an_output_or_a_transaction() {
        let choose = |scope: &Scope<'_, ()>, ack: Settlement<'_>, can_use_gated: bool| {
            AckStatement::choose(scope, &[ack], || can_use_gated, || 0)
        };
        let in_tx = Scope::InTx(&mut ());
        assert_eq!(
            choose(&AUTO_COMMIT, with_effects(), true),
            Gated { purge_quota: 0 }
        );
        assert_eq!(
            choose(&AUTO_COMMIT, with_effects(), false),
            General { purge_quota: 0 }
        );
        assert_eq!(
            choose(&AUTO_COMMIT, with_output(), true),
            General { purge_quota: 0 }
        );
        assert_eq!(
            choose(&in_tx, with_effects(), true),
            OneInTx { purge_quota: 0 }
        );
    }
}
