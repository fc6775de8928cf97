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
    ($($old:ident => $new:ident: $note:literal,)*) => {
        #[allow(non_upper_case_globals, reason = "former variants")]
        impl Fault {$(
            #[doc = concat!("Former name of [`Fault::", stringify!($new), "`].")]
            #[doc(hidden)]
            #[deprecated(note = $note)]
            pub const $old: Self = Self::$new;
        )*}
    };
}

renamed_faults! {
    PayloadCut => PayloadTruncated: "use `Fault::PayloadTruncated`",
    StoresSeeOnlyThemselves => StoresShareNothing: "use `Fault::StoresShareNothing`",
    RemovedSourceLeavesReceivers => RemovalLeavesReceivers: "use `Fault::RemovalLeavesReceivers`",
    ListenHearsThePast => ListenGetsEarlierWakes: "use `Fault::ListenGetsEarlierWakes`",
    LongChannelsAreCut => LongChannelsAreTruncated: "use `Fault::LongChannelsAreTruncated`",
    OffsetsHaveHoles => OffsetsHaveGaps: "use `Fault::OffsetsHaveGaps`",
    KeyBlank => MissingKeyIsEmpty: "use `Fault::MissingKeyIsEmpty`",
    SaveStopsAtHead => SaveStopsAtLastEvent: "use `Fault::SaveStopsAtLastEvent`",
    ClaimTakesHeld => ClaimTakesClaimed: "use `Fault::ClaimTakesClaimed`",
    ClaimBuriesOneExpired => ClaimMovesOneExpired: "use `Fault::ClaimMovesOneExpired`",
    ExpiredDiesUnsaid => ExpiredHasWrongError: "use `Fault::ExpiredHasWrongError`",
    ExhaustedIsHandedOut => ExhaustedIsClaimed: "use `Fault::ExhaustedIsClaimed`",
    ExhaustedStaysAlive => ExhaustedStaysLive: "use `Fault::ExhaustedStaysLive`",
    ExhaustedDiesUnsaid => ExhaustedHasWrongError: "use `Fault::ExhaustedHasWrongError`",
    AckBuries => AckMovesToDead: "use `Fault::AckMovesToDead`",
    HeartbeatRevives => HeartbeatRenewsLapsed: "use `Fault::HeartbeatRenewsLapsed`",
    CancelMissesHeld => CancelIgnoresClaimed: "use `Fault::CancelIgnoresClaimed`",
    SweepMissesHeld => SweepIgnoresClaimed: "use `Fault::SweepIgnoresClaimed`",
    SweepPurgesUnstamped => SweepPurgesWithoutRetention: "use `Fault::SweepPurgesWithoutRetention`",
    ReaskLengthens => RelockExtends: "use `Fault::RelockExtends`",
    ReaskChangesToken => RelockChangesToken: "use `Fault::RelockChangesToken`",
    RenewRevives => RenewsLapsedLock: "use `Fault::RenewsLapsedLock`",
    DeleteDenied => DeleteReturnsFalse: "use `Fault::DeleteReturnsFalse`",
    AgendaExclusive => SnapshotExclusive: "use `Fault::SnapshotExclusive`",
    AgendaHidesDue => SnapshotHidesDue: "use `Fault::SnapshotHidesDue`",
    AgendaForgetsNext => SnapshotForgetsNext: "use `Fault::SnapshotForgetsNext`",
    ScheduleStampsForgotten => ScheduleOptionsForgotten: "use `Fault::ScheduleOptionsForgotten`",
}
