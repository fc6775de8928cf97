//! Example programs of alkstore, and the code examples of its documentation as tests.

#![forbid(unsafe_code)]
#![doc(test(attr(allow(unused), deny(deprecated, unused_must_use))))]
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the service shows its work"
)]

#[cfg(feature = "orders")]
pub mod orders;

/// A deprecated call is an error in all code examples below.
///
/// ```compile_fail
/// let opts = alkstore::QueueOpts::default().visibility_timeout(alkstore::MINUTE);
/// ```
///
/// ```
/// let opts = alkstore::QueueOpts::default().lease(alkstore::MINUTE);
/// ```
#[cfg(doctest)]
pub struct NothingDeprecated;

/// The code examples of the README.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
pub struct Readme;

/// The code examples of the guide to writing an engine.
#[cfg(doctest)]
#[doc = include_str!("../guide/writing-an-engine.md")]
pub struct WritingAnEngine;

/// The code examples of the guide to building a service.
#[cfg(doctest)]
#[doc = include_str!("../guide/build-a-service.md")]
pub struct BuildAService;

/// The code examples of the guide page `workers`.
#[cfg(doctest)]
#[doc = include_str!("../guide/workers.md")]
pub struct WorkersGuide;

/// The code examples of the guide page `unique-jobs`.
#[cfg(doctest)]
#[doc = include_str!("../guide/unique-jobs.md")]
pub struct UniqueJobsGuide;

/// The code examples of the guide page `outbox`.
#[cfg(doctest)]
#[doc = include_str!("../guide/outbox.md")]
pub struct OutboxGuide;

/// The code examples of the guide page `streams`.
#[cfg(doctest)]
#[doc = include_str!("../guide/streams.md")]
pub struct StreamsGuide;

/// The code examples of the guide page `testing`.
#[cfg(doctest)]
#[doc = include_str!("../guide/testing.md")]
pub struct TestingGuide;

/// The code examples of the guide page `engines`.
#[cfg(doctest)]
#[doc = include_str!("../guide/engines.md")]
pub struct EnginesGuide;

/// The code examples of the guide page `operating`.
#[cfg(doctest)]
#[doc = include_str!("../guide/operating.md")]
pub struct OperatingGuide;

/// The code examples of the guide page `locks`.
#[cfg(doctest)]
#[doc = include_str!("../guide/locks.md")]
pub struct LocksGuide;

/// The code examples of the guide page `schedules`.
#[cfg(doctest)]
#[doc = include_str!("../guide/schedules.md")]
pub struct SchedulesGuide;

/// The code examples of the guide page `policies`.
#[cfg(doctest)]
#[doc = include_str!("../guide/policies.md")]
pub struct PoliciesGuide;

/// The code examples of the guide page `groups`.
#[cfg(doctest)]
#[doc = include_str!("../guide/groups.md")]
pub struct GroupsGuide;

/// The code examples of the guide page `deaths`.
#[cfg(doctest)]
#[doc = include_str!("../guide/deaths.md")]
pub struct DeathsGuide;

/// The code examples of the guide page `fan-ins`.
#[cfg(doctest)]
#[doc = include_str!("../guide/fan-ins.md")]
pub struct FanInsGuide;

/// The code examples of the guide page `results`.
#[cfg(doctest)]
#[doc = include_str!("../guide/results.md")]
pub struct ResultsGuide;

/// The code examples of the guide page `contract`.
#[cfg(doctest)]
#[doc = include_str!("../guide/contract.md")]
pub struct ContractGuide;

/// The code examples of the guide page `steps`.
#[cfg(doctest)]
#[doc = include_str!("../guide/steps.md")]
pub struct StepsGuide;

/// The code examples of the guide page `crash-explorer`.
#[cfg(doctest)]
#[doc = include_str!("../guide/crash-explorer.md")]
pub struct CrashExplorerGuide;
