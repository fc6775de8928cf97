//! A loopback proxy that delays each direction and counts round trips. The runner includes this file
//! for its `hosted` setup.
//!
//! The tests' `Proxy` would distort the timings: its connections share a lock, and its smaller reads
//! delay a large claim several times.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

const DELAY: Duration = Duration::from_micros(400);

/// Large enough that a big message is read, and so delayed, only once.
const BUFFER: usize = 1 << 20;

static ROUND_TRIPS: AtomicU32 = AtomicU32::new(0);

/// Returns the number of round trips so far, across all connections.
pub(super) fn round_trips() -> u32 {
    ROUND_TRIPS.load(Ordering::Relaxed)
}

/// Starts a proxy to a local port, and returns its own port. It runs until the process ends.
pub(super) fn start(target: u16) -> io::Result<u16> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let port = listener.local_addr()?.port();
    thread::spawn(move || {
        for client in listener.incoming() {
            if let Err(error) = client.and_then(|client| connect(client, target)) {
                eprintln!("the proxy cannot connect: {error}");
            }
        }
    });
    Ok(port)
}

fn connect(client: TcpStream, target: u16) -> io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, target))?;
    let awaits_answer = Arc::new(AtomicBool::new(false));
    let has_asked = Arc::clone(&awaits_answer);
    forward(client.try_clone()?, server.try_clone()?, move || {
        has_asked.store(true, Ordering::SeqCst);
    })?;
    // Notifications and the later parts of a long answer aren't round trips.
    forward(server, client, move || {
        if awaits_answer.swap(false, Ordering::SeqCst) {
            ROUND_TRIPS.fetch_add(1, Ordering::Relaxed);
        }
    })
}

fn forward(
    mut from: TcpStream,
    mut to: TcpStream,
    on_read: impl Fn() + Send + 'static,
) -> io::Result<()> {
    to.set_nodelay(true)?;
    thread::spawn(move || {
        let mut buffer = vec![0; BUFFER];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            on_read();
            thread::sleep(DELAY);
            if to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        to.shutdown(Shutdown::Both).ok();
    });
    Ok(())
}
