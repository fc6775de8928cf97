//! A database cluster in a temporary folder, and its server process.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::binaries::{Binaries, FOLDER_VARIABLE};
use super::cleanup::Cleanup;
use super::{ServerOptions, Stop};

/// Time limit for a server to start, recovery included, and to stop.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of ports to try. Another process may take a free port before the server does.
const MAX_PORTS: usize = 20;

/// A socket's path has at most 103 bytes on macOS, of which `/.s.PGSQL.65535` takes 15.
const MAX_SOCKET_FOLDER: usize = 88;

/// The `pg_hba.conf`. Over TCP, only the superuser needs no password.
const PG_HBA: &str = "local all all trust\n\
     local replication postgres trust\n\
     host all,replication postgres 127.0.0.1/32 trust\n\
     host all all 127.0.0.1/32 scram-sha-256\n";

#[derive(Debug)]
pub(super) struct Cluster {
    binaries: Binaries,
    version: u32,
    folder: PathBuf,
    port: u16,
    user: Option<User>,
    server: Mutex<Option<Child>>,
    /// Stops the server and removes the folder.
    cleanup: Option<Cleanup>,
    is_durable: bool,
}

/// The user that runs the server.
#[derive(Debug, Clone, Copy)]
struct User {
    name: &'static str,
    uid: u32,
    gid: u32,
}

impl Cluster {
    pub(super) fn start(binaries: Binaries, options: &ServerOptions) -> Self {
        // Copying a new cluster is much cheaper than another `initdb`.
        static TEMPLATE: OnceLock<Cluster> = OnceLock::new();
        let template = TEMPLATE.get_or_init(|| Self::create(binaries.clone()));
        let mut cluster = if template.binaries == binaries {
            template.copy()
        } else {
            Self::create(binaries)
        };
        cluster.is_durable = options.durable;
        cluster.initialize(options);
        cluster.started()
    }

    fn create(binaries: Binaries) -> Self {
        let cluster = Self::in_temporary_folder(binaries);
        cluster.check_access();
        let mut initdb = cluster.command(&[], "initdb");
        initdb.args([
            "-U",
            "postgres",
            "-A",
            "trust",
            "-E",
            "UTF8",
            "--locale=C",
            "--no-sync",
        ]);
        let said = initdb
            .arg("-D")
            .arg(cluster.data())
            .output()
            .expect("initdb runs");
        assert!(
            said.status.success(),
            "initdb: {}",
            String::from_utf8_lossy(&said.stderr)
        );
        cluster
    }

    /// Panics with the cause if the unprivileged user can't use the binaries or the temporary folder.
    fn check_access(&self) {
        let Some(User { name, uid, gid }) = self.user else {
            return;
        };
        for (folder, variable) in [
            (self.binaries.folder(), FOLDER_VARIABLE),
            (&self.folder, "TMPDIR"),
        ] {
            let mut enter = Command::new("sh");
            enter
                .args(["-c", r#"cd "$0""#])
                .arg(folder)
                .uid(uid)
                .gid(gid);
            assert!(
                enter.output().is_ok_and(|output| output.status.success()),
                "Postgres refuses to run as root, and the user `{name}` can't enter {}: \
                 let that user enter the folder and its parents, or set {variable} to another folder",
                folder.display()
            );
        }
    }

    /// The server must not be running.
    fn copy(&self) -> Self {
        let copy = Self::in_temporary_folder(self.binaries.clone());
        let copied = Command::new("cp")
            .arg("-a")
            .args([self.data(), copy.data()])
            .status();
        assert!(
            copied.is_ok_and(|status| status.success()),
            "the cluster's folder cannot be copied"
        );
        copy
    }

    fn in_temporary_folder(binaries: Binaries) -> Self {
        let folder = temporary_folder();
        // Started before the folder has any content, so that nothing can be left behind.
        let cleanup = Some(Cleanup::of(&folder));
        let user = unprivileged(&folder);
        Self {
            version: binaries.version(),
            binaries,
            folder,
            port: 0,
            user,
            server: Mutex::new(None),
            cleanup,
            is_durable: false,
        }
    }

    /// Starts the server on a free port.
    pub(super) fn started(mut self) -> Self {
        for _ in 0..MAX_PORTS {
            self.port = free_port();
            if self.try_run(&[]).is_ok() {
                return self;
            }
        }
        panic!("the Postgres server does not start:\n{}", self.log());
    }

    /// Copies this cluster, whose server must be stopped, as a standby.
    pub(super) fn copy_as_standby(&self) -> Self {
        let standby = self.copy();
        let primary = format!(
            "host={} port={} user=postgres",
            self.sockets().unwrap_or("127.0.0.1"),
            self.port
        );
        let settings = [
            (
                "unix_socket_directories",
                standby.sockets().unwrap_or_default(),
            ),
            ("primary_conninfo", &primary),
        ];
        let own = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
        standby.configure(&own);
        standby.write("standby.signal", "");
        standby
    }

    /// Returns the option of `CREATE DATABASE` that copies a template fastest.
    pub(super) fn copy_strategy(&self) -> &'static str {
        // Copying files needs two checkpoints, which are cheap without `fsync`.
        if self.version >= 15 && !self.is_durable {
            "STRATEGY file_copy"
        } else {
            ""
        }
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    /// Returns the folder of the Unix socket, or `None` if the server only listens on TCP. That is
    /// the case if the path is too long for a socket, or would need quoting in settings and URLs.
    pub(super) fn sockets(&self) -> Option<&str> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
        let folder = self.folder.to_str()?;
        (folder.len() <= MAX_SOCKET_FOLDER && folder.chars().all(is_plain)).then_some(folder)
    }

    #[cfg(test)]
    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Starts the stopped server, through the `wrapper` command unless that is empty.
    pub(super) fn run(&self, wrapper: &[&str]) {
        let deadline = Instant::now() + TIMEOUT;
        while let Err(error) = self.try_run(wrapper) {
            // The processes of a killed server may need a moment to end on a busy machine.
            let last = error.lines().rev().take(3);
            let is_in_use = last.filter(|line| line.contains("still in use")).count() > 0;
            assert!(is_in_use && Instant::now() < deadline, "{error}");
            sleep(Duration::from_millis(20));
        }
    }

    pub(super) fn stop(&self, how: Stop) {
        let mut server = self.server.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(mut child) = server.take() else {
            return;
        };
        let process = Pid::from_child(&child);
        let killed = match how {
            Stop::Fast => kill_process(process, Signal::INT),
            Stop::Immediate => kill_process(process, Signal::QUIT),
            // The child processes of a killed server would run on for a while and keep its shared memory.
            Stop::Kill => kill_process_group(process, Signal::KILL),
        };
        killed.expect("the server can be signalled");
        let deadline = Instant::now() + TIMEOUT;
        while child.try_wait().is_ok_and(|ended| ended.is_none()) {
            assert!(
                Instant::now() < deadline,
                "the server does not stop:\n{}",
                self.log()
            );
            sleep(Duration::from_millis(5));
        }
    }

    fn initialize(&self, options: &ServerOptions) {
        let setting = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let mut settings = vec![
            setting(
                "unix_socket_directories",
                self.sockets().unwrap_or_default(),
            ),
            setting("listen_addresses", "127.0.0.1"),
            setting("max_connections", "400"),
        ];
        if !options.durable {
            // Commits are still written to the operating system, so they survive a killed server.
            settings.extend([setting("fsync", "off"), setting("full_page_writes", "off")]);
        }
        settings.extend_from_slice(&options.settings);
        self.configure(&settings);
        self.write("pg_hba.conf", PG_HBA);
    }

    /// Adds settings. They override earlier ones of the same name.
    fn configure(&self, settings: &[(String, String)]) {
        let config = self.data().join("postgresql.conf");
        let mut text = fs::read_to_string(&config).expect("a cluster has its settings");
        for (name, value) in settings {
            text.push_str(&format!("{name} = '{}'\n", value.replace('\'', "''")));
        }
        self.write("postgresql.conf", &text);
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.data().join(name), text).expect("the cluster's folder can be written");
    }

    fn try_run(&self, wrapper: &[&str]) -> Result<(), String> {
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.folder.join("log"));
        let log = log.expect("the cluster's folder can be written");
        let mut postgres = self.command(wrapper, "postgres");
        postgres
            .arg("-D")
            .arg(self.data())
            .args(["-p", &self.port.to_string()]);
        // Each of the tests' short sessions spends a fifth of its time on page faults, which a heap
        // in huge pages avoids. Benchmarks use durable servers, and keep the usual allocator.
        if !self.is_durable {
            postgres.env(
                "GLIBC_TUNABLES",
                "glibc.malloc.top_pad=16777216:glibc.malloc.hugetlb=1",
            );
        }
        postgres.stdout(Stdio::null()).stderr(log);
        // In a process group of its own, so that Ctrl-C in the terminal does not reach it.
        let mut child = postgres.process_group(0).spawn().expect("postgres runs");
        let deadline = Instant::now() + TIMEOUT;
        while !self.is_ready(child.id()) {
            if let Ok(Some(_)) = child.try_wait() {
                return Err(format!("the server has ended:\n{}", self.log()));
            }
            assert!(
                Instant::now() < deadline,
                "the server is not ready:\n{}",
                self.log()
            );
            sleep(Duration::from_millis(5));
        }
        *self.server.lock().unwrap_or_else(PoisonError::into_inner) = Some(child);
        Ok(())
    }

    /// Reads whether the server accepts connections from `postmaster.pid`, which has the process id
    /// in its first line and the state in its last.
    fn is_ready(&self, id: u32) -> bool {
        let said = fs::read_to_string(self.data().join("postmaster.pid")).unwrap_or_default();
        said.lines().next() == Some(&id.to_string())
            && said
                .lines()
                .last()
                .is_some_and(|state| state.trim() == "ready")
    }

    /// Returns the server-wide value of a setting, which is empty for an application's own.
    pub(super) fn setting(&self, name: &str) -> String {
        let mut postgres = self.command(&[], "postgres");
        let output = postgres.args(["-C", name, "-D"]).arg(self.data()).output();
        String::from_utf8_lossy(&output.expect("postgres runs").stdout)
            .trim()
            .to_owned()
    }

    fn command(&self, wrapper: &[&str], name: &str) -> Command {
        let mut command = self.binaries.command(wrapper, name);
        command.current_dir(&self.folder);
        if let Some(User { uid, gid, .. }) = self.user {
            command.uid(uid).gid(gid);
        }
        command
    }

    fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.join("log")).unwrap_or_default()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let server = self
            .server
            .get_mut()
            .unwrap_or_else(PoisonError::into_inner);
        // The cleanup waits for the server's process to disappear, so reap it meanwhile.
        std::thread::scope(|scope| {
            scope.spawn(|| server.as_mut().map(Child::wait));
            drop(self.cleanup.take());
        });
    }
}

fn temporary_folder() -> PathBuf {
    // Short, because the path of a Unix socket is limited to about 100 bytes. The path is absolute.
    match tempfile::TempDir::with_prefix("alkpg-") {
        Ok(folder) => folder.keep(),
        Err(error) => panic!("can't create a folder: {error}; check TMPDIR"),
    }
}

/// Returns an unprivileged user if this process runs as root, which the server refuses.
fn unprivileged(folder: &Path) -> Option<User> {
    let owner = fs::metadata(folder).expect("the folder was just made");
    if owner.uid() != 0 {
        return None;
    }
    let user = ["postgres", "nobody"].into_iter().find_map(|name| {
        let found = uzers::get_user_by_name(name)?;
        Some(User {
            name,
            uid: found.uid(),
            gid: found.primary_group_id(),
        })
    });
    let user = user.expect("there is an unprivileged user to run the server as");
    chown(folder, Some(user.uid), Some(user.gid)).expect("root may give a folder away");
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("root may do this");
    Some(user)
}

fn free_port() -> u16 {
    let free = TcpListener::bind(("127.0.0.1", 0)).and_then(|port| port.local_addr());
    free.expect("the loopback has a free port").port()
}
