//! Follows the tutorial: runs its commands in order, and compares their output with the page.
//!
//! The programs run in child processes of this test binary, which saves linking two more. Runs 2
//! and 3 share a program, because they only differ in a lease and an optional hang. This package
//! can't run the CLI, so its listings are compared with the jobs in the database instead.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};

use alkstore::{JobState, MINUTE, Queue, QueueDef, Store};
use alkstore_sqlite::Sqlite;
use tempfile::TempDir;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const PAGE: &str = include_str!("../../../guide/build-a-service.md");
/// The process id that the page shows.
const PID: &str = "29960";

macro_rules! program {
    ($name:ident, $file:literal) => {
        #[allow(clippy::print_stdout, reason = "the tutorial shows this output")]
        mod $name {
            include!($file);

            #[test]
            #[ignore = "a child process of the tutorial's test"]
            fn program() {
                main().expect("the program succeeds");
                // Exit before the test harness prints its summary.
                std::process::exit(0);
            }
        }
    };
}

program!(first, "tutorial/first.rs");
program!(last, "tutorial/last.rs");

/// Returns the language and text of each of the page's code blocks.
fn blocks() -> impl Iterator<Item = (&'static str, &'static str)> {
    let blocks = PAGE.split("```").skip(1).step_by(2);
    blocks.map(|block| block.split_once('\n').expect("a language"))
}

/// Applies one of the page's diffs to a program.
fn patch(program: &str, diff: &str) -> String {
    let without = |sign: char| -> String {
        let lines = diff.split_inclusive('\n');
        let kept = lines.filter(|line| !line.starts_with(sign));
        kept.map(|line| &line[1..]).collect()
    };
    let (before, after) = (without('+'), without('-'));
    assert_eq!(program.matches(&before).count(), 1, "{diff}");
    program.replace(&before, &after)
}

#[test]
fn the_page_shows_the_tested_programs() {
    let of = |kind| blocks().filter_map(move |(found, text)| (found == kind).then_some(text));
    let [first, second] = Vec::from_iter(of("rust,ignore"))[..] else {
        panic!("the page must have two programs");
    };
    assert_eq!(first, include_str!("tutorial/first.rs"));
    let third = of("diff").fold(second.to_owned(), |program, diff| patch(&program, diff));
    assert_eq!(third, include_str!("tutorial/last.rs"));
}

/// A running program, which is killed when this is dropped.
struct Process {
    child: Child,
    lines: Receiver<String>,
}

impl Process {
    /// Returns the next line, but skips any warning other than `expected`. A slow machine or an
    /// old SQLite can cause warnings that the page doesn't show.
    fn next_line(&self, expected: &str) -> std::result::Result<String, RecvTimeoutError> {
        loop {
            let line = self.lines.recv_timeout(MINUTE)?;
            if line == expected || !line.starts_with(" WARN") {
                return Ok(line);
            }
        }
    }

    /// Waits for the program's next lines, and compares them with the page.
    fn prints(&self, expected: &str) -> Result {
        for expected in expected.lines() {
            let line = self.next_line(expected);
            let line = line.map_err(|error| format!("waiting for {expected:?}: {error}"))?;
            assert_eq!(line, expected.replace(PID, &self.child.id().to_string()));
        }
        Ok(())
    }

    /// Checks that the program succeeds without printing anything more.
    fn ends(mut self) -> Result {
        assert_eq!(self.next_line(""), Err(RecvTimeoutError::Disconnected));
        assert!(self.child.wait()?.success());
        Ok(())
    }

    fn press_ctrl_c(self) -> Result {
        let kill = format!("kill -INT {}", self.child.id());
        assert!(Command::new("sh").args(["-c", &kill]).status()?.success());
        self.ends()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

struct Tutorial {
    folder: TempDir,
    /// The remaining commands, each with its output. A running worker's output has no command.
    transcript: std::vec::IntoIter<(&'static str, &'static str)>,
}

impl Tutorial {
    fn new() -> Result<Self> {
        let mut transcript = Vec::new();
        for (kind, text) in blocks() {
            if kind == "console" {
                let commands = text.split("$ ").skip(1);
                transcript.extend(commands.filter_map(|command| command.split_once('\n')));
            } else if kind == "text" {
                transcript.push(("", text));
            }
        }
        Ok(Self {
            folder: tempfile::tempdir()?,
            transcript: transcript.into_iter(),
        })
    }

    /// Checks that this is the page's next command, and returns the output that the page shows.
    fn output_of(&mut self, command: &str) -> &'static str {
        let (shown, output) = self.transcript.next().expect("another command");
        assert_eq!(shown, command);
        output
    }

    /// Starts the page's next command, and waits for the output that the page shows.
    fn start(&mut self, program: &str, command: &str) -> Result<Process> {
        let (variables, argument) = command.split_once("cargo run -q -- ").ok_or(command)?;
        // The test harness takes the program's argument for a filter that matches nothing.
        let mut child = Command::new(std::env::current_exe()?)
            .args([argument, &format!("tutorial::{program}::program")])
            .args(["--exact", "--ignored", "--nocapture", "--quiet"])
            .envs(variables.trim().split_once('='))
            .env("NO_COLOR", "1")
            .current_dir(&self.folder)
            .stdout(Stdio::piped())
            .spawn()?;
        let stdout = BufReader::new(child.stdout.take().ok_or("no output")?);
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            let mut lines = stdout.lines().map_while(std::io::Result::ok);
            lines.try_for_each(|line| sender.send(line))
        });
        let process = Process { child, lines };
        process.prints("\nrunning 1 test")?;
        process.prints(self.output_of(command))?;
        Ok(process)
    }

    fn run(&mut self, program: &str, command: &str) -> Result {
        self.start(program, command)?.ends()
    }

    /// Compares an `alkstore jobs` listing with the jobs' ids, attempts and errors.
    async fn lists(&mut self, queue: &Queue<Sqlite>, state: JobState) -> Result {
        let flag = match state {
            JobState::Dead => " --dead",
            JobState::Processing => " --processing",
            _ => "",
        };
        let shown = self.output_of(&format!("alkstore jobs {}{flag}", queue.name()));
        // The first line is either the table's header or "no jobs".
        let rows = Vec::from_iter(shown.lines().skip(1));
        let jobs = queue.jobs(state, None, 10).await?.jobs;
        assert_eq!(rows.len(), jobs.len(), "{shown}");
        for (row, job) in rows.iter().zip(jobs) {
            let attempts = format!("{}/{}", job.attempts, job.max_attempts);
            let columns = Vec::from_iter(row.split_whitespace().take(3));
            let expected = [job.id.to_string(), job.priority.to_string(), attempts];
            assert_eq!(columns, expected);
            assert!(row.ends_with(&job.last_error.unwrap_or_default()), "{row}");
        }
        Ok(())
    }
}

#[tokio::test]
async fn each_command_prints_what_the_page_shows() -> Result {
    let mut page = Tutorial::new()?;

    // Run 1.
    page.run("first", "cargo run -q -- ada@example.com")?;
    let path = page.folder.path().join("shop.db").display().to_string();
    let store = Store::<Sqlite>::open(&path).await?;
    let queue = |name| store.queue_of(QueueDef::<()>::new(name));
    let (greetings, packing, mail) = (queue("greetings"), queue("packing"), queue("mail"));
    page.lists(&greetings, JobState::Pending).await?;
    page.run("first", "cargo run -q -- work")?;
    page.lists(&greetings, JobState::Pending).await?;

    // Run 2.
    page.run("last", "cargo run -q -- ada@example.com")?;
    page.lists(&packing, JobState::Pending).await?;
    let worker = page.start("last", "cargo run -q -- work")?;
    page.run("last", "cargo run -q -- list")?;
    page.run("last", "cargo run -q -- bob")?;
    worker.prints(page.output_of(""))?;
    page.lists(&mail, JobState::Dead).await?;
    let shown = page.output_of("alkstore requeue mail --all --yes");
    let requeued = mail.requeue_where(|_| true, 10).await?.changed;
    assert_eq!(shown, format!("requeued {requeued} job\n"));
    worker.prints(page.output_of(""))?;
    worker.press_ctrl_c()?;

    // Run 3.
    page.run("last", "cargo run -q -- grace@example.com")?;
    let jammed = page.start("last", "JAM=1 cargo run -q -- work")?;
    page.output_of(&format!("kill -9 {PID}"));
    drop(jammed);
    page.run("last", "cargo run -q -- list")?;
    page.lists(&packing, JobState::Processing).await?;
    let worker = page.start("last", "cargo run -q -- work")?;
    page.run("last", "cargo run -q -- list")?;
    worker.press_ctrl_c()?;

    // The dashboard's picture shows one dead job.
    page.output_of("alkstore serve");
    assert_eq!(mail.jobs(JobState::Dead, None, 10).await?.jobs.len(), 1);
    assert_eq!(page.transcript.next(), None);
    store.close().await;
    Ok(())
}
