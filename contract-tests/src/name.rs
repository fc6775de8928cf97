//! Names: the invalid ones are refused by every method, and the valid ones work.

mod refusal;
mod similar;
mod unusual;

use refusal::*;
use similar::*;
use unusual::*;

alkstore_macros::cases! {
    name in crate::run::sendable:
    #[cover] invalid_shared_names_are_refused_by_every_method,
    invalid_shared_names_are_refused_by_a_transaction,
    invalid_shared_names_are_refused_by_an_applications_transaction,
    #[cover] reserved_names_are_refused_by_every_method,
    reserved_names_are_refused_by_a_transaction,
    reserved_names_are_refused_by_an_applications_transaction,
    #[cover] invalid_local_names_are_refused_by_every_method,
    invalid_local_names_are_refused_by_a_transaction,
    local_names_may_start_with_the_reserved_prefix,
    the_reserved_prefix_must_match_exactly_at_the_start,
    the_queue_behind_an_outbox_cannot_be_used_directly,
    unusual_names_work_for_streams_and_consumers,
    unusual_names_work_for_queues_and_workers,
    unusual_names_work_for_unique_keys,
    unusual_names_work_for_outboxes,
    unusual_names_work_for_locks_and_owners,
    unusual_names_work_for_schedules,
    unusual_names_work_for_channels,
    unusual_names_work_in_a_transaction,
    consumers_with_the_longest_names_have_separate_locks,
    #[cover] long_names_are_compared_to_their_end,
    #[cover] names_are_compared_byte_by_byte,
    #[needs(Policies)] groups_are_compared_byte_by_byte,
    #[needs(Runs)] steps_and_signals_are_compared_byte_by_byte,
}
