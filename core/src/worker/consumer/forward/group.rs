//! Maps event keys to job groups. Group names are stored, so this mapping must never change.

use crate::name::{self, RESERVED_PREFIX};

/// Returns the key if it is a valid group name, and otherwise a reserved name. If two keys' hashes
/// collide, they share a group, which still preserves each key's order.
pub(super) fn of_key(key: Option<&str>) -> String {
    match key {
        None => format!("{RESERVED_PREFIX}no_key"),
        Some(key) if name::check_shared(key).is_ok() => key.to_owned(),
        Some(key) => format!("{RESERVED_PREFIX}key:{:016x}", name::stable_hash(key)),
    }
}
