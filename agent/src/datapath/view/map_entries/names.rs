//! Translates the addresses, identities and other numbers in BPF maps into readable names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_agent_mesh::{AddressName, MapContents, Mesh};
use landbridge_bpf_maps::{
    Address, CidrKey, IPV4_PREFIX_BITS, PeerKind, PolicyKey, PolicySet, identity,
};
use landbridge_kvstore_schema::{CLUSTER_LABEL, Labels, NAMESPACE_LABEL, NumericIdentity};

use crate::datapath::view::protocol::protocol_name;

/// The readable name of each IP address in a BPF map listing.
pub(super) struct Names(BTreeMap<IpAddr, AddressName>);

impl Names {
    pub(super) fn of(mesh: &Mesh, addresses: impl Iterator<Item = Address>) -> Self {
        let addresses: BTreeSet<IpAddr> = addresses.map(IpAddr::from).collect();
        Self(mesh.address_names(&addresses))
    }

    pub(super) fn get(&self, address: Address) -> Option<String> {
        Some(match self.0.get(&address.into())? {
            AddressName::Pod { cluster, pod } => format!("{cluster}/{}", pod.as_ref()?),
            AddressName::Node(node) => node.to_string(),
            AddressName::Service(service) => service.to_string(),
            AddressName::Host(name) => name.clone(),
            AddressName::Range(_) => return None,
        })
    }
}

/// Maps the numeric ID by which a policy rule set refers to an IP block back to the block's CIDRs.
pub(super) struct CidrNames(BTreeMap<(PolicySet, u32), BTreeSet<CidrKey>>);

impl CidrNames {
    pub(super) fn of(maps: &MapContents) -> Self {
        let mut names = BTreeMap::<_, BTreeSet<_>>::new();
        for (key, entry) in &maps.ip_blocks {
            for number in [entry.outside, entry.mesh] {
                names
                    .entry((key.set, number))
                    .or_default()
                    .insert(key.range());
            }
        }
        Self(names)
    }
}

pub(super) fn range(
    CidrKey {
        prefix_len,
        address,
    }: &CidrKey,
) -> String {
    let len = if address.is_ipv4() {
        prefix_len.saturating_sub(IPV4_PREFIX_BITS)
    } else {
        *prefix_len
    };
    format!("{}/{len}", IpAddr::from(*address))
}

/// Formats the labels of a security identity as `key=value` pairs, without the label source prefix.
pub(super) fn labels(mesh: &Mesh, number: u32) -> String {
    if let Some(reserved) = NumericIdentity(number).reserved_label() {
        return format!("reserved:{reserved}");
    }
    let labels = mesh.identity_labels(number);
    let labels = labels.into_iter().flat_map(Labels::iter);
    labels
        .map(|label| format!("{}={}", label.key(), label.value()))
        .collect::<Vec<_>>()
        .join(",")
}

/// Returns readable names for the sources or destinations that a policy map entry matches. There
/// may be several, because CIDRs with the same rules share one entry.
pub(super) fn peers(mesh: &Mesh, ranges: &CidrNames, key: &PolicyKey) -> Vec<String> {
    match key.peer {
        // Hide the wildcard entry for all security identities that stand for CIDRs. It always comes
        // with an entry for external traffic (`world`), which is already shown.
        identity::FIRST_LOCAL => Vec::new(),
        identity::FIRST_BLOCK..identity::FIRST_UNKNOWN_POD => ranges
            .0
            .get(&(key.set, key.peer))
            .into_iter()
            .flatten()
            .map(range)
            .collect(),
        identity::FIRST_NAME.. => mesh
            .name_selector(key.set, key.peer)
            .map(|name| format!("addresses of {name}"))
            .into_iter()
            .collect(),
        _ => vec![peer(mesh, key)],
    }
}

fn peer(mesh: &Mesh, key: &PolicyKey) -> String {
    const IDENTITY: u8 = PeerKind::Identity as u8;
    const CLUSTER: u8 = PeerKind::Cluster as u8;
    const MESH: u8 = PeerKind::Mesh as u8;
    match key.kind {
        CLUSTER => format!("all pods of cluster {}", mesh.cluster_name(key.peer)),
        MESH => "all pods of all clusters".to_owned(),
        IDENTITY => match key.peer {
            identity::HOST => "this node".to_owned(),
            identity::WORLD => "addresses outside of the mesh".to_owned(),
            identity::REMOTE_NODE => "other nodes".to_owned(),
            number @ identity::FIRST_UNKNOWN_POD.. => {
                format!(
                    "pods of cluster {} whose labels are unknown",
                    mesh.cluster_name(number - identity::FIRST_UNKNOWN_POD)
                )
            }
            number => pods(mesh, number),
        },
        _ => "everyone".to_owned(),
    }
}

/// Describes the pods with an identity, such as `app=web in shop of cluster a`.
fn pods(mesh: &Mesh, number: u32) -> String {
    let Some(labels) = mesh.identity_labels(number) else {
        return format!("identity {number}");
    };
    let value = |key| {
        labels
            .get(key)
            .map_or_default(|label| label.value().to_owned())
    };

    // Show only the pod's own labels, not those derived from its namespace or service account.
    let pod_labels = labels.iter().filter(|label| {
        !label.key().starts_with("io.cilium.k8s.") && label.key() != NAMESPACE_LABEL
    });
    let pod_labels: Vec<_> = pod_labels
        .map(|label| format!("{}={}", label.key(), label.value()))
        .collect();
    let pod_labels = if pod_labels.is_empty() {
        "pods without labels".to_owned()
    } else {
        pod_labels.join(",")
    };
    format!(
        "{pod_labels} in {} of cluster {}",
        value(NAMESPACE_LABEL),
        value(CLUSTER_LABEL)
    )
}

/// Describes the ports of a rule, such as `80/TCP`.
pub(super) fn ports(key: &PolicyKey) -> String {
    const ICMP: [u8; 2] = [1, 58];
    let protocol = protocol_name(key.protocol);
    let first = u16::from_be_bytes(key.port);
    match (key.protocol, key.port_prefix_len) {
        (0, _) => "all".to_owned(),
        (number, PolicyKey::ONE_PORT) if ICMP.contains(&number) => {
            format!("{protocol} type {first}")
        }
        (number, 0) if ICMP.contains(&number) => format!("all {protocol}"),
        (_, 0) => format!("all {protocol} ports"),
        (_, PolicyKey::ONE_PORT) => format!("{first}/{protocol}"),
        (_, len) => format!(
            "{first}-{}/{protocol}",
            first | u16::MAX.checked_shr(len.into()).unwrap_or(0)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_numbers_ranges_or_all() {
        let key = |protocol, port: u16, port_prefix_len| PolicyKey {
            protocol,
            port: port.to_be_bytes(),
            port_prefix_len,
            ..PolicyKey::default()
        };
        for (key, expected) in [
            (key(0, 0, 0), "all"),
            (key(17, 0, 0), "all UDP ports"),
            (key(6, 80, 16), "80/TCP"),
            (key(6, 8080, 12), "8080-8095/TCP"),
            (key(1, 8, 16), "ICMPv4 type 8"),
        ] {
            assert_eq!(ports(&key), expected);
        }
    }

    #[test]
    fn ranges_are_cidrs_of_their_family() {
        let key = |prefix_len, address| CidrKey {
            prefix_len,
            address,
        };
        assert_eq!(
            range(&key(104, Address::from_ipv4([10, 0, 0, 0]))),
            "10.0.0.0/8"
        );
        let mut ipv6 = [0; 16];
        ipv6[0] = 0xfd;
        assert_eq!(range(&key(8, Address(ipv6))), "fd00::/8");
    }
}
