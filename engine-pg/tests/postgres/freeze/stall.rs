//! A relay that stalls all of an instance's connections at a chosen protocol message.
//!
//! While stalled, it forwards nothing in either direction, not even the end of a connection, and
//! stops reading. The server can't tell this from a frozen process. Afterwards, it delivers
//! everything that was held up.

use std::sync::{Arc, Mutex};

use sqlx::PgPool;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;

/// When to stall. Messages are counted from one, across all connections.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Stall {
    Never,
    /// After this message of the client.
    Message(usize),
    /// After this `Execute` message. The statement keeps its locks until the `Sync` that follows.
    Execute(usize),
    /// Before this reply, of those that leave a transaction open.
    InTransaction(usize),
    /// Before a commit, while a transaction that has written to all these tables is idle.
    BeforeCommit(&'static [&'static str]),
    /// Before the first row of over 100 kB.
    LargeRow,
    /// When this many handlers have updated the shared row or are waiting for it. The trial
    /// watches for that.
    Updating(i64),
}

/// Messages since [`StallingRelay::arm`], as [`Stall`] counts them.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Counts {
    pub(super) messages: usize,
    pub(super) executes: usize,
    pub(super) in_transaction: usize,
}

#[derive(Clone)]
pub(crate) struct StallingRelay {
    pub(crate) port: u16,
    plan: Arc<Mutex<(Stall, Counts)>>,
    is_stalled: watch::Sender<bool>,
    observer: PgPool,
}

impl StallingRelay {
    /// Starts a relay to a local port. `observer` must connect to the same database directly.
    pub(crate) async fn to(port: u16, observer: PgPool) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let relay = Self {
            port: listener.local_addr().unwrap().port(),
            plan: Arc::new(Mutex::new((Stall::Never, Counts::default()))),
            is_stalled: watch::Sender::new(false),
            observer,
        };
        let accepting = relay.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(accepting.clone().serve(client, port));
            }
        });
        relay
    }

    pub(super) fn arm(&self, stall: Stall) {
        *self.plan.lock().unwrap() = (stall, Counts::default());
    }

    pub(super) fn counts(&self) -> Counts {
        self.plan.lock().unwrap().1
    }

    pub(crate) fn stall(&self) {
        self.is_stalled.send_replace(true);
    }

    pub(crate) fn resume(&self) {
        self.arm(Stall::Never);
        self.is_stalled.send_replace(false);
    }

    pub(crate) async fn stalled(&self) {
        self.is_stalled.subscribe().wait_for(|is| *is).await.ok();
    }

    async fn flowing(&self) {
        self.is_stalled.subscribe().wait_for(|is| !is).await.ok();
    }

    async fn serve(self, client: TcpStream, port: u16) {
        self.flowing().await;
        // The kernel would otherwise grow the buffer until a large reply fits into it.
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(128 << 10).unwrap();
        let server = socket.connect(([127, 0, 0, 1], port).into());
        let server = server.await.unwrap();
        let [(from_client, to_client), (from_server, to_server)] = [client, server].map(|stream| {
            stream.set_nodelay(true).ok();
            stream.into_split()
        });
        tokio::join!(
            self.forward_requests(from_client, to_server),
            self.forward_replies(from_server, to_client)
        );
    }

    async fn forward_requests(&self, client: OwnedReadHalf, mut server: OwnedWriteHalf) {
        let mut client = BufReader::new(client);
        let mut batch = Vec::new();
        while let Some(message) = read_message(&mut client).await {
            if self.is_awaited_commit(&message).await {
                self.stall();
            }
            self.flowing().await;
            let is_last = self.count_request(message[0]);
            batch.extend(message);
            // Messages that arrived together leave together. Otherwise a stall that another
            // connection triggers could split them, and trials would be harder to repeat.
            if is_last || client.buffer().is_empty() {
                if is_last {
                    self.stall();
                }
                server.write_all(&std::mem::take(&mut batch)).await.ok();
            }
        }
        self.flowing().await;
    }

    async fn forward_replies(&self, server: OwnedReadHalf, mut client: OwnedWriteHalf) {
        let mut server = BufReader::new(server);
        let mut batch = Vec::new();
        while let Some(message) = read_message(&mut server).await {
            if self.count_reply(&message) {
                self.stall();
            }
            self.flowing().await;
            batch.extend(message);
            if server.buffer().is_empty() {
                client.write_all(&std::mem::take(&mut batch)).await.ok();
            }
        }
        self.flowing().await;
    }

    /// Returns whether to stall after this request.
    fn count_request(&self, kind: u8) -> bool {
        let (stall, counts) = &mut *self.plan.lock().unwrap();
        counts.messages += 1;
        counts.executes += usize::from(kind == b'E');
        *stall == Stall::Message(counts.messages)
            || kind == b'E' && *stall == Stall::Execute(counts.executes)
    }

    /// Returns whether to stall before this reply.
    fn count_reply(&self, message: &[u8]) -> bool {
        let (stall, counts) = &mut *self.plan.lock().unwrap();
        match message {
            [b'Z', .., b'T'] => {
                counts.in_transaction += 1;
                *stall == Stall::InTransaction(counts.in_transaction)
            }
            [b'D', row @ ..] => *stall == Stall::LargeRow && row.len() > 100_000,
            _ => false,
        }
    }

    async fn is_awaited_commit(&self, message: &[u8]) -> bool {
        let (Stall::BeforeCommit(tables), _) = *self.plan.lock().unwrap() else {
            return false;
        };
        let text = String::from_utf8_lossy(message);
        // The message that begins a transaction may commit a setting too.
        let commit = text.split_once("COMMIT");
        if message[0] != b'Q' || commit.is_none_or(|(before, _)| before.contains("BEGIN")) {
            return false;
        }
        let has_written = sqlx::query_scalar(
            "SELECT EXISTS (SELECT FROM pg_stat_activity AS session
                WHERE datname = current_database() AND state = 'idle in transaction'
                    AND backend_xid IS NOT NULL AND $1::text[]::regclass[]::oid[] <@ ARRAY(
                        SELECT relation FROM pg_locks WHERE pid = session.pid AND mode = 'RowExclusiveLock'))",
        );
        let has_written = has_written.bind(tables).fetch_one(&self.observer);
        has_written.await.unwrap()
    }
}

/// Returns `None` when the connection ends.
async fn read_message(from: &mut BufReader<OwnedReadHalf>) -> Option<Vec<u8>> {
    let first = from.read_u8().await.ok()?;
    // A session's first message has no type. It begins with its length, whose first byte is zero.
    let length_at = usize::from(first != 0);
    let header = length_at + 4;
    let mut message = vec![first; header];
    from.read_exact(&mut message[1..]).await.ok()?;
    let length = u32::from_be_bytes(message[length_at..].try_into().ok()?);
    let mut body = vec![0; usize::try_from(length).ok()?.checked_sub(4)?];
    from.read_exact(&mut body).await.ok()?;
    message.extend_from_slice(&body);
    Some(message)
}
