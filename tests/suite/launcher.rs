//! `cargo xtask demo up` says what is missing before it builds anything.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use landbridge_lab::requirement::{Requirement, met};
use tempfile::TempDir;

/// A build of the launcher in a folder that every user can read.
struct Launcher {
    folder: TempDir,
}

impl Launcher {
    fn build() -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();

        let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("../xtask/launcher/Cargo.toml");
        let status = Command::new(env!("CARGO"))
            .args(["build", "--quiet", "--locked", "--manifest-path"])
            .arg(manifest)
            .arg("--target-dir")
            .arg(folder.path())
            .status()
            .unwrap();
        assert!(status.success());
        Self { folder }
    }

    /// Runs the launcher at the end of a shell command, with `echo` in place of cargo. Returns
    /// everything that it printed.
    fn run(&self, wrapper: &str, arguments: &str) -> String {
        let output = Command::new("sh")
            .arg("-c")
            .arg(format!(r#"{wrapper} "$0" {arguments} 2>&1"#))
            .arg(self.folder.path().join("debug/xtask-launcher"))
            .env("CARGO", "echo")
            .output()
            .unwrap();

        let text = String::from_utf8(output.stdout).unwrap();
        assert_eq!(output.status.success(), !text.contains("error: "), "{text}");
        text
    }

    /// Writes a program that answers like `rustc --version`, and returns the setting that selects it.
    fn compiler_of_version(&self, version: &str) -> String {
        let path = self.folder.path().join(format!("rustc-{version}"));
        fs::write(
            &path,
            format!("#!/bin/sh\necho 'rustc {version} (0 2025-01-01)'"),
        )
        .unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        format!("RUSTC={}", path.display())
    }
}

const STARTS_XTASK: &str = "run --quiet --package xtask -- ";

#[test]
fn an_unsuitable_machine_is_reported_before_xtask_is_built() {
    const AS_NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups";

    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let launcher = Launcher::build();

    let read_only_sysctls =
        r#"unshare --mount sh -c 'mount --bind -o ro /proc/sys /proc/sys && exec "$0" "$@"'"#;
    // The account `nobody` cannot read root's toolchain, and the distribution's compiler is too old.
    let compiler = launcher.compiler_of_version(env!("CARGO_PKG_RUST_VERSION"));
    let run = |wrapper: &str, arguments: &str| {
        launcher.run(&format!("export {compiler}; {wrapper}"), arguments)
    };

    for (wrapper, expected) in [
        (
            AS_NOBODY,
            r#"sudo -E env "PATH=$PATH" cargo xtask demo up`"#,
        ),
        (
            "setpriv --bounding-set -sys_admin,-net_admin --inh-caps -all",
            "CAP_SYS_ADMIN and CAP_NET_ADMIN: run them outside of the container",
        ),
        ("unshare --user --map-root-user", "in a user namespace"),
        (read_only_sysctls, "write access to /proc/sys"),
    ] {
        let output = run(wrapper, "demo up");
        assert!(output.contains(expected), "{wrapper}: {output}");
        assert!(!output.contains(STARTS_XTASK), "{wrapper}: {output}");
    }

    // Only running the demo needs these privileges.
    for (wrapper, arguments) in [
        ("", "demo up"),
        (read_only_sysctls, "demo down"),
        (AS_NOBODY, "demo --help"),
        (AS_NOBODY, "check"),
    ] {
        let output = run(wrapper, arguments);
        assert_eq!(output, format!("{STARTS_XTASK}{arguments}\n"));
    }
}

#[test]
fn an_old_compiler_is_reported_with_the_required_version() {
    let launcher = Launcher::build();
    let required = env!("CARGO_PKG_RUST_VERSION");

    for version in ["1.63.0", "1.9.0", "1.94.1"] {
        let output = launcher.run(&launcher.compiler_of_version(version), "check");
        let expected = format!("needs Rust {required} or newer, but this is Rust {version}: ");
        assert!(output.contains(&expected), "{output}");
    }
    for version in [&format!("{required}.0"), "1.200.0-nightly"] {
        let output = launcher.run(&launcher.compiler_of_version(version), "check");
        assert_eq!(output, format!("{STARTS_XTASK}check\n"));
    }
}
