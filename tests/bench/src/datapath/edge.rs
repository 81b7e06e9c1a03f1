//! Traffic from outside: the cost of a packet in XDP, in tc and in the rules of kube-proxy, and what clients see.
//!
//! All nodes have veth interfaces with native XDP. No real card is measured.

mod clients;
mod packets;

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Context, Result};
use landbridge_bpf_loader::maps::{
    Address, Backend, IpcacheEntry, KeyForms, NodeNumber, PeerKind, PolicyEntry, PolicyKey,
    PolicySet, PolicyVerdict, ServiceKey, ServiceSettings, identity,
};
use landbridge_bpf_loader::{Datapath, MapSizes};
use landbridge_lab::Host;

use super::kube_proxy::{self, SERVICE_PORT, service_address};
use super::node::{
    BACKEND_PORTS, Network, PEER, Routing, add_other_node, feed, ip, load_datapath, v4,
};
use super::{Scale, packet_filters};
use crate::report::{Report, write_section};

const SERVICES: u32 = 5_000;
/// The service that clients call. Its rules are in the middle of kube-proxy's chain.
const CALLED: u32 = SERVICES / 2;
const TCP: u8 = 6;

/// XDP, the prefilter and direct server return, compared with tc, iptables and nftables
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of measurements; the table has the medians
    #[arg(long, default_value_t = 9, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=15))]
    repeats: u16,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long)]
    write: bool,
}

impl Args {
    pub(crate) fn measure(self) -> Result<Report> {
        let scale = Scale {
            repeats: self.repeats,
            time: Duration::from_millis(400),
        };
        let peer = format!("{}; native XDP on veth, no real card", packet_filters()?);
        // `packets` pins this thread, and so the processes that it starts.
        let (of_clients, of_packets) = (clients::rows(scale)?, packets::rows(scale)?);
        let command = format!("cargo xtask bench edge --repeats {}", self.repeats);
        let report = Report {
            bench: "edge",
            peer,
            command,
            rows: of_packets.into_iter().chain(of_clients).collect(),
        };
        if self.write {
            write_section("edge", &report)?;
        }
        Ok(report)
    }
}

/// Two nodes with two pods each. The router sends the addresses of services to a1, and their backends are in the last pod of a2.
struct Cluster {
    network: Network,
    backends: [SocketAddrV4; 3],
    /// Of both nodes. Empty with kube-proxy.
    datapaths: Vec<Datapath>,
}

impl Cluster {
    fn without_services() -> Result<Self> {
        eprintln!("starting a cluster");
        let network = Network::start(2, 2)?;
        let cluster = Self {
            backends: network.backends(2, 2)?,
            network,
            datapaths: Vec::new(),
        };
        let (wan, node) = (cluster.host("wan")?, cluster.address("a1")?);
        ip(&wan, &format!("route add {} via {node}\n", service().ip()))?;
        wan.inside(|| std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "1024 65000"))??;
        Ok(cluster)
    }

    fn with_kube_proxy() -> Result<Self> {
        let cluster = Self::without_services()?;
        for node in ["a1", "a2"] {
            let node = cluster.host(node)?;
            restore(&node, &kube_proxy::iptables(SERVICES, &cluster.backends))?;
            // Otherwise reset connections fill the connection table during a measurement.
            node.inside(|| {
                std::fs::write(
                    "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close",
                    "1",
                )
            })??;
        }
        Ok(cluster)
    }

    fn with_landbridge(routing: Routing) -> Result<Self> {
        let mut cluster = Self::without_services()?;
        for (own, other) in [(1, 2), (2, 1)] {
            let mut datapath =
                load_datapath(&cluster.network, own, 2, routing, MapSizes::default())?;
            add_other_node(&cluster.network, &mut datapath, other, 2)?;
            let [own, other] = [own, other].map(|number| cluster.host(&format!("a{number}")));
            let [own, other] =
                [own?, other?].map(|host| host.node_addresses().context("a node has addresses"));
            let (own, other) = (own?, other?);
            for (address, node) in [(other.router(), PEER), (other.underlay(), NodeNumber::NONE)] {
                datapath.ipcache().upsert(
                    &v4(address).into(),
                    &IpcacheEntry {
                        identity: identity::REMOTE_NODE,
                        node,
                    },
                )?;
            }
            datapath.set_tunnel_sources([v4(own.underlay()).into(), Address::default()])?;
            datapath.set_dsr_senders(&[v4(other.underlay()).into()].into())?;
            allow_outsiders(&mut datapath)?;
            cluster.datapaths.push(datapath);
        }
        let backends = cluster.backends;
        (0..SERVICES).try_for_each(|number| cluster.set_backends(number, &backends, false))?;
        Ok(cluster)
    }

    /// Changes a service at a1, as an agent or kube-proxy does.
    fn set_backends(
        &mut self,
        number: u32,
        backends: &[SocketAddrV4],
        has_dsr: bool,
    ) -> Result<()> {
        let Some(datapath) = self.datapaths.first_mut() else {
            return restore(
                &self.host("a1")?,
                &kube_proxy::iptables_change(SERVICES, kube_proxy::Service { number, backends }),
            );
        };
        let backend = |at: &SocketAddrV4| Backend {
            has_dsr: has_dsr.into(),
            ..Backend::new((*at.ip()).into(), at.port().to_be_bytes(), 1)
        };
        let backends: Vec<_> = backends.iter().map(backend).collect();
        for scope in [ServiceKey::INTERNAL, ServiceKey::EXTERNAL] {
            let key = ServiceKey {
                address: service_address(number).into(),
                port: SERVICE_PORT.to_be_bytes(),
                protocol: TCP,
                scope,
            };
            datapath.services().set(
                key,
                ServiceSettings {
                    service: number + 1,
                    ..ServiceSettings::default()
                },
                &backends,
            )?;
        }
        Ok(())
    }

    fn host(&self, name: &str) -> Result<Host> {
        Ok(self.network.lab.host(name)?)
    }

    fn address(&self, name: &str) -> Result<Ipv4Addr> {
        Ok(v4(self
            .host(name)?
            .addresses()
            .context("the host has addresses")?))
    }

    /// Returns the counters of an interface.
    fn statistics(&self, host: &str, interface: &str) -> Result<serde_json::Value> {
        let output = self.host(host)?.run(
            "ip",
            ["-json", "-statistics", "link", "show", "dev", interface],
        )?;
        Ok(serde_json::from_slice::<serde_json::Value>(&output.stdout)?[0]["stats64"].take())
    }
}

fn service() -> SocketAddr {
    (service_address(CALLED), SERVICE_PORT).into()
}

/// The other variant, `iptables-nft`, needs minutes to load the rules.
fn restore(node: &Host, rules: &str) -> Result<()> {
    feed(
        node,
        "iptables-legacy-restore",
        &["--wait", "5", "--noflush"],
        rules,
    )
}

/// Opens the ports of the backends, and one more, for all clients. Policies stay enforced.
fn allow_outsiders(datapath: &mut Datapath) -> Result<()> {
    for port in BACKEND_PORTS.into_iter().chain([clients::DOWNLOAD_PORT]) {
        let (set, port, kind) = (PolicySet(1), port.to_be_bytes(), PeerKind::Any as u8);
        let key = PolicyKey {
            set,
            port,
            port_prefix_len: PolicyKey::ONE_PORT,
            protocol: TCP,
            kind,
            ..PolicyKey::default()
        };
        datapath.policy().upsert(
            &key,
            &PolicyEntry {
                verdict: PolicyVerdict::Allow as u8,
                ..PolicyEntry::default()
            },
        )?;
    }
    let rules: Vec<_> = datapath.policy().entries()?.into_keys().collect();
    for (address, mut endpoint) in datapath.endpoints().entries()? {
        endpoint.ingress_unused_forms = KeyForms::unused_by(&rules);
        datapath.endpoints().upsert(&address, &endpoint)?;
    }
    Ok(())
}
