//! The `locks` command.

use alkstore::__tools::{check_name, just_before};
use alkstore::engine::{Locks as _, Operate as _};
use alkstore::{BoxedStore, LockInfo};
use alkstore_diagnosis::output::{duration, store_now};
use serde_json::json;

use super::shell::quote;
use super::terminal::{Output, escape, table};
use super::{NOT_FOUND, SUCCESS};
use crate::Result;

/// Number of locks that are listed at a time.
const PAGE_SIZE: usize = 1000;

pub(crate) async fn list(store: &BoxedStore, output: &Output) -> Result<u8> {
    let mut all = Vec::<LockInfo>::new();
    loop {
        let last = all.last().map_or("", |lock| &lock.name);
        let page = store.locks(last, PAGE_SIZE).await?;
        if page.is_empty() {
            break;
        }
        all.extend(page);
    }
    let now = store_now(store).await?;
    let rows = || {
        let rows = all.iter().map(|lock| {
            let left = lock.expires_at.saturating_sub(now);
            let left = if left < 0 {
                "lapsed".to_owned()
            } else {
                duration(left)
            };
            [
                lock.name.clone(),
                lock.owner.clone(),
                lock.token.to_string(),
                left,
            ]
        });
        table(
            ["lock", "owner", "token", "time left"],
            &[2],
            rows.collect(),
            "no locks",
        )
    };
    output.print(&all, rows)?;
    Ok(SUCCESS)
}

/// Frees only the acquisition with this token, so that a late or repeated command can't take the
/// lock from its next holder.
pub(crate) async fn release(
    store: &BoxedStore,
    name: &str,
    token: Option<i64>,
    yes: bool,
    output: &Output,
) -> Result<u8> {
    // This refuses reserved names.
    check_name(name)?;
    let held = find_held(store, name).await?;
    match held.filter(|lock| token.is_none_or(|token| token == lock.token)) {
        Some(lock) if !yes => preview(store, &lock, output).await,
        Some(lock) if store.engine().release_lock(name, lock.token).await? => {
            let answer = json!({ "dry_run": false, "released": true });
            output.print(&answer, || format!("released the lock {name:?}"))?;
            Ok(SUCCESS)
        }
        _ => {
            let token = token.map(|token| format!(" with token {token}"));
            let text = format!("the lock {name:?} is not held{}", token.unwrap_or_default());
            eprintln!("alkstore: {}", escape(&text));
            Ok(NOT_FOUND)
        }
    }
}

async fn preview(store: &BoxedStore, lock: &LockInfo, output: &Output) -> Result<u8> {
    let (name, owner, token) = (&lock.name, &lock.owner, lock.token);
    let left_s = lock
        .expires_at
        .saturating_sub(store_now(store).await?)
        .max(0);
    // Without `=`, a name that starts with a dash would be taken for a flag.
    let separator = if name.starts_with('-') { '=' } else { ' ' };
    let flags = format!(" --release{separator}{} --token {token} --yes", quote(name));
    let command = output.shell.command("locks", &[], &flags);
    let warning = "A holder that is still alive keeps running, possibly at the same time as the next one. Make sure that it has stopped.";
    let answer = json!({
        "dry_run": true,
        "released": false,
        "name": name,
        "owner": owner,
        "token": token,
        "left_s": left_s,
        "warning": warning,
        "command": command,
    });
    output.print(&answer, || {
        format!(
            "the lock {name:?} is held by {owner:?} with token {token}, and has {} left\n{warning}\n\
             this would release the lock; to do it, run:\n    {command}",
            duration(left_s)
        )
    })?;
    Ok(SUCCESS)
}

/// Returns the lock with this name, unless its lease has expired. The name may be reserved.
pub(super) async fn find_held(store: &BoxedStore, name: &str) -> Result<Option<LockInfo>> {
    let now = store_now(store).await?;
    let mut after = just_before(name);
    loop {
        match store.engine().list_locks(&after, 1).await?.pop() {
            Some(next) if *next.name < *name => after = next.name,
            next => return Ok(next.filter(|lock| lock.name == name && lock.expires_at >= now)),
        }
    }
}
