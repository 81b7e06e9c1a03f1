//! `cargo xtask soak upgrade`: builds an earlier and a later version, and runs the scenario that moves between them.

use std::{
    fs,
    path::Path,
    process::{Command, ExitCode},
};

use anyhow::ensure;

use crate::commit_build::{self, Profile};
use crate::{cargo, process, workspace};

/// The commit that the test upgrades from: the latest release, 0.1.0.
const EARLIER: &str = "e7d13a73287cbce5780269377127d81f9d5d9727";
/// The constants that are doubled in `HEAD` to simulate a future version: the schema version of the
/// BPF maps, and the size of one map. Each entry is a file and the start of the declaration.
const CHANGES: [(&str, &str); 2] = [
    ("bpf/maps/src/lib.rs", "pub const SCHEMA: u32 = "),
    ("bpf/maps/src/host.rs", "pub const EXEMPTIONS_LEN: u32 = "),
];

pub(super) fn run() -> anyhow::Result<ExitCode> {
    let earlier = commit_build::cached(EARLIER, Profile::Debug)?;

    let later = commit_build::folder().join("later");
    let edit = |source: &Path| double_constants(source, &CHANGES);
    commit_build::build("HEAD", Profile::Debug, edit, &["landbridge-agent"], &later)?;
    cargo::build_programs(&[&cargo::PROGRAMS[..], &["landbridge-soak"]].concat())?;

    let mut command = Command::new(workspace::target_dir().join("debug/landbridge-soak"));
    command
        .arg("upgrade")
        .arg("--earlier")
        .arg(earlier)
        .arg("--later")
        .arg(later);
    process::become_command(command)
}

/// Simulates a future version by doubling constants, such as a BPF map size, in the source tree
/// `source`. Each of `changes` is a file and the text of a constant's declaration up to its value.
fn double_constants(source: &Path, changes: &[(&str, &str)]) -> anyhow::Result<()> {
    for (file, declaration) in changes {
        let text = fs::read_to_string(source.join(file))?;
        ensure!(
            text.contains(declaration),
            "{file} no longer has `{declaration}`: change CHANGES in {}",
            file!()
        );
        fs::write(
            source.join(file),
            text.replace(declaration, &format!("{declaration}2 * ")),
        )?;
    }
    Ok(())
}
