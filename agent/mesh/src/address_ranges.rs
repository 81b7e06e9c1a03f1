//! Defines IP address ranges, a map from disjoint ranges to their owners, and a count of the
//! addresses in each /16 (IPv4) or /64 (IPv6) block.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use landbridge_bpf_maps::{Address, CidrKey, IPV4_PREFIX_BITS};
use landbridge_kvstore_schema::IpPrefix;

use crate::pack;

/// The addresses of a CIDR. IPv4 addresses are mapped into IPv6.
///
/// An agent keeps several ranges for each node of the mesh. Padding would nearly double their size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(Rust, packed)]
pub(crate) struct Range {
    first: u128,
    /// The number of low bits in which the addresses differ, up to 128.
    host_bits: u8,
}

impl Range {
    pub(crate) fn address(address: IpAddr) -> Self {
        Self {
            first: bits(address),
            host_bits: 0,
        }
    }

    pub(crate) fn prefix(prefix: IpPrefix) -> Self {
        Self::of_key(cidr_key(prefix))
    }

    pub(crate) fn of_key(key: CidrKey) -> Self {
        let host_bits = u128::BITS - key.prefix_len;
        Self {
            first: u128::from_be_bytes(key.address.0),
            host_bits: u8::try_from(host_bits).expect("an address has only 128 bits"),
        }
    }

    /// The /16 of an IPv4 address, or the /64 of an IPv6 address.
    pub(crate) fn block(address: IpAddr) -> Self {
        let host_bits = if address.to_canonical().is_ipv4() {
            16
        } else {
            64
        };
        Self {
            first: bits(address) >> host_bits << host_bits,
            host_bits,
        }
    }

    const fn last(self) -> u128 {
        self.first | !u128::MAX.unbounded_shl(self.host_bits as u32)
    }

    /// Returns the /16 or /64 [blocks](Self::block) that contain the first and the last address of
    /// a prefix.
    pub(crate) fn blocks(self) -> RangeInclusive<Self> {
        let block = |bits: u128| Self::block(Address(bits.to_be_bytes()).into());
        block(self.first)..=block(self.last())
    }

    /// Returns the number of addresses in the range, minus one.
    pub(crate) const fn span(self) -> u128 {
        self.last() - self.first
    }

    pub(crate) const fn overlaps(self, other: Self) -> bool {
        self.first <= other.last() && other.first <= self.last()
    }

    /// Whether all addresses of `inner` are in this range.
    pub(crate) const fn covers(self, inner: Self) -> bool {
        self.first <= inner.first && inner.last() <= self.last()
    }

    /// Whether the range has special-purpose addresses, which cannot belong to a cluster.
    ///
    /// These are `0.0.0.0/8`, loopback, link-local, multicast, and all above multicast (RFC 6890).
    pub(crate) fn has_special_purpose(self) -> bool {
        let v4 = |first: [u8; 4], last: [u8; 4]| (bits(first.into()), bits(last.into()));
        let v6 = |first: u16, last: u16| {
            (
                u128::from(first) << 112,
                u128::from(last) << 112 | u128::MAX >> 16,
            )
        };
        [
            v4([0, 0, 0, 0], [0, 255, 255, 255]),
            v4([127, 0, 0, 0], [127, 255, 255, 255]),
            v4([169, 254, 0, 0], [169, 254, 255, 255]),
            v4([224, 0, 0, 0], [255, 255, 255, 255]),
            (0, 1),
            v6(0xfe80, 0xfebf),
            v6(0xff00, 0xffff),
        ]
        .into_iter()
        .any(|(first, last)| self.first <= last && first <= self.last())
    }

    /// Returns the address at `offset` from the start, or `None` if the range is too short.
    pub(crate) fn nth(self, offset: u128) -> Option<IpAddr> {
        let bits = self
            .first
            .checked_add(offset)
            .filter(|bits| *bits <= self.last())?;
        Some(Address(bits.to_be_bytes()).into())
    }
}

fn bits(address: IpAddr) -> u128 {
    u128::from_be_bytes(Address::from(address.to_canonical()).0)
}

/// Converts a CIDR to a key of the `CIDRS` map.
pub(crate) fn cidr_key(prefix: IpPrefix) -> CidrKey {
    let prefix_len = u32::from(prefix.len())
        + if matches!(prefix, IpPrefix::V4(_)) {
            IPV4_PREFIX_BITS
        } else {
            0
        };
    CidrKey {
        prefix_len,
        address: prefix.network().into(),
    }
}

/// Returns the CIDR with prefix length `len` that contains the CIDR `key`.
pub(crate) fn shortened(key: CidrKey, len: u32) -> CidrKey {
    let mask = u128::MAX
        .checked_shl(u128::BITS.saturating_sub(len))
        .unwrap_or_default();
    let address = Address((u128::from_be_bytes(key.address.0) & mask).to_be_bytes());
    CidrKey {
        prefix_len: len,
        address,
    }
}

/// Whether `outer` includes all addresses of `inner`.
pub(crate) fn covers(outer: CidrKey, inner: CidrKey) -> bool {
    outer.prefix_len <= inner.prefix_len && shortened(inner, outer.prefix_len) == outer
}

/// A map from non-overlapping IP address ranges to the owner of each range.
#[derive(Clone, Debug)]
pub(crate) struct Ranges<T> {
    owners: BTreeMap<Range, T>,
}

impl<T> Default for Ranges<T> {
    fn default() -> Self {
        Self {
            owners: BTreeMap::new(),
        }
    }
}

impl<T> Ranges<T> {
    /// Returns the owners of all ranges that overlap with `range`, sorted by address.
    pub(crate) fn overlapping(&self, range: Range) -> impl Iterator<Item = &T> {
        let start = Range {
            first: range.first,
            host_bits: 0,
        };

        // The ranges are disjoint, so at most one range that starts before `range` can overlap it.
        let preceding_range = self
            .owners
            .range(..start)
            .next_back()
            .filter(|(other, _)| other.overlaps(range));
        let inner_ranges = self
            .owners
            .range(start..)
            .take_while(move |(other, _)| other.overlaps(range));

        preceding_range
            .into_iter()
            .chain(inner_ranges)
            .map(|(_, owner)| owner)
    }

    pub(crate) fn overlaps(&self, range: Range) -> bool {
        self.overlapping(range).next().is_some()
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.overlaps(Range::address(address))
    }

    /// Adds an address range, unless it overlaps a range that is already in the map.
    pub(crate) fn insert_if_free(&mut self, range: Range, owner: T) {
        if !self.overlaps(range) {
            self.owners.insert(range, owner);
        }
    }

    /// Removes exactly this range, if the map has it.
    pub(crate) fn remove(&mut self, range: Range) {
        self.owners.remove(&range);
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        pack(&mut self.owners);
    }
}

/// Builds a set of disjoint address ranges. A range that overlaps an earlier range is left out.
impl FromIterator<Range> for Ranges<()> {
    fn from_iter<I: IntoIterator<Item = Range>>(all: I) -> Self {
        let mut ranges = Self::default();
        for range in all {
            ranges.insert_if_free(range, ());
        }
        ranges
    }
}

/// Counts the addresses in each /16 or /64 [block](Range::block). A cluster uses few blocks, so a
/// search for an address can skip most clusters quickly.
#[derive(Clone, Debug)]
pub(crate) struct Blocks(BTreeMap<Range, usize>);

impl Blocks {
    pub(crate) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub(crate) fn insert(&mut self, address: IpAddr) {
        *self.0.entry(Range::block(address)).or_default() += 1;
    }

    pub(crate) fn remove(&mut self, address: IpAddr) {
        if let Entry::Occupied(mut count) = self.0.entry(Range::block(address)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Range> {
        self.0.keys().copied()
    }

    /// Whether `address` may be one of the IPs that were added. Only /16 or /64 blocks are
    /// compared, so false positives are possible, but false negatives are not.
    pub(crate) fn may_contain(&self, address: IpAddr) -> bool {
        self.0.contains_key(&Range::block(address))
    }

    /// Whether `ranges` may contain an IP from this set. The set stores only the /16 or /64 prefix
    /// of each IP, so false positives are possible, but false negatives are not.
    pub(crate) fn may_overlap(&self, ranges: &Ranges<()>) -> bool {
        self.0.keys().any(|block| ranges.overlaps(*block))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_stays_until_its_last_address_is_removed() {
        for texts in [
            ["10.1.2.3", "::ffff:10.1.9.9", "10.2.2.3"],
            ["fd00::1", "fd00::1:2", "fd00:0:0:1::1"],
        ] {
            let [one, neighbour, far]: [IpAddr; 3] = texts.map(|text| text.parse().unwrap());
            let mut blocks = Blocks::new();
            blocks.insert(one);
            blocks.insert(neighbour);
            blocks.remove(one);
            assert!(blocks.may_contain(neighbour) && !blocks.may_contain(far));
            blocks.remove(neighbour);
            assert!(!blocks.may_contain(neighbour));
        }
    }
}
