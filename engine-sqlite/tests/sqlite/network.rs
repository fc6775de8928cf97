//! Windows shares. The other systems' network file systems are tested in `deployment`.

use alkstore::Store;
use alkstore_sqlite::SqliteOptions;

use crate::support::chain;

/// `WINE_SHARE` names a writable UNC path. Without one, there is nothing to test.
#[tokio::test]
async fn a_database_on_a_windows_share_needs_a_single_host() {
    let Some(share) = std::env::var_os("WINE_SHARE") else {
        return;
    };
    let folder = tempfile::tempdir_in(share).expect("a folder");
    let path = folder.path().join("app.db");
    let path = path.to_str().expect("text");
    let error = SqliteOptions::new().open(path).await.expect_err("a share");
    assert!(chain(&error).contains("single_host"), "{error:?}");
    let engine = SqliteOptions::new().single_host(true).open(path).await;
    Store::new(engine.expect("it opens")).close().await;
}
