//! Turns the router into what sites have in front of them: a stateful firewall with masquerading.
//!
//! Connections may leave each cluster, and get a random port on one shared address. Nothing may enter
//! a cluster until a port of a node's public address is opened.

use std::fmt::Write as _;

use crate::topology::ROUTER_NAME;
use crate::{ClusterAddresses, Host, Lab, LabError, NodeAddresses};

/// The host number of the public address that the connections of a cluster share.
const SHARED_HOST: u8 = 250;

/// The lab's one-to-one NAT runs before and after these rules, so they see only public addresses.
const RULES: &str = "
table inet firewall {
    set open { type ipv4_addr . inet_proto . inet_service; }
    set cut { type ipv4_addr . ipv4_addr; flags interval; }

    chain zone { type filter hook prerouting priority -250; }

    chain lossy {}

    chain forward {
        type filter hook forward priority filter; policy drop;
        ip saddr . ip daddr @cut drop
        jump lossy
        ct state established,related accept
        ip daddr . meta l4proto . th dport @open accept
    }

    chain outgoing { type nat hook postrouting priority srcnat; }
}";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    Tcp(u16),
    Udp(u16),
}

/// The firewall of all clusters of a lab. All methods fail with [`LabError::Io`] if `nft` does.
#[derive(Clone, Debug)]
pub struct Firewall {
    router: Host,
}

impl Firewall {
    /// Closes all clusters. The lab needs [`LabSpec::with_nat`](crate::LabSpec::with_nat).
    ///
    /// # Errors
    /// [`LabError::InvalidSpec`] if a cluster is not behind NAT.
    pub fn start(lab: &Lab) -> Result<Self, LabError> {
        let mut rules = RULES.to_owned();
        for cluster in &lab.spec().clusters {
            let addresses = ClusterAddresses::of(cluster);
            let subnet = addresses.outside_subnet();
            let shared = public_address(addresses.node(SHARED_HOST))?;

            let _ = write!(
                rules,
                "\nadd rule inet firewall outgoing ip saddr {subnet} snat ip to {shared} fully-random"
            );
        }

        let firewall = Self {
            router: lab.host(ROUTER_NAME)?,
        };
        firewall.apply(&rules)?;
        Ok(firewall)
    }

    /// Forwards a port of a node's public address to the node.
    ///
    /// # Errors
    /// See [`Firewall`].
    pub fn open(&self, node: NodeAddresses, port: Port) -> Result<(), LabError> {
        let address = public_address(node)?;
        let (protocol, number) = match port {
            Port::Tcp(number) => ("tcp", number),
            Port::Udp(number) => ("udp", number),
        };

        self.apply(&format!(
            "add element inet firewall open {{ {address} . {protocol} . {number} }}"
        ))
    }

    /// Drops all packets between two clusters, including the packets of open connections.
    ///
    /// # Errors
    /// See [`Firewall`].
    pub fn cut(&self, clusters: [ClusterAddresses; 2]) -> Result<(), LabError> {
        let [first, second] = clusters.map(ClusterAddresses::outside_subnet);
        self.apply(&format!(
            "add element inet firewall cut {{ {first} . {second}, {second} . {first} }}"
        ))
    }

    /// Drops `percent` of the packets between two clusters, at random and in both directions.
    ///
    /// # Errors
    /// See [`Firewall`].
    pub fn lose_packets(
        &self,
        clusters: [ClusterAddresses; 2],
        percent: u8,
    ) -> Result<(), LabError> {
        let [first, second] = clusters.map(ClusterAddresses::outside_subnet);
        self.apply(&format!(
            "add rule inet firewall lossy ip saddr . ip daddr {{ {first} . {second}, {second} . {first} }} \
             numgen random mod 100 < {percent} drop"
        ))
    }

    /// Ends all cuts and all packet loss.
    ///
    /// # Errors
    /// See [`Firewall`].
    pub fn mend(&self) -> Result<(), LabError> {
        self.apply("flush set inet firewall cut; flush chain inet firewall lossy")
    }

    /// Forgets all UDP mappings once, as a router does when it restarts. Each flow gets another port.
    ///
    /// # Errors
    /// See [`Firewall`].
    pub fn forget_udp_mappings(&self) -> Result<(), LabError> {
        self.apply("add rule inet firewall zone meta l4proto udp ct zone set 1")
    }

    fn apply(&self, rules: &str) -> Result<(), LabError> {
        let script = format!("nft -f - <<'END'\n{rules}\nEND");
        self.router.shell(&script).map(drop)
    }
}

fn public_address(node: NodeAddresses) -> Result<std::net::IpAddr, LabError> {
    let missing = || LabError::InvalidSpec("a firewall needs clusters behind NAT".to_owned());
    node.public().ok_or_else(missing)
}
