//! How a cluster's local view of a peer differs from what the peer really has.
//!
//! Between clusters, everything is real. Inside a cluster, everything about a peer is local: the
//! [`Peer`](crate::Peer) record, the copies of the peer's records and the BPF maps all hold the
//! local view. Only the code at the edges needs a [`Translation`], that is, admission for records,
//! the tunnel interface for packets, and the proxy for certificates.
//!
//! A version that does not know translations finds that the peer's records do not match the agreed
//! values, and refuses them.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::{ClusterName, IpPrefix, ObjectName};

/// The first 32 bits of every [`tunnel_address`].
const TUNNEL_NETWORK: [u8; 4] = [0xfd, 0x4c, 0x42, 0x00];

/// The differences between this cluster's view of a peer and the peer itself. Most peers have
/// none, which is the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Translation {
    /// The ID that the peer has given itself, if this cluster numbers the peer differently because
    /// that ID was taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub real_id: Option<u16>,
    /// The peer's pod CIDRs and node CIDRs that this cluster sees at other addresses. No two real
    /// ranges overlap, and no two local ranges do.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<Alias>,
    /// Whether the tunnels between the two clusters end at [tunnel addresses](tunnel_address)
    /// instead of node IPs. Both clusters have the same value.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uses_tunnel_addresses: bool,
    /// Whether the peer sees this cluster's pods at aliases. Only the tunnel translates them, so
    /// pods must use it even for the peer's node IPs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_aliased_by_peer: bool,
}

impl Translation {
    /// The maximum number of aliases for one peer. They all have to fit into the peer's
    /// [`ClusterConfig`](crate::ClusterConfig).
    pub const MAX_ALIASES: usize = 64;

    /// Whether this cluster sees the peer as it is.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether either cluster translates addresses, which direct routing cannot do.
    pub const fn needs_tunnel(&self) -> bool {
        !self.aliases.is_empty() || self.is_aliased_by_peer
    }

    /// Returns the address at which this cluster sees the peer's address `real`.
    pub fn to_local(&self, real: IpAddr) -> IpAddr {
        self.prefix_to_local(IpPrefix::host(real)).network()
    }

    /// Returns the peer's own address for what this cluster sees at `local`.
    pub fn to_real(&self, local: IpAddr) -> IpAddr {
        self.prefix_to_real(IpPrefix::host(local)).network()
    }

    /// Converts one of the peer's CIDRs like [`Translation::to_local`]. A CIDR that is not wholly
    /// inside the range of an alias stays as it is.
    pub fn prefix_to_local(&self, real: IpPrefix) -> IpPrefix {
        let mut aliases = self.aliases.iter();
        aliases
            .find_map(|alias| alias.to_local(real))
            .unwrap_or(real)
    }

    /// Reverses [`Translation::prefix_to_local`].
    pub fn prefix_to_real(&self, local: IpPrefix) -> IpPrefix {
        let mut aliases = self.aliases.iter();
        aliases
            .find_map(|alias| alias.to_real(local))
            .unwrap_or(local)
    }
}

/// A CIDR of a peer, and the CIDR of the same size at which this cluster sees it. An address keeps
/// its host bits, so the translation is one to one and needs no state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "UncheckedAlias")]
pub struct Alias {
    real: IpPrefix,
    local: IpPrefix,
}

#[derive(Deserialize)]
struct UncheckedAlias {
    real: IpPrefix,
    local: IpPrefix,
}

impl TryFrom<UncheckedAlias> for Alias {
    type Error = InvalidAlias;

    fn try_from(alias: UncheckedAlias) -> Result<Self, InvalidAlias> {
        Self::new(alias.real, alias.local)
    }
}

impl Alias {
    /// # Errors
    /// [`InvalidAlias`] if the two CIDRs differ in their IP family or in their length.
    pub fn new(real: IpPrefix, local: IpPrefix) -> Result<Self, InvalidAlias> {
        let has_one_family = real.network().is_ipv4() == local.network().is_ipv4();
        if has_one_family && real.len() == local.len() {
            Ok(Self { real, local })
        } else {
            Err(InvalidAlias { real, local })
        }
    }

    /// Returns the CIDR that the peer uses.
    pub const fn real(&self) -> IpPrefix {
        self.real
    }

    /// Returns the CIDR that this cluster uses in its place.
    pub const fn local(&self) -> IpPrefix {
        self.local
    }

    /// Returns the bits in which the two CIDRs differ. Flipping these bits of an address converts it
    /// in either direction.
    pub fn differing_bits(&self) -> IpAddr {
        xor(self.real.network(), self.local.network())
    }

    /// Returns the part of the alias that corresponds to `real`, or `None` if that range is not
    /// inside the real CIDR.
    pub fn to_local(self, real: IpPrefix) -> Option<IpPrefix> {
        self.real.covers(&real).then(|| self.flip(real))?
    }

    /// Reverses [`Alias::to_local`].
    pub fn to_real(self, local: IpPrefix) -> Option<IpPrefix> {
        self.local.covers(&local).then(|| self.flip(local))?
    }

    fn flip(&self, range: IpPrefix) -> Option<IpPrefix> {
        let network = xor(range.network(), self.differing_bits());
        IpPrefix::new(network, range.len()).ok()
    }
}

/// Combines two addresses of one family. Returns `left` if the families differ.
fn xor(left: IpAddr, right: IpAddr) -> IpAddr {
    match (left, right) {
        (IpAddr::V4(left), IpAddr::V4(right)) => {
            Ipv4Addr::from_bits(left.to_bits() ^ right.to_bits()).into()
        }
        (IpAddr::V6(left), IpAddr::V6(right)) => {
            Ipv6Addr::from_bits(left.to_bits() ^ right.to_bits()).into()
        }
        _ => left,
    }
}

impl fmt::Display for Alias {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.real, self.local)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{local} cannot be an alias of {real}, because their IP families or their lengths differ")]
pub struct InvalidAlias {
    pub real: IpPrefix,
    pub local: IpPrefix,
}

/// Returns the address at which a node ends its tunnels to clusters whose node IPs are ambiguous.
///
/// The address is `fd4c:4200::/32`, followed by the first 96 bits of the SHA-256 hash of
/// `cluster/node`. So all clusters compute the same address without having to agree on it, and a
/// peer cannot choose the address of another cluster's node. The address only ever appears inside
/// WireGuard.
pub fn tunnel_address(cluster: &ClusterName, node: &ObjectName) -> Ipv6Addr {
    let hash = Sha256::digest(format!("{cluster}/{node}"));

    let mut octets = [0; 16];
    let (network, host) = octets.split_at_mut(TUNNEL_NETWORK.len());
    network.copy_from_slice(&TUNNEL_NETWORK);
    host.copy_from_slice(&hash[..host.len()]);
    octets.into()
}

/// Whether `address` is in the range that is reserved for [tunnel addresses](tunnel_address).
pub fn is_tunnel_address(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.octets().starts_with(&TUNNEL_NETWORK))
}

/// Returns the range that is reserved for [tunnel addresses](tunnel_address).
///
/// # Panics
/// Never, because the text is a valid CIDR.
pub fn tunnel_network() -> IpPrefix {
    "fd4c:4200::/32".parse().expect("the CIDR is valid")
}

/// Whether `range` has an address that is reserved for [tunnel addresses](tunnel_address).
pub fn has_tunnel_addresses(range: IpPrefix) -> bool {
    is_tunnel_address(range.network()) || range.covers(&tunnel_network())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alias(real: &str, local: &str) -> Result<Alias, InvalidAlias> {
        Alias::new(real.parse().unwrap(), local.parse().unwrap())
    }

    fn translation() -> Translation {
        Translation {
            aliases: vec![
                alias("10.244.0.0/15", "244.18.0.0/15").unwrap(),
                alias("fd00:10:244::/56", "fd4d:0:0:1100::/56").unwrap(),
            ],
            ..Translation::default()
        }
    }

    #[test]
    fn a_range_keeps_its_host_bits_in_both_directions() {
        for (real, local) in [
            ("10.244.0.0/15", "244.18.0.0/15"),
            ("10.245.3.0/24", "244.19.3.0/24"),
            ("10.244.1.3/32", "244.18.1.3/32"),
            ("fd00:10:244:7::9/128", "fd4d:0:0:1107::9/128"),
            // These ranges are not inside an alias.
            ("10.246.0.1/32", "10.246.0.1/32"),
            ("10.244.0.0/14", "10.244.0.0/14"),
            ("::/0", "::/0"),
        ] {
            let real = real.parse().unwrap();
            let local = local.parse().unwrap();

            assert_eq!(translation().prefix_to_local(real), local);
            assert_eq!(translation().prefix_to_real(local), real);
        }
    }

    #[test]
    fn an_alias_of_another_size_or_family_is_not_decoded() {
        for local in ["244.0.0.0/17", "fd4d::/16"] {
            let json = format!(r#"{{"real":"10.244.0.0/16","local":"{local}"}}"#);
            let error = serde_json::from_str::<Alias>(&json).unwrap_err();

            assert!(error.to_string().contains("cannot be an alias"), "{error}");
        }
    }

    /// All versions have to compute the same address. The expected value is from `sha256sum`.
    #[test]
    fn the_tunnel_address_of_a_node_is_fixed() {
        let cluster = ClusterName::new("lyon").unwrap();
        let address = tunnel_address(&cluster, &"n1".parse().unwrap());

        assert_eq!(
            address,
            "fd4c:4200:cc17:f583:9100:d543:4ea7:ba28"
                .parse::<Ipv6Addr>()
                .unwrap()
        );
        assert!(is_tunnel_address(address.into()));
    }
}
