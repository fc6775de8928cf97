//! Mistakes in a deployment: files that the service can't write, and a mounted file.
//!
//! Each scenario runs in a child process, because it changes the user or the mounts.

use std::fs::{self, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use alkstore::{Error, Migrate, Result, Store};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};

use crate::support::{Files, chain};

/// The environment variable that names the child process's folder.
const FOLDER: &str = "ALKSTORE_SQLITE_TEST_DEPLOYMENT";
const NOBODY: u32 = 65534;

/// Writes to the descriptor, because the test harness hides what a passing test prints.
fn report_skip(reason: &str) {
    writeln!(std::io::stderr(), "SKIPPED: {reason}").ok();
}

fn run_child(mut command: Command, test: &str, files: &Files) {
    let folder = files.folder.path().canonicalize().expect("a folder");
    let test = format!("deployment::{test}");
    command.args(["--exact", &test, "--ignored"]);
    let output = command.env(FOLDER, folder).output().expect("a child");
    std::io::stderr().write_all(&output.stderr).ok();
    let output = String::from_utf8_lossy(&output.stdout);
    assert!(output.contains("1 passed"), "{output}");
}

fn run_in_mount_namespace(test: &str) {
    let files = Files::new();
    let unshare = |flags: &[&str]| {
        let mut command = Command::new("unshare");
        command.args(flags);
        command
    };
    let can_mount = |flags: &&[&str]| {
        let mut probe = unshare(flags);
        probe.args(["mount", "-t", "tmpfs", "tmpfs"]);
        let output = probe.arg(files.folder.path()).output();
        output.is_ok_and(|output| output.status.success())
    };
    let choices: [&[&str]; 2] = [&["--mount"], &["--mount", "--map-root-user"]];
    let Some(flags) = choices.into_iter().find(can_mount) else {
        return report_skip(&format!("`{test}` needs `unshare` and a mount namespace"));
    };
    let mut command = unshare(flags);
    command.arg(std::env::current_exe().expect("this program"));
    run_child(command, test, &files);
}

/// Returns whether `mount` succeeded.
fn mount(options: &[&str], source: impl AsRef<Path>, target: &Path) -> bool {
    let mut command = Command::new("mount");
    command.args(options).arg(source.as_ref()).arg(target);
    command.output().expect("mount").status.success()
}

fn bind(source: &Path, target: &Path) {
    assert!(mount(&["--bind"], source, target), "{target:?}");
}

fn bind_read_only(path: &Path) {
    bind(path, path);
    assert!(mount(&["-o", "remount,bind,ro"], path, path), "{path:?}");
}

fn new_folder(parent: &Path, name: &str) -> PathBuf {
    let folder = parent.join(name);
    fs::create_dir(&folder).expect("a folder");
    folder
}

fn empty_file(path: PathBuf) -> PathBuf {
    fs::write(&path, "").expect("a file");
    path
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("a mode");
}

async fn open(path: &Path) -> Result<Sqlite> {
    let path = path.to_str().expect("a path of text");
    SqliteOptions::new().open(path).await
}

async fn over_pool(name: &Path) -> Result<Sqlite> {
    let options = SqliteConnectOptions::new().filename(name);
    let pool = SqlitePoolOptions::new().connect_lazy_with(options.create_if_missing(true));
    SqliteOptions::new().over_pool(pool).await
}

/// Creates a folder with a closed database, and returns the paths of both.
async fn existing_database(parent: &Path, name: &str) -> (PathBuf, PathBuf) {
    let folder = new_folder(parent, name);
    let database = folder.join("app.db");
    let engine = open(&database).await.expect("it opens");
    Store::new(engine).close().await;
    (folder, database)
}

/// Collects the errors that don't explain their cause, so that one run shows them all.
#[derive(Default)]
struct Unexplained(Vec<String>);

impl Unexplained {
    /// Opens `database` in each way, and expects errors that quote `folder`.
    async fn check(&mut self, database: &Path, folder: &Path) {
        let expected = format!("{folder:?}");
        let uri = format!("file:{}?mode=rwc", database.display()).replace(' ', "%20");
        for opened in [
            open(database).await,
            over_pool(database).await,
            over_pool(Path::new(&uri)).await,
        ] {
            let Err(error) = opened else {
                self.0.push(format!("{database:?} was opened"));
                continue;
            };
            assert!(matches!(error, Error::Database(_)), "{error:?}");
            assert!(!error.is_transient(), "{error:?}");
            let message = chain(&error);
            if !(message.contains(&expected) && message.contains("write-ahead log")) {
                self.0.push(message);
            }
        }
    }

    fn assert_none(self) {
        assert!(self.0.is_empty(), "{}", self.0.join("\n"));
    }
}

#[test]
fn the_error_names_the_folder_that_this_user_must_be_able_to_write() {
    let files = Files::new();
    chmod(files.folder.path(), 0o777);
    let program = Command::new(std::env::current_exe().expect("this program"));
    run_child(program, "open_without_permissions", &files);
}

/// Switches from root, which ignores permissions, to another user. Returns `false` if that fails.
#[allow(unsafe_code, reason = "std can't change the running process's user")]
fn leave_root() -> bool {
    // SAFETY: these calls take no pointers.
    unsafe { libc::geteuid() != 0 || (libc::setgid(NOBODY) == 0 && libc::setuid(NOBODY) == 0) }
}

#[tokio::test]
#[ignore = "started by another test, in a process of its own"]
async fn open_without_permissions() {
    let Some(root) = std::env::var_os(FOLDER).map(PathBuf::from) else {
        return;
    };
    if !leave_root() || fs::read_dir(&root).is_err() {
        return report_skip("`open_without_permissions` needs a user other than root");
    }
    let mut errors = Unexplained::default();

    let new = new_folder(&root, "new database");
    chmod(&new, 0o555);
    errors.check(&new.join("app.db"), &new).await;

    let (existing, database) = existing_database(&root, "existing").await;
    chmod(&existing, 0o555);
    errors.check(&database, &existing).await;

    // SQLite creates its files next to the link's target.
    for (name, folder) in [("link.db", &existing), ("dangling.db", &new)] {
        let target = folder.strip_prefix(&root).expect("a child").join("app.db");
        symlink(target, root.join(name)).expect("a link");
        errors.check(&root.join(name), folder).await;
    }

    let before_wal = new_folder(&root, "rollback journal");
    let database = before_wal.join("app.db");
    let connection = rusqlite::Connection::open(&database).expect("it opens");
    connection
        .execute_batch("CREATE TABLE users (name)")
        .expect("a table");
    drop(connection);
    chmod(&before_wal, 0o555);
    errors.check(&database, &before_wal).await;

    for mode in [0o444, 0o000] {
        for suffix in ["", "-wal", "-shm"] {
            let (folder, database) = existing_database(&root, &format!("{mode:o}{suffix}")).await;
            let file = folder.join(format!("app.db{suffix}"));
            if !suffix.is_empty() {
                // SQLite would repair the mode of an empty file that this user owns.
                fs::write(&file, [0; 64]).expect("a file");
            }
            chmod(&file, mode);
            errors.check(&database, &folder).await;
        }
    }

    let private = new_folder(&root, "private");
    let (_, database) = existing_database(&private, "data").await;
    chmod(&private, 0o000);
    errors.check(&database, &private.join("data")).await;
    let check = SqliteOptions::new().migrate(Migrate::Check);
    let opened = check.open(&format!("{}/app.db", private.display())).await;
    let hidden = chain(&opened.expect_err("it does not open"));

    // Otherwise the parent couldn't delete them, unless it is root.
    for folder in [new, existing, before_wal, private] {
        chmod(&folder, 0o755);
    }
    errors.assert_none();
    assert!(!hidden.contains("does not exist"), "{hidden}");
}

#[test]
fn the_error_names_the_folder_on_a_read_only_file_system() {
    run_in_mount_namespace("open_on_read_only_mounts");
}

#[tokio::test]
#[ignore = "started by another test, in a process of its own"]
async fn open_on_read_only_mounts() {
    let Some(root) = std::env::var_os(FOLDER).map(PathBuf::from) else {
        return;
    };
    let mut errors = Unexplained::default();

    let (folder, database) = existing_database(&root, "folder").await;
    bind_read_only(&folder);
    errors.check(&database, &folder).await;
    errors.check(&folder.join("new.db"), &folder).await;
    errors.assert_none();
}

#[test]
fn a_mounted_file_is_refused() {
    run_in_mount_namespace("open_on_mounts");
}

/// Returns whether `open` and `over_pool` refuse the database, with an error that has `advice`.
async fn refusals(database: &Path, advice: &str) -> [bool; 2] {
    let mut refused = [false; 2];
    for (is_refused, has_pool) in refused.iter_mut().zip([false, true]) {
        let size = || fs::metadata(database).map(|file| file.len()).ok();
        let before = size();
        let opened = match has_pool {
            true => over_pool(database).await,
            false => open(database).await,
        };
        match opened {
            Ok(engine) => Store::new(engine).close().await,
            Err(error) => {
                assert!(chain(&error).contains(advice), "{error:?}");
                assert!(!error.is_transient(), "{error:?}");
                assert_eq!(size(), before, "the database has changed");
                *is_refused = true;
            }
        }
    }
    refused
}

async fn mount_refusals(database: &Path) -> [bool; 2] {
    refusals(database, "close it cleanly").await
}

#[tokio::test]
#[ignore = "started by another test, in a process of its own"]
async fn open_on_mounts() {
    let Some(root) = std::env::var_os(FOLDER).map(PathBuf::from) else {
        return;
    };
    let host = new_folder(&root, "host");
    let container = new_folder(&root, "odd \\ \t name");
    let (link, database) = (root.join("link.db"), container.join("app.db"));
    symlink(&database, &link).expect("a link");
    assert_eq!(mount_refusals(&link).await, [false; 2], "no mount");

    // The file keeps the device number of its folder.
    bind(&empty_file(host.join("app.db")), &database);
    assert_eq!(mount_refusals(&link).await, [true; 2], "through a link");
    let plain = empty_file(root.join("plain.db"));
    bind(&empty_file(host.join("plain.db")), &plain);
    assert_eq!(mount_refusals(&plain).await, [true; 2], "the file");

    // The file's mount still exists, but the folder's hides it.
    bind(&host, &container);
    assert_eq!(mount_refusals(&link).await, [false; 2], "the folder");

    // With layers on two file systems, a file's device number differs from its folder's.
    let [lower, upper, merged] = ["lower", "upper", "merged"].map(|name| new_folder(&root, name));
    for layer in [&lower, &upper] {
        assert!(mount(&["-t", "tmpfs"], "tmpfs", layer));
    }
    let layers = format!(
        "lowerdir={},upperdir={},workdir={},xino=off",
        lower.display(),
        new_folder(&upper, "files").display(),
        new_folder(&upper, "work").display(),
    );
    if !mount(&["-t", "overlay", "-o", &layers], "overlay", &merged) {
        return report_skip("a part of `open_on_mounts` needs an overlay file system");
    }
    let database = merged.join("app.db");
    assert_eq!(mount_refusals(&database).await, [false; 2], "an overlay");
}
