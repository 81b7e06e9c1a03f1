//! Builds pinned versions of tools with `cargo install`, and puts them into the cache.

use std::{
    path::{Path, PathBuf},
    time::Instant,
};

use crate::{
    cache::{LockedCache, TOOLS_BIN},
    cargo,
    process::{self, CommandError},
};

/// A tool from crates.io.
pub(crate) struct CargoTool {
    /// The name of the package and of its binary.
    pub(crate) name: &'static str,
    pub(crate) version: &'static str,
    /// More arguments for `cargo install`.
    pub(crate) arguments: Vec<String>,
    /// Environment variables for the build.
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
        let mut install = cargo::cargo_for_install();
        // An optimised build takes three times as long, and these tools spend little time in their own code.
        install.args([
            "install",
            "--locked",
            "--no-track",
            "--debug",
            &format!("{name}@{version}"),
        ]);
        install
            .args(&self.arguments)
            .env("CARGO_PROFILE_DEV_DEBUG", "0");
        install.arg("--root").arg(staging.path());
        install.envs(
            self.variables
                .iter()
                .map(|(variable, value)| (variable, value)),
        );
        install.env("CARGO_TARGET_DIR", staging.path().join("target"));

        process::run_quietly(&mut install).map_err(|error| {
            let next = next_step(&error, name);
            anyhow::Error::new(error).context(next)
        })?;

        let place = cache.publish(
            &staging.path().join("bin").join(name),
            &Path::new(TOOLS_BIN).join(name),
        )?;
        println!(
            "setup: installed {name} {version} as {} ({:.0?})",
            place.display(),
            start.elapsed()
        );
        Ok(place)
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
