//! Runs other programs, either as child processes with captured output or in place of xtask.

use std::{
    ffi::OsStr,
    fmt::Write as _,
    io::{self, Read},
    os::unix::process::CommandExt,
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, ensure};

/// The number of trailing output lines that the error for a failed program includes.
const TAIL_LINES: usize = 15;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error("cannot start `{command}`")]
    NotStarted { command: String, source: io::Error },
    #[error(
        "`{command}` failed ({status}); the end of its output:\n{}",
        tail(output)
    )]
    Failed {
        command: String,
        status: String,
        output: String,
    },
}

impl CommandError {
    /// Whether the output indicates that a server could not be reached.
    pub(crate) fn looks_unreachable(&self) -> bool {
        matches!(self, Self::Failed { output, .. } if looks_unreachable(output))
    }
}

/// Runs a command with no standard input, and returns its interleaved standard output and standard
/// error. If the command fails, the error contains that output.
pub(crate) fn run_quietly(command: &mut Command) -> Result<String, CommandError> {
    let shown = describe(command);
    let not_started = |source| CommandError::NotStarted {
        command: shown.clone(),
        source,
    };

    // Send both output streams to the same pipe, so that their lines stay in order.
    let (mut reader, writer) = io::pipe().map_err(not_started)?;
    let second_writer = writer.try_clone().map_err(not_started)?;
    let spawned = command
        .stdin(Stdio::null())
        .stdout(writer)
        .stderr(second_writer)
        .spawn();
    // Close the write ends of the output pipe that `command` still holds. Otherwise, reading the
    // pipe would never end.
    command.stdout(Stdio::null()).stderr(Stdio::null());

    let mut child = spawned.map_err(not_started)?;
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes).map_err(not_started)?;
    let status = child.wait().map_err(not_started)?;

    let output = String::from_utf8_lossy(&bytes).into_owned();
    if status.success() {
        Ok(output)
    } else {
        Err(CommandError::Failed {
            command: shown,
            status: status.to_string(),
            output,
        })
    }
}

/// Runs a command whose output the user should see, such as a build.
pub(crate) fn run(command: &mut Command) -> anyhow::Result<()> {
    let status = command
        .status()
        .with_context(|| format!("cannot start `{}`", describe(command)))?;
    ensure!(status.success(), "`{}` failed", describe(command));
    Ok(())
}

/// Runs a command and returns its standard output, or `None` if it failed.
pub(crate) fn query(command: &mut Command) -> Option<String> {
    let output = command
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .output()
        .ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Replaces this process with `command`, so that the command receives signals directly and
/// determines the exit code.
pub(crate) fn become_command(mut command: Command) -> anyhow::Result<ExitCode> {
    let error = command.exec();
    Err(error).with_context(|| format!("cannot start `{}`", describe(&command)))
}

/// Formats a command for the shell, with its environment variables.
pub(crate) fn describe(command: &Command) -> String {
    let mut text = String::new();
    for (name, value) in command.get_envs() {
        // Leave out `PATH`, which is long and does not help to understand an error.
        if let Some(value) = value
            && name != "PATH"
        {
            let _ = write!(text, "{}={} ", name.to_string_lossy(), quoted(value));
        }
    }

    text += &quoted(command.get_program());
    for argument in command.get_args() {
        text.push(' ');
        text += &quoted(argument);
    }
    text
}

fn quoted(word: &OsStr) -> String {
    let word = word.to_string_lossy();
    let plain = !word.is_empty()
        && !word.contains(|c: char| c.is_whitespace() || "'\"\\$&|;<>()*?".contains(c));
    if plain {
        word.into_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Returns the last lines of a command's output, indented for use in an error message.
pub(crate) fn tail(output: &str) -> String {
    let lines: Vec<&str> = output
        .lines()
        .filter(|line| !line.trim().is_empty())
        .collect();
    let kept = lines
        .get(lines.len().saturating_sub(TAIL_LINES)..)
        .unwrap_or_default();
    kept.iter()
        .map(|line| format!("  {line}"))
        .collect::<Vec<_>>()
        .join("\n")
}

/// Whether the output of apt, cargo, git or rustup says that a server could not be reached.
pub(crate) fn looks_unreachable(output: &str) -> bool {
    const SIGNS: [&str; 10] = [
        "could not connect",
        "could not resolve",
        "couldn't connect",
        "couldn't resolve",
        "connection timed out",
        "failed to fetch http",
        "network is unreachable",
        "temporary failure resolving",
        "timeout was reached",
        "unable to connect",
    ];
    let output = output.to_lowercase();
    SIGNS.iter().any(|sign| output.contains(sign))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_have_the_command_and_the_end_of_its_output() {
        let error = run_quietly(Command::new("sh").args(["-c", "seq 1 40; echo last >&2; exit 3"]))
            .unwrap_err();
        let text = error.to_string();
        assert!(
            text.starts_with("`sh -c 'seq 1 40; echo last >&2; exit 3'` failed (exit status: 3)"),
            "{text}"
        );
        assert!(text.ends_with("\n  40\n  last"), "{text}");
        assert!(!text.contains("\n  20\n"), "{text}");
    }

    #[test]
    fn standard_output_and_error_keep_their_order() {
        let output =
            run_quietly(Command::new("sh").args(["-c", "echo a; echo b >&2; echo c"])).unwrap();
        assert_eq!(output, "a\nb\nc\n");
    }

    #[test]
    fn the_error_names_a_missing_program() {
        let error = run_quietly(&mut Command::new("landbridge-no-such-program")).unwrap_err();
        assert_eq!(
            error.to_string(),
            "cannot start `landbridge-no-such-program`"
        );
    }

    #[test]
    fn commands_are_formatted_for_the_shell() {
        let mut command = Command::new("cargo");
        command
            .env("LLVM_PREFIX", "/usr/lib/llvm-22")
            .env("PATH", "/long")
            .args(["install", "a b"]);
        assert_eq!(
            describe(&command),
            "LLVM_PREFIX=/usr/lib/llvm-22 cargo install 'a b'"
        );
    }

    #[test]
    fn network_errors_are_recognised() {
        let apt = "W: Failed to fetch http://archive.example/dists/stable/InRelease  Temporary failure resolving 'archive.example'";
        let cargo =
            "error: download of config.json failed\n\nCaused by:\n  [6] Couldn't resolve host name";
        assert!(looks_unreachable(apt));
        assert!(looks_unreachable(cargo));
        assert!(!looks_unreachable(
            "error: linking with `cc` failed: exit status: 1\n  cannot find -lLLVM"
        ));
    }
}
