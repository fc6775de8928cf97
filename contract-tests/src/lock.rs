//! Locks.

mod isolation;
mod lease;
mod race;
mod renewing;
mod token;

use alkstore::{Engine, Lock, Store};

use isolation::*;
use lease::*;
use race::*;
use renewing::*;
use token::*;

alkstore_macros::cases! {
    lock in crate::run::sendable:
    a_lock_has_one_owner_until_it_is_released,
    #[cover] a_lock_holds_through_its_deadline_and_lapses_after_it,
    renew_counts_from_now,
    a_lock_can_be_renewed_within_the_same_second,
    #[cover] #[needs(LeaseCorrection)] a_lock_of_a_clock_ahead_lapses_after_its_ttl,
    a_lapsed_lock_cannot_be_renewed_or_released,
    #[cover] a_previous_holder_cannot_renew_or_release_the_lock,
    a_released_lock_cannot_be_renewed_or_released_again,
    #[cover] an_owner_that_locks_again_gets_the_same_lock,
    #[cover] tokens_grow_with_each_acquisition,
    tokens_grow_across_a_restart,
    a_paused_holder_has_a_lower_token_than_the_next,
    #[cover] a_transaction_can_rely_on_a_lock,
    #[needs(Runs)] a_handler_cannot_commit_after_losing_its_lock,
    #[cover] an_asserted_lock_keeps_its_owner_until_the_commit,
    a_transaction_sees_that_its_lock_was_taken_over,
    a_lease_starts_after_waiting_for_an_asserted_lock,
    #[cover] one_of_many_concurrent_callers_gets_the_lock,
    owners_that_wait_together_do_not_share_a_lock,
    holders_of_a_lock_never_overlap,
    a_ttl_below_one_second_is_refused,
    the_greatest_ttl_saturates,
    #[cover] a_lock_is_not_part_of_a_transaction,
    a_lock_outlives_its_store,
    locks_of_different_names_are_separate,
    #[cover] with_lock_runs_alone_and_releases_at_any_end,
    with_lock_releases_after_a_panic,
    with_lock_renews_while_its_body_blocks,
    #[needs(Upkeep)] with_lock_outlasts_a_transaction_of_its_body,
    with_lock_cancels_its_token_when_the_lock_is_lost,
}

/// Acquires the lock, which must be free or held by `owner`.
async fn held<E: Engine>(store: &Store<E>, owner: &str, ttl: i64) -> Lock<E> {
    let lock = store.try_lock("door", owner, ttl).await.unwrap();
    lock.unwrap_or_else(|| panic!("{owner} can have the lock"))
}

/// Returns `true` if another owner holds the lock.
async fn refused<E: Engine>(store: &Store<E>, owner: &str) -> bool {
    store.try_lock("door", owner, 60).await.unwrap().is_none()
}
