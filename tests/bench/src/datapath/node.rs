//! Nodes with pods in a lab: with plain routing, or with the datapath of Landbridge.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use landbridge_bpf_loader::maps::{
    Endpoint, IpcacheEntry, KeyForms, NodeConfig, NodeEntry, NodeNumber, PeerKind, PolicyEntry,
    PolicyKey, PolicySet, PolicyVerdict, Uplink, identity,
};
use landbridge_bpf_loader::{Datapath, DatapathOptions, MapSizes};
use landbridge_lab::{Host, Lab, LabName, LabSpec, Process, try_wait_until};

pub(super) const OVERLAY: &str = "lb_vxlan";
/// Leaves space for the headers of a tunnel. All contenders use the same value.
const POD_MTU: u32 = 1450;
/// The cluster ID starts at this bit of an identity.
const SHIFT: u32 = 16;
pub(super) const BACKEND_PORTS: [u16; 3] = [8080, 8081, 8082];
const TCP: u8 = 6;
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of the other node in the maps of each node.
pub(super) const PEER: NodeNumber = NodeNumber(1);

/// A lab with one cluster and plain routing between its pods.
pub(super) struct Network {
    pub(super) lab: Lab,
    _servers: Vec<Process>,
}

impl Network {
    /// Starts `nodes` nodes with `pods` pods each. The last pod of the last node runs the server.
    pub(super) fn start(nodes: u8, pods: u8) -> Result<Self> {
        let spec = LabSpec::new(LabName::unique("bench")?).with_clusters(1, nodes, pods);
        let lab = Lab::start(spec)?;
        for node in 1..=nodes {
            for pod in 1..=pods {
                let name = format!("a{node}p{pod}");
                ip(
                    &lab.host(&format!("a{node}"))?,
                    &format!("link set lxc-{name} mtu {POD_MTU}\n"),
                )?;
                let host = lab.host(&name)?;
                ip(&host, &format!("link set eth0 mtu {POD_MTU}\n"))?;
                host.inside(|| {
                    std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "1024 65000")
                })?
                .with_context(|| format!("cannot set the local ports of {name}"))?;
            }
        }
        let host = lab.host(&format!("a{nodes}p{pods}"))?;
        let mut command =
            host.command(std::env::current_exe().context("cannot find this program's own file")?)?;
        let address = v4(host.addresses().context("a pod has addresses")?);
        let addresses = BACKEND_PORTS.map(|port| SocketAddr::from((address, port)).to_string());
        command.args(["load", "server"]).args(addresses);
        let server = host.spawn("server", command)?;
        let network = Self {
            lab,
            _servers: vec![server],
        };
        let to = network.backends(nodes, pods)?;
        let client = network.lab.host("a1p1")?;
        let connect = || TcpStream::connect_timeout(&to[2].into(), Duration::from_secs(1));
        try_wait_until("the server to respond", START_TIMEOUT, || {
            client.inside(connect).map_err(io::Error::other)?
        })?;
        Ok(network)
    }

    /// The addresses of the servers in a pod.
    pub(super) fn backends(&self, node: u8, pod: u8) -> Result<[SocketAddrV4; 3]> {
        let host = self.lab.host(&format!("a{node}p{pod}"))?;
        let address = v4(host.addresses().context("a pod has addresses")?);
        Ok(BACKEND_PORTS.map(|port| SocketAddrV4::new(address, port)))
    }
}

/// Runs commands of ip(8) on a host, one per line.
pub(super) fn ip(host: &Host, lines: &str) -> Result<()> {
    feed(host, "ip", &["-batch", "-"], lines)
}

/// Runs a program on a host with a text as its standard input.
pub(super) fn feed(host: &Host, program: &str, args: &[&str], input: &str) -> Result<()> {
    let mut command = host.command(program)?;
    command
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command
        .spawn()
        .with_context(|| format!("cannot run {program}"))?;
    let mut stdin = child.stdin.take().context("standard input is piped")?;
    let written = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child
        .wait_with_output()
        .with_context(|| format!("cannot run {program}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{program} in {} failed: {}",
        host.name(),
        errors.trim()
    );
    written.with_context(|| format!("cannot write to {program}"))
}

pub(super) fn v4(addresses: [IpAddr; 2]) -> Ipv4Addr {
    match addresses[0] {
        IpAddr::V4(address) => address,
        IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Routing {
    Overlay,
    Direct,
    /// Tunnels, and XDP at the uplink.
    OverlayWithXdp,
}

/// Loads the datapath on a node with the default settings of the agent. Enforces policy for all pods, in both
/// directions.
pub(super) fn load_datapath(
    network: &Network,
    node: u8,
    pods: u8,
    routing: Routing,
    sizes: MapSizes,
) -> Result<Datapath> {
    let host = network.lab.host(&format!("a{node}"))?;
    ip(
        &host,
        &format!(
            "link add {OVERLAY} mtu {POD_MTU} type vxlan external dstport 8472\nlink set {OVERLAY} arp off up\n"
        ),
    )?;
    let addresses = host.node_addresses().context("a node has addresses")?;
    let config = NodeConfig {
        router: v4(addresses.router()).into(),
        health: v4(addresses.health()).into(),
        overlay_port: 8472,
        overlay_mtu: POD_MTU,
        cluster: 1,
        cluster_shift: SHIFT,
        uplinks: Uplink {
            masquerade: v4(addresses.underlay()).into(),
            ..Uplink::NONE
        }
        .alone(),
        flags: NodeConfig::MASQUERADE
            | match routing {
                Routing::Overlay => 0,
                Routing::Direct => NodeConfig::DIRECT,
                Routing::OverlayWithXdp => NodeConfig::XDP,
            },
        ..NodeConfig::default()
    };
    let options = DatapathOptions {
        pins: host.bpf_folder()?.join("landbridge"),
        cgroup: host.cgroup().to_owned(),
        overlay_interface: OVERLAY.to_owned(),
        uplink_interfaces: vec!["eth0".to_owned()],
        config,
        sizes,
        attachment: None,
    };
    let mut datapath = host.inside(|| Datapath::open(&options))??;
    for own in [addresses.router(), addresses.underlay()] {
        datapath
            .ipcache()
            .upsert(&v4(own).into(), &owner(identity::HOST, NodeNumber::NONE))?;
    }
    let set = PolicySet(1);
    let rules = BACKEND_PORTS.map(|port| PolicyKey {
        set,
        port: port.to_be_bytes(),
        port_prefix_len: PolicyKey::ONE_PORT,
        protocol: TCP,
        kind: PeerKind::Mesh as u8,
        ..PolicyKey::default()
    });
    for key in &rules {
        let entry = PolicyEntry {
            verdict: PolicyVerdict::Allow as u8,
            ..PolicyEntry::default()
        };
        datapath.policy().upsert(key, &entry)?;
    }
    for number in 1..=pods {
        let interface = format!("lxc-a{node}p{number}");
        let pod = network.lab.host(&format!("a{node}p{number}"))?;
        let address = v4(pod.addresses().context("a pod has addresses")?);
        let (index, host_mac) = link(&host, &interface)?;
        let (_, mac) = link(&pod, "eth0")?;
        let endpoint = Endpoint {
            interface: index,
            identity: pod_identity(node, number),
            ingress: set,
            egress: set,
            mac,
            host_mac,
            id: u16::from(number),
            port_prefixes: 0,
            ingress_unused_forms: KeyForms::unused_by(&rules),
            egress_unused_forms: KeyForms::unused_by(&rules),
            flags: 0,
        };
        datapath.endpoints().upsert(&address.into(), &endpoint)?;
        datapath
            .ipcache()
            .upsert(&address.into(), &owner(endpoint.identity, NodeNumber::NONE))?;
        host.inside(|| datapath.attach_endpoint(&interface))??;
    }
    Ok(datapath)
}

/// Adds the other node and its pods to the maps of a node.
pub(super) fn add_other_node(
    network: &Network,
    datapath: &mut Datapath,
    other: u8,
    pods: u8,
) -> Result<()> {
    let host = network.lab.host(&format!("a{other}"))?;
    let underlay = v4(host
        .node_addresses()
        .context("a node has addresses")?
        .underlay());
    datapath.nodes().set(
        PEER,
        NodeEntry {
            underlay: underlay.into(),
            cluster: 1,
            renumbered_bits: 0,
            mtu: 0,
        },
    )?;
    for number in 1..=pods {
        let pod = network.lab.host(&format!("a{other}p{number}"))?;
        let address = v4(pod.addresses().context("a pod has addresses")?);
        datapath
            .ipcache()
            .upsert(&address.into(), &owner(pod_identity(other, number), PEER))?;
    }
    Ok(())
}

fn owner(identity: u32, node: NodeNumber) -> IpcacheEntry {
    IpcacheEntry { identity, node }
}

fn pod_identity(node: u8, pod: u8) -> u32 {
    1 << SHIFT | (256 * u32::from(node) + u32::from(pod))
}

/// Returns the index and the MAC address of an interface.
pub(super) fn link(host: &Host, interface: &str) -> Result<(u32, [u8; 6])> {
    let output = host.run("ip", ["-o", "link", "show", "dev", interface])?;
    let text = String::from_utf8(output.stdout).context("ip(8) prints text")?;
    let index = text
        .split(':')
        .next()
        .and_then(|index| index.trim().parse().ok());
    let mac = text
        .split_whitespace()
        .skip_while(|word| *word != "link/ether")
        .nth(1);
    let mac: Option<Vec<u8>> = mac.and_then(|mac| {
        mac.split(':')
            .map(|byte| u8::from_str_radix(byte, 16).ok())
            .collect()
    });
    let found = index.zip(mac.and_then(|mac| mac.try_into().ok()));
    found.with_context(|| format!("{interface} on {} has no MAC address: {text}", host.name()))
}
