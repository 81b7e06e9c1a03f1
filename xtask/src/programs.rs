//! Builds and copies the binaries that go into container images and Debian packages.

use std::{
    env::consts::ARCH,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail, ensure};

use crate::{cargo, process, workspace};

/// The programs that run on nodes and in the control plane, as pairs of crate and binary.
pub(crate) const OF_CLUSTERS: [(&str, &str); 5] = [
    ("landbridge-agent", "landbridge-agent"),
    ("landbridge-agent", "landbridge-cni"),
    ("landbridge-apiserver", "landbridge-apiserver"),
    ("landbridge-proxy", "landbridge-proxy"),
    ("landbridge-wireguard", "landbridge-wireguard"),
];
/// The CLI and the standalone store, as pairs of crate and binary.
pub(crate) const TOOLS: [(&str, &str); 2] = [
    ("clusterctl", "clusterctl"),
    ("landbridge-kvstore", "landbridge-kvstore"),
];

/// A processor architecture, with its name in images and packages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Architecture {
    Amd64,
    Arm64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Build {
    /// Reuses the debug binaries that were built for tests or the demo. They need this machine's
    /// shared libraries.
    Debug,
    /// The existing optimized binaries from benchmarks, which need this machine's libraries.
    Optimized,
    /// Freshly built static binaries, which run on any Linux system of their architecture.
    Release,
}

impl Architecture {
    /// Returns the architecture of this machine.
    pub(crate) fn host() -> anyhow::Result<Self> {
        match ARCH {
            "x86_64" => Ok(Self::Amd64),
            "aarch64" => Ok(Self::Arm64),
            other => bail!("there are no images for {other}: use --arch"),
        }
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    const fn rust(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Returns a program of the GNU toolchain for this architecture, with the name that Debian gives it.
    fn tool(self, name: &str) -> String {
        if self.rust() == ARCH {
            name.to_owned()
        } else {
            format!("{}-linux-gnu-{name}", self.rust())
        }
    }
}

/// Copies stripped binaries of `programs` to `folder`. Release binaries are built first.
pub(crate) fn install(
    architecture: Architecture,
    build: Build,
    programs: &[(&str, &str)],
    folder: &Path,
) -> anyhow::Result<()> {
    fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let build_dir = match build {
        Build::Debug => workspace::target_dir().join("debug"),
        Build::Optimized => workspace::target_dir().join("release"),
        Build::Release => build_release(architecture, programs)?,
    };

    for (_, program) in programs {
        let mut strip = Command::new(architecture.tool("strip"));
        process::run_quietly(
            strip
                .arg("-o")
                .arg(folder.join(program))
                .arg(build_dir.join(program)),
        )?;
    }
    Ok(())
}

/// Builds statically linked programs, and returns the directory that contains them.
fn build_release(architecture: Architecture, programs: &[(&str, &str)]) -> anyhow::Result<PathBuf> {
    let target = format!("{}-unknown-linux-gnu", architecture.rust());
    let env_prefix = format!("CARGO_TARGET_{}", target.to_uppercase().replace('-', "_"));

    let mut cargo = cargo::cargo();
    // An explicit `--target` keeps the static linking flags away from build scripts and procedural
    // macros, which cannot be linked statically.
    cargo.args(["build", "--release", "--bins", "--target", &target]);
    // Fail the build if the web page for `clusterctl ui` cannot be built. Development builds just
    // leave the page out.
    cargo.env("LANDBRIDGE_REQUIRE_MAP", "1");
    cargo.args(
        programs
            .iter()
            .flat_map(|(package, _)| ["--package", package]),
    );
    cargo.env(
        format!("{env_prefix}_RUSTFLAGS"),
        "-Ctarget-feature=+crt-static",
    );

    let is_host = architecture.rust() == ARCH;
    if !is_host {
        cargo.env(format!("{env_prefix}_LINKER"), architecture.tool("gcc"));
    }

    let status = cargo.status().context("cannot run cargo")?;
    let hint = if is_host {
        String::new()
    } else {
        let compiler = format!("gcc-{}-linux-gnu", architecture.rust().replace('_', "-"));
        format!("; it needs `rustup target add {target}` and `apt-get install {compiler}`")
    };
    ensure!(
        status.success(),
        "`{}` failed{hint}",
        process::describe(&cargo)
    );
    Ok(workspace::target_dir().join(target).join("release"))
}

/// Copies the shared libraries that the binaries in `programs` need to the same paths below `root`.
pub(crate) fn install_libraries(programs: &Path, root: &Path) -> anyhow::Result<()> {
    for program in fs::read_dir(programs)? {
        for library in libraries(&process::run_quietly(
            Command::new("ldd").arg(program?.path()),
        )?) {
            let copy = root.join(library.trim_start_matches('/'));
            fs::create_dir_all(copy.parent().context("libraries are in a folder")?)?;
            fs::copy(&library, &copy).with_context(|| format!("cannot copy {library}"))?;
        }
    }
    Ok(())
}

/// Returns the paths in the output of ldd, such as `libm.so.6 => /lib/libm.so.6 (0x7f)`.
fn libraries(ldd: &str) -> Vec<String> {
    let words = ldd
        .lines()
        .filter_map(|line| line.split_whitespace().find(|word| word.starts_with('/')));
    words.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_found_in_the_output_of_ldd() {
        let output = "\tlinux-vdso.so.1 (0x00007f)\n\tlibm.so.6 => /lib/x86_64-linux-gnu/libm.so.6 (0x00007f)\n\
                      \t/lib64/ld-linux-x86-64.so.2 (0x00007f)\n";
        assert_eq!(
            libraries(output),
            [
                "/lib/x86_64-linux-gnu/libm.so.6",
                "/lib64/ld-linux-x86-64.so.2"
            ]
        );
    }
}
