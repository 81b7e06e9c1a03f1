//! Checks that this machine can run labs, before anything changes.
//!
//! `xtask/launcher` also compiles this file, so that `cargo xtask demo` can run the checks before
//! any build. It must therefore use only the standard library, and only the syntax of Rust 1.63.

use std::fmt;
use std::fs;
use std::path::Path;

/// The first version with `cgroup.kill`, which ends all processes of a host at once.
const MIN_KERNEL: (u32, u32) = (5, 14);

/// The capabilities that labs need, with their bit numbers from `linux/capability.h`. They allow
/// namespaces and mounts, the network configuration, and packet sockets.
const CAPABILITIES: [(&str, u32); 3] = [
    ("CAP_SYS_ADMIN", 21),
    ("CAP_NET_ADMIN", 12),
    ("CAP_NET_RAW", 13),
];

/// The content of `/proc/self/uid_map` outside of any container's user namespace.
const IDENTITY_UID_MAP: [&str; 3] = ["0", "0", "4294967295"];

const USE_A_PRIVILEGED_CONTAINER: &str =
    "run them outside of the container, or start the container with --privileged";

/// A requirement of labs that this machine does not meet. The message has the next step.
#[derive(Debug, PartialEq, Eq)]
pub enum MissingCapability {
    Root,
    /// The process is root only within a user namespace, as in a rootless container. It has all
    /// capabilities there, but the kernel does not let it load BPF programs.
    HostUserNamespace,
    /// For example root of a container without `--privileged`.
    Capabilities {
        /// Names of capabilities, see capabilities(7).
        missing: String,
    },
    /// A container runtime has mounted a part of `/proc` or `/sys` read-only.
    WriteAccess {
        path: String,
    },
    Kernel {
        /// The output of `uname -r`.
        running: String,
    },
    CgroupV2,
    /// The relays of links use TAP devices.
    Tun,
    Ipv6,
    BpfFilesystem,
}

impl fmt::Display for MissingCapability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("labs need ")?;
        match self {
            Self::Root => f.write_str("root: run the command again with sudo"),
            Self::HostUserNamespace => f.write_str(
                "root of the host, but this process is in a user namespace: run them outside of \
                 the container, or start the container as root with --privileged --userns=host",
            ),
            Self::Capabilities { missing } => write!(f, "{missing}: {USE_A_PRIVILEGED_CONTAINER}"),
            Self::WriteAccess { path } => write!(
                f,
                "write access to {path}, which is mounted read-only: {USE_A_PRIVILEGED_CONTAINER}"
            ),
            Self::Kernel { running } => write!(
                f,
                "Linux {}.{} or newer, this is {running}: boot a newer kernel",
                MIN_KERNEL.0, MIN_KERNEL.1
            ),
            Self::CgroupV2 => f.write_str(
                "cgroup v2, and none is mounted: run `mount -t cgroup2 none /sys/fs/cgroup/unified`",
            ),
            Self::Tun => f.write_str(
                "/dev/net/tun: run `modprobe tun`, or start the container with --privileged",
            ),
            Self::Ipv6 => f.write_str("IPv6, and this kernel has none: boot it without ipv6.disable=1"),
            Self::BpfFilesystem => f.write_str(
                "the bpf filesystem, which this kernel lacks: boot one with CONFIG_BPF_SYSCALL",
            ),
        }
    }
}

impl std::error::Error for MissingCapability {}

/// Returns all requirements of labs that this machine does not meet, the most basic one first.
/// `kernel_release` is the output of `uname -r`.
pub(crate) fn missing_on_this_machine(kernel_release: &str) -> Vec<MissingCapability> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    missing(&Facts {
        process_status: read("/proc/self/status"),
        uid_map: read("/proc/self/uid_map"),
        mounts: read("/proc/self/mounts"),
        filesystems: read("/proc/filesystems"),
        kernel_release: kernel_release.to_owned(),
        has_tun: Path::new("/dev/net/tun").exists(),
        has_ipv6: Path::new("/proc/sys/net/ipv6").exists(),
    })
}

/// The properties of a machine that labs depend on. The texts are files of `/proc`; see proc(5).
struct Facts {
    process_status: String,
    /// Empty if the kernel has no user namespaces.
    uid_map: String,
    mounts: String,
    filesystems: String,
    kernel_release: String,
    has_tun: bool,
    has_ipv6: bool,
}

/// One line of `/proc/self/mounts`.
struct Mount<'a> {
    path: &'a str,
    filesystem: &'a str,
    is_read_only: bool,
}

impl Facts {
    /// Returns the values in one line of `/proc/self/status`.
    fn status_values(&self, label: &str) -> Vec<&str> {
        let mut lines = self.process_status.lines();
        let values = lines.find_map(|line| line.strip_prefix(label));
        values.unwrap_or_default().split_whitespace().collect()
    }

    fn is_root(&self) -> bool {
        // The effective user ID is the second value.
        self.status_values("Uid:").get(1) == Some(&"0")
    }

    fn is_in_user_namespace(&self) -> bool {
        !self.uid_map.is_empty() && !self.uid_map.split_whitespace().eq(IDENTITY_UID_MAP)
    }

    /// Returns the names of the required capabilities that root lacks here.
    fn missing_capabilities(&self) -> Vec<&'static str> {
        // Another user would get the bounding set by becoming root.
        let label = if self.is_root() { "CapEff:" } else { "CapBnd:" };
        let hexadecimal_mask = self.status_values(label).concat();
        let mask = u64::from_str_radix(&hexadecimal_mask, 16).unwrap_or_default();

        CAPABILITIES
            .iter()
            .filter(|(_, bit)| mask & (1 << bit) == 0)
            .map(|(name, _)| *name)
            .collect()
    }

    /// Returns all mounts, the oldest first.
    fn mounts(&self) -> impl Iterator<Item = Mount<'_>> {
        self.mounts.lines().filter_map(|line| {
            let mut fields = line.split(' ').skip(1);
            Some(Mount {
                path: fields.next()?,
                filesystem: fields.next()?,
                is_read_only: fields.next()?.split(',').any(|option| option == "ro"),
            })
        })
    }
}

fn missing(facts: &Facts) -> Vec<MissingCapability> {
    let mut missing = missing_privileges(facts);

    if version(&facts.kernel_release) < Some(MIN_KERNEL) {
        missing.push(MissingCapability::Kernel {
            running: facts.kernel_release.clone(),
        });
    }
    if !facts.mounts().any(|mount| mount.filesystem == "cgroup2") {
        missing.push(MissingCapability::CgroupV2);
    }
    if !facts.has_tun {
        missing.push(MissingCapability::Tun);
    }
    if !facts.has_ipv6 {
        missing.push(MissingCapability::Ipv6);
    }
    if !facts
        .filesystems
        .split_whitespace()
        .any(|name| name == "bpf")
    {
        missing.push(MissingCapability::BpfFilesystem);
    }
    missing
}

/// Returns the requirements that the user or a container runtime has withheld.
fn missing_privileges(facts: &Facts) -> Vec<MissingCapability> {
    let mut missing = Vec::new();
    if !facts.is_root() {
        missing.push(MissingCapability::Root);
    }
    if facts.is_in_user_namespace() {
        missing.push(MissingCapability::HostUserNamespace);
    }

    let capabilities = facts.missing_capabilities();
    if !capabilities.is_empty() {
        missing.push(MissingCapability::Capabilities {
            missing: capabilities.join(" and "),
        });
    }

    // Labs create cgroups in the first cgroup v2 mount, and set kernel parameters. A later mount
    // hides an earlier one at the same path.
    let cgroup_mount = facts.mounts().find(|mount| mount.filesystem == "cgroup2");
    for path in cgroup_mount
        .map(|mount| mount.path)
        .into_iter()
        .chain(["/proc/sys"])
    {
        let visible_mount = facts.mounts().filter(|mount| mount.path == path).last();
        if matches!(visible_mount, Some(mount) if mount.is_read_only) {
            missing.push(MissingCapability::WriteAccess {
                path: path.to_owned(),
            });
        }
    }
    missing
}

/// Returns the major and minor number of a version, such as `6.1.0-50-amd64` or `1.95.0`.
pub(crate) fn version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => Some((major, minor)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL_CAPABILITIES: &str = "000001ffffffffff";
    /// Docker's default set, which includes `CAP_NET_RAW`.
    const CONTAINER_CAPABILITIES: &str = "00000000a80425fb";

    fn process_status(user: u32, effective_set: &str, bounding_set: &str) -> String {
        format!(
            "Uid:\t{user}\t{user}\t{user}\t{user}\nCapEff:\t{effective_set}\nCapBnd:\t{bounding_set}\n"
        )
    }

    fn suitable_machine() -> Facts {
        Facts {
            process_status: process_status(0, ALL_CAPABILITIES, ALL_CAPABILITIES),
            uid_map: "         0          0 4294967295\n".to_owned(),
            mounts: "cgroup2 /sys/fs/cgroup cgroup2 rw,nosuid 0 0\n".to_owned(),
            filesystems: "nodev\tproc\nnodev\tbpf\n\text4\n".to_owned(),
            kernel_release: "5.14.0-rc1".to_owned(),
            has_tun: true,
            has_ipv6: true,
        }
    }

    #[test]
    fn each_missing_requirement_has_its_own_error() {
        assert_eq!(missing(&suitable_machine()), []);

        type Change = fn(&mut Facts);
        let cases: [(Change, &str); 11] = [
            (
                |facts| facts.process_status = process_status(1000, "0", ALL_CAPABILITIES),
                "sudo",
            ),
            (
                |facts| facts.uid_map = "0 1000 1\n1 100000 65536\n".to_owned(),
                "user namespace",
            ),
            (
                |facts| {
                    facts.process_status =
                        process_status(0, CONTAINER_CAPABILITIES, CONTAINER_CAPABILITIES);
                },
                "need CAP_SYS_ADMIN and CAP_NET_ADMIN:",
            ),
            (
                |facts| facts.mounts = facts.mounts.replace("rw", "ro"),
                "write access to /sys/fs/cgroup,",
            ),
            (
                |facts| facts.mounts += "proc /proc/sys proc ro,nosuid 0 0\n",
                "write access to /proc/sys,",
            ),
            (
                |facts| facts.kernel_release = "5.10.0-28-amd64".to_owned(),
                "Linux 5.14 or newer, this is 5.10.0-28-amd64",
            ),
            (|facts| facts.kernel_release = "?".to_owned(), "this is ?"),
            (|facts| facts.mounts.clear(), "cgroup v2"),
            (|facts| facts.has_tun = false, "/dev/net/tun"),
            (|facts| facts.has_ipv6 = false, "ipv6.disable"),
            (
                |facts| facts.filesystems = "ext4".to_owned(),
                "bpf filesystem",
            ),
        ];
        for (change, expected) in cases {
            let mut facts = suitable_machine();
            change(&mut facts);

            let missing = missing(&facts);
            assert_eq!(missing.len(), 1, "{expected}: {missing:?}");
            assert!(missing[0].to_string().contains(expected), "{}", missing[0]);
        }
    }

    #[test]
    fn a_user_in_a_container_learns_that_root_is_not_enough() {
        let facts = Facts {
            process_status: process_status(1000, "0", CONTAINER_CAPABILITIES),
            ..suitable_machine()
        };
        assert!(matches!(
            missing(&facts)[..],
            [
                MissingCapability::Root,
                MissingCapability::Capabilities { .. }
            ]
        ));
    }
}
