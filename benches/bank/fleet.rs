//! The client processes, and the notes that they have sent.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::Result;
use crate::client::{self, Config, Order};
use crate::journal::Note;

pub(crate) const CLIENTS: usize = 3;
/// Time after which a wait counts as a hang.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Fleet {
    pub(crate) config: Config,
    /// Replaces the target for the first client.
    pub(crate) first_target: Option<String>,
    /// Notes of the current epoch.
    pub(crate) notes: Vec<Note>,
    /// Running clients, the oldest first.
    clients: Vec<(Child, JoinHandle<Result>)>,
    channel: (Sender<Note>, Receiver<Note>),
}

impl Fleet {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            config,
            first_target: None,
            notes: Vec::new(),
            clients: Vec::new(),
            channel: channel(),
        }
    }

    /// Starts the missing clients.
    pub(crate) fn fill(&mut self) -> Result {
        while self.clients.len() < CLIENTS {
            self.config.seed = fastrand::Rng::with_seed(!self.config.seed).u64(..);
            let mut config = self.config.clone();
            self.config.version = config.version.next();
            if let (0, Some(target)) = (self.clients.len(), &self.first_target) {
                config.target.clone_from(target);
            }
            let mut child = Command::new(std::env::current_exe()?)
                .env(client::VARIABLE, serde_json::to_string(&config)?)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()?;
            let output = BufReader::new(child.stdout.take().ok_or("no pipe")?);
            let notes = self.channel.0.clone();
            let reader = thread::spawn(move || {
                output
                    .lines()
                    .try_for_each(|line| Ok(notes.send(serde_json::from_str(&line?)?)?))
            });
            self.clients.push((child, reader));
        }
        Ok(())
    }

    pub(crate) fn process(&self, client: usize) -> u32 {
        self.clients[client].0.id()
    }

    /// Kills clients at once, and collects their last notes.
    pub(crate) fn kill(&mut self, clients: std::ops::Range<usize>) -> Result {
        self.collect()?;
        for (child, _) in &mut self.clients[clients.clone()] {
            child.kill()?;
        }
        for (mut child, reader) in self.clients.drain(clients) {
            child.wait()?;
            reader.join().map_err(|_| "a reader panicked")??;
        }
        self.collect()
    }

    pub(crate) fn signal(&self, client: usize, signal: &str) -> Result {
        let process = self.process(client).to_string();
        let status = Command::new("kill")
            .args(["-s", signal, &process])
            .status()?;
        Ok(status
            .success()
            .then_some(())
            .ok_or("a client cannot be signalled")?)
    }

    pub(crate) fn order(&mut self, order: Order) -> Result {
        let line = serde_json::to_string(&order)?;
        for (child, _) in &mut self.clients {
            writeln!(child.stdin.as_mut().ok_or("no pipe")?, "{line}")?;
        }
        Ok(())
    }

    /// Collects the notes that have arrived. Fails if a client has ended by itself.
    pub(crate) fn collect(&mut self) -> Result {
        self.notes.extend(self.channel.1.try_iter());
        for (child, _) in &mut self.clients {
            if let Some(status) = child.try_wait()? {
                return Err(format!("a client ended with {status}").into());
            }
        }
        Ok(())
    }

    /// Waits until the notes since the last collection satisfy a condition.
    pub(crate) fn wait_for(&mut self, what: &str, is_met: impl Fn(&[Note]) -> bool) -> Result {
        let (from, begun) = (self.notes.len(), Instant::now());
        while !is_met(&self.notes[from..]) {
            if begun.elapsed() > TIMEOUT {
                let last = self
                    .notes
                    .iter()
                    .rfind(|note| matches!(note, Note::CallFailed(_)));
                // This tells a hang from a machine that is too slow to clear the backlog.
                let is_attempt = |note: &&Note| matches!(note, Note::Attempted(_));
                let attempts = self.notes[from..].iter().filter(is_attempt).count();
                let meanwhile = format!("{attempts} attempts ran meanwhile; last error: {last:?}");
                return Err(format!("timed out waiting for {what}; {meanwhile}").into());
            }
            thread::sleep(Duration::from_millis(10));
            self.collect()?;
        }
        Ok(())
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for (child, _) in &mut self.clients {
            child.kill().and_then(|()| child.wait()).ok();
        }
    }
}
