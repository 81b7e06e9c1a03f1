//! BPF map types for network policy rules.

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
    /// The empty policy rule set, which denies all traffic.
    pub const DENY_ALL: Self = Self(u32::MAX);
}

/// How a policy rule selects its peers, which determines the meaning of [`PolicyKey::peer`].
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PeerKind {
    /// The rule matches one security identity, which is stored in `peer`.
    Identity = 0,
    /// The rule matches all pods of one cluster, whose ID is stored in `peer`.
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
    /// The peer that the rule matches: a security identity, a cluster ID or 0, depending on `kind`.
    pub peer: u32,
    /// Destination port in network byte order, or the ICMP type. The bits after the prefix are 0.
    pub port: [u8; 2],
    /// IP protocol number; 0 for all protocols and ports.
    pub protocol: u8,
    /// How the rule selects its peers, as the number of a [`PeerKind`].
    pub kind: u8,
    /// Prefix length of `port`: [`ONE_PORT`](Self::ONE_PORT) for one port, 0 for all ports, `n` for a range
    /// of 2^(16-n) ports.
    ///
    /// A port range is only looked up if its prefix length is also set in
    /// [`Endpoint::port_prefixes`](crate::Endpoint::port_prefixes).
    pub port_prefix_len: u8,
    /// Reserved for later use, always 0.
    pub reserved: [u8; 3],
}

impl PolicyKey {
    /// The [port prefix length](Self::port_prefix_len) of a rule that matches exactly one port.
    pub const ONE_PORT: u8 = 16;

    /// Returns the key of a marker entry in the `POLICY` map. The marker tells the BPF programs
    /// that the agent knew the labels of this security identity when it computed the rules. It
    /// belongs to no rule set.
    ///
    /// Markers are written for a cluster only if some rule applies to those of its pods whose
    /// labels are not known yet ([`identity::FIRST_UNKNOWN_POD`]).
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

/// A CIDR that a policy rule set refers to. Key of the `IP_BLOCKS` map, a `BPF_MAP_TYPE_LPM_TRIE`.
///
/// CIDRs are stored per rule set, so that a rule set's size does not depend on other pods' policies.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockKey {
    /// The trie prefix length: the CIDR's prefix length plus the bits of the rule set ID.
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

/// The value of the `IP_BLOCKS` map. Policy rules are keyed by security identity
/// ([`PolicyKey::peer`]), so this map assigns synthetic identities to each CIDR. An identity of 0
/// means that the CIDR has no rules.
///
/// The values start at [`identity::FIRST_BLOCK`], and CIDRs with the same rules share a value.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockEntry {
    /// The identity to use in policy lookups if the address that matched the CIDR is outside the
    /// mesh.
    pub outside: u32,
    /// The identity to use in policy lookups if the address that matched the CIDR belongs to a pod
    /// or node. Only the CIDR rules of Kubernetes policies apply to such addresses.
    pub mesh: u32,
}

/// A bit set of the forms that policy keys can take. A form combines a [`PeerKind`] with a port
/// match: one port, all ports of a protocol, or all protocols.
///
/// A packet needs one map lookup for each form in use, and most policies use only one or two of the
/// twelve. Port ranges are tracked in [`Endpoint::port_prefixes`](crate::Endpoint::port_prefixes).
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyForms(pub u16);

impl KeyForms {
    pub const ALL: Self = Self(u16::MAX);
    /// Flags policy rules that match a CIDR. Rule sets without such rules skip the lookup in the
    /// `IP_BLOCKS` map.
    pub const BLOCKS: Self = Self(1 << 15);
    /// Flags policy rules that match pods whose labels were not yet known when the rules were
    /// computed.
    pub const UNKNOWN_PODS: Self = Self(1 << 14);
    /// Flags policy rules that match DNS names (`toFQDNs`).
    pub const NAMES: Self = Self(1 << 13);
    /// Flags policy rules that redirect to the proxy or require mTLS.
    pub const PROXY: Self = Self(1 << 12);
    /// The number of bits for each way of selecting peers ([`PeerKind`]): one each for rules that
    /// match a single port, a whole protocol, or all protocols.
    const PER_PEER: u8 = 3;

    /// Returns the flags that tell the BPF programs which map lookups they must perform to find the
    /// policy rule `key`. Port ranges have no flag, because each endpoint tracks them in its
    /// `port_prefixes`.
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

    /// Returns the bit that makes the datapath look up policy rules for a single port. `kind` says
    /// how the rules select their peers, as a [`PeerKind`].
    #[inline]
    #[must_use]
    pub const fn of_port(kind: u8) -> Self {
        Self(1 << (kind * Self::PER_PEER))
    }

    /// Returns the bit that makes the datapath look up policy rules for all ports of a protocol.
    /// `kind` says how the rules select their peers, as a [`PeerKind`].
    #[inline]
    #[must_use]
    pub const fn of_protocol(kind: u8) -> Self {
        Self(Self::of_port(kind).0 << 1)
    }

    /// Returns the bit that makes the datapath look up policy rules for all protocols. `kind` says
    /// how the rules select their peers, as a [`PeerKind`].
    #[inline]
    #[must_use]
    pub const fn of_all(kind: u8) -> Self {
        Self(Self::of_port(kind).0 << 2)
    }

    /// Returns the policy map lookups that the BPF programs can skip, because they could not find
    /// any of the rules in `keys`.
    #[must_use]
    pub fn unused_by<'a>(keys: impl IntoIterator<Item = &'a PolicyKey>) -> Self {
        Self(keys.into_iter().fold(Self::ALL.0, |unused_bits, key| {
            unused_bits & !Self::of(key).0
        }))
    }

    /// Returns whether this bit set and `other` have any bit in common.
    #[inline]
    #[must_use]
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// Whether a policy rule allows or denies the traffic that it matches.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PolicyVerdict {
    Allow = 1,
    /// Denies the packet, even if other rules allow it, except for those of the Admin tier.
    Deny = 2,
}

/// The action of a policy rule. Value of the `POLICY` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyEntry {
    /// Whether the rule allows or denies traffic ([`PolicyVerdict`]), redirects it to the proxy
    /// ([`PolicyEntry::PROXY`]) or requires mTLS ([`PolicyEntry::AUTHENTICATION`]). The bits of all
    /// rules that match a packet are combined.
    pub verdict: u8,
    /// The first rule with this key in each tier of `ClusterNetworkPolicy`, as in [`RuleMatches`].
    pub tiers: [u8; 3],
}

impl PolicyEntry {
    /// Redirects matching packets to the proxy. If [`PolicyVerdict::Allow`] is set too, the proxy
    /// allows all requests, and new connections also work while the proxy is not running.
    pub const PROXY: u8 = 4;
    /// Requires mTLS between the client's proxy and the server's proxy. By itself, this flag neither
    /// allows nor denies a connection.
    pub const AUTHENTICATION: u8 = 8;
}

/// What a rule of a `ClusterNetworkPolicy` does with the packets that it matches.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RankedAction {
    Accept = 1,
    Deny = 2,
    /// Leaves the decision to the next tier.
    Pass = 3,
}

/// The first matching rule in one tier of `ClusterNetworkPolicy`, in 12 bits: the rule's rank, and
/// below it the rule's action. An earlier rule has a greater value, and 0 means that none matches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RankedRule(u32);

impl RankedRule {
    pub const NONE: Self = Self(0);
    /// The number of different ranks in one tier of a rule set.
    pub const RANKS: u32 = 1 << 10;

    const BITS: u32 = 12;
    const ACTION_BITS: u32 = 2;

    /// Returns the rule with the given rank, where 0 is evaluated first. Returns `None` unless the
    /// rank is below [`Self::RANKS`].
    #[must_use]
    pub const fn new(rank: u32, action: RankedAction) -> Option<Self> {
        if rank >= Self::RANKS {
            return None;
        }

        let precedence = Self::RANKS - 1 - rank;
        Some(Self(precedence << Self::ACTION_BITS | action as u32))
    }

    #[must_use]
    pub const fn rank(self) -> u32 {
        Self::RANKS - 1 - (self.0 >> Self::ACTION_BITS)
    }

    /// Whether a rule matches, and has this action.
    #[inline]
    #[must_use]
    pub const fn has_action(self, action: RankedAction) -> bool {
        self.0 & ((1 << Self::ACTION_BITS) - 1) == action as u32
    }
}

/// The content of one or more [`PolicyEntry`] values, as one number that fits into a register.
///
/// | bits | content |
/// |---|---|
/// | 0 to 7 | [`PolicyEntry::verdict`] |
/// | 8 to 19 | the [`RankedRule`] of the Baseline tier |
/// | 20 to 31 | the [`RankedRule`] of the Admin tier |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RuleMatches(pub u32);

impl RuleMatches {
    /// No rule matches.
    pub const NONE: Self = Self(0);

    const BASELINE_SHIFT: u32 = u8::BITS;
    const ADMIN_SHIFT: u32 = Self::BASELINE_SHIFT + RankedRule::BITS;

    #[inline]
    #[must_use]
    pub const fn new(verdict: u8, admin: RankedRule, baseline: RankedRule) -> Self {
        Self(verdict as u32 | admin.0 << Self::ADMIN_SHIFT | baseline.0 << Self::BASELINE_SHIFT)
    }

    /// Returns the combined [`PolicyEntry::verdict`] bits of the rules that belong to no tier.
    #[inline]
    #[must_use]
    pub const fn verdict(self) -> u8 {
        self.0.to_le_bytes()[0]
    }

    #[inline]
    #[must_use]
    pub const fn admin(self) -> RankedRule {
        RankedRule(self.0 >> Self::ADMIN_SHIFT)
    }

    #[inline]
    #[must_use]
    pub const fn baseline(self) -> RankedRule {
        RankedRule(self.0 >> Self::BASELINE_SHIFT & ((1 << RankedRule::BITS) - 1))
    }

    /// Whether a rule of a `ClusterNetworkPolicy` matches.
    #[inline]
    #[must_use]
    pub const fn has_tiers(self) -> bool {
        self.0 >> Self::BASELINE_SHIFT != 0
    }

    /// Returns the verdict bits of both values, and the earlier rule of each tier.
    #[inline]
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self::new(
            self.verdict() | other.verdict(),
            self.admin().max(other.admin()),
            self.baseline().max(other.baseline()),
        )
    }
}

impl From<PolicyEntry> for RuleMatches {
    #[inline]
    fn from(entry: PolicyEntry) -> Self {
        let [low, middle, high] = entry.tiers;
        Self(u32::from_le_bytes([entry.verdict, low, middle, high]))
    }
}

impl From<RuleMatches> for PolicyEntry {
    #[inline]
    fn from(matches: RuleMatches) -> Self {
        let [verdict, tiers @ ..] = matches.0.to_le_bytes();
        Self { verdict, tiers }
    }
}
