//! Paths of the workspace and its build output.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;

use crate::process;

/// The version of Landbridge.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The folder of the root `Cargo.toml`.
pub(crate) fn root() -> PathBuf {
    // Prefer the run-time value of `CARGO_MANIFEST_DIR` to the compiled-in value, because the
    // binary may have been built in another source tree.
    let xtask = env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from);
    xtask
        .parent()
        .map_or_else(|| xtask.clone(), Path::to_path_buf)
}

/// Cargo's target directory.
pub(crate) fn target_dir() -> PathBuf {
    env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), |dir| root().join(dir))
}

/// Removes a folder of the build output, if it exists.
pub(crate) fn remove(folder: &Path) -> anyhow::Result<()> {
    let context = || format!("cannot remove {}", folder.display());
    if folder.exists() {
        fs::remove_dir_all(folder).with_context(context)
    } else {
        Ok(())
    }
}

/// The manifest of the BPF programs, which are not part of the workspace.
pub(crate) fn bpf_programs_manifest() -> PathBuf {
    root().join("bpf/programs/Cargo.toml")
}

/// Runs git in the repository, and returns its output. Returns `None` if the sources are not a clone.
pub(crate) fn git(arguments: &[&str]) -> Option<String> {
    let output = process::query(Command::new("git").current_dir(root()).args(arguments))?;
    Some(output.trim_end().to_owned())
}
