//! Runs a command under another kernel, for `cargo xtask lab kernel` and as the runner of `cargo xtask test --kernel`.

use std::env;
use std::error::Error as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use landbridge_lab::GuestKernel;

/// The exit code if the command did not run to its end, as that of `env` and `timeout`.
const NOT_RUN: u8 = 125;

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let error = match &arguments[..] {
        // nextest asks each test binary for its tests. They are the same on every kernel.
        [_, program, rest @ ..]
            if rest.starts_with(&["--list".to_owned(), "--format".to_owned()]) =>
        {
            format!(
                "cannot start {program}: {}",
                Command::new(program).args(rest).exec()
            )
        }
        [series, command @ ..] if !command.is_empty() => {
            match GuestKernel::find(series).and_then(|kernel| kernel.run(command)) {
                Ok(code) => return code.into(),
                Err(error) => error
                    .source()
                    .map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}")),
            }
        }
        _ => {
            "name a kernel and a command, such as `cargo xtask lab kernel 6.1 uname -r`".to_owned()
        }
    };
    eprintln!("error: {error}");
    NOT_RUN.into()
}
