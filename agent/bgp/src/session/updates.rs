//! Encodes routes as UPDATE messages (RFC 4271, section 4.3; RFC 4760 for IPv6).

use std::collections::BTreeMap;

use ipnet::{Ipv4Net, Ipv6Net};
use landbridge_kvstore_schema::{Community, IpPrefix, RouteAttributes};
use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::community::{
    self, ExtendedCommunity, LargeCommunity, TransitiveTwoOctetExtendedCommunity,
};
use netgauze_bgp_pkt::nlri::{Ipv4Unicast, Ipv4UnicastAddress, Ipv6Unicast, Ipv6UnicastAddress};
use netgauze_bgp_pkt::path_attribute::{
    As2PathSegment, As4PathSegment, AsPath, AsPathSegmentType, Communities, ExtendedCommunities,
    LargeCommunities, LocalPreference, MpReach, MpUnreach, NextHop, Origin, PathAttribute,
    PathAttributeValue,
};
use netgauze_bgp_pkt::update::BgpUpdateMessage;

use super::framing::{MAX_MESSAGE_LEN, encode};
use super::{LocalEnd, Negotiated};
use crate::plan::{Families, Preference, Route, Routes};

/// The room in a message for its prefixes. The header and the attributes get the other half.
const MAX_PREFIX_BYTES: usize = MAX_MESSAGE_LEN / 2;
const IPV4_PREFIXES_PER_MESSAGE: usize = MAX_PREFIX_BYTES / (1 + 4);
const IPV6_PREFIXES_PER_MESSAGE: usize = MAX_PREFIX_BYTES / (1 + 16);

const DEFAULT_LOCAL_PREFERENCE: u32 = 100;

/// The parts of a [`Route`] that the router gets. Routes that agree in them share a message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Path<'a> {
    attributes: &'a RouteAttributes,
    preference: Preference,
    weight: Option<u32>,
}

impl<'a> Path<'a> {
    const fn of(route: &'a Route) -> Self {
        Self {
            attributes: &route.attributes,
            preference: route.preference,
            weight: route.weight,
        }
    }

    /// How often the node's AS number appears in the path with eBGP. BIRD ignores the graceful
    /// shutdown community, but all routers prefer a shorter path.
    const fn external_len(self) -> usize {
        match self.preference {
            Preference::Normal => 1,
            Preference::Forwarding => 4,
            Preference::Fallback => 7,
            Preference::LastResort => 10,
            Preference::Unhealthy => 13,
        }
    }

    fn local_preference(self) -> u32 {
        let configured = self.attributes.local_preference;
        match self.preference {
            // A lower value would lose against the routes of worse nodes.
            Preference::Normal => configured.unwrap_or(DEFAULT_LOCAL_PREFERENCE).max(4),
            Preference::Forwarding => 3,
            Preference::Fallback => 2,
            Preference::LastResort => 1,
            Preference::Unhealthy => 0,
        }
    }
}

/// Prefixes in the library's types. Multicast prefixes are left out.
#[derive(Default)]
struct Prefixes {
    ipv4: Vec<Ipv4UnicastAddress>,
    ipv6: Vec<Ipv6UnicastAddress>,
}

impl Prefixes {
    fn push(&mut self, prefix: &IpPrefix) {
        match prefix {
            IpPrefix::V4(prefix) => {
                if let Ok(network) = Ipv4Net::new(prefix.network(), prefix.len())
                    && let Ok(unicast) = Ipv4Unicast::from_net(network)
                {
                    self.ipv4.push(Ipv4UnicastAddress::new(None, unicast));
                }
            }
            IpPrefix::V6(prefix) => {
                if let Ok(network) = Ipv6Net::new(prefix.network(), prefix.len())
                    && let Ok(unicast) = Ipv6Unicast::from_net(network)
                {
                    self.ipv6.push(Ipv6UnicastAddress::new(None, unicast));
                }
            }
        }
    }
}

pub(super) struct UpdateWriter<'a> {
    pub(super) local_asn: u32,
    pub(super) local: LocalEnd,
    pub(super) negotiated: Negotiated,
    pub(super) output: &'a mut Vec<u8>,
}

impl UpdateWriter<'_> {
    /// Writes the messages that turn `sent` into `wanted`. The routes of the families in
    /// `refreshes` are written even if they have not changed.
    pub(super) fn write_difference(&mut self, sent: &Routes, wanted: &Routes, refreshes: Families) {
        let families = self.negotiated.families.intersection(self.local.families());

        let mut announced: BTreeMap<Path<'_>, Prefixes> = BTreeMap::new();
        for (prefix, route) in wanted {
            let path = Path::of(route);
            let is_unchanged = sent.get(prefix).map(Path::of) == Some(path);
            if families.contains(prefix) && (!is_unchanged || refreshes.contains(prefix)) {
                announced.entry(path).or_default().push(prefix);
            }
        }

        let mut withdrawn = Prefixes::default();
        for prefix in sent.keys() {
            if families.contains(prefix) && !wanted.contains_key(prefix) {
                withdrawn.push(prefix);
            }
        }

        // Announce first, so that an address that moves between prefixes always has a route.
        for (path, prefixes) in announced {
            self.write_announcements(path, &prefixes);
        }
        self.write_withdrawals(&withdrawn);
    }

    /// Tells the router that it has all routes (RFC 4724, section 2).
    pub(super) fn write_end_of_rib(&mut self) {
        if self.negotiated.families.ipv4 {
            self.write(BgpUpdateMessage::new([], [], []));
        }
        if self.negotiated.families.ipv6 {
            self.write_ipv6_withdrawal(&[]);
        }
    }

    fn write_announcements(&mut self, path: Path<'_>, prefixes: &Prefixes) {
        if let Some(next_hop) = self.local.ipv4 {
            for chunk in prefixes.ipv4.chunks(IPV4_PREFIXES_PER_MESSAGE) {
                let mut attributes = self.attributes(path);
                let next_hop = PathAttributeValue::NextHop(NextHop::new(next_hop));
                // Attributes are sorted by type, and the next hop follows the origin and the path.
                attributes.insert(2, well_known(next_hop));
                self.write(BgpUpdateMessage::new([], attributes, chunk));
            }
        }

        if let Some(next_hop_global) = self.local.ipv6 {
            for chunk in prefixes.ipv6.chunks(IPV6_PREFIXES_PER_MESSAGE) {
                let mut attributes = self.attributes(path);
                let reachable = PathAttributeValue::MpReach(MpReach::Ipv6Unicast {
                    next_hop_global,
                    next_hop_local: self.local.link_local,
                    nlri: chunk.into(),
                });
                // RFC 7606, section 5.1, puts this attribute first.
                attributes.insert(0, optional(reachable));
                self.write(BgpUpdateMessage::new([], attributes, []));
            }
        }
    }

    fn write_withdrawals(&mut self, prefixes: &Prefixes) {
        for chunk in prefixes.ipv4.chunks(IPV4_PREFIXES_PER_MESSAGE) {
            self.write(BgpUpdateMessage::new(chunk, [], []));
        }
        for chunk in prefixes.ipv6.chunks(IPV6_PREFIXES_PER_MESSAGE) {
            self.write_ipv6_withdrawal(chunk);
        }
    }

    fn write_ipv6_withdrawal(&mut self, prefixes: &[Ipv6UnicastAddress]) {
        let unreachable = PathAttributeValue::MpUnreach(MpUnreach::Ipv6Unicast {
            nlri: prefixes.into(),
        });
        self.write(BgpUpdateMessage::new([], [optional(unreachable)], []));
    }

    fn write(&mut self, update: BgpUpdateMessage) {
        encode(&BgpMessage::Update(update), self.output);
    }

    /// Returns the attributes that routes of both families have, sorted by type.
    fn attributes(&self, path: Path<'_>) -> Vec<PathAttribute> {
        let is_internal = self.negotiated.router_asn == self.local_asn;
        let path_len = if is_internal { 0 } else { path.external_len() };
        let mut attributes = vec![
            well_known(PathAttributeValue::Origin(Origin::IGP)),
            well_known(PathAttributeValue::AsPath(self.as_path(path_len))),
        ];

        if is_internal {
            let preference = LocalPreference::new(path.local_preference());
            attributes.push(well_known(PathAttributeValue::LocalPreference(preference)));
        }

        attributes.extend(community_attributes(path, self.local_asn));
        attributes
    }

    /// Returns a path that has the node's AS number `len` times.
    fn as_path(&self, len: usize) -> AsPath {
        let sequence = AsPathSegmentType::AsSequence;

        if len == 0 {
            AsPath::as4_path_segments([])
        } else if let Ok(asn) = u16::try_from(self.local_asn)
            && !self.negotiated.has_four_octet_asns
        {
            AsPath::as2_path_segments([As2PathSegment::new(sequence, vec![asn; len])])
        } else {
            AsPath::as4_path_segments([As4PathSegment::new(sequence, vec![self.local_asn; len])])
        }
    }
}

fn community_attributes(path: Path<'_>, local_asn: u32) -> Vec<PathAttribute> {
    let configured = path.attributes.communities.iter().copied();
    let mut communities: Vec<_> = configured.take(RouteAttributes::MAX_COMMUNITIES).collect();
    if let Some(community) = path.preference.community()
        && !communities.contains(&community)
    {
        communities.push(community);
    }

    let mut standard = Vec::new();
    let mut large = Vec::new();
    for community in communities {
        match community {
            Community::Standard(value) => standard.push(community::Community::new(value)),
            Community::Large([asn, first, second]) => {
                large.push(LargeCommunity::new(asn, first, second));
            }
        }
    }

    // An empty list of communities is malformed (RFC 7606, section 7.8).
    let mut attributes = Vec::new();
    if !standard.is_empty() {
        let value = PathAttributeValue::Communities(Communities::new(standard));
        attributes.push(optional_transitive(value));
    }
    if let Some(weight) = path.weight {
        let communities = ExtendedCommunities::new([link_bandwidth(local_asn, weight)]);
        attributes.push(optional_transitive(
            PathAttributeValue::ExtendedCommunities(communities),
        ));
    }
    if !large.is_empty() {
        let value = PathAttributeValue::LargeCommunities(LargeCommunities::new(large));
        attributes.push(optional_transitive(value));
    }
    attributes
}

/// Returns a link bandwidth community with `weight` as its bytes per second
/// (draft-ietf-idr-link-bandwidth). It is the transitive form, because FRR 10 ignores the other one.
fn link_bandwidth(local_asn: u32, weight: u32) -> ExtendedCommunity {
    const SUB_TYPE: u8 = 4;
    /// Stands in for an AS number that does not fit into two bytes (RFC 6793).
    const AS_TRANS: u16 = 23_456;

    #[expect(
        clippy::cast_precision_loss,
        reason = "routers need only the ratio of weights"
    )]
    let bytes_per_second = weight as f32;
    ExtendedCommunity::TransitiveTwoOctet(TransitiveTwoOctetExtendedCommunity::Unassigned {
        sub_type: SUB_TYPE,
        global_admin: u16::try_from(local_asn).unwrap_or(AS_TRANS),
        local_admin: bytes_per_second.to_bits(),
    })
}

const VALID_FLAGS: &str = "the flags are those that the RFC of the attribute requires";

fn well_known(value: PathAttributeValue) -> PathAttribute {
    PathAttribute::from(false, true, false, false, value).expect(VALID_FLAGS)
}

/// Returns an optional attribute, with two bytes for its length.
fn optional(value: PathAttributeValue) -> PathAttribute {
    PathAttribute::from(true, false, false, true, value).expect(VALID_FLAGS)
}

/// Returns an optional attribute that routers pass on, with two bytes for its length.
fn optional_transitive(value: PathAttributeValue) -> PathAttribute {
    PathAttribute::from(true, true, false, true, value).expect(VALID_FLAGS)
}
