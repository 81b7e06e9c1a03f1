//! Checks that this machine can run labs, before anything changes.

use std::path::PathBuf;
use std::{fs, io};

use rustix::thread::CapabilitySet;

use crate::cgroup;

/// The first version with `cgroup.kill`, which ends all processes of a host at once.
const MIN_KERNEL: (u32, u32) = (5, 14);

/// For namespaces and mounts, for the network configuration, and for packet sockets.
const CAPABILITIES: [(CapabilitySet, &str); 3] = [
    (CapabilitySet::SYS_ADMIN, "CAP_SYS_ADMIN"),
    (CapabilitySet::NET_ADMIN, "CAP_NET_ADMIN"),
    (CapabilitySet::NET_RAW, "CAP_NET_RAW"),
];

/// A requirement of labs that this machine does not meet. The message has the next step.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MissingCapability {
    #[error("labs need root: run the command again with sudo")]
    Root,
    /// For example root of a container without `--privileged`.
    #[error(
        "labs need {missing}: run them outside of the container, or start the container with --privileged"
    )]
    Capabilities {
        /// Names of capabilities, see capabilities(7).
        missing: String,
    },
    #[error(
        "labs need Linux {}.{} or newer, this is {running}: boot a newer kernel",
        MIN_KERNEL.0, MIN_KERNEL.1
    )]
    Kernel {
        /// The output of `uname -r`.
        running: String,
    },
    #[error(
        "labs need cgroup v2, and none is mounted: run `mount -t cgroup2 none /sys/fs/cgroup/unified`"
    )]
    CgroupV2,
    /// The relays of links use TAP devices.
    #[error("labs need /dev/net/tun: run `modprobe tun`")]
    Tun,
    #[error("labs need IPv6, and this kernel has none: boot it without ipv6.disable=1")]
    Ipv6,
    #[error(
        "labs need the bpf filesystem, which this kernel lacks: boot one with CONFIG_BPF_SYSCALL"
    )]
    BpfFilesystem,
}

pub(crate) fn require_root() -> Result<(), MissingCapability> {
    if rustix::process::geteuid().is_root() {
        Ok(())
    } else {
        Err(MissingCapability::Root)
    }
}

/// The output of `uname -r`.
fn kernel() -> String {
    rustix::system::uname()
        .release()
        .to_string_lossy()
        .into_owned()
}

/// The properties of a machine that labs depend on.
struct Facts {
    is_root: bool,
    capabilities: CapabilitySet,
    kernel: String,
    cgroup_root: Option<PathBuf>,
    has_tun: bool,
    has_ipv6: bool,
    filesystems: String,
}

/// # Errors
/// The first [`MissingCapability`].
pub(crate) fn preflight() -> Result<(), MissingCapability> {
    let read = |path: &str| -> io::Result<String> { fs::read_to_string(path) };
    check(&Facts {
        is_root: rustix::process::geteuid().is_root(),
        capabilities: rustix::thread::capabilities(None)
            .map_or(CapabilitySet::empty(), |sets| sets.effective),
        kernel: kernel(),
        cgroup_root: cgroup::mount_point(),
        has_tun: fs::exists("/dev/net/tun").unwrap_or(false),
        has_ipv6: fs::exists("/proc/sys/net/ipv6").unwrap_or(false),
        filesystems: read("/proc/filesystems").unwrap_or_default(),
    })
}

fn check(facts: &Facts) -> Result<(), MissingCapability> {
    if !facts.is_root {
        return Err(MissingCapability::Root);
    }
    let missing = CAPABILITIES
        .iter()
        .filter(|(capability, _)| !facts.capabilities.contains(*capability));
    let missing: Vec<&str> = missing.map(|(_, name)| *name).collect();
    if !missing.is_empty() {
        return Err(MissingCapability::Capabilities {
            missing: missing.join(" and "),
        });
    }
    if version(&facts.kernel) < Some(MIN_KERNEL) {
        return Err(MissingCapability::Kernel {
            running: facts.kernel.clone(),
        });
    }
    if facts.cgroup_root.is_none() {
        return Err(MissingCapability::CgroupV2);
    }
    if !facts.has_tun {
        return Err(MissingCapability::Tun);
    }
    if !facts.has_ipv6 {
        return Err(MissingCapability::Ipv6);
    }
    if !facts
        .filesystems
        .split_whitespace()
        .any(|word| word == "bpf")
    {
        return Err(MissingCapability::BpfFilesystem);
    }
    Ok(())
}

/// Returns the major and minor version from the output of `uname -r`.
fn version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => Some((major, minor)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts() -> Facts {
        Facts {
            is_root: true,
            capabilities: CapabilitySet::all(),
            kernel: "5.14.0-rc1".to_owned(),
            cgroup_root: Some("/sys/fs/cgroup".into()),
            has_tun: true,
            has_ipv6: true,
            filesystems: "nodev\tproc\nnodev\tbpf\n\text4\n".to_owned(),
        }
    }

    #[test]
    fn errors_name_the_missing_requirement() {
        assert_eq!(check(&facts()), Ok(()));
        type Change = fn(&mut Facts);
        let cases: [(Change, &str); 8] = [
            (|f| f.is_root = false, "sudo"),
            (
                |f| f.capabilities = CapabilitySet::NET_RAW,
                "need CAP_SYS_ADMIN and CAP_NET_ADMIN",
            ),
            (
                |f| f.kernel = "5.10.0-28-amd64".to_owned(),
                "Linux 5.14 or newer, this is 5.10.0-28-amd64",
            ),
            (|f| f.kernel = "?".to_owned(), "this is ?"),
            (|f| f.cgroup_root = None, "cgroup v2"),
            (|f| f.has_tun = false, "/dev/net/tun"),
            (|f| f.has_ipv6 = false, "ipv6.disable"),
            (|f| f.filesystems = "ext4".to_owned(), "bpf filesystem"),
        ];
        for (change, expected) in cases {
            let mut facts = facts();
            change(&mut facts);
            let message = check(&facts).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
