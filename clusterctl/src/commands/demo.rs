//! `clusterctl demo`: starts the `landbridge-demo` program, which is only available in a clone of
//! the repository.

use std::convert::Infallible;
use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context as _, ensure};
use clap::Args;
use landbridge_output::OutputArgs;

/// Try Landbridge on this machine, without Kubernetes
///
/// Requires Linux, root, and a clone of the repository. Run `clusterctl demo --help` to list the
/// subcommands.
#[derive(Args, Debug)]
#[command(disable_help_flag = true)]
pub(crate) struct Demo {
    /// A command such as `up` or `down`, with its options
    #[arg(
        value_name = "COMMAND",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    arguments: Vec<OsString>,
}

impl Demo {
    /// Replaces this process with the demo, which then receives signals and sets the exit code.
    pub(crate) fn run(self, output: &OutputArgs) -> anyhow::Result<Infallible> {
        let current_exe = env::current_exe().context("cannot find this program's own file")?;
        let program = current_exe.with_file_name("landbridge-demo");
        ensure!(
            program.exists(),
            "the demo needs {}: on Linux, run `cargo xtask demo up` in a clone of Landbridge's repository",
            program.display()
        );

        let mut demo = Command::new(&program);
        demo.arg0(env::args_os().next().unwrap_or_else(|| current_exe.into()))
            .envs(output.variables());
        Err(demo.args(self.arguments).exec())
            .with_context(|| format!("cannot run {}", program.display()))
    }
}
