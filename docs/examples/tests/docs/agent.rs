//! Tests of the example agent: its requests with a stopped clock, and the program under SIGKILL.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use alkstore::testing::Clock;
use alkstore::worker::Failure;
use alkstore::{HOUR, JobState, MINUTE, SECOND, Store};
use alkstore_examples::agent::model::{Model, RETRY_AFTER};
use alkstore_examples::agent::tools::Tools;
use alkstore_examples::agent::{App, CHATS, REPORTS, http};
use alkstore_sqlite::SqliteOptions;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use serde_json::{Value, json};
use tower::ServiceExt as _;

type Result<T = ()> = std::result::Result<T, Failure>;

const CHAT: &str = "/chats/acme/1";

#[derive(serde::Deserialize)]
struct Line {
    id: i64,
    role: String,
    text: String,
    state: String,
}

fn describe(lines: &[Line]) -> Vec<String> {
    let describe = |line: &Line| format!("{} {}: {}", line.role, line.state, line.text);
    lines.iter().map(describe).collect()
}

struct Agent {
    app: App,
    model: Model,
    clock: Clock,
}

impl Agent {
    async fn new(throttle_every: u64) -> Result<Self> {
        Self::with_model(Model::new(Duration::ZERO, throttle_every)).await
    }

    async fn with_model(model: Model) -> Result<Self> {
        let clock = Clock::stopped();
        let store = Store::new(SqliteOptions::new().clock(&clock).open(":memory:").await?);
        let latency = Duration::ZERO;
        let app = App::open(store, model.clone(), Tools { latency }).await?;
        Ok(Self { app, model, clock })
    }

    async fn post(&self, path: &str, body: Value) -> Result<StatusCode> {
        let request = Request::post(path).header("content-type", "application/json");
        let request = request.body(Body::from(body.to_string()))?;
        let response = http::router(self.app.clone()).oneshot(request).await?;
        Ok(response.status())
    }

    async fn act(&self, action: &str, body: Value) -> Result {
        let status = self.post(&format!("{CHAT}/{action}"), body).await?;
        assert_eq!(status, StatusCode::ACCEPTED);
        Ok(())
    }

    async fn say(&self, text: &str) -> Result {
        self.act("messages", json!({ "text": text })).await
    }

    async fn stop(&self) -> Result {
        self.act("stop", json!({})).await
    }

    async fn lines(&self) -> Result<Vec<Line>> {
        let request = Request::get(CHAT).body(Body::empty())?;
        let response = http::router(self.app.clone()).oneshot(request).await?;
        let body = to_bytes(response.into_body(), usize::MAX).await?;
        Ok(serde_json::from_slice(&body)?)
    }

    /// Returns the body that answers the latest approval request.
    async fn answer(&self, is_approved: bool) -> Result<Value> {
        let lines = self.lines().await?;
        let request = lines.iter().rfind(|line| line.role == "Approval");
        Ok(json!({ "id": request.ok_or("no request")?.id, "is_approved": is_approved }))
    }

    /// Runs the worker, and returns the transcript.
    async fn run_for(&self, time: Duration) -> Result<Vec<String>> {
        let drained = self.app.worker().drain_for(&self.clock, time).await?;
        for failure in &drained.failures {
            let is_expected = |text: &&str| failure.error.contains(text);
            let expected = ["429", "invalid email address"];
            assert!(expected.iter().any(is_expected), "{failure:?}");
        }
        assert_eq!(drained.dead, 0);
        Ok(describe(&self.lines().await?))
    }

    async fn wait_for_model_call(&self) {
        while self.model.requests() == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    async fn run_now(&self) -> Result<Vec<String>> {
        self.run_for(Duration::ZERO).await
    }
}

#[tokio::test]
async fn messages_are_answered_in_order() -> Result {
    let agent = Agent::new(0).await?;
    let script = "search tea, search figs then report sales";
    agent.say(script).await?;
    agent.say("<b>thanks</b>").await?;
    assert_eq!(
        agent.run_for(HOUR).await?[2..],
        [
            "Tool Done: search tea: 3 results",
            "Tool Done: search figs: 4 results",
            "Tool Done: report sales: 5 pages",
            "Agent Done: Done. search tea: 3 results; search figs: 4 results; report sales: 5 pages.",
            "Agent Done: You said: <b>thanks</b>",
        ]
    );
    assert_eq!(agent.model.requests(), 4);

    // The idle workflow has ended, so this message starts another.
    let done = agent
        .app
        .store
        .queue_of(CHATS)
        .jobs(JobState::Done, None, 9)
        .await?
        .jobs;
    assert!(!done.is_empty());
    agent.say("bye").await?;
    assert_eq!(agent.run_now().await?[8..], ["Agent Done: You said: bye"]);
    Ok(())
}

#[tokio::test]
async fn invalid_requests_change_nothing() -> Result {
    let agent = Agent::new(0).await?;
    agent.say("mail bob@example.com").await?;
    let before = agent.run_now().await?;
    let (yes, long) = (agent.answer(true).await?, "x".repeat(3000));
    let own_message = json!({ "id": 1, "is_approved": true });
    for (path, body, status) in [
        ("/chats/a%2Fb/1/messages", json!({ "text": "hi" }), 400),
        ("/chats/acme/1/messages", json!({ "text": long }), 413),
        ("/chats/acme/1/approvals", own_message, 409),
        ("/chats/other/1/approvals", yes, 409),
    ] {
        assert_eq!(agent.post(path, body).await?, status, "{path}");
    }
    assert_eq!(agent.run_now().await?, before);
    Ok(())
}

#[tokio::test]
async fn a_throttled_turn_waits_for_retry_after() -> Result {
    let agent = Agent::new(2).await?;
    agent.say("search tea").await?;
    assert_eq!(agent.run_for(RETRY_AFTER - SECOND).await?.len(), 2);
    assert_eq!(agent.model.requests(), 2);
    let answer = "Agent Done: Done. search tea: 3 results.";
    assert_eq!(agent.run_for(2 * SECOND).await?[2..], [answer]);
    assert_eq!(agent.model.requests(), 3);
    Ok(())
}

#[tokio::test]
async fn mail_needs_an_approval_in_time() -> Result {
    let agent = Agent::new(0).await?;
    for (to, answer, state, result) in [
        ("a@example.com", Some(true), "Approved", "sent"),
        ("b@example.com", Some(false), "Denied", "not approved"),
        ("c@example.com", None, "Expired", "not approved"),
        ("nobody", Some(true), "Approved", "failed"),
    ] {
        agent.say(&format!("mail {to}")).await?;
        let asked = agent.run_for(MINUTE).await?;
        assert_eq!(asked.last(), Some(&format!("Approval Open: mail {to}")));
        if let Some(is_approved) = answer {
            let answer = agent.answer(is_approved).await?;
            agent.act("approvals", answer).await?;
        }
        let lines = agent.run_for(MINUTE + SECOND).await?;
        let [.., request, tool, _] = &lines[..] else {
            panic!("{lines:?}");
        };
        assert_eq!(*request, format!("Approval {state}: mail {to}"));
        assert!(tool.starts_with(&format!("Tool Done: mail {to}: {result}")));

        let (path, too_late) = (format!("{CHAT}/approvals"), agent.answer(true).await?);
        assert_eq!(agent.post(&path, too_late).await?, StatusCode::CONFLICT);
    }
    Ok(())
}

#[tokio::test]
async fn waiting_chats_do_not_block_their_tenant() -> Result {
    let agent = Agent::new(0).await?;
    for chat in 2..8 {
        let (path, text) = (format!("/chats/acme/{chat}/messages"), "mail a@example.com");
        agent.post(&path, json!({ "text": text })).await?;
    }
    agent.say("hello").await?;
    assert_eq!(agent.run_now().await?[1..], ["Agent Done: You said: hello"]);
    Ok(())
}

#[tokio::test]
async fn stop_drops_only_the_messages_before_it() -> Result {
    // The provider refuses its third request, so the second script backs off.
    for (situation, script) in [
        ("not started", None),
        ("backing off", Some("search a then search b")),
        ("waiting for approval", Some("mail a@example.com")),
        ("waiting for a child", Some("report sales")),
    ] {
        for is_worker_behind in [false, true] {
            let agent = Agent::new(if situation == "backing off" { 3 } else { 0 }).await?;
            if let Some(script) = script {
                agent.say(script).await?;
                agent.run_now().await?;
            }
            agent.say("unread").await?;
            let (before, requests) = (agent.lines().await?, agent.model.requests());
            agent.stop().await?;
            if !is_worker_behind {
                agent.run_now().await?;
                let workflow = agent.app.store.queue_of(CHATS).workflow_by_key("acme/1");
                assert!(workflow.get().await?.is_none(), "{situation}");
            }
            agent.say("next").await?;

            let stopped = |line: &String| line.replace("Open", "Stopped");
            let mut expected = Vec::from_iter(describe(&before).iter().map(stopped));
            expected.extend(["User Done: next", "Agent Done: You said: next"].map(String::from));
            assert_eq!(agent.run_now().await?, expected, "{situation}");
            assert_eq!(agent.run_for(HOUR).await?, expected, "{situation}");
            assert_eq!(agent.model.requests(), requests + 1, "{situation}");
            let reports = agent
                .app
                .store
                .queue_of(REPORTS)
                .jobs(JobState::Done, None, 1)
                .await?;
            assert!(reports.jobs.is_empty(), "{situation}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn stop_during_a_model_call_discards_its_reply() -> Result {
    for script in ["search tea", "hello"] {
        let agent = Agent::with_model(Model::new(SECOND / 4, 0)).await?;
        agent.say(script).await?;
        let stop = async {
            agent.wait_for_model_call().await;
            agent.stop().await
        };
        let (lines, ()) = tokio::try_join!(agent.run_now(), stop)?;
        assert_eq!(lines, [format!("User Stopped: {script}")]);
    }
    Ok(())
}

#[tokio::test]
async fn a_message_survives_a_stop_between_two_continuations() -> Result {
    let agent = Agent::with_model(Model::new(SECOND / 4, 0)).await?;
    agent.say("first").await?;
    let pause = async {
        agent.wait_for_model_call().await;
        Ok(agent.app.store.queue_of(CHATS).pause().await?)
    };
    tokio::try_join!(agent.run_now(), pause)?;
    agent.stop().await?;
    agent.say("next").await?;
    agent.app.store.queue_of(CHATS).resume().await?;
    assert_eq!(agent.run_now().await?[3..], ["Agent Done: You said: next"]);
    Ok(())
}

/// The program, which gets SIGKILL when this is dropped.
struct Program {
    process: Child,
    address: String,
}

impl Program {
    fn start(folder: &Path) -> Result<Self> {
        let process = Command::new(env!("CARGO_BIN_EXE_agent"))
            .args(["--port", "0"])
            .current_dir(folder)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let address = String::new();
        let mut program = Self { process, address };
        let mut url = String::new();
        BufReader::new(program.process.stdout.as_mut().ok_or("no output")?).read_line(&mut url)?;
        assert!(url.starts_with("http://127.0.0.1:"), "{url}");
        program.address = url.trim().replace("http://", "");
        Ok(program)
    }

    fn request(&self, method: &str, path: &str, body: &Value) -> Result<String> {
        let (body, mut stream) = (body.to_string(), TcpStream::connect(&self.address)?);
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or("no response")?;
        assert!(head.starts_with("HTTP/1.1 20"), "{head}");
        Ok(body.to_owned())
    }

    fn wait_for_lines(&self, count: usize) -> Result<Vec<Line>> {
        let start = Instant::now();
        loop {
            let lines: Vec<Line> = serde_json::from_str(&self.request("GET", CHAT, &json!({}))?)?;
            if lines.len() >= count {
                return Ok(lines);
            }
            assert!(start.elapsed() < MINUTE, "{:?}", describe(&lines));
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

#[test]
fn a_killed_agent_loses_and_repeats_no_message() -> Result {
    let folder = tempfile::tempdir()?;
    let first = Program::start(folder.path())?;
    assert!(first.request("GET", "/", &json!({}))?.contains(">Stop<"));
    // The approval keeps even a very late kill from missing the message.
    for text in ["search tea then mail a@example.com", "thanks"] {
        let path = format!("{CHAT}/messages");
        first.request("POST", &path, &json!({ "text": text }))?;
    }
    // The model is called again as soon as the search result is shown.
    first.wait_for_lines(3)?;
    drop(first);

    let second = Program::start(folder.path())?;
    let yes = json!({ "id": second.wait_for_lines(4)?[3].id, "is_approved": true });
    second.request("POST", &format!("{CHAT}/approvals"), &yes)?;
    assert_eq!(
        describe(&second.wait_for_lines(7)?),
        [
            "User Done: search tea then mail a@example.com",
            "User Done: thanks",
            "Tool Done: search tea: 3 results",
            "Approval Approved: mail a@example.com",
            "Tool Done: mail a@example.com: sent",
            "Agent Done: Done. search tea: 3 results; mail a@example.com: sent.",
            "Agent Done: You said: thanks",
        ]
    );
    Ok(())
}
