//! Starting, pausing and killing worker processes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use super::bank::Bank;
use super::worker::{CONFIG, Config, Point, REPORT};
use super::{Handler, TIMEOUT, wait_until};

pub struct Fleet {
    pub handler: Handler,
    url: String,
    started: i64,
}

impl Fleet {
    pub fn new(bank: &Bank, handler: Handler) -> Self {
        Self {
            handler,
            url: bank.url(),
            started: 0,
        }
    }

    /// Starts a worker, and waits until it has reached the breakpoint, if there is one.
    pub fn start(&mut self, breakpoint: Option<(i64, Point)>) -> Process {
        self.start_on(self.url.clone(), breakpoint)
    }

    pub fn start_on(&mut self, url: String, breakpoint: Option<(i64, Point)>) -> Process {
        self.started += 1;
        let config = Config {
            url,
            handler: self.handler,
            number: self.started,
            breakpoint,
        };
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args([
                "transfers::worker::main",
                "--exact",
                "--ignored",
                "--nocapture",
            ])
            .env(CONFIG, serde_json::to_string(&config).unwrap())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, reports) = channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if let Some((_, report)) = line.split_once(REPORT) {
                    sender.send(report.to_owned()).ok();
                }
            }
        });
        let process = Process {
            number: self.started,
            child,
            reports,
        };
        if let Some((_, point)) = breakpoint {
            assert_eq!(process.next_report(), format!("{point:?}"));
        }
        process
    }
}

/// A worker process, which is killed on drop.
pub struct Process {
    pub number: i64,
    child: Child,
    reports: Receiver<String>,
}

impl Process {
    pub fn pause(&self) {
        self.signal("STOP");
        wait_until("all threads have stopped", || {
            let threads = std::fs::read_dir(format!("/proc/{}/task", self.child.id())).unwrap();
            threads.flatten().all(|thread| {
                std::fs::read_to_string(thread.path().join("stat"))
                    .is_ok_and(|stat| stat.contains(") T "))
            })
        });
    }

    /// Resumes the worker from its breakpoint, and returns whether that attempt succeeded.
    pub fn finish_attempt(&mut self, instruction: &str) -> bool {
        writeln!(self.child.stdin.as_mut().unwrap(), "{instruction}").unwrap();
        self.signal("CONT");
        self.next_report().starts_with("Ok")
    }

    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        assert_eq!(self.child.wait().unwrap().signal(), Some(9));
    }

    fn next_report(&self) -> String {
        let report = self.reports.recv_timeout(TIMEOUT).unwrap();
        println!("worker {}: {report}", self.number);
        report
    }

    fn signal(&self, name: &str) {
        let kill = format!("kill -{name} {}", self.child.id());
        assert!(
            Command::new("sh")
                .args(["-c", &kill])
                .status()
                .unwrap()
                .success()
        );
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
