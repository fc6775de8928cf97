//! Differences between the versions of the linked SQLite library.

use std::sync::Once;

/// Reports the length of the log and copies nothing. It needs [`has_noop_checkpoint`].
pub(crate) const NOOP_CHECKPOINT: &str = "PRAGMA wal_checkpoint(NOOP)";

/// Returns whether SQLite supports [`NOOP_CHECKPOINT`]. Older versions run a real checkpoint.
pub(crate) fn has_noop_checkpoint() -> bool {
    rusqlite::version_number() >= 3_051_000
}

/// Returns whether this SQLite version has the WAL-reset bug, in which a checkpoint can lose
/// commits if another connection restarts the WAL concurrently.
pub(crate) fn has_wal_reset_bug() -> bool {
    !matches!(
        rusqlite::version_number(),
        3_044_006..3_045_000 | 3_050_007..3_051_000 | 3_051_003..
    )
}

/// Warns once per process, because checkpoints on the application's connections can hit the bug.
pub(crate) fn warn_about_wal_reset_bug() {
    static WARNED: Once = Once::new();
    if has_wal_reset_bug() {
        WARNED.call_once(|| {
            tracing::warn!(
                version = rusqlite::version(),
                "this SQLite has the WAL-reset bug, which in rare cases damages a database: use 3.51.3 or newer",
            );
        });
    }
}
