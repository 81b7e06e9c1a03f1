//! Builds and copies the binaries that go into container images and Debian packages.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;

use crate::{
    architecture::{Architecture, Compiler},
    archive::Compression,
    process,
    registry::Registry,
    setup, workspace,
};

/// The packages whose binaries are released.
pub(crate) const PACKAGES: [&str; 6] = [
    "clusterctl",
    "landbridge-agent",
    "landbridge-apiserver",
    "landbridge-kvstore",
    "landbridge-proxy",
    "landbridge-wireguard",
];
/// The programs in the container image. It includes the CLI, because `clusterctl drill schedule` and
/// `clusterctl connectivity test` run it in pods.
pub(crate) const IN_IMAGE: [&str; 6] = [
    "clusterctl",
    "landbridge-agent",
    "landbridge-apiserver",
    "landbridge-cni",
    "landbridge-proxy",
    "landbridge-wireguard",
];
/// The program that the Debian package has in addition to those of the image.
pub(crate) const STANDALONE_STORE: &str = "landbridge-kvstore";

/// The folder of the licence files, in the image and in the Debian package.
pub(crate) const LICENSES_FOLDER: &str = "usr/share/doc/landbridge";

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

impl Build {
    pub(crate) const fn compression(self) -> Compression {
        match self {
            Self::Debug | Self::Optimized => Compression::Fast,
            Self::Release => Compression::Best,
        }
    }
}

/// The built programs for one architecture.
pub(crate) struct Binaries {
    pub(crate) architecture: Architecture,
    pub(crate) build: Build,
    folder: PathBuf,
    /// The licence files that have to accompany the programs.
    pub(crate) license_files: Vec<PathBuf>,
}

impl Binaries {
    /// Returns the binaries that tests and the demo have built for this machine.
    pub(crate) fn debug() -> anyhow::Result<Self> {
        Self::of_host(Build::Debug, "debug")
    }

    /// Returns the binaries that a benchmark has built for this machine.
    pub(crate) fn optimized() -> anyhow::Result<Self> {
        Self::of_host(Build::Optimized, "release")
    }

    fn of_host(build: Build, profile: &str) -> anyhow::Result<Self> {
        Ok(Self {
            architecture: Architecture::host()?,
            build,
            folder: workspace::target_dir().join(profile),
            license_files: vec![workspace::root().join("LICENSE")],
        })
    }

    /// Builds statically linked programs. Their `clusterctl` installs the image from `registry`.
    ///
    /// All programs are built together, so that the image and the packages share one build.
    pub(crate) fn build_release(
        architecture: Architecture,
        registry: &Registry,
    ) -> anyhow::Result<Self> {
        let compiler = setup::install_compiler(architecture)?;
        let mut flags = vec!["-Ctarget-feature=+crt-static".to_owned()];
        flags.extend(path_remappings());
        flags.extend(Compiler::library_source_remapping());

        let mut cargo = compiler.cargo_build(&flags);
        cargo.args(["--release", "--bins"]);
        for package in PACKAGES {
            cargo.args(["--package", package]);
        }

        cargo.env("LANDBRIDGE_IMAGE_REPOSITORY", registry.image_repository());
        // Fail the build if the web page for `clusterctl ui` cannot be built. Development builds just
        // leave the page out.
        cargo.env("LANDBRIDGE_REQUIRE_MAP", "1");
        // The C compiler would otherwise embed the time of the build in mimalloc.
        cargo.env("SOURCE_DATE_EPOCH", "0");
        // An incremental build depends on the builds before it.
        cargo.env("CARGO_INCREMENTAL", "0");

        process::run(&mut cargo)?;
        Ok(Self {
            architecture,
            build: Build::Release,
            folder: architecture.build_dir("release"),
            license_files: vec![workspace::root().join("LICENSE")],
        })
    }

    pub(crate) fn path(&self, program: &str) -> PathBuf {
        self.folder.join(program)
    }

    /// Returns the folder with the output of the build scripts.
    pub(crate) fn build_scripts_dir(&self) -> PathBuf {
        self.folder.join("build")
    }

    /// Copies the licence files to `folder`.
    pub(crate) fn install_licenses(&self, folder: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(folder)
            .with_context(|| format!("cannot create {}", folder.display()))?;
        for file in &self.license_files {
            let name = file.file_name().context("a licence file has a name")?;
            fs::copy(file, folder.join(name))
                .with_context(|| format!("cannot copy {}", file.display()))?;
        }
        Ok(())
    }

    /// Copies `programs` to `folder`, without their symbols.
    pub(crate) fn install(&self, programs: &[&str], folder: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(folder)
            .with_context(|| format!("cannot create {}", folder.display()))?;
        for program in programs {
            let mut strip = Command::new(self.architecture.tool("strip"));
            strip
                .arg("-o")
                .arg(folder.join(program))
                .arg(self.path(program));
            process::run_quietly(&mut strip)?;
        }
        Ok(())
    }
}

/// Returns the compiler flags that replace this machine's paths in panic messages and logs, so that
/// the binaries do not depend on where they were built.
fn path_remappings() -> Vec<String> {
    let remap =
        |folder: &Path, name: &str| format!("--remap-path-prefix={}={name}", folder.display());

    // The last matching flag applies, and the target folder is usually inside the repository.
    let mut flags = vec![
        remap(&workspace::root(), "/landbridge"),
        remap(&workspace::target_dir(), "/target"),
    ];

    // The folder of a registry's sources is named after the registry, which may be a mirror.
    let cargo_home = env::var_os("CARGO_HOME")
        .map(PathBuf::from)
        .or_else(|| Some(env::home_dir()?.join(".cargo")));
    let registries = cargo_home.and_then(|home| fs::read_dir(home.join("registry/src")).ok());
    for registry in registries.into_iter().flatten().flatten() {
        flags.push(remap(&registry.path(), "/crates"));
    }
    flags
}

/// Copies the shared libraries that the binaries in `programs` need below `root`.
pub(crate) fn install_libraries(programs: &Path, root: &Path) -> anyhow::Result<()> {
    for program in fs::read_dir(programs)? {
        let ldd = process::run_quietly(Command::new("ldd").arg(program?.path()))?;

        for Library { source, in_image } in libraries(&ldd) {
            let copy = root.join(in_image.strip_prefix("/")?);
            fs::create_dir_all(copy.parent().context("libraries are in a folder")?)?;
            fs::copy(&source, &copy)
                .with_context(|| format!("cannot copy {}", source.display()))?;
        }
    }
    Ok(())
}

/// The paths of a shared library on this machine and in an image.
#[derive(Debug, PartialEq, Eq)]
struct Library {
    source: PathBuf,
    in_image: PathBuf,
}

/// Reads the output of ldd, with lines such as `libm.so.6 => /lib/libm.so.6 (0x7f)`.
///
/// An image has no `ld.so.cache`, so its loader searches only the default folders. All libraries
/// therefore go beside libc. Only the loader itself keeps its path.
fn libraries(ldd: &str) -> Vec<Library> {
    let path_in = |line: &str| {
        let mut words = line.split_whitespace();
        words.find(|word| word.starts_with('/')).map(PathBuf::from)
    };
    let libc = ldd
        .lines()
        .filter_map(path_in)
        .find(|path| path.ends_with("libc.so.6"));

    let library_in = |line: &str| {
        let source = path_in(line)?;
        let in_image = match (&libc, line.split_once(" => ")) {
            (Some(libc), Some((name, _))) if !name.contains('/') => {
                libc.with_file_name(name.trim())
            }
            _ => source.clone(),
        };
        Some(Library { source, in_image })
    };
    ldd.lines().filter_map(library_in).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_go_where_the_loader_of_an_image_finds_them() {
        let output = "\tlinux-vdso.so.1 (0x00007f)\n\
                      \tlibgcc_s.so.1 => /usr/local/lib64/libgcc_s.so.1 (0x00007f)\n\
                      \tlibc.so.6 => /lib/libc.so.6 (0x00007f)\n\
                      \t/lib64/ld-linux-x86-64.so.2 (0x00007f)\n";

        let expected = [
            ("/usr/local/lib64/libgcc_s.so.1", "/lib/libgcc_s.so.1"),
            ("/lib/libc.so.6", "/lib/libc.so.6"),
            ("/lib64/ld-linux-x86-64.so.2", "/lib64/ld-linux-x86-64.so.2"),
        ]
        .map(|(source, in_image)| Library {
            source: source.into(),
            in_image: in_image.into(),
        });
        assert_eq!(libraries(output), expected);
    }
}
