//! The flags for BPF, and the options with which the programs are loaded.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser as _};
use landbridge_agent_mesh::MeshSettings;
use landbridge_bpf_loader::maps::{Address, MAX_UPLINKS, NodeConfig, Uplink};
use landbridge_bpf_loader::{Attachment, DatapathOptions, MapSizes};
use landbridge_proxy_contract::control::Options as ProxyOptions;

use crate::host::node_network::{OVERLAY_INTERFACE, Uplinks};
use crate::node::NodeContext;

/// The settings of the BPF programs, the reconciler and the proxy, derived from the agent's flags.
#[derive(Clone, Debug)]
pub(crate) struct DatapathSettings {
    pub(crate) bpf: BpfArgs,
    /// The directory for pinned maps and programs, on a BPF filesystem.
    pub(crate) bpf_dir: PathBuf,
    /// The features that are enabled in the BPF programs, as [`NodeConfig::flags`].
    pub(crate) flags: u32,
    pub(crate) proxy: ProxyOptions,
    pub(crate) has_pacing: bool,
    /// The mesh settings that follow from flags. The map limits and the MTU are filled in when the
    /// node is set up.
    pub(crate) mesh: MeshSettings,
}

/// The flags for BPF programs and maps.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "BPF")]
pub(crate) struct BpfArgs {
    /// How BPF programs attach to network interfaces
    #[arg(long, value_name = "MODE", default_value = "auto")]
    tc: TcMode,

    /// Maximum size of a BPF map in entries, such as policy=524288 (repeatable, or separated by commas)
    ///
    /// The metrics `landbridge_agent_map_entries` and `landbridge_agent_map_max_entries` report
    /// usage and capacity. Resizing a map preserves connections. Maps: `ipcache`, `cidrs`,
    /// `endpoints`, `policy`, `nodes`, `services`, `backends`, `tables` (Maglev), `sources`
    /// (loadBalancerSourceRanges), `affinity`, `connections`, `fragments`, `masquerade`,
    /// `service_flows`, `sockets`, `udp_peers` and `events` (in bytes).
    #[arg(long, value_name = "MAP=SIZE", value_delimiter = ',', value_parser = map_size)]
    map_size: Vec<(String, u32)>,

    /// Root of the cgroup v2 hierarchy, or its parent on a node that also has cgroup v1. Used for
    /// socket-level load balancing
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/sys/fs/cgroup",
        value_parser = PathBufValueParser::new().map(find_cgroup_v2)
    )]
    pub(crate) cgroup: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum TcMode {
    /// tcx if the kernel supports it, otherwise clsact
    Auto,
    /// tcx links (Linux 6.6 or later)
    Tcx,
    /// Filters of a clsact qdisc
    Clsact,
}

impl BpfArgs {
    pub(crate) fn map_sizes(&self) -> MapSizes {
        let mut sizes = MapSizes::default();
        for (name, size) in &self.map_size {
            sizes
                .set(name, *size)
                .expect("the parser has checked the size");
        }
        sizes
    }

    /// Returns how programs attach to interfaces, or `None` for the best method that the kernel supports.
    const fn attachment(&self) -> Option<Attachment> {
        match self.tc {
            TcMode::Auto => None,
            TcMode::Tcx => Some(Attachment::Tcx),
            TcMode::Clsact => Some(Attachment::Clsact),
        }
    }
}

impl DatapathSettings {
    /// Whether an earlier agent has left maps or programs on this node since it booted.
    pub(crate) fn has_pinned_objects(&self) -> bool {
        let entries = self.bpf_dir.read_dir();
        entries.is_ok_and(|mut entries| entries.next().is_some())
    }

    /// Returns the options for loading the BPF programs, including this node's addresses and ports.
    pub(super) fn loader_options(&self, node: &NodeContext<'_>) -> DatapathOptions {
        let settings = node.settings;
        let router_ips = node.pods.routers();
        let health_ips = node.pods.health();

        let config = NodeConfig {
            router: address_of_family(&router_ips, IpAddr::is_ipv4),
            health: address_of_family(&health_ips, IpAddr::is_ipv4),
            router6: address_of_family(&router_ips, IpAddr::is_ipv6),
            health6: address_of_family(&health_ips, IpAddr::is_ipv6),
            uplinks: masquerade_addresses(&node.uplinks),
            overlay_mtu: node.network.overlay_mtu4,
            overlay_port: settings.ports.tunnel.into(),
            node_ports: settings.ports.node_ports.ports().into_inner().into(),
            cluster: settings.local.id.get().into(),
            cluster_shift: settings.local.id.max_clusters().local_bits(),
            masquerade_ports: settings.masquerade_ports.clone().into_inner().into(),
            tailscale_interface: node.uplinks.tailscale().map_or(0, |uplink| uplink.index),
            flags: self.flags,
            // The BPF loader fills in the remaining fields of the node configuration.
            ..NodeConfig::default()
        };

        DatapathOptions {
            pins: self.bpf_dir.clone(),
            cgroup: self.bpf.cgroup.clone(),
            overlay_interface: OVERLAY_INTERFACE.to_owned(),
            uplink_interfaces: node
                .uplinks
                .iter()
                .map(|uplink| uplink.name.clone())
                .collect(),
            config,
            sizes: self.bpf.map_sizes(),
            attachment: self.bpf.attachment(),
        }
    }
}

/// Returns the first address of an IP family, or `::` if there is none.
fn address_of_family(addresses: &[IpAddr], has_family: fn(&IpAddr) -> bool) -> Address {
    let address = addresses.iter().copied().find(has_family);
    address.map_or_default(Address::from)
}

/// Returns the source addresses for masquerading on each uplink. The loader fills in the interface indices.
fn masquerade_addresses(uplinks: &Uplinks) -> [Uplink; MAX_UPLINKS] {
    let mut entries = [Uplink::NONE; MAX_UPLINKS];

    for (entry, uplink) in entries.iter_mut().zip(uplinks.iter()) {
        entry.masquerade = uplink.ipv4.map_or_default(Address::from);
        entry.masquerade6 = uplink.ipv6.map_or_default(Address::from);
    }

    entries
}

fn map_size(text: &str) -> Result<(String, u32), String> {
    let (name, size) = text
        .split_once('=')
        .ok_or("no size, use MAP=SIZE such as policy=524288")?;
    let size = size
        .parse()
        .map_err(|_| format!("size {size:?} is not a number"))?;
    MapSizes::default()
        .set(name, size)
        .map_err(|error| error.to_string())?;
    Ok((name.to_owned(), size))
}

/// Returns where cgroup v2 is mounted: at `dir`, or at `dir/unified` in systemd's hybrid layout, in
/// which `dir` holds the hierarchies of cgroup v1.
fn find_cgroup_v2(dir: PathBuf) -> PathBuf {
    let is_cgroup_v2 = |dir: &PathBuf| dir.join("cgroup.controllers").exists();

    let unified = dir.join("unified");
    if !is_cgroup_v2(&dir) && is_cgroup_v2(&unified) {
        unified
    } else {
        dir
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_v2_is_found_in_both_layouts() {
        for (cgroups, expected) in [
            (&[""][..], ""),
            (&["unified"], "unified"),
            // In cgroup v2, `unified` is an ordinary group with only some of the processes.
            (&["", "unified"], ""),
            (&[], ""),
        ] {
            let root = tempfile::tempdir().unwrap();
            for cgroup in cgroups {
                let dir = root.path().join(cgroup);
                std::fs::create_dir_all(&dir).unwrap();
                std::fs::write(dir.join("cgroup.controllers"), "").unwrap();
            }

            let found = find_cgroup_v2(root.path().to_owned());
            assert_eq!(found, root.path().join(expected), "{cgroups:?}");
        }
    }
}
