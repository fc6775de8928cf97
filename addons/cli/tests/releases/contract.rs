//! Today's cover on the frozen engines. The boxed store reaches all their methods.

use alkstore_contract_tests::contract;

contract!(at_1658019: crate::at_1658019::harness::CountingHarness, only: cover, extensions: []);
contract! {
    at_2176618: crate::at_2176618::harness::StrictHarness,
    only: cover,
    extensions: [
        Upkeep, ConsumerState, ScheduleBackoff, LeaseCorrection, StagedEvents, CancelInTx,
        SqlProducers, Cron, Policies, Rewind, Activity,
    ],
}
// Earlier releases had no `extensions` list, so this call checks that it stays optional.
contract!(at_ae310f8: crate::at_ae310f8::harness::ProxyHarness, only: cover);
contract! {
    at_c3c0658: crate::at_c3c0658::harness::RelayHarness,
    only: cover,
    extensions: [
        Upkeep, ConsumerState, ScheduleBackoff, LeaseCorrection, StagedEvents, CancelInTx,
        SqlProducers, Cron, Policies, Rewind, Activity, DeadProgress, ExpiryEndsWaits, RateShift,
        ConsumerOrder, JoinTimes, Debounce, StoppedClock, ScheduleRules, BoundedClaims,
        DeathNotices, FanIns, GroupRates, Runs, FreeSlots, Liveness, RunControl, Repairs, Commands,
    ],
}
contract! {
    at_33470df: crate::at_33470df::harness::WrapperHarness,
    only: cover,
    extensions: [
        Workers, Jobs, Streams, Schedules, QueuePolicies, Workflows, Operations, Sql, Transactions,
        Recovery, Compensation, Diagnosis, Consumers,
    ],
}
