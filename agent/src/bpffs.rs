//! `landbridge-agent mount-bpffs`: mounts the BPF filesystem on nodes that lack it.
//!
//! systemd mounts it at boot, except in a container, such as a node of kind.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Parser;
use rustix::fs::statfs;
use rustix::mount::{MountFlags, mount};

/// Type of a BPF filesystem in statfs(2).
pub(crate) const BPF_FS_MAGIC: i64 = 0xcafe_4a11;

/// Mount the BPF filesystem, unless it is mounted already
///
/// The agent pins its programs and maps there, so that traffic keeps flowing while it restarts. In
/// a container, the directory needs bidirectional mount propagation, so that the mount belongs to
/// the node.
#[derive(Debug, Parser)]
#[command(
    name = "landbridge-agent mount-bpffs",
    bin_name = "landbridge-agent mount-bpffs",
    version,
    after_help = "\
Example:
  landbridge-agent mount-bpffs"
)]
pub struct MountArgs {
    /// Mount point
    #[arg(value_name = "DIR", default_value = "/sys/fs/bpf")]
    dir: PathBuf,
}

impl MountArgs {
    /// Mounts the BPF filesystem with the options that systemd uses.
    ///
    /// # Errors
    /// If the directory does not exist, or the process may not mount filesystems.
    pub fn run(self) -> anyhow::Result<()> {
        // A second mount would hide the maps of the running datapath.
        if is_bpffs(&self.dir) {
            return Ok(());
        }

        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        mount("bpf", &self.dir, "bpf", flags, c"mode=700").with_context(|| {
            format!(
                "cannot mount the BPF filesystem at {} (this needs the directory, and root outside of a user namespace)",
                self.dir.display()
            )
        })
    }
}

fn is_bpffs(dir: &Path) -> bool {
    statfs(dir).is_ok_and(|filesystem| filesystem.f_type == BPF_FS_MAGIC)
}
