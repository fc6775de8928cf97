//! The group of an event's key. Groups are stored, so no release may change this mapping.

use crate::name::{self, RESERVED_PREFIX};

/// Returns the key itself if it is a valid name, and otherwise a reserved name.
pub(super) fn of_key(key: Option<&str>) -> String {
    match key {
        None => format!("{RESERVED_PREFIX}no_key"),
        Some(key) if name::check_shared(key).is_ok() => key.to_owned(),
        Some(key) => format!("{RESERVED_PREFIX}key:{:016x}", fnv_1a(key)),
    }
}

/// Hashes a key. Keys that collide share a group, which still keeps the order of each.
fn fnv_1a(key: &str) -> u64 {
    key.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
