//! Signals a process that runs a server and a worker, while a client keeps a request open.

use std::io::{BufReader, Read, Write as _};
use std::net::TcpStream;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use alkstore::worker::Failure;
use alkstore::{Drivers, JobState, MINUTE, QueueDef, SECOND, StopToken};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use alkstore_test::TestDb;
use anyhow::{Result, ensure};
use axum::{body::Body, routing::get};
use futures::stream;
use tokio::net::TcpListener;

use super::browsers::{self, PAYMENTS};

const SLOW: QueueDef<()> = QueueDef::new("slow");

/// The grace period of the examples.
const GRACE: Duration = Duration::from_secs(5);
/// The grace period of [`service`], all of which its job uses up.
const SHORT_GRACE: Duration = Duration::from_secs(2);
/// Allows a slow machine ten seconds to stop the worker and exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The end of a chunked response that wasn't cut off.
const LAST_CHUNK: &str = "\r\n0\r\n\r\n";

/// The guide's routes and shutdown, with a job and a response that never end.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a child process of the shutdown tests"]
#[allow(clippy::print_stdout, reason = "the parent reads the address")]
async fn service() -> Result<()> {
    let drivers = Drivers::new().with::<Sqlite>().with::<Postgres>();
    let store = drivers.open(&std::env::var("SERVICE_URL")?).await?;
    let stop = StopToken::on_signal()?;

    let endless = async || Body::from_stream(stream::pending::<std::io::Result<String>>());
    let routes = browsers::routes(store.clone(), stop.clone());
    let routes = routes.route("/endless", get(endless));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let queue = store.queue_of(SLOW);
    queue.job(&()).send().await?;
    let worker = store.worker("app", listener.local_addr()?);
    let worker = worker.handle(queue.slots(1), async |attempt, ()| {
        // The parent waits for this line, so its signal always finds the job running.
        println!("listening on {}", attempt.state);
        std::future::pending::<Result<(), Failure>>().await
    });
    let worker = worker.grace(SHORT_GRACE).abort_after(Duration::ZERO);
    let server = axum::serve(listener, routes).with_graceful_shutdown(stop.cancelled());
    worker.run_beside(server, stop).await??;
    store.close().await;
    Ok(())
}

/// A child process, which is killed when this is dropped.
struct Server {
    child: Child,
    output: BufReader<ChildStdout>,
    address: String,
}

impl Server {
    fn of_the_guide(db: &TestDb) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["existing::shutdown::service", "--exact"]);
        command.args(["--ignored", "--nocapture"]);
        Self::start(command.env("SERVICE_URL", db.url()))
    }

    /// Waits until the program prints its address.
    fn start(command: &mut Command) -> Result<Self> {
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let mut server = Self {
            output: BufReader::new(child.stdout.take().expect("its output")),
            address: "127.0.0.1:".to_owned(),
            child,
        };
        read_through(&mut server.output, &server.address)?;
        server.address += read_through(&mut server.output, "\n")?.trim();
        Ok(server)
    }

    fn request(&self, target: &str, headers: &str) -> Result<TcpStream> {
        let mut client = TcpStream::connect(&self.address)?;
        client.set_read_timeout(Some(MINUTE))?;
        let request = format!("{target} HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n");
        client.write_all(request.as_bytes())?;
        Ok(client)
    }

    /// Starts a request whose handler waits for a body that never arrives.
    fn stall_upload(&self, path: &str) -> Result<TcpStream> {
        let headers = "content-type: application/json\r\ncontent-length: 2\r\n\
                       expect: 100-continue\r\n";
        let mut client = self.request(&format!("POST {path}"), headers)?;
        read_through(&mut client, "100 Continue")?;
        Ok(client)
    }

    /// Returns how long the process took to exit successfully.
    fn stop(mut self, signal: &str) -> Result<Duration> {
        let (kill, start) = (
            format!("kill -{signal} {}", self.child.id()),
            Instant::now(),
        );
        ensure!(Command::new("sh").args(["-c", &kill]).status()?.success());
        while self.child.try_wait()?.is_none() {
            ensure!(start.elapsed() < EXIT_TIMEOUT, "the process keeps running");
            std::thread::sleep(SECOND / 50);
        }
        ensure!(self.child.wait()?.success());
        Ok(start.elapsed())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// Reads up to and including the first occurrence of `end`.
fn read_through(source: &mut impl Read, end: &str) -> Result<String> {
    let (mut text, mut byte) = (String::new(), [0]);
    while !text.ends_with(end) {
        ensure!(source.read(&mut byte)? == 1, "no {end:?} in {text:?}");
        text.push(byte[0].into());
    }
    Ok(text)
}

async fn assert_job_was_released(db: &TestDb) -> Result<()> {
    let queue = db.store().queue_of(SLOW);
    let jobs = queue.jobs(JobState::Pending, None, 10).await?.jobs;
    assert_eq!(Vec::from_iter(jobs.iter().map(|job| job.attempts)), [0]);
    Ok(())
}

#[alkstore_test::test]
async fn server_sent_events_resume_after_the_last_id_and_end_on_shutdown(db: TestDb) -> Result<()> {
    let payments = db.store().stream_of(PAYMENTS);
    payments.each(&[250, 100]).send().await?;
    let server = Server::of_the_guide(&db)?;
    let mut new_tab = server.request("GET /payments", "")?;
    // A new tab gets the head as its id, and none of the earlier events.
    assert!(!read_through(&mut new_tab, "id: 2\n\n")?.contains("data:"));
    let mut old_tab = server.request("GET /payments", "last-event-id: 1\r\n")?;
    assert!(!read_through(&mut old_tab, "id: 2\ndata: 100\n")?.contains("data: 250"));
    payments.event(&50).send().await?;
    for tab in [&mut new_tab, &mut old_tab] {
        read_through(tab, "id: 3\ndata: 50\n")?;
    }

    server.stop("TERM")?;
    for tab in [&mut new_tab, &mut old_tab] {
        read_through(tab, LAST_CHUNK)?;
    }
    assert_job_was_released(&db).await
}

#[alkstore_test::test]
async fn an_endless_response_delays_shutdown_only_for_the_stated_time(db: TestDb) -> Result<()> {
    let server = Server::of_the_guide(&db)?;
    let mut client = server.request("GET /endless", "")?;
    read_through(&mut client, "200 OK")?;
    assert!(server.stop("TERM")? >= SHORT_GRACE);
    assert_job_was_released(&db).await
}

#[alkstore_test::test]
async fn the_orders_example_stops_despite_a_stalled_request(db: TestDb) -> Result<()> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_orders"));
    let server = Server::start(command.args([db.url(), "127.0.0.1:0"]))?;
    let _client = server.stall_upload("/orders")?;
    assert!(server.stop("TERM")? >= GRACE);
    Ok(())
}

#[test]
fn the_agent_example_stops_despite_a_stalled_request() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut command = Command::new(env!("CARGO_BIN_EXE_agent"));
    let server = Server::start(command.args(["--port", "0"]).current_dir(&folder))?;
    let _client = server.stall_upload("/chats/acme/1/messages")?;
    assert!(server.stop("INT")? >= GRACE);
    Ok(())
}
