//! Counts a program's flushes, and can simulate a disk with a fixed flush time.
//!
//! Durable SQLite is limited by flushes, whose time differs a hundredfold between disks. This crate
//! defines `fsync` and `fdatasync`, so the linker uses them instead of the C library's for all code
//! in the program, including each library's copy of SQLite. That only works on Linux.

#![deny(missing_docs)]

use std::fs::File;
use std::io;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// Environment variable with the simulated flush time in microseconds.
const VARIABLE: &str = "SIMULATED_FLUSH_MICROS";

/// Number of sleeps from which the timer's delay is estimated.
const CALIBRATION_SLEEPS: usize = 21;

static COUNT: AtomicU64 = AtomicU64::new(0);
static NANOS: AtomicU64 = AtomicU64::new(0);
static SIMULATION: OnceLock<Simulation> = OnceLock::new();

/// The disk that a program flushes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disk {
    /// The machine's own disk.
    Real,
    /// A simulated local SSD.
    Fast,
    /// A simulated network disk.
    Slow,
}

impl Disk {
    /// Returns the time of a flush, if the disk is simulated.
    #[must_use]
    pub const fn flush_time(self) -> Option<Duration> {
        match self {
            Self::Real => None,
            Self::Fast => Some(Duration::from_micros(130)),
            Self::Slow => Some(Duration::from_millis(2)),
        }
    }

    /// Selects this disk for a program that calls [`init`], and for its child processes.
    pub fn select_for(self, command: &mut Command) {
        match self.flush_time() {
            Some(time) => command.env(VARIABLE, time.as_micros().to_string()),
            None => command.env_remove(VARIABLE),
        };
    }
}

/// Starts the simulation, if [`Disk::select_for`] asked for one. Call it before any other work.
pub fn init() -> io::Result<()> {
    let Ok(micros) = std::env::var(VARIABLE) else {
        return Ok(());
    };
    if !cfg!(target_os = "linux") {
        return Err(io::Error::other("simulated disks need Linux"));
    }
    let time = Duration::from_micros(micros.parse().map_err(io::Error::other)?);
    let simulation = Simulation {
        sleep: time - timer_delay(time),
        // All processes of a measurement run the same program, so its file can be their common lock.
        lock: Mutex::new(File::open(std::env::current_exe()?)?),
    };
    SIMULATION.get_or_init(|| simulation);
    Ok(())
}

/// Returns the time by which a sleep typically ends late. Timer slack alone adds 50 µs on Linux.
/// Spinning would be exact, but would take a core from the measured program.
fn timer_delay(time: Duration) -> Duration {
    let mut delays = [(); CALIBRATION_SLEEPS].map(|()| {
        let start = Instant::now();
        std::thread::sleep(time);
        start.elapsed().saturating_sub(time)
    });
    delays.sort();
    // A sleep of zero would return at once, without the delay.
    delays[CALIBRATION_SLEEPS / 2].min(time * 9 / 10)
}

/// A number of flushes in this process, and the time that the disk spent on them.
#[derive(Debug, Clone, Copy)]
pub struct Flushes {
    /// Number of flushes.
    pub count: u64,
    /// Their total time.
    pub time: Duration,
}

impl Flushes {
    /// Returns all flushes since the process started.
    #[must_use]
    pub fn so_far() -> Self {
        Self {
            count: COUNT.load(Relaxed),
            time: Duration::from_nanos(NANOS.load(Relaxed)),
        }
    }

    /// Returns the flushes since this result of [`Self::so_far`].
    #[must_use]
    pub fn since(self) -> Self {
        let now = Self::so_far();
        Self {
            count: now.count - self.count,
            time: now.time - self.time,
        }
    }
}

/// A disk that serves one flush at a time, and writes nothing.
struct Simulation {
    sleep: Duration,
    /// The mutex excludes other threads, and the file's lock excludes other processes.
    lock: Mutex<File>,
}

impl Simulation {
    fn flush(&self) -> io::Result<()> {
        let file = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        file.lock()?;
        counted(|| std::thread::sleep(self.sleep));
        file.unlock()
    }
}

fn counted<T>(flush: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = flush();
    NANOS.fetch_add(start.elapsed().as_nanos() as u64, Relaxed);
    COUNT.fetch_add(1, Relaxed);
    result
}

#[cfg(target_os = "linux")]
mod replacements {
    use libc::{SYS_fdatasync, SYS_fsync, c_int, c_long};

    // SAFETY: both functions have the signature of the C function that they replace.
    #[unsafe(no_mangle)]
    extern "C" fn fsync(file: c_int) -> c_int {
        flush(SYS_fsync, file)
    }

    #[unsafe(no_mangle)]
    extern "C" fn fdatasync(file: c_int) -> c_int {
        flush(SYS_fdatasync, file)
    }

    fn flush(call: c_long, file: c_int) -> c_int {
        match super::SIMULATION.get() {
            Some(simulation) => simulation.flush().map_or(-1, |()| 0),
            // SAFETY: these system calls take only a descriptor, and reject an invalid one.
            None => super::counted(|| unsafe { libc::syscall(call, file) }) as c_int,
        }
    }
}
