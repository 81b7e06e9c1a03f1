//! Builds pinned versions of tools with `cargo install`, and puts them into the cache.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use crate::{
    cache::{LockedCache, TOOLS_BIN},
    cargo,
    process::{self, CommandError},
};

/// A tool that `cargo install` builds from crates.io.
pub(crate) struct CargoTool {
    /// The name of the package and of its binary.
    pub(crate) name: &'static str,
    pub(crate) version: &'static str,
    /// Additional arguments for `cargo install`, such as feature flags.
    pub(crate) arguments: Vec<String>,
    /// The environment variables to set while the tool is built.
    pub(crate) variables: Vec<(&'static str, String)>,
    /// The approximate build time on 2 cores.
    pub(crate) minutes: u8,
}

impl CargoTool {
    /// Builds the tool and returns its path in the cache.
    pub(crate) fn install(&self, cache: &LockedCache<'_>) -> anyhow::Result<PathBuf> {
        let name = self.name;
        let version = self.version;
        println!(
            "setup: building {name} {version}, which takes about {} min on 2 cores",
            self.minutes
        );

        let start = Instant::now();
        let staging = cache.staging(name)?;
        let mut install = self.install_command(staging.path());
        process::run_quietly(&mut install).map_err(|error| {
            let advice = next_step(&error, name);
            anyhow::Error::new(error).context(advice)
        })?;

        let binary = cache.publish(
            &staging.path().join("bin").join(name),
            &Path::new(TOOLS_BIN).join(name),
        )?;
        println!(
            "setup: installed {name} {version} as {} ({:.0?})",
            binary.display(),
            start.elapsed()
        );
        Ok(binary)
    }

    /// Returns the `cargo install` command that builds the tool and installs it below `root`.
    fn install_command(&self, root: &Path) -> Command {
        let mut command = cargo::cargo_for_install();
        // Use a debug build: an optimised build takes three times as long, and these tools spend
        // little time in their own code.
        command.args(["install", "--locked", "--no-track", "--debug"]);
        command.arg(format!("{}@{}", self.name, self.version));
        command.args(&self.arguments);
        command.arg("--root").arg(root);

        command.env("CARGO_PROFILE_DEV_DEBUG", "0");
        for (variable, value) in &self.variables {
            command.env(variable, value);
        }
        command.env("CARGO_TARGET_DIR", root.join("target"));
        command
    }
}

fn next_step(error: &CommandError, name: &str) -> String {
    if error.looks_unreachable() {
        format!(
            "no network: cargo cannot download {name}; connect to the internet, then run `cargo xtask setup` again"
        )
    } else {
        format!("cannot build {name}: fix the error below, then run `cargo xtask setup` again")
    }
}
