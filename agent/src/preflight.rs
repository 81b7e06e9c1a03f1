//! Checks the requirements of the agent before it changes anything on the machine.

use std::fmt;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};

use landbridge_bpf_loader::maps::{Address, NodeConfig, Uplink};
use landbridge_bpf_loader::{DatapathError, Kernel, verify_programs};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::TunnelProtocol;
use rustix::fs::statfs;
use rustix::thread::{CapabilitySet, capabilities};
use tracing::warn;

use crate::bpffs::BPF_FS_MAGIC;
use crate::cni::installation::CniDirs;
use crate::config::Config;
use crate::host::netlink::Netlink;
use crate::host::node_network::{OVERLAY_INTERFACE, UplinkError, Uplinks};

/// Type of a cgroup v2 filesystem in statfs(2).
const CGROUP2_MAGIC: i64 = 0x6367_7270;

/// The error of a failed preflight check, which lists every requirement that the machine misses.
#[derive(Debug, thiserror::Error)]
#[error("this machine does not meet the requirements of the agent:{}", Missing::list(.0))]
pub(crate) struct PreflightError(Vec<Missing>);

#[derive(Debug)]
enum Missing {
    Root,
    Capability(&'static str),
    Kernel(DatapathError),
    Tunnels(TunnelProtocol),
    CgroupV2(PathBuf),
    BpfFilesystem(PathBuf),
    Uplink(UplinkError),
    OverlayPort(u16),
    /// The container runtime would use this other CNI configuration file, whose name sorts first.
    FirstConfiguration(String),
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => write!(f, "not root: start the agent as root"),
            Self::Capability(name) => {
                write!(
                    f,
                    "no capability {name}: add it to the container or the systemd unit"
                )
            }
            Self::Tunnels(protocol) => write!(
                f,
                "the kernel has no {protocol} interfaces: install the module {}, and allow it to be loaded",
                protocol.name()
            ),
            Self::Kernel(error) => write!(f, "kernel cannot run the datapath: {}", chain(error)),
            Self::CgroupV2(path) => {
                write!(
                    f,
                    "no cgroup v2 at {}: mount it there, or set --cgroup to its path (chart value cgroup.hostRoot)",
                    path.display()
                )
            }
            Self::BpfFilesystem(path) => write!(
                f,
                "no bpf filesystem at {}: mount one (mount -t bpf bpf /sys/fs/bpf, or chart value \
                 bpf.autoMount.enabled=true), or set --bpf-dir to a path on one",
                path.display()
            ),
            Self::Uplink(error) => error.fmt(f),
            Self::OverlayPort(port) => write!(
                f,
                "another interface or program uses UDP port {port}, which {OVERLAY_INTERFACE} needs: set another tunnelPort \
                 (--tunnel-port), or remove it, for example `ip link delete flannel.1` or `cilium_vxlan`"
            ),
            Self::FirstConfiguration(name) => write!(
                f,
                "the container runtime would use the CNI configuration {name}, because its name sorts first: remove it"
            ),
        }
    }
}

impl Missing {
    fn list(missing: &[Self]) -> String {
        missing
            .iter()
            .flat_map(|requirement| ["\n  - ".to_owned(), requirement.to_string()])
            .collect()
    }
}

/// Whether the preflight checks run as part of agent startup or on their own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The agent is starting, and will load the BPF programs right after the preflight checks.
    Start,
    /// The agent only reports the result of the preflight checks, and then exits (`--check`).
    CheckOnly,
}

/// Checks that this machine can run the agent, without changing anything. Returns the node's
/// uplink interfaces.
///
/// # Errors
/// [`PreflightError`] with all missing requirements.
pub(crate) async fn check(
    config: &Config,
    netlink: &Netlink,
    purpose: Purpose,
) -> Result<Uplinks, PreflightError> {
    let ports = &config.node.ports;
    let mut missing = missing_bpf_requirements(config, purpose);
    if netlink.lacks_tunnels(ports.tunnel_protocol).await {
        missing.push(Missing::Tunnels(ports.tunnel_protocol));
    }
    missing.extend(missing_filesystems(config));

    // If the overlay interface already exists, the tunnel port is expected to be in use.
    let overlay = netlink.interface(OVERLAY_INTERFACE).await;
    let needs_new_overlay = overlay.is_ok_and(|interface| interface.is_none());
    if needs_new_overlay && is_taken(ports.tunnel) {
        missing.push(Missing::OverlayPort(ports.tunnel));
    }

    if let Some(file_name) = config.cni_dirs.as_ref().and_then(CniDirs::obstacle) {
        missing.push(Missing::FirstConfiguration(file_name));
    }

    match Uplinks::find(netlink, &config.node.uplinks).await {
        Ok(uplinks) if missing.is_empty() => {
            for selector in uplinks.missing() {
                warn!(uplink = selector, used = %uplinks, "no interface matches this name or address in --uplink");
            }
            return Ok(uplinks);
        }
        Ok(_) => {}
        Err(error) => missing.push(Missing::Uplink(error)),
    }
    Err(PreflightError(missing))
}

/// Checks that the agent has the privileges and the kernel support to load its BPF programs.
///
/// The kernel is checked only if the privileges are sufficient. Only root can probe the kernel, and
/// without the capabilities the verifier is stricter, so its error would be misleading.
fn missing_bpf_requirements(config: &Config, purpose: Purpose) -> Vec<Missing> {
    if !rustix::process::geteuid().is_root() {
        return vec![Missing::Root];
    }

    let capability_names = missing_capabilities();
    if !capability_names.is_empty() {
        return capability_names
            .into_iter()
            .map(Missing::Capability)
            .collect();
    }

    // Missing kernel features that have a fallback are logged later, when the datapath is loaded.
    match check_kernel(config, purpose) {
        Ok(()) => Vec::new(),
        Err(error) => vec![Missing::Kernel(error)],
    }
}

/// Checks that the cgroup v2 and BPF filesystems are mounted at the configured paths.
fn missing_filesystems(config: &Config) -> Vec<Missing> {
    let mut missing = Vec::new();
    let cgroup = &config.datapath.bpf.cgroup;
    if filesystem_type(cgroup) != Some(CGROUP2_MAGIC) {
        missing.push(Missing::CgroupV2(cgroup.clone()));
    }

    // The BPF directory is created later, so check its closest existing ancestor.
    let bpf_dir = &config.datapath.bpf_dir;
    if bpf_dir.ancestors().find_map(filesystem_type) != Some(BPF_FS_MAGIC) {
        missing.push(Missing::BpfFilesystem(bpf_dir.clone()));
    }
    missing
}

/// Checks that this machine can run the agent, without starting it (`--check`).
///
/// # Errors
/// If any requirement is not met. The error lists all unmet requirements.
pub async fn check_only(config: &Config) -> anyhow::Result<()> {
    check(config, &Netlink::connect()?, Purpose::CheckOnly).await?;
    Ok(())
}

/// Test-loads the BPF programs, because only the verifier knows whether a kernel accepts them.
///
/// When the agent starts on a tested kernel, the real load serves as the check. An older kernel is
/// likely to reject the programs, which should happen before the agent changes the node's network.
fn check_kernel(config: &Config, purpose: Purpose) -> Result<(), DatapathError> {
    let kernel = Kernel::probe()?;
    if purpose == Purpose::Start && !kernel.is_older_than_tested() {
        return Ok(());
    }

    // The node may have no addresses yet. Placeholders make the verifier check both IP families.
    let v4 = Address::from_ipv4([192, 0, 2, 1]);
    let v6 = Address::from_words([1; 4]);
    let constants = NodeConfig {
        router: v4,
        router6: v6,
        uplinks: Uplink {
            masquerade: v4,
            masquerade6: v6,
            interface: 1,
        }
        .alone(),
        overlay_mtu: 1450,
        overlay_port: config.node.ports.tunnel.into(),
        flags: config.datapath.flags,
        ..NodeConfig::default()
    };
    verify_programs(&kernel, constants)
}

/// Returns the names of the capabilities that the agent needs and lacks.
fn missing_capabilities() -> Vec<&'static str> {
    let Ok(process_capabilities) = capabilities(None) else {
        return Vec::new();
    };

    // `CAP_SYS_ADMIN` implies `CAP_BPF` and `CAP_PERFMON` (capabilities(7)).
    let needed = [
        ("BPF", CapabilitySet::BPF | CapabilitySet::SYS_ADMIN),
        ("PERFMON", CapabilitySet::PERFMON | CapabilitySet::SYS_ADMIN),
        ("NET_ADMIN", CapabilitySet::NET_ADMIN),
        ("NET_RAW", CapabilitySet::NET_RAW),
    ];
    needed
        .into_iter()
        .filter(|(_, any)| !process_capabilities.effective.intersects(*any))
        .map(|(name, _)| name)
        .collect()
}

/// Whether a program or a tunnel interface uses a UDP port.
fn is_taken(port: u16) -> bool {
    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))
        .is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Returns the type of the filesystem of `path`, if the path exists.
fn filesystem_type(path: &Path) -> Option<i64> {
    statfs(path).ok().map(|filesystem| filesystem.f_type)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_lists_all_missing_requirements() {
        let error = PreflightError(vec![
            Missing::Root,
            Missing::Uplink(UplinkError::Missing("eth7".to_owned())),
        ])
        .to_string();
        assert!(
            error.contains("\n  - not root") && error.contains("\n  - no interface eth7"),
            "{error}"
        );
    }

    #[test]
    fn the_filesystem_of_a_missing_directory_is_that_of_its_parent() {
        let here = std::env::temp_dir();
        assert_eq!(
            here.join("not/there").ancestors().find_map(filesystem_type),
            filesystem_type(&here)
        );
        assert_eq!(filesystem_type(Path::new("/not/there")), None);
    }
}
