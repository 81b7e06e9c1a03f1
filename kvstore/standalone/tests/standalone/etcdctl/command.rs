//! Runs one etcdctl command: passes its input, reads its output, and terminates it if it does not end by
//! itself.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use crate::program::Running;

/// Timeout of a command.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Path of an etcdctl binary.
#[derive(Clone, Debug)]
pub(crate) struct Etcdctl(pub(crate) PathBuf);

/// A line of a script: `[N>] arguments [< input]`.
///
/// `N>` is for commands that do not end by themselves: the test reads N lines and terminates them. In the
/// input, `|` ends a line. `""` is an empty argument.
#[derive(Debug)]
pub(crate) struct Line<'a> {
    lines: Option<usize>,
    args: Vec<&'a str>,
    input: String,
}

impl<'a> Line<'a> {
    pub(crate) fn parse(line: &'a str) -> Self {
        let (line, input) = line.split_once(" < ").unwrap_or((line, ""));
        let count = line
            .split_once("> ")
            .and_then(|(count, line)| Some((count.parse().ok()?, line)));
        let (lines, line) = count.map_or((None, line), |(count, line)| (Some(count), line));
        let args = line
            .split_whitespace()
            .map(|word| if word == "\"\"" { "" } else { word })
            .collect();
        Self {
            lines,
            args,
            input: input.replace('|', "\n"),
        }
    }
}

impl Etcdctl {
    pub(crate) fn command(&self, url: &str) -> Command {
        let mut command = Command::new(&self.0);
        command
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", url, "--command-timeout=20s"]);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// The output of a command, and its exit code.
    pub(crate) fn run(&self, url: &str, line: &Line<'_>) -> String {
        self.run_within(TIMEOUT, url, line)
    }

    /// Like [`Self::run`], for a command that takes about a minute.
    pub(crate) fn run_within_minutes(&self, url: &str, line: &Line<'_>) -> String {
        self.run_within(Duration::from_mins(4), url, line)
    }

    fn run_within(&self, timeout: Duration, url: &str, line: &Line<'_>) -> String {
        let mut child = Running(
            self.command(url)
                .args(&line.args)
                .stdin(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        // It may have ended without reading its input.
        let _ = child
            .0
            .stdin
            .take()
            .unwrap()
            .write_all(line.input.as_bytes());
        let (stdout, stderr) = (
            child.0.stdout.take().unwrap(),
            child.0.stderr.take().unwrap(),
        );
        let (stdout, stderr) = (lines_of(stdout), lines_of(stderr));
        let until = Instant::now() + timeout;
        let wanted = line.lines.unwrap_or(usize::MAX);
        let mut output = String::new();
        let is_in_time = read(&stdout, &mut output, wanted, until);
        let is_ended =
            is_in_time.unwrap_or_else(|| panic!("timeout of {:?} after\n{output}", line.args));
        if let Some(lines) = line.lines {
            assert!(
                !is_ended,
                "{:?} ended before it printed {lines} lines:\n{output}",
                line.args
            );
            // On SIGTERM, etcdctl cleans up: a leader of an election resigns.
            child.terminate();
            return output;
        }
        let mut errors = String::new();
        assert!(
            read(&stderr, &mut errors, usize::MAX, until).is_some(),
            "{:?} does not end",
            line.args
        );
        // The log of the client library contains timestamps.
        for line in errors.lines().filter(|line| !line.starts_with('{')) {
            output.push_str(line);
            output.push('\n');
        }
        output + &format!("code {:?}", child.0.wait().unwrap().code())
    }
}

/// Reads up to `wanted` lines. Returns whether the output has ended, or `None` after the timeout.
fn read(
    lines: &Receiver<String>,
    output: &mut String,
    wanted: usize,
    until: Instant,
) -> Option<bool> {
    for _ in 0..wanted {
        match lines.recv_timeout(until.saturating_duration_since(Instant::now())) {
            Ok(line) => *output += &line,
            Err(RecvTimeoutError::Disconnected) => return Some(true),
            Err(RecvTimeoutError::Timeout) => return None,
        }
    }
    Some(false)
}

/// Reads in a separate thread, so that no pipe fills up. The thread ends when the receiver is dropped.
fn lines_of(output: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, lines) = channel();
    thread::spawn(move || {
        let mut output = BufReader::new(output);
        let mut line = Vec::new();
        while output
            .read_until(b'\n', &mut line)
            .is_ok_and(|length| length > 0)
        {
            if sender
                .send(String::from_utf8_lossy(&line).into_owned())
                .is_err()
            {
                return;
            }
            line.clear();
        }
    });
    lines
}
