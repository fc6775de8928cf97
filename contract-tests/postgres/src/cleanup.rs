//! A process that stops the server and removes its folder, even if the tests are killed.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Waits for the end of its input, a pipe that closes when the test process ends.
const SCRIPT: &str = r#"
cat >/dev/null
pid=$(head -n 1 "$1/data/postmaster.pid" 2>/dev/null)
if [ -n "$pid" ]; then
    kill -s QUIT "$pid" 2>/dev/null
    n=0
    while kill -s 0 "$pid" 2>/dev/null && [ "$n" -lt 100 ]; do sleep 0.05; n=$((n + 1)); done
fi
rm -rf "$1"
"#;

#[derive(Debug)]
pub(super) struct Cleanup(Child);

impl Cleanup {
    pub(super) fn of(folder: &Path) -> Self {
        let mut script = Command::new("sh");
        script.args(["-c", SCRIPT, "cleanup"]).arg(folder);
        script
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        // In a process group of its own, so that a signal to the tests does not reach it.
        Self(script.process_group(0).spawn().expect("a shell runs"))
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        self.0.wait().ok();
    }
}
