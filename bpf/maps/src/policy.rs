//! Policy rules.

use crate::{Address, CidrKey, identity};

/// ID of a rule set in the `POLICY` map.
///
/// Endpoints with the same rules share a set. The rules of a set never change: when policies change, the
/// agent writes a new set and then points the endpoint to it with one write.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicySet(pub u32);

impl PolicySet {
    /// No policy selects the endpoint in this direction, so everything is allowed.
    pub const NOT_ENFORCED: Self = Self(0);
    /// The set without rules, so that everything is denied.
    pub const DENY_ALL: Self = Self(u32::MAX);
}

/// Meaning of [`PolicyKey::peer`].
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PeerKind {
    /// A security identity.
    Identity = 0,
    /// A cluster ID, for all pods of the cluster.
    Cluster = 1,
    /// The rule matches all pods of all clusters, and `peer` is 0.
    Mesh = 2,
    /// The rule matches any peer, and `peer` is 0.
    Any = 3,
}

/// The peers and ports of a rule. Key of the `POLICY` map, a `BPF_MAP_TYPE_HASH`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyKey {
    pub set: PolicySet,
    /// The other side of the connection; `kind` says what the number means.
    pub peer: u32,
    /// Destination port in network byte order, or the ICMP type. The bits after the prefix are 0.
    pub port: [u8; 2],
    /// IP protocol number; 0 for all protocols and ports.
    pub protocol: u8,
    /// A [`PeerKind`].
    pub kind: u8,
    /// Prefix length of `port`: [`ONE_PORT`](Self::ONE_PORT) for one port, 0 for all ports, `n` for a range
    /// of 2^(16-n) ports.
    ///
    /// The lengths from 1 to 15 must be in [`Endpoint::port_prefixes`](crate::Endpoint::port_prefixes), too.
    pub port_prefix_len: u8,
    /// Reserved for later use, always 0.
    pub reserved: [u8; 3],
}

impl PolicyKey {
    /// The [`port_prefix_len`](Self::port_prefix_len) of a single port.
    pub const ONE_PORT: u8 = 16;

    /// The key that says that the rules were computed with the labels of this identity. It belongs to no rule set.
    ///
    /// The map has such keys only for the clusters of [`identity::FIRST_UNKNOWN_POD`] in a rule.
    #[inline]
    #[must_use]
    pub const fn known(identity: u32) -> Self {
        let set = PolicySet::NOT_ENFORCED;
        let kind = PeerKind::Identity as u8;
        Self {
            set,
            peer: identity,
            port: [0; 2],
            protocol: 0,
            kind,
            port_prefix_len: 0,
            reserved: [0; 3],
        }
    }
}

/// A CIDR in the rules of a set. Key of the `IP_BLOCKS` map, a `BPF_MAP_TYPE_LPM_TRIE`.
///
/// Each set has only its own CIDRs, so that its size does not depend on the policies of others.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockKey {
    /// Prefix length, including [`SET_BITS`](Self::SET_BITS).
    pub prefix_len: u32,
    pub set: PolicySet,
    pub address: Address,
}

impl BlockKey {
    pub const SET_BITS: u32 = 32;

    #[inline]
    #[must_use]
    pub const fn new(set: PolicySet, range: CidrKey) -> Self {
        Self {
            prefix_len: Self::SET_BITS + range.prefix_len,
            set,
            address: range.address,
        }
    }

    /// Returns the lookup key for the most specific CIDR of a rule set that contains an address.
    #[inline]
    #[must_use]
    pub const fn around(set: PolicySet, address: Address) -> Self {
        Self::new(
            set,
            CidrKey {
                prefix_len: 128,
                address,
            },
        )
    }

    #[must_use]
    pub const fn range(&self) -> CidrKey {
        CidrKey {
            prefix_len: self.prefix_len.saturating_sub(Self::SET_BITS),
            address: self.address,
        }
    }
}

/// The [`PolicyKey::peer`] of the rules for the addresses in a CIDR, or 0. Value of the `IP_BLOCKS` map.
///
/// CIDRs with the same rules have the same number, from [`identity::FIRST_BLOCK`].
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockEntry {
    /// The block number that applies to addresses outside of the mesh.
    pub outside: u32,
    /// The block number that applies to pods and nodes, which only the CIDRs of Kubernetes policies
    /// select.
    pub mesh: u32,
}

/// A set of key forms: a bit for each combination of [`PeerKind`] with one port, one protocol or all
/// protocols.
///
/// A packet needs one lookup for each form, and most policies use one or two of the twelve. Port ranges are
/// not part of it, see [`Endpoint::port_prefixes`](crate::Endpoint::port_prefixes).
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyForms(pub u16);

impl KeyForms {
    pub const ALL: Self = Self(u16::MAX);
    /// Set if a policy set has keys with a number from `IP_BLOCKS`. Other policy sets skip the
    /// lookup in that map.
    pub const BLOCKS: Self = Self(1 << 15);
    /// Set if a policy set has keys with [`identity::FIRST_UNKNOWN_POD`].
    pub const UNKNOWN_PODS: Self = Self(1 << 14);
    /// Set if a policy set has keys with [`identity::FIRST_NAME`].
    pub const NAMES: Self = Self(1 << 13);
    /// Set if a policy set has entries with [`PolicyEntry::PROXY`] or
    /// [`PolicyEntry::AUTHENTICATION`].
    pub const PROXY: Self = Self(1 << 12);
    /// Number of forms for each [`PeerKind`].
    const PER_PEER: u8 = 3;

    /// The form of a key; without a bit for the ports if they are a range.
    #[inline]
    #[must_use]
    pub const fn of(key: &PolicyKey) -> Self {
        let form = match (key.protocol, key.port_prefix_len) {
            (0, _) => Self::of_all(key.kind),
            (_, 0) => Self::of_protocol(key.kind),
            (_, PolicyKey::ONE_PORT) => Self::of_port(key.kind),
            _ => Self(0),
        };
        match key.peer {
            _ if key.kind != PeerKind::Identity as u8 => form,
            identity::FIRST_NAME.. => Self(form.0 | Self::NAMES.0),
            identity::FIRST_UNKNOWN_POD.. => Self(form.0 | Self::UNKNOWN_PODS.0),
            identity::FIRST_BLOCK.. => Self(form.0 | Self::BLOCKS.0),
            _ => form,
        }
    }

    /// The form of keys with this [`PeerKind`] and one port.
    #[inline]
    #[must_use]
    pub const fn of_port(kind: u8) -> Self {
        Self(1 << (kind * Self::PER_PEER))
    }

    /// The form of keys with this [`PeerKind`] and all ports of a protocol.
    #[inline]
    #[must_use]
    pub const fn of_protocol(kind: u8) -> Self {
        Self(Self::of_port(kind).0 << 1)
    }

    /// The form of keys with this [`PeerKind`] and all protocols.
    #[inline]
    #[must_use]
    pub const fn of_all(kind: u8) -> Self {
        Self(Self::of_port(kind).0 << 2)
    }

    /// The forms that none of `keys` has.
    #[must_use]
    pub fn unused_by<'a>(keys: impl IntoIterator<Item = &'a PolicyKey>) -> Self {
        Self(
            keys.into_iter()
                .fold(Self::ALL.0, |lacked, key| lacked & !Self::of(key).0),
        )
    }

    /// Whether the two sets have a form in common.
    #[inline]
    #[must_use]
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// Effect of a rule.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PolicyVerdict {
    Allow = 1,
    /// Takes precedence over all rules that allow the packet.
    Deny = 2,
}

/// Value of the `POLICY` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyEntry {
    /// A [`PolicyVerdict`], and the bits below. The bits of all matching rules are combined.
    pub verdict: u8,
    /// 0; for later use.
    pub reserved: [u8; 3],
}

impl PolicyEntry {
    /// The packets go through the proxy. With [`PolicyVerdict::Allow`] it allows everything, and new connections also work
    /// without it.
    pub const PROXY: u8 = 4;
    /// The connections must have mTLS between the proxies of both ends. By itself, it neither allows nor denies.
    pub const AUTHENTICATION: u8 = 8;
}
