//! A simulated disk, which several processes can share.
//!
//! The database is in `live`, which stands for the operating system's cache. A flush copies a file
//! to `platter`. It reads the file when it starts, but the copy only counts once it has ended. A
//! file survives a power cut only if its folder was flushed after its creation.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, Weak};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use tempfile::TempDir;

/// For [`Disk::fail_once`].
pub(crate) const ANY_THREAD: &str = "";
const DATABASE: &str = "app.db";
const LOG: &str = "app.db-wal";
const BLOCK: usize = 4096;
const MIN_FLUSH_TIME: Duration = Duration::from_millis(2);

static DISKS: Mutex<Vec<Weak<Disk>>> = Mutex::new(Vec::new());
/// Looking up the disk of every write is slow, so that only starts with the first fault.
static IS_ANY_FAULTY: AtomicBool = AtomicBool::new(false);

pub(crate) struct Disk {
    root: PathBuf,
    state: Mutex<State>,
    resumed: Condvar,
    /// Stays open, because closing it would drop SQLite's locks.
    database: OnceLock<File>,
    _folder: Option<TempDir>,
}

#[derive(Default)]
struct State {
    flush_time: Duration,
    is_stalled: bool,
    is_full: bool,
    /// The next flush of the log fails, if it runs on a thread whose name has this prefix.
    fails_on: Option<&'static str>,
    /// Blocks of the log that a failed flush has dropped. As on Linux, they stay in the cache, but
    /// later flushes skip them until they are written again.
    holes: BTreeSet<usize>,
    /// Whether a failed flush also evicts its holes.
    discards: bool,
    /// Whether a failure is also reported to each other descriptor of the log, at its next flush.
    tells_all: bool,
    untold: BTreeSet<RawFd>,
    /// The number of flushes that each thread has begun, by its name.
    flushes: BTreeMap<String, usize>,
}

/// Resumes a stalled disk when dropped, so that a failed test doesn't hang.
pub(crate) struct Stall(Arc<Disk>);

impl Drop for Stall {
    fn drop(&mut self) {
        self.0.state().is_stalled = false;
        self.0.resumed.notify_all();
    }
}

impl Disk {
    pub(crate) fn new() -> Arc<Self> {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path().canonicalize().expect("a path");
        for name in ["live", "platter"] {
            fs::create_dir(root.join(name)).expect("a folder");
        }
        Self::register(root, Some(folder))
    }

    /// Uses the disk of another process, given its [`Disk::root`].
    pub(crate) fn join(root: PathBuf) -> Arc<Self> {
        Self::register(root, None)
    }

    fn register(root: PathBuf, folder: Option<TempDir>) -> Arc<Self> {
        let disk = Arc::new(Self {
            root,
            state: Mutex::default(),
            resumed: Condvar::new(),
            database: OnceLock::new(),
            _folder: folder,
        });
        DISKS.lock().expect("no panic").push(Arc::downgrade(&disk));
        disk
    }

    pub(crate) fn with_file(path: &Path) -> Option<Arc<Self>> {
        let disks = DISKS.lock().expect("no panic").clone();
        let mut disks = disks.iter().filter_map(Weak::upgrade);
        disks.find(|disk| path.starts_with(disk.root.join("live")))
    }

    pub(crate) fn is_any_faulty() -> bool {
        IS_ANY_FAULTY.load(SeqCst)
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the path of the database.
    pub(crate) fn path(&self) -> String {
        self.live(DATABASE).display().to_string()
    }

    pub(crate) fn set_flush_time(&self, time: Duration) {
        self.state().flush_time = time;
    }

    pub(crate) fn stall(self: &Arc<Self>) -> Stall {
        self.state().is_stalled = true;
        Stall(Arc::clone(self))
    }

    pub(crate) fn set_full(&self, is_full: bool) {
        IS_ANY_FAULTY.store(true, SeqCst);
        self.state().is_full = is_full;
    }

    /// Fails the next flush of the log on a thread whose name starts with `thread`.
    pub(crate) fn fail_once(&self, thread: &'static str) {
        IS_ANY_FAULTY.store(true, SeqCst);
        self.state().fails_on = Some(thread);
    }

    /// Makes a failed flush drop its pages from the cache, as Btrfs and macOS do.
    pub(crate) fn discard_on_failure(&self) {
        self.state().discards = true;
    }

    /// Reports failures as Linux does. By default, only the caller of the failed flush hears of it.
    pub(crate) fn tell_every_descriptor(&self) {
        self.state().tells_all = true;
    }

    /// Call this after closing the descriptors that haven't been told yet, because their numbers are reused.
    pub(crate) fn forget_descriptors(&self) {
        self.state().untold.clear();
    }

    /// Drops the holes from the cache, as any system may when memory is short.
    pub(crate) fn evict_holes(&self) {
        let on_disk = fs::read(self.platter(LOG)).expect("a log");
        let cached = File::options().write(true).open(self.live(LOG));
        let cached = cached.expect("a log");
        let holes = self.state().holes.clone();
        for start in holes.iter().map(|block| block * BLOCK) {
            let bytes = (start..start + BLOCK).map(|at| on_disk.get(at).copied().unwrap_or(0));
            let written = cached.write_all_at(&Vec::from_iter(bytes), start as u64);
            written.expect("written");
        }
    }

    pub(crate) fn has_holes(&self) -> bool {
        !self.state().holes.is_empty()
    }

    pub(crate) fn flushes_by_thread(&self) -> BTreeMap<String, usize> {
        self.state().flushes.clone()
    }

    pub(crate) fn flushes(&self) -> usize {
        self.state().flushes.values().sum()
    }

    /// Records a write, and returns `false` if the disk is full.
    pub(crate) fn write(&self, path: &Path, at: usize, bytes: usize) -> bool {
        let mut state = self.state();
        if path.ends_with(LOG) && !state.is_full {
            let blocks = at / BLOCK..(at + bytes).div_ceil(BLOCK);
            state.holes.retain(|block| !blocks.contains(block));
        }
        !state.is_full
    }

    /// Returns `false` if the flush failed.
    pub(crate) fn flush(&self, file: &File, path: &Path) -> bool {
        let thread = thread::current().name().unwrap_or_default().to_owned();
        *self.state().flushes.entry(thread.clone()).or_default() += 1;
        let _one_at_a_time = self.lock("device");
        let name = match path.is_dir() {
            true => "names",
            false => (path.file_name().and_then(|name| name.to_str())).expect("a name"),
        };
        let mut bytes = if path.is_dir() {
            names(path)
        } else {
            read(file)
        };
        let time = self.state().flush_time.max(MIN_FLUSH_TIME);
        thread::sleep(time);
        let stalled = self.resumed.wait_while(self.state(), |it| it.is_stalled);
        let mut state = stalled.expect("no panic");
        if name == LOG && (state.fails_on.is_some() || !state.holes.is_empty()) {
            let mut old = fs::read(self.platter(LOG)).unwrap_or_default();
            old.resize(bytes.len(), 0);
            let blocks = bytes.chunks_mut(BLOCK).zip(old.chunks(BLOCK)).enumerate();
            let fails = state.fails_on.take_if(|prefix| thread.starts_with(*prefix));
            for (block, (new, old)) in blocks {
                if fails.is_some() && new != old {
                    state.holes.insert(block);
                } else if state.holes.contains(&block) {
                    new.copy_from_slice(old);
                }
            }
            if fails.is_some() {
                if state.tells_all {
                    state.untold = descriptors_of(path);
                    state.untold.remove(&file.as_raw_fd());
                }
                if state.discards {
                    drop(state);
                    self.evict_holes();
                }
                return false;
            }
        }
        if name == LOG && state.untold.remove(&file.as_raw_fd()) {
            return false;
        }
        drop(state);
        let _no_cut = self.lock("cut");
        // Truncating first would free the file's memory, which is slow.
        let mut options = File::options();
        let copy = options.create(true).write(true).open(self.platter(name));
        let copy = copy.expect("a file");
        copy.write_all_at(&bytes, 0).expect("a copy");
        copy.set_len(bytes.len() as u64).expect("a length");
        true
    }

    /// Returns a folder with the database as it would be after a power cut, and the result of
    /// calling `at_cut` at that moment. With `rng`, random unflushed blocks reach the disk too.
    pub(crate) fn cut<T>(&self, mut rng: Option<&mut Rng>, at_cut: impl FnOnce() -> T) -> (Cut, T) {
        let folder = tempfile::tempdir().expect("a folder");
        let _no_flush_ends = self.lock("cut");
        let result = at_cut();
        let names = fs::read_to_string(self.platter("names")).unwrap_or_default();
        for name in names.lines().filter(|name| [DATABASE, LOG].contains(name)) {
            let mut bytes = fs::read(self.platter(name)).unwrap_or_default();
            if let Some(rng) = &mut rng {
                let open = || File::open(self.live(name)).expect("a file");
                let cached = match name {
                    DATABASE => read(self.database.get_or_init(open)),
                    _ => read(&open()),
                };
                bytes.resize(bytes.len().max(cached.len()), 0);
                for (block, new) in bytes.chunks_mut(BLOCK).zip(cached.chunks(BLOCK)) {
                    if rng.bool() {
                        block[..new.len()].copy_from_slice(new);
                    }
                }
            }
            fs::write(folder.path().join(name), bytes).expect("a copy");
        }
        (Cut(folder), result)
    }

    /// Takes a lock that also excludes other processes.
    fn lock(&self, name: &str) -> File {
        let file = File::create(self.root.join(name)).expect("a file");
        file.lock().expect("locked");
        file
    }

    fn live(&self, name: &str) -> PathBuf {
        self.root.join("live").join(name)
    }

    fn platter(&self, name: &str) -> PathBuf {
        self.root.join("platter").join(name)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic")
    }
}

/// The files that have survived a power cut.
pub(crate) struct Cut(TempDir);

impl Cut {
    pub(crate) fn path(&self) -> String {
        self.0.path().join(DATABASE).display().to_string()
    }

    /// Returns the log's salt, which changes whenever the log restarts.
    pub(crate) fn salt(&self) -> Option<Vec<u8>> {
        let log = fs::read(self.0.path().join(LOG)).ok()?;
        log.get(16..24).map(<[u8]>::to_vec)
    }
}

fn names(folder: &Path) -> Vec<u8> {
    let entries = folder.read_dir().expect("a folder");
    let lines = entries.map(|entry| format!("{}\n", entry.expect("a file").file_name().display()));
    String::from_iter(lines).into_bytes()
}

fn descriptors_of(path: &Path) -> BTreeSet<RawFd> {
    let links = fs::read_dir("/proc/self/fd").expect("a folder").flatten();
    let links = links.filter(|link| fs::read_link(link.path()).is_ok_and(|it| it == path));
    BTreeSet::from_iter(links.filter_map(|link| link.file_name().to_str()?.parse().ok()))
}

fn read(file: &File) -> Vec<u8> {
    let length = file.metadata().expect("a file").len();
    let mut bytes = vec![0; usize::try_from(length).expect("a small file")];
    // The file may shrink meanwhile.
    file.read_exact_at(&mut bytes, 0).ok();
    bytes
}
