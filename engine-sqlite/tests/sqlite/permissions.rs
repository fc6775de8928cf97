//! The permissions of new and existing databases.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};

use alkstore::Store;
use alkstore_sqlite::{Sqlite, SqliteOptions};
use sqlx::SqlitePool;

use crate::support::Files;

/// Checks that the folder has exactly the three files of an open database, all with this mode.
#[track_caller]
fn assert_modes(files: &Files, mode: u32) {
    let entries = fs::read_dir(files.folder.path()).expect("a folder");
    let modes = entries.map(|entry| {
        let metadata = entry.and_then(|entry| entry.metadata()).expect("a file");
        format!("{:o}", metadata.permissions().mode() & 0o777)
    });
    assert_eq!(Vec::from_iter(modes), vec![format!("{mode:o}"); 3]);
}

#[tokio::test]
async fn a_new_database_is_private() {
    let files = Files::new();
    let _store = Store::<Sqlite>::open(&files.database())
        .await
        .expect("it opens");
    assert_modes(&files, 0o600);

    let (link, files) = (Files::new(), Files::new());
    symlink(files.database(), link.database()).expect("a link");
    let _store = Store::<Sqlite>::open(&link.database())
        .await
        .expect("it opens");
    assert_modes(&files, 0o600);

    let files = Files::new();
    let pool = SqlitePool::connect_lazy(&format!("sqlite:{}?mode=rwc", files.database()));
    let opening = SqliteOptions::new().over_pool(pool.expect("a pool"));
    let _engine = opening.await.expect("it opens");
    assert_modes(&files, 0o600);
}

#[tokio::test]
async fn an_existing_database_keeps_its_permissions() {
    let files = Files::new();
    fs::write(files.database(), "").expect("a file");
    fs::set_permissions(files.database(), Permissions::from_mode(0o660)).expect("a mode");
    let _store = Store::<Sqlite>::open(&files.database())
        .await
        .expect("it opens");
    assert_modes(&files, 0o660);
}

/// NFS only grants an exclusive lock on a file that is open for writing.
#[test]
fn an_existing_lock_file_is_opened_for_writing() {
    let files = Files::new();
    let (database, lock) = (files.database(), files.database() + "-migrations");
    for _ in 0..2 {
        let file = alkstore_sqlite::__open_beside(database.as_ref(), lock.as_ref());
        file.expect("it opens").set_len(0).expect("it is writable");
    }
}
