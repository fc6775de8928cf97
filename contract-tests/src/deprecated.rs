//! Former names of public items. Those of the methods of `Harness` are in the trait.

use crate::reference::{Database, Fault};

impl Database {
    /// Former name of [`Database::remove`].
    #[doc(hidden)]
    #[deprecated(note = "use `Database::remove`")]
    pub fn remove_source(&self) {
        self.remove();
    }
}

macro_rules! renamed_faults {
    ($($old:ident => $new:ident,)*) => {
        #[allow(non_upper_case_globals, reason = "former variants")]
        impl Fault {$(
            #[doc = concat!("Former name of [`Fault::", stringify!($new), "`].")]
            #[doc(hidden)]
            #[deprecated(note = "use the variant that the documentation names")]
            pub const $old: Self = Self::$new;
        )*}
    };
}

renamed_faults! {
    PayloadCut => PayloadTruncated,
    StoresSeeOnlyThemselves => StoresShareNothing,
    RemovedSourceLeavesReceivers => RemovalLeavesReceivers,
    ListenHearsThePast => ListenGetsEarlierWakes,
    LongChannelsAreCut => LongChannelsAreTruncated,
    OffsetsHaveHoles => OffsetsHaveGaps,
    KeyBlank => MissingKeyIsEmpty,
    SaveStopsAtHead => SaveStopsAtLastEvent,
    ClaimTakesHeld => ClaimTakesClaimed,
    ClaimBuriesOneExpired => ClaimMovesOneExpired,
    ExpiredDiesUnsaid => ExpiredHasWrongError,
    ExhaustedIsHandedOut => ExhaustedIsClaimed,
    ExhaustedStaysAlive => ExhaustedStaysLive,
    ExhaustedDiesUnsaid => ExhaustedHasWrongError,
    AckBuries => AckMovesToDead,
    HeartbeatRevives => HeartbeatRenewsLapsed,
    CancelMissesHeld => CancelIgnoresClaimed,
    SweepMissesHeld => SweepIgnoresClaimed,
    SweepPurgesUnstamped => SweepPurgesWithoutRetention,
    ReaskLengthens => RelockExtends,
    ReaskChangesToken => RelockChangesToken,
    RenewRevives => RenewsLapsedLock,
    DeleteDenied => DeleteReturnsFalse,
    AgendaExclusive => SnapshotExclusive,
    AgendaHidesDue => SnapshotHidesDue,
    AgendaForgetsNext => SnapshotForgetsNext,
    ScheduleStampsForgotten => ScheduleOptionsForgotten,
}
