//! Builds and copies the binaries that go into container images and Debian packages.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;

use crate::{architecture::Architecture, process, setup, workspace};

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
    let compiler = setup::install_compiler(architecture)?;
    let mut cargo = compiler.cargo_build(&["-Ctarget-feature=+crt-static".to_owned()]);
    cargo.args(["--release", "--bins"]);
    for (package, _) in programs {
        cargo.args(["--package", package]);
    }

    // Fail the build if the web page for `clusterctl ui` cannot be built. Development builds just
    // leave the page out.
    cargo.env("LANDBRIDGE_REQUIRE_MAP", "1");

    process::run(&mut cargo)?;
    Ok(architecture.build_dir("release"))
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
