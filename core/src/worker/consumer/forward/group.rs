//! The group of an event's key. Groups are stored, so no release may change this mapping.

use crate::name::{self, RESERVED_PREFIX};

/// Returns the key itself if it is a valid name, and otherwise a reserved name. Keys whose hashes collide share a
/// group, which still keeps the order of each.
pub(super) fn of_key(key: Option<&str>) -> String {
    match key {
        None => format!("{RESERVED_PREFIX}no_key"),
        Some(key) if name::check_shared(key).is_ok() => key.to_owned(),
        Some(key) => format!("{RESERVED_PREFIX}key:{:016x}", name::stable_hash(key)),
    }
}
