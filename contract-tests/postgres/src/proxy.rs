//! A TCP proxy that simulates network failures.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

/// Behaviour of a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Forwards all data.
    Pass,
    /// Closes new connections at once. Existing ones keep working.
    Refuse,
    /// Accepts and keeps all connections, but forwards nothing until the mode changes.
    Silent,
    /// Closes all existing and new connections.
    Cut,
}

/// A proxy on a port of the loopback interface. Dropping it closes its connections.
///
/// ```no_run
/// use alkstore_test_postgres::{Mode, PostgresServer, Proxy, ServerOptions};
///
/// let server = PostgresServer::start(&ServerOptions::new());
/// let proxy = Proxy::to(server.address());
/// let url = format!("postgres://postgres@127.0.0.1:{}/postgres", proxy.port());
/// proxy.set(Mode::Silent);
/// proxy.set(Mode::Pass);
/// ```
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    mode: Mode,
    target: (String, u16),
    delay: Duration,
    closed: bool,
    connections: Vec<TcpStream>,
    served: u64,
    round_trips: u64,
    /// Bytes that mark the next answer to lose.
    lose: Option<Vec<u8>>,
    lost_answers: u64,
}

/// The side of a connection that has sent the last data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Client,
    Server,
}

impl Proxy {
    /// Starts a proxy for a host and port, in [`Mode::Pass`].
    ///
    /// # Panics
    ///
    /// Panics if no port is free.
    #[must_use]
    pub fn to(target: (String, u16)) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("the loopback has a free port");
        let address = listener.local_addr().expect("a bound port has an address");
        let state = State {
            mode: Mode::Pass,
            target,
            delay: Duration::ZERO,
            closed: false,
            connections: Vec::new(),
            served: 0,
            round_trips: 0,
            lose: None,
            lost_answers: 0,
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            changed: Condvar::new(),
        });
        let accepting = Arc::clone(&shared);
        thread::spawn(move || accept(&listener, &accepting));
        Self { address, shared }
    }

    /// Returns its port on 127.0.0.1.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// Changes the mode, also for existing connections.
    pub fn set(&self, mode: Mode) {
        let mut state = self.shared.state();
        state.mode = mode;
        if mode == Mode::Cut {
            cut(&mut state);
        }
        drop(state);
        self.shared.changed.notify_all();
    }

    /// Changes the target and closes the existing connections.
    pub fn lead_to(&self, target: (String, u16)) {
        let mut state = self.shared.state();
        state.target = target;
        cut(&mut state);
    }

    /// Delays all data in each direction, as a distant server does.
    pub fn set_delay(&self, delay: Duration) {
        self.shared.state().delay = delay;
    }

    /// Drops the next read from the server that contains `bytes`, and closes its connection.
    ///
    /// ```no_run
    /// use alkstore_test_postgres::{PostgresServer, Proxy, ServerOptions};
    ///
    /// let server = PostgresServer::start(&ServerOptions::new());
    /// Proxy::to(server.address()).lose_answer(b"COMMIT\0");
    /// ```
    pub fn lose_answer(&self, bytes: &[u8]) {
        self.shared.state().lose = Some(bytes.to_vec());
    }

    /// Returns the number of answers that [`Proxy::lose_answer`] has dropped.
    #[must_use]
    pub fn lost_answers(&self) -> u64 {
        self.shared.state().lost_answers
    }

    /// Returns the number of connections so far, refused ones included.
    #[must_use]
    pub fn served(&self) -> u64 {
        self.shared.state().served
    }

    /// Returns the number of round trips so far: how often a client has sent data after an answer.
    ///
    /// ```no_run
    /// use alkstore_test_postgres::{PostgresServer, Proxy, ServerOptions};
    ///
    /// let server = PostgresServer::start(&ServerOptions::new());
    /// assert_eq!(Proxy::to(server.address()).round_trips(), 0);
    /// ```
    #[must_use]
    pub fn round_trips(&self) -> u64 {
        self.shared.state().round_trips
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        state.closed = true;
        cut(&mut state);
        drop(state);
        self.shared.changed.notify_all();
        // The accepting thread checks the state after each connection.
        TcpStream::connect(self.address).ok();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits while the proxy is silent. Returns `false` if the connection must be closed.
    fn may_pass(&self) -> bool {
        let silent = |state: &mut State| state.mode == Mode::Silent && !state.closed;
        let state = self.changed.wait_while(self.state(), silent);
        let state = state.unwrap_or_else(PoisonError::into_inner);
        state.mode != Mode::Cut && !state.closed
    }
}

fn cut(state: &mut State) {
    for connection in state.connections.drain(..) {
        connection.shutdown(Shutdown::Both).ok();
    }
}

fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    for client in listener.incoming() {
        let mut state = shared.state();
        if state.closed {
            return;
        }
        state.served += 1;
        let Ok(client) = client else { continue };
        if matches!(state.mode, Mode::Refuse | Mode::Cut) {
            continue;
        }
        if let Ok(kept) = client.try_clone() {
            state.connections.push(kept);
        }
        let (target, shared) = (state.target.clone(), Arc::clone(shared));
        drop(state);
        thread::spawn(move || serve(client, target, &shared));
    }
}

fn serve(client: TcpStream, target: (String, u16), shared: &Arc<Shared>) {
    if !shared.may_pass() {
        return;
    }
    let Ok(server) = TcpStream::connect(target) else {
        client.shutdown(Shutdown::Both).ok();
        return;
    };
    let (Ok(from_client), Ok(from_server)) = (client.try_clone(), server.try_clone()) else {
        return;
    };
    if let Ok(kept) = server.try_clone() {
        shared.state().connections.push(kept);
    }
    let answering = Arc::clone(shared);
    let last = Arc::new(Mutex::new(Side::Server));
    let also_last = Arc::clone(&last);
    thread::spawn(move || pump(Side::Server, from_server, client, (&answering, &also_last)));
    pump(Side::Client, from_client, server, (shared, &last));
}

/// Copies the data of one side until one of them closes, then closes both.
fn pump(
    side: Side,
    mut from: TcpStream,
    mut to: TcpStream,
    (shared, last): (&Shared, &Mutex<Side>),
) {
    // Otherwise the second part of an answer waits for a delayed acknowledgement.
    to.set_nodelay(true).ok();
    let mut buffer = [0; 16 * 1024];
    loop {
        let read = match from.read(&mut buffer) {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            read => read.unwrap_or(0),
        };
        let previous = std::mem::replace(
            &mut *last.lock().unwrap_or_else(PoisonError::into_inner),
            side,
        );
        let mut state = shared.state();
        state.round_trips += u64::from(read > 0 && side == Side::Client && side != previous);
        let is_marked = |mark: &mut Vec<u8>| (0..read).any(|at| buffer[at..read].starts_with(mark));
        if side == Side::Server && state.lose.take_if(is_marked).is_some() {
            state.lost_answers += 1;
            break;
        }
        let delay = state.delay;
        drop(state);
        thread::sleep(delay);
        if !shared.may_pass() || read == 0 || to.write_all(&buffer[..read]).is_err() {
            break;
        }
    }
    from.shutdown(Shutdown::Both).ok();
    to.shutdown(Shutdown::Both).ok();
}
