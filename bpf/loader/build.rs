//! Compiles `bpf/programs` to the object file that the crate embeds.
//!
//! The build needs bpf-linker and a Rust compiler with the standard library sources, because `core`
//! must be compiled for BPF too. By default, it uses the tools that `cargo xtask setup` installs.
//! These environment variables override the defaults:
//!
//! - `LANDBRIDGE_BPF_OBJECT`: a precompiled object file to use instead, including for tests.
//! - `LANDBRIDGE_BPF_RUSTC`, `LANDBRIDGE_BPF_CARGO`, `LANDBRIDGE_BPF_LINKER`: the tool paths.

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

const OBJECT: &str = "landbridge-bpf-programs";
const TARGET: &str = "bpfel-unknown-none";
const PROGRAMS_MANIFEST: &str = include_str!("../programs/Cargo.toml");
const SOURCES: [&str; 8] = [
    "../Cargo.toml",
    "../Cargo.lock",
    "../programs/src",
    "../programs/Cargo.toml",
    "../maps/src",
    "../maps/Cargo.toml",
    "../verdict/src",
    "../verdict/Cargo.toml",
];
/// The Cargo feature that enables test support, both in this crate and in the BPF programs.
const TRIAL: &str = "trial";
const VARIABLES: [&str; 5] = [
    "LANDBRIDGE_BPF_OBJECT",
    "LANDBRIDGE_BPF_RUSTC",
    "LANDBRIDGE_BPF_CARGO",
    "LANDBRIDGE_BPF_LINKER",
    "LANDBRIDGE_CACHE",
];

fn main() -> ExitCode {
    for variable in VARIABLES {
        println!("cargo::rerun-if-env-changed={variable}");
    }
    for source in SOURCES {
        println!("cargo::rerun-if-changed={source}");
    }

    if let Err(message) = build_objects() {
        // Cargo shows the compiler's output only if this script also exits with an error.
        println!("cargo::error={message}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn build_objects() -> Result<(), String> {
    let out = PathBuf::from(required("OUT_DIR")?);
    let mut objects = vec![("landbridge.o", None)];
    if env::var_os("CARGO_FEATURE_TRIAL").is_some() {
        objects.push(("landbridge-trial.o", Some(TRIAL)));
    }

    for (name, feature) in objects {
        let object = match path_from("LANDBRIDGE_BPF_OBJECT") {
            Some(object) => {
                println!("cargo::rerun-if-changed={}", object.display());
                object
            }
            None => Toolchain::find()?.compile(&out, feature)?,
        };
        let copied = fs::read(&object)
            .and_then(|object| fs::write(out.join(name), with_readable_names(object)));
        copied.map_err(|error| format!("cannot copy {}: {error}", object.display()))?;
    }
    Ok(())
}

/// Renames tuple struct fields from `__0` to `raw`, because `bpftool map dump` shows these names.
///
/// Both names have the same length, so that no offset in the object file changes.
fn with_readable_names(mut object: Vec<u8>) -> Vec<u8> {
    const OLD: &[u8] = b"\0__0\0";
    const NEW: &[u8] = b"\0raw\0";

    while let Some(offset) = object.windows(OLD.len()).position(|name| name == OLD) {
        object[offset..offset + OLD.len()].copy_from_slice(NEW);
    }
    object
}

struct Toolchain {
    rustc: PathBuf,
    cargo: PathBuf,
    linker: PathBuf,
}

impl Toolchain {
    fn find() -> Result<Self, String> {
        let missing =
            |tool| format!("the eBPF toolchain is missing ({tool}): run `cargo xtask setup`");
        let rustc = path_from("LANDBRIDGE_BPF_RUSTC").or_else(rustc_with_sources);
        let rustc = rustc.ok_or_else(|| missing("a rustc with library sources"))?;
        let linker = path_from("LANDBRIDGE_BPF_LINKER").or_else(bpf_linker);
        let linker = linker.ok_or_else(|| missing("bpf-linker"))?;
        // Look for cargo next to rustc, where both Linux distributions and rustup install it.
        let cargo =
            path_from("LANDBRIDGE_BPF_CARGO").unwrap_or_else(|| rustc.with_file_name("cargo"));
        Ok(Self {
            rustc,
            cargo,
            linker,
        })
    }

    /// Compiles `bpf/programs` with an optional Cargo feature, and returns the object file's path.
    fn compile(&self, out: &Path, feature: Option<&str>) -> Result<PathBuf, String> {
        // Share one BPF target directory between all builds, because compiling `core` takes a
        // minute. It cannot be inside Cargo's output directory (`target/debug/build/<crate>/<hash>/out`),
        // which differs for Clippy and for each feature set.
        let target = out.ancestors().nth(4).unwrap_or(out).join("bpf");
        let architecture = required("CARGO_CFG_TARGET_ARCH")?;
        let flags = [
            format!("--cfg=bpf_target_arch=\"{}\"", architecture.display()),
            // Version 2 of the instruction set adds "less than" jumps (Linux 4.14). Without them,
            // constants are on the left side of comparisons, and the verifier of Linux 6.1 then
            // follows branches that cannot be taken.
            "-Ctarget-cpu=v2".to_owned(),
            "-Cdebuginfo=2".to_owned(),
            "-Clink-arg=--btf".to_owned(),
            format!("-Clinker={}", self.linker.display()),
        ];

        let mut command = with_clean_environment(&self.cargo);
        command
            .current_dir("../programs")
            .env("RUSTC", &self.rustc)
            // Enable unstable features, so that a stable compiler can build `core`.
            .env("RUSTC_BOOTSTRAP", "1")
            .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"))
            // Keep the paths of this machine out of the object, so that releases are reproducible.
            .env("CARGO_PROFILE_RELEASE_TRIM_PATHS", "all")
            .args([
                "rustc",
                "--release",
                "--locked",
                "-Ztrim-paths",
                "-Zbuild-std=core",
                "--target",
                TARGET,
                "--target-dir",
            ])
            .arg(&target)
            .args(feature.map(|feature| format!("--features={feature}")))
            // Make the linker zero small values with direct stores. By default, it calls a function
            // that loops over the bytes.
            .args(["--", "-Clink-arg=--disable-expand-memcpy-in-order"]);

        let status = command
            .status()
            .map_err(|error| format!("cannot start {}: {error}", self.cargo.display()))?;
        if !status.success() {
            return Err("bpf/programs did not compile, see the errors below".to_owned());
        }
        Ok(target.join(TARGET).join("release").join(OBJECT))
    }
}

/// Creates a command that does not inherit the Cargo and Rust environment variables of this build,
/// because those are meant for a different compiler and target.
///
/// The variables that configure access to package registries are kept.
fn with_clean_environment(program: &Path) -> Command {
    const KEPT: [&str; 6] = [
        "CARGO_HOME",
        "CARGO_HTTP_",
        "CARGO_NET_",
        "CARGO_REGISTR",
        "CARGO_SOURCE_",
        "CARGO_TERM_",
    ];

    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        let is_cargo_setting =
            text.starts_with("CARGO") && !KEPT.iter().any(|kept| text.starts_with(kept));
        let is_rust_setting = ["RUSTC", "RUSTDOC", "RUSTFLAGS", "RUSTUP_TOOLCHAIN"]
            .iter()
            .any(|name| text.starts_with(name));
        if is_cargo_setting || is_rust_setting {
            command.env_remove(&name);
        }
    }
    command
}

fn required(variable: &str) -> Result<OsString, String> {
    env::var_os(variable)
        .ok_or_else(|| format!("{variable} is not set: run this script with cargo"))
}

fn path_from(variable: &str) -> Option<PathBuf> {
    env::var_os(variable).map(PathBuf::from)
}

fn on_path(program: &str) -> Vec<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .map(|folder| folder.join(program))
        .filter(|file| file.is_file())
        .collect()
}

/// Finds a Rust compiler that can build the BPF programs. Searches `PATH`, `/usr/bin` and the rustup
/// toolchains, in the same order as `cargo xtask setup`, which builds bpf-linker for the LLVM of
/// that compiler.
fn rustc_with_sources() -> Option<PathBuf> {
    let mut candidates = on_path("rustc");
    candidates.push("/usr/bin/rustc".into());
    // A compiler beside rustup is only its proxy.
    candidates.retain(|rustc| !rustc.with_file_name("rustup").exists());

    let rustup = path_from("RUSTUP_HOME")
        .or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".rustup")));
    if let Some(toolchains) = rustup.and_then(|home| fs::read_dir(home.join("toolchains")).ok()) {
        let sorted: BTreeSet<PathBuf> = toolchains.flatten().map(|entry| entry.path()).collect();
        candidates.extend(sorted.iter().map(|toolchain| toolchain.join("bin/rustc")));
    }
    candidates.iter().find_map(|rustc| suitable_compiler(rustc))
}

/// Resolves `rustc`, which may be a wrapper, to the actual compiler. Returns `None` if that compiler
/// lacks the standard library sources, or is older than the BPF programs require.
fn suitable_compiler(rustc: &Path) -> Option<PathBuf> {
    let ask = |arguments: &[&str]| {
        let output = with_clean_environment(rustc)
            .args(arguments)
            .output()
            .ok()?;
        let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        output.status.success().then_some(text)
    };

    let sysroot = PathBuf::from(ask(&["--print", "sysroot"])?);
    let compiler = sysroot.join("bin/rustc");
    let has_sources = sysroot
        .join("lib/rustlib/src/rust/library/core/Cargo.toml")
        .is_file();
    let required_version = PROGRAMS_MANIFEST
        .lines()
        .find_map(|line| line.strip_prefix("rust-version = "))?
        .trim_matches('"');
    let is_recent = minor_version(&ask(&["--version"])?) >= minor_version(required_version);
    (has_sources && is_recent && compiler.is_file()).then_some(compiler)
}

/// Returns the 96 in a text such as `rustc 1.96.0` or `1.96`.
fn minor_version(text: &str) -> Option<u32> {
    text.split('.').nth(1)?.parse().ok()
}

/// Finds bpf-linker where `cargo xtask setup` installs it, else on the PATH.
fn bpf_linker() -> Option<PathBuf> {
    let cache = path_from("LANDBRIDGE_CACHE").or_else(|| {
        let caches = path_from("XDG_CACHE_HOME")
            .or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".cache")));
        Some(caches?.join("landbridge"))
    });
    let installed = cache
        .map(|cache| cache.join("tools/bin/bpf-linker"))
        .filter(|file| file.is_file());
    installed.or_else(|| on_path("bpf-linker").into_iter().next())
}
