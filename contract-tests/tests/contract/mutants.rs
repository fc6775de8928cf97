//! Mutants: engines with one fault each. At least one case of the mechanism beside a fault must
//! notice it.
//!
//! `cargo test --workspace --test contract -- mutants --show-output` shows which case noticed which
//! mutant, and whether that case is in the cover.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "the functions here are tests, if not by their attributes"
)]
#![allow(non_snake_case, reason = "a mutant's test bears the name of its fault")]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::thread;
use std::time::Duration;

use alkstore_contract_tests::reference::{Fault, ReferenceHarness};
use alkstore_contract_tests::{
    __cover, CaseFn, Erased, batch, fan_in, lock, name, notify, operate, outbox, payload, policy,
    queue, scheduler, store, stream, transfer, tx, worker,
};

type Case = (&'static str, CaseFn<Erased>);

/// Names groups of the cases of workers by parts of their names. The other cases need more time than
/// mutants have.
macro_rules! worker_cases {
    ($($group:ident: $parts:expr;)*) => {$(
        mod $group {
            pub(super) fn table<H: alkstore_contract_tests::Harness>()
            -> Vec<(&'static str, super::CaseFn<H>)> {
                let mut cases = super::worker::table::<H>();
                cases.retain(|(name, _)| $parts.iter().any(|part| name.contains(part)));
                cases
            }
        }
    )*};
}

worker_cases! {
    leases: ["its_lease_has_lapsed", "leases_are_kept"];
    keyed: ["keyed_"];
    open_publishes: ["an_open_publish"];
    trims: ["a_worker_trims"];
}

/// The cases on workflows, without those from outages to concurrent steps. No mutant needs them, and
/// some need more time than mutants have.
mod steps {
    pub(super) fn table<H: alkstore_contract_tests::Harness>()
    -> Vec<(&'static str, super::CaseFn<H>)> {
        let mut cases = alkstore_contract_tests::steps::table::<H>();
        let position = |part| cases.iter().position(|(name, _)| name.contains(part));
        let first = position("a_failing_step_shows").expect("the first case to omit");
        let end = position("a_late_attempt_asks").expect("the next case to keep");
        cases.drain(first..end);
        cases
    }
}

/// The cases on workflow control, without the slower workflow cases that precede them.
mod control {
    pub(super) fn table<H: alkstore_contract_tests::Harness>()
    -> Vec<(&'static str, super::CaseFn<H>)> {
        let cases = super::steps::table::<H>().into_iter();
        cases
            .skip_while(|(name, _)| !name.contains("a_final_failure"))
            .collect()
    }
}

/// The cases on repairs, which follow those on workflow control.
mod repairs {
    pub(super) fn table<H: alkstore_contract_tests::Harness>()
    -> Vec<(&'static str, super::CaseFn<H>)> {
        let cases = super::steps::table::<H>().into_iter();
        cases
            .skip_while(|(name, _)| !name.contains("run_now"))
            .collect()
    }
}

/// The cases on `step_sql`.
mod checkpoints {
    pub(super) fn table<H: alkstore_contract_tests::Harness>()
    -> Vec<(&'static str, super::CaseFn<H>)> {
        let mut cases = super::steps::table::<H>();
        cases.retain(|(name, _)| name.contains("checkpoint"));
        cases
    }
}

/// Only the deadlock case. This mutant merely approximates concurrent writers, so other cases could
/// fail for the wrong reason.
mod deadlocks {
    pub(super) fn table<H: alkstore_contract_tests::Harness>()
    -> Vec<(&'static str, super::CaseFn<H>)> {
        let mut cases = super::tx::table::<H>();
        cases.retain(|(name, _)| name.contains("after_a_deadlock"));
        cases
    }
}

/// Only the case on stale snapshots, for the same reason.
mod snapshots {
    pub(super) fn table<H: alkstore_contract_tests::Harness>()
    -> Vec<(&'static str, super::CaseFn<H>)> {
        let mut cases = super::lock::table::<H>();
        cases.retain(|(name, _)| name.contains("lock_was_taken_over"));
        cases
    }
}

/// Only the case on commit order, for the same reason.
mod commit_order {
    pub(super) fn table<H: alkstore_contract_tests::Harness>()
    -> Vec<(&'static str, super::CaseFn<H>)> {
        let mut cases = super::queue::__cover::<H>();
        cases.retain(|(name, _)| name.contains("an_overtaken_transaction"));
        cases
    }
}

/// The cover's case on enqueue options. The other cases that debounce need an extension.
mod options {
    pub(super) fn table<H: alkstore_contract_tests::Harness>()
    -> Vec<(&'static str, super::CaseFn<H>)> {
        let mut cases = super::queue::__cover::<H>();
        cases.retain(|(name, _)| name.contains("stored_or_refused"));
        cases
    }
}

macro_rules! mutants {
    ($($mechanisms:tt $($fault:ident)*;)*) => {
        $($(
            #[test]
            fn $fault() {
                assert_noticed(Fault::$fault, &cases_of!$mechanisms);
            }
        )*)*

        const TESTED: &[Fault] = &[$($(Fault::$fault),*),*];
    };
}

macro_rules! cases_of {
    (cover: $mechanism:ident) => {
        $mechanism::__cover::<Erased>()
    };
    ($($mechanism:ident)*) => {
        [$($mechanism::table::<Erased>()),*].concat()
    };
}

mutants! {
    [payload] PayloadReencoded PayloadTruncated;

    [store] CloseClosesOthers StoresShareNothing;
    [store notify] CloseLeavesReceivers RemovalLeavesReceivers;

    [tx] RollbackKeepsJobs RollbackKeepsEvents RollbackKeepsOffsets RollbackKeepsRows
        DropCommits DropKeepsWriter CommitLosesRows TxReadsOnlyCommitted UncommittedIsVisible
        AckTxLandsAtOnce AckTxIgnoresDeadline JoinedTxCommitsAtOnce BusyWaitsForEver
        BusyIsPermanent BusyHasNoCause WaitIsIgnored SaveAlwaysMoves ConsumerIsNotLocked;
    [tx notify] RollbackKeepsWakes CommitLosesWakes WakesBeforeCommit;

    [notify] NotifyWakesNobody NotifyWakesEveryChannel WakesCrossKinds WakesStayInTheProcess
        ListenGetsEarlierWakes;
    [notify name] LongChannelsAreTruncated;
    [stream notify] PublishWakesNobody TrimWakes;
    [stream] AppendLosesHeaders AppendPublishesTwice;
    [queue] CancelTxKeepsJob FindUniqueCrossesQueues;
    [queue notify] EnqueueWakesNobody RetryWakesNobody;

    [stream] StreamsShareOffsets OffsetsReusedAfterTrim PublishBatchReversed ReadDescending
        ReadInclusive ReadIgnoresLimit PageIgnoresBytes ReadCrossesStreams ReadIgnoresConsumer
        KeyLost MissingKeyIsEmpty
        EventTimeForgotten SavedOffsetMovesBack SaveNeverMoves NegativeSaveStored
        SaveStopsAtLastEvent
        ConsumersShareOffset StreamsShareConsumers TrimExclusive TrimMiscounts
        TrimForgetsConsumers TrimCrossesStreams TrimInOneStep TrimStopsEarly;
    [stream] EventHeadersLost;
    [stream] RewindIgnored RewindMovesForwards RewindKeepsAttempts RewindUnlistsConsumer;
    [stream tx] OffsetsHaveGaps;

    [queue] DelayAbsolute DelayIgnored RunAtNotBeforeNow PriorityNarrowed ExpiresAbsolute
        OverflowWraps VisibilityForgotten
        MaxAttemptsForgotten BackoffForgotten RetentionForgotten CreatedAtForgotten
        EnqueueBatchReversed IdsReused FindCrossesQueues;
    [queue] ClaimTakesClaimed ClaimCrossesQueues ClaimIgnoresPriority ClaimTakesLowFirst
        ClaimIgnoresRunAt ClaimTakesNewest ClaimBatchReversed ClaimTakesOneMore
        ClaimTakesUnready ReadyExclusive ReadyByClockAlone ClaimTakesExpired ClaimLeavesExpired ExpiryExclusive
        ClaimMovesOneExpired ExpiredHasWrongError ClaimForgetsError
        ClaimEndsOneLapsed
        ClaimTakesDead ClaimForgetsAttempt WorkerForgotten ClaimedAtForgotten
        ClaimIgnoresVisibility ReclaimNever ClaimLapsesEarly ClaimLapsesLate
        ReclaimForgetsAttempt ExhaustedIsClaimed ExhaustedStaysLive ExhaustedHasWrongError;
    [queue] StaleHandleActs LapsedHandleActs AckKeepsJob AckMovesToDead AckBatchAllOrNothing
        HeartbeatAdds HeartbeatRenewsLapsed HeartbeatOfStaleHandle HeartbeatIgnored
        RetryIgnoresDelay RetryAddsToRunAt RetryDropsError RetryRefundsAttempt FailDropsError
        RetryKeepsWorker
        RetryKeepsDeadline DeadForgetsWorker
        DiedAtForgotten DeadAreInvisible;
    [queue] CancelIgnoresClaimed CancelTakesDead CancelCrossesQueues SweepIgnoresClaimed
        SweepCountsNothing SweepDeletesExpired SweepCrossesQueues SweepPurgesEarly
        SweepPurgesWithoutRetention SweepNeverPurges SweepInOneStep SweepStopsEarly
        ClaimAlwaysMovesExpired;

    [queue] ReleaseUsesAttempt ReleaseForgetsError ReleaseWakesNobody SnoozeIgnoresDelay
        NextReadyForgetsDelayed NextReadyForgetsLapses HeadersLost BackoffMaxForgotten
        UniqueKeysIgnored ReplaceKeepsPayload ReplaceKeepsAttempts NextRunLost ExpiredJobsBlockKeys
        DeadJobsBlockKeys UniqueForIgnored DebounceNeverEnds;

    [keyed] PageLosesKeys PageLosesHeaders PageIgnoresLimit;
    [trims] PageLosesTimes TrimTakesOneMore;
    [leases] LeasesLapseInTx LapseIsNotNoted;
    [batch] BatchResultsSwapped DroppedClaimsStay DroppedClaimsCount;

    [lock] LockGivenTwice LocksShareName LockLapsesEarly LockLapsesLate SameOwnerRefused
        RelockExtends RelockChangesToken TokenReused RenewAdds RenewsLapsedLock StaleTokenRenews
        LapsedLockReleases ReleaseIgnored;

    [scheduler] FirstFireAtOnce UpsertResetsBoundary UpsertKeepsBoundary UpsertKeepsPayload
        UpsertKeepsQueue
        SnapshotForgetsNext
        UpsertWakesNobody DeleteIgnored DeleteReturnsFalse SnapshotExclusive SnapshotHidesDue
        ScheduleOptionsForgotten AdvanceIgnoresFrom AdvanceIgnored ResumeIgnoresNewHolder
        LapsedLockCannotResume
        UpsertKeepsFarBoundary ResetIgnored ResetTakesAll SubsecForgotten
        UpsertKeepsCatchUp SkipWhileLiveForgotten;

    [operate] PauseIgnored NextReadyIgnoresPause ResumeWakesNobody TakeDeadTakesLive TakeDeadKeepsJob
        TakeDeadKeepsKey TakeDeadFreesLaterKey ExpiryLeavesNoNotice NoticesNeverEnd;
    [lock] CheckIgnoresToken CheckIgnoresDeadline;
    [policy] DoneJobsAreDeleted OutputLost EndWakesNobody ProgressLost RetentionOfDoneIgnored
        AcksPurgeNothing LimitIgnored RateIgnored LimitIsNotReported GroupsOpenOneMore
        GroupsOpenByPriority RetryFreesGroup DelayedJobsKeepTheirPlace DeadHoldsNothing
        DeadAlwaysHolds RequeueLosesPlace GroupsTakeNoTurns RemovedPolicyStrandsJobs
        WaitingJobsAreHidden;
    [policy] GroupRateIgnored GroupsShareTheirRate RetryPassesGroupRate;
    [fan_in] FollowUpRunsEarly EmptyFanInWaits LastMemberWakesNobody CancelledMemberIsMissed
        ExpiredMemberCountsAsDead MemberOutputLost RequeueLosesFanIn CancelLeavesMembers ImportForgetsMembers;
    [steps] StepIgnoresClaim StepKeepsAttempts SuspensionUsesAttempt DeadlineStartsAgain SignalIsNotConsumed
        SignalShortensBackoff SignalWakesNobody BegunRunIsReplaced RequeueLosesSteps RequeueLosesAddress
        RunOutlastsJob ImportForgetsSteps;
    [control] PlainRequeueBeginsRun CancellationSkipsChildren CancellationEndsBackoff
        CancellationRepeats CancelledIsKeptAsDone ContinuationLosesSignals StepBackoffFreesGroup;
    [repairs] RunNowKeepsDeadline RestartReordersSignals BulkCancelTakesChanged HistoryLosesFirstError;
    [checkpoints] CheckpointIgnoresClaim CheckpointRepeats FailedCommandCommits;
    [transfer] ImportForgetsIds ImportForgetsAttempts;

    [lock] AcquireIsNotLocked;
    [queue] FailIsNotLocked HeartbeatIsNotLocked ClaimIsNotLocked CancelIsNotLocked SweepIsNotLocked
        KeyIsNotLocked DiedAtNarrowed RerunPayloadTruncated StaleClaimReleases HeartbeatsStopEarly
        RerunIsNotLocked;
    [stream] SaveIsNotLocked;
    [scheduler] AdvanceIsNotLocked ScheduleLeaseNarrowed;
    [operate] TakeDeadIsNotLocked;
    [options] DebounceDropped;
    [deadlocks] DeadlockVictimCommits;
    [snapshots] CheckReadsSnapshot;
    [commit_order] OvertakenCommitWakesNobody;
    [open_publishes] PublishBlocksConsumers;
    [batch] UniqueBatchCommitsEachJob JobBatchCommitsInChunks EventBatchCommitsInChunks
        SharedCommitsLimited;
    [name] GroupsTrimmed SignalsFoldCase LockNamesTruncated;
    [store] EventHeadersLoseWideCharacters IdsNarrowed OffsetsNarrowed TokensNarrowed
        EventTimeNarrowed CloseLosesAppends;

    // These mistakes are so easy to make that the cover alone must notice them.
    [cover: lock] CheckLocksNothing StaleTokenReleases;
    [cover: queue] AckIsNotLocked AckTxLocksNothing HeadersLoseWideCharacters
        UniqueJobLosesGroup ReplaceKeepsLease RerunLosesHeaders;
    [cover: batch] WriteHoldsRowsBetweenPolls;
    [cover: name] OwnersFoldCase OwnersTrimmed UniqueKeysTrimmed PausesFoldCase
        ConsumersMergeWideCharacters StreamsFoldCase LockNamesTrimmed;
    [cover: operate] SweepSkipsPaused;
}

#[test]
fn every_fault_is_tested_once() {
    for fault in Fault::ALL {
        let tests = TESTED.iter().filter(|tested| *tested == fault).count();
        assert_eq!(tests, 1, "{fault:?}");
    }
}

/// The correct engine passes with the same short time limits, so a mutant fails only because of its
/// fault.
#[test]
fn without_a_fault_nothing_is_noticed() {
    let all = cases_of![name payload store tx notify stream queue batch outbox lock scheduler operate transfer policy fan_in steps leases keyed trims];
    for case @ (name, _) in &all {
        // A busy host can fail a case once, but hardly five times.
        let passes = (0..5).any(|_| passes(None, case));
        assert!(passes, "{name} fails on a right engine in a hurry");
    }
}

fn assert_noticed(fault: Fault, cases: &[Case]) {
    let cover = __cover::<Erased>();
    let in_cover = |name| cover.iter().any(|case| case.0 == name);
    let mut cases = cases.to_vec();
    cases.sort_by_key(|case| !in_cover(case.0));
    // Faults of shared commits show only if calls overlap, which a busy host can prevent.
    let mut rounds = cases.iter().cycle().take(4 * cases.len());
    match rounds.find(|case| !passes(Some(fault), case)) {
        Some((name, _)) if in_cover(name) => println!("{fault:?} is noticed by {name} (cover)"),
        Some((name, _)) => println!("{fault:?} is noticed by {name}"),
        None => panic!(
            "{fault:?} survives: none of {} cases noticed it",
            cases.len()
        ),
    }
}

/// Runs one case on a database with that fault.
fn passes(fault: Option<Fault>, &(name, case): &Case) -> bool {
    /// The time limit of a case. A case that hangs has failed.
    const DEADLINE: Duration = Duration::from_secs(5);
    silence_panics();
    let run = move || {
        let setup = async { ReferenceHarness::with_fault(fault) };
        catch_unwind(AssertUnwindSafe(|| {
            Erased::run_on(name, DEADLINE, setup, case)
        }))
        .is_ok()
    };
    let thread = thread::Builder::new().name(SILENCED.into()).spawn(run);
    thread
        .expect("the system has threads to spare")
        .join()
        .unwrap_or(false)
}

/// The name of the threads whose panics are expected.
const SILENCED: &str = "mutant";

fn silence_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let loud = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if thread::current().name() != Some(SILENCED) || std::env::var_os("LOUD").is_some() {
                loud(panic);
            }
        }));
    });
}
