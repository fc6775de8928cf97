//! Replaces SQL at run time. `hooks.patch` adds this module to both engines.
//!
//! The files that it reads and writes are lists of NUL-terminated strings.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::sync::{LazyLock, Mutex};
use std::{env, fs};

static REPLACEMENTS: LazyLock<BTreeMap<&str, &str>> = LazyLock::new(|| {
    let file = fs::read_to_string(env::var("SQL_REPLACEMENTS").unwrap()).unwrap();
    let mut texts = file.leak().split_terminator('\0');
    std::iter::from_fn(|| texts.next().zip(texts.next())).collect()
});

/// Returns the SQL to execute instead of `sql`.
pub(crate) fn mutated(sql: &str) -> &str {
    record("SQL_EXECUTED", sql);
    REPLACEMENTS.get(sql).copied().unwrap_or(sql)
}

/// Appends new SQL to the file that `variable` names, if it is set.
pub(crate) fn record(variable: &str, sql: &str) {
    static SEEN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let Ok(path) = env::var(variable) else { return };
    let mut seen = SEEN.lock().unwrap();
    if seen.insert(sql.to_owned()) {
        let mut file = fs::File::options().append(true).open(path).unwrap();
        write!(file, "{sql}\0").unwrap();
    }
}
