//! Example programs. This crate also runs the README's and the guide's code blocks as doctests.

#![forbid(unsafe_code)]
#![doc(test(attr(allow(unused), deny(unused_must_use))))]
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the service shows its work"
)]

#[cfg(feature = "agent")]
pub mod agent;
#[cfg(feature = "any-engine")]
pub mod any_engine;
#[cfg(feature = "orders")]
pub mod orders;

#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
pub struct Readme;

#[cfg(doctest)]
#[doc = include_str!("../writing-an-engine.md")]
pub struct WritingAnEngine;

#[cfg(doctest)]
#[doc = include_str!("../guide/workers.md")]
pub struct WorkersGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/unique-jobs.md")]
pub struct UniqueJobsGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/outbox.md")]
pub struct OutboxGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/streams.md")]
pub struct StreamsGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/notifications.md")]
pub struct NotificationsGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/testing.md")]
pub struct TestingGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/engines.md")]
pub struct EnginesGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/any-engine.md")]
pub struct AnyEngineGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/operating.md")]
pub struct OperatingGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/locks.md")]
pub struct LocksGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/schedules.md")]
pub struct SchedulesGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/policies.md")]
pub struct PoliciesGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/groups.md")]
pub struct GroupsGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/deaths.md")]
pub struct DeathsGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/deleting.md")]
pub struct DeletingGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/renaming.md")]
pub struct RenamingGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/fan-ins.md")]
pub struct FanInsGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/results.md")]
pub struct ResultsGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/contract.md")]
pub struct ContractGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/steps.md")]
pub struct StepsGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/changing-workflows.md")]
pub struct ChangingWorkflowsGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/sagas.md")]
pub struct SagasGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/crash-explorer.md")]
pub struct CrashExplorerGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/concepts.md")]
pub struct ConceptsGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/sending-jobs.md")]
pub struct SendingJobsGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/troubleshooting.md")]
pub struct TroubleshootingGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/stuck-work.md")]
pub struct StuckWorkGuide;

#[cfg(doctest)]
#[doc = include_str!("../guide/postgres.md")]
pub struct PostgresGuide;

#[cfg(doctest)]
#[doc = include_str!("../reference/schedules.md")]
pub struct SchedulesReference;

#[cfg(doctest)]
#[doc = include_str!("../reference/streams.md")]
pub struct StreamsReference;
