//! Keeping job data out of alerts, copies and oversized pages.

use alkstore::worker::Failure;
use alkstore::{OnConflict, QueueOpts, Result};
use alkstore_cli::serve::{PageOpts, router};
use rstest::rstest;

use crate::deleting::days_ago;
use crate::site::shows;
use crate::support::{Target, check};

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn doctor_can_hide_errors_keys_and_groups(#[case] target: Target) -> Result<()> {
    let store = days_ago(&target, 1).await?;
    let opts = QueueOpts::default()
        .backoff_base(2 * alkstore::DAY)
        .backoff_max(2 * alkstore::DAY);
    let mail = store.queue("mail", opts)?.typed();
    mail.set_policy(alkstore::Policy::default().group_limit(1).hold_on_dead())
        .await?;
    for number in 0..12 {
        let name = format!("ada{number}");
        let job = mail.job(&number).group(&name);
        job.unique(&name, OnConflict::Keep).send().await?;
    }
    let worker = store
        .worker("w", ())
        .handle(mail.slots(1), async |_, number| match number {
            0 => Err::<(), _>(Failure::permanent("550 no mailbox ada@example.com")),
            _ => Err("450 ada@example.com is full".into()),
        });
    worker.drain_now().await?;
    mail.job(&0).group("ada0").send().await?;
    check(&target, "doctor", 3, "ada");
    for line in ["doctor --hide-data", "doctor --hide-data --json"] {
        let hidden = check(&target, line, 3, "queue mail");
        assert!(!hidden.contains("ada"), "{hidden}");
    }
    Ok(())
}

#[tokio::test]
async fn a_page_shows_only_the_start_of_a_huge_value() -> Result<()> {
    let target = Target::sqlite();
    let store = target.open().await;
    let huge = vec!["é<>"; 300_000];
    let id = store
        .queue("q", QueueOpts::default())?
        .typed()
        .job(&huge)
        .send()
        .await?;
    let site = router(store, PageOpts::default().behind_own_login());
    for path in [
        format!("/value?id={id}&part=payload"),
        format!("/job?id={id}&payload=show"),
    ] {
        let page = shows(&site, &path, &["é&lt;&gt;", "alkstore export"]).await;
        assert!(page.len() < 3 << 20, "{} bytes", page.len());
    }
    Ok(())
}

#[cfg(unix)]
#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn a_new_copy_is_private(#[case] source: Target) {
    use std::fs::{Permissions, metadata, set_permissions};
    use std::os::unix::fs::PermissionsExt as _;

    let source = source.seed();
    if let Target::Sqlite(_) = source {
        set_permissions(source.url(), Permissions::from_mode(0o644)).expect("our file");
    }
    for prefix in ["", "sqlite://"] {
        let copy = Target::sqlite();
        source.run(&["copy", &source.url(), &format!("{prefix}{}", copy.url())]);
        let mode = metadata(copy.url()).expect("the copy").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{prefix}");
        check(&copy, "queues", 0, "mail");
    }
}

/// SQLite puts the write-ahead log beside the file that a link points to.
#[cfg(unix)]
#[test]
fn a_copy_through_a_link_has_a_private_log() {
    use std::fs::{Permissions, metadata, set_permissions};
    use std::os::unix::fs::{PermissionsExt as _, symlink};
    use std::process::{Command, Stdio};

    let (source, link, real) = (Target::sqlite().seed(), Target::sqlite(), Target::sqlite());
    set_permissions(source.url(), Permissions::from_mode(0o600)).expect("our file");
    symlink(real.url(), link.url()).expect("a link");
    let mut copy = Command::new(env!("CARGO_BIN_EXE_alkstore"));
    copy.args(["copy", "--follow", &source.url(), &link.url()]);
    let _copy = crate::browser::Process(copy.stdin(Stdio::piped()).spawn().expect("it starts"));
    let mode = || metadata(real.url() + "-wal").map(|log| log.permissions().mode() & 0o777);
    for _ in 0..600 {
        if mode().is_ok_and(|mode| mode == 0o600) {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    panic!("the log's mode is {:?}", mode());
}

#[cfg(unix)]
#[tokio::test]
async fn an_import_is_private_and_the_lock_for_migrations_follows_the_database() {
    use std::fs::{Permissions, metadata, set_permissions, write};
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};

    use alkstore_sqlite::sqlx::migrate::Migrator;

    let target = Target::sqlite().seed();
    let access = |path: String| {
        let file = metadata(path).expect("a file");
        (file.mode() & 0o777, file.uid(), file.gid())
    };
    assert_eq!(access(target.url()).0, 0o600);

    set_permissions(target.url(), Permissions::from_mode(0o660)).expect("our file");
    // Only root can give the database away.
    chown(target.url(), Some(65534), Some(65534)).ok();
    let folder = tempfile::tempdir().expect("a folder");
    write(
        folder.path().join("1_users.sql"),
        "CREATE TABLE users (name TEXT)",
    )
    .expect("a file");
    let migrator = Migrator::new(folder.path()).await.expect("a migration");
    let store = target.open().await;
    alkstore_sql::migrate(&store, &migrator, &migrator)
        .await
        .expect("it is applied");
    assert_eq!(access(target.url() + "-migrations"), access(target.url()));
}
