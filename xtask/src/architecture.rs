//! The processor architectures of releases, and how to compile for each of them.

use std::{
    env::consts::ARCH,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail};

use crate::{cargo, process, workspace};

/// A processor architecture, with its name in images and packages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Architecture {
    Amd64,
    Arm64,
}

impl Architecture {
    /// Returns the architecture of this machine.
    pub(crate) fn host() -> anyhow::Result<Self> {
        match ARCH {
            "x86_64" => Ok(Self::Amd64),
            "aarch64" => Ok(Self::Arm64),
            other => bail!("Landbridge supports amd64 and arm64, but this machine is {other}"),
        }
    }

    pub(crate) fn is_host(self) -> bool {
        self.processor() == ARCH
    }

    /// Returns the name that Debian and container images use.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Returns the name that compilers use.
    const fn processor(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    pub(crate) fn rust_target(self) -> String {
        format!("{}-unknown-linux-gnu", self.processor())
    }

    /// Returns a program of the GNU toolchain for this architecture, with the name that Debian gives it.
    pub(crate) fn tool(self, name: &str) -> String {
        if self.is_host() {
            name.to_owned()
        } else {
            format!("{}-linux-gnu-{name}", self.processor())
        }
    }

    /// Returns the folder in which [`Compiler::cargo_build`] puts the programs of a cargo profile.
    pub(crate) fn build_dir(self, profile: &str) -> PathBuf {
        workspace::target_dir()
            .join(self.rust_target())
            .join(profile)
    }
}

/// A Rust compiler that has the standard library for an architecture.
pub(crate) struct Compiler {
    architecture: Architecture,
}

impl Compiler {
    /// Finds a compiler for `architecture`. Returns `None` until setup has installed the standard
    /// library.
    pub(crate) fn find(architecture: Architecture) -> Option<Self> {
        let library_dir = process::query(Command::new("rustc").args([
            "--print",
            "target-libdir",
            "--target",
            &architecture.rust_target(),
        ]));
        let has_library = library_dir.is_some_and(|folder| Path::new(folder.trim()).is_dir());
        has_library.then_some(Self { architecture })
    }

    /// Returns the Rust version, such as `1.100.0`.
    pub(crate) fn version() -> anyhow::Result<String> {
        let output = process::run_quietly(Command::new("rustc").arg("--version"))?;
        let version = output.split_whitespace().nth(1);
        Ok(version.context("rustc prints its version")?.to_owned())
    }

    /// Returns the flag that hides where the sources of the standard library are. If they are
    /// installed, rustup's compiler uses their path in panic messages instead of `/rustc/<commit>`.
    pub(crate) fn library_source_remapping() -> Option<String> {
        let sysroot = process::query(Command::new("rustc").args(["--print", "sysroot"]))?;
        let version = process::query(Command::new("rustc").arg("-vV"))?;
        let commit = version
            .lines()
            .find_map(|line| line.strip_prefix("commit-hash: "))?;
        Some(format!(
            "--remap-path-prefix={}/lib/rustlib/src/rust=/rustc/{commit}",
            sysroot.trim()
        ))
    }

    /// Returns a `cargo build` for the architecture, with additional flags for the compiler.
    ///
    /// The explicit `--target` keeps these flags away from build scripts and procedural macros,
    /// which run on this machine and cannot be linked statically.
    pub(crate) fn cargo_build(&self, rustc_flags: &[String]) -> Command {
        let mut cargo = cargo::cargo();
        cargo.args([
            "build",
            "--locked",
            "--target",
            &self.architecture.rust_target(),
        ]);

        let mut flags = rustc_flags.to_vec();
        if !self.architecture.is_host() {
            flags.push(format!("-Clinker={}", self.architecture.tool("gcc")));
        }

        // This variable allows spaces in paths, and overrides the flags in the user's configuration.
        cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
        cargo
    }
}
