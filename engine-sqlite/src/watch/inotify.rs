//! File events on Linux.

use std::path::Path;
use std::sync::mpsc::SyncSender;
use std::time::Duration;
use std::{io, thread};

use notify::{Config, Event, INotifyWatcher, RecursiveMode, Watcher as _};

use crate::identity;

/// Pause between events of a burst.
const EVENT_PAUSE: Duration = Duration::from_millis(1);

/// Watches the database and its write-ahead log, until the returned value is dropped.
pub(super) fn watch(path: &Path, signals: SyncSender<()>) -> io::Result<Box<dyn Send>> {
    let on_event = move |event: notify::Result<Event>| {
        // Treat an error as a write, because it may hide a commit.
        let is_write = !event.is_ok_and(|event| event.kind.is_access());
        if is_write && signals.try_send(()).is_err() {
            // A check is already pending. Each commit raises several events, so sleep to let the
            // operating system coalesce them.
            thread::sleep(EVENT_PAUSE);
        }
    };
    let mut watcher = INotifyWatcher::new(on_event, Config::default()).map_err(io::Error::other)?;
    // Watch just the two files, so that other writes in the directory cost nothing. inotify still
    // reports when an open file is deleted.
    for file in identity::files(path) {
        let watched = watcher.watch(&file, RecursiveMode::NonRecursive);
        watched.map_err(io::Error::other)?;
    }
    Ok(Box::new(watcher))
}
