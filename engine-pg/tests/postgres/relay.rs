//! A TCP relay that reads the Postgres protocol and counts what passes through it.

use std::collections::HashSet;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use alkstore_contract_tests::postgres_server::Database;

#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Traffic {
    pub(crate) opened: u64,
    /// Connections that the client ended with a `Terminate` message.
    pub(crate) closed: u64,
    /// Connections that ended without one, which the server counts as abandoned.
    pub(crate) abandoned: u64,
    /// How often a client has waited for the server.
    pub(crate) round_trips: u64,
    pub(crate) statements: u64,
    /// Statements that the same connection had already prepared.
    pub(crate) prepared_again: u64,
    /// Errors and notices from the server.
    pub(crate) complaints: u64,
}

/// A port that relays to a server. Its sessions must not be encrypted.
#[derive(Clone)]
pub(crate) struct Relay {
    port: u16,
    traffic: Arc<Mutex<Traffic>>,
    /// Only connections of the current generation are relayed.
    generation: Arc<AtomicUsize>,
    login_delay: Arc<Mutex<Duration>>,
}

impl Relay {
    pub(crate) fn to(server: (String, u16)) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let relay = Self {
            port: listener.local_addr().unwrap().port(),
            traffic: Arc::default(),
            generation: Arc::default(),
            login_delay: Arc::default(),
        };
        let accepting = relay.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                accepting.serve(client.unwrap(), TcpStream::connect(&server).unwrap());
            }
        });
        relay
    }

    pub(crate) fn url(&self, database: &Database<'_>) -> String {
        format!(
            "postgres://postgres@127.0.0.1:{}/{}?sslmode=disable",
            self.port,
            database.name()
        )
    }

    pub(crate) fn round_trips(&self) -> u64 {
        self.traffic().round_trips
    }

    pub(crate) fn traffic(&self) -> Traffic {
        *self.traffic.lock().unwrap()
    }

    /// Returns the counts and resets them.
    pub(crate) fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut self.traffic.lock().unwrap())
    }

    /// Silently discards the requests of existing connections, like a firewall that has timed them
    /// out.
    pub(crate) fn forget_connections(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn delay_logins(&self, delay: Duration) {
        *self.login_delay.lock().unwrap() = delay;
    }

    fn serve(&self, client: TcpStream, server: TcpStream) {
        self.traffic.lock().unwrap().opened += 1;
        let [client_copy, server_copy] = [&client, &server].map(|stream| {
            stream.set_nodelay(true).unwrap();
            stream.try_clone().unwrap()
        });
        let relay = self.clone();
        thread::spawn(move || relay.forward_requests(client_copy, server_copy));
        let relay = self.clone();
        thread::spawn(move || relay.forward_responses(server, client));
    }

    fn forward_requests(&self, mut client: TcpStream, mut server: TcpStream) {
        let generation = self.generation.load(Ordering::SeqCst);
        let login_delay = *self.login_delay.lock().unwrap();
        thread::sleep(login_delay);
        let mut prepared = HashSet::new();
        let mut is_terminated = false;
        while let Some(message) = read_message(&mut client) {
            let kind = message[0];
            is_terminated = kind == b'X';
            let mut traffic = self.traffic.lock().unwrap();
            // `Q` is a simple query. The extended protocol has Parse, Execute and Sync.
            traffic.round_trips += u64::from(matches!(kind, b'S' | b'Q'));
            traffic.statements += u64::from(matches!(kind, b'E' | b'Q'));
            if kind == b'P' {
                let text = message[5..].split(|byte| *byte == 0).nth(1).unwrap();
                traffic.prepared_again += u64::from(!prepared.insert(text.to_vec()));
            }
            drop(traffic);
            if generation == self.generation.load(Ordering::SeqCst) {
                server.write_all(&message).ok();
            }
        }
        let mut traffic = self.traffic.lock().unwrap();
        traffic.closed += u64::from(is_terminated);
        traffic.abandoned += u64::from(!is_terminated);
        server.shutdown(Shutdown::Both).ok();
    }

    fn forward_responses(&self, mut server: TcpStream, mut client: TcpStream) {
        while let Some(message) = read_message(&mut server) {
            self.traffic.lock().unwrap().complaints += u64::from(matches!(message[0], b'E' | b'N'));
            client.write_all(&message).ok();
        }
        client.shutdown(Shutdown::Both).ok();
    }
}

/// Returns `None` when the connection ends.
fn read_message(from: &mut TcpStream) -> Option<Vec<u8>> {
    let mut first = [0];
    from.read_exact(&mut first).ok()?;
    // The first message of a session has no type. It begins with its length, whose first byte is
    // zero.
    let mut message = first.to_vec();
    let mut length = [0; 4];
    let unread = if first == [0] { 1 } else { 0 };
    from.read_exact(&mut length[unread..]).ok()?;
    message.extend_from_slice(&length[unread..]);
    let size = usize::try_from(u32::from_be_bytes(length)).ok()?;
    let start = message.len();
    message.resize(start + size.checked_sub(4)?, 0);
    from.read_exact(&mut message[start..]).ok()?;
    Some(message)
}
