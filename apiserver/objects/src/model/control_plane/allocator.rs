//! Assigns items (ports, addresses and CIDRs) to owners (services and nodes) without overlaps.
//!
//! ```text
//! 1. keep     owners keep what they were assigned earlier
//! 2. reserve  owners get the item that they ask for, if it is free
//! 3. assign   all others get the next free item
//! ```
//!
//! Call the steps in this order, so that an owner never loses its item to a later request.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;

use landbridge_kvstore_schema::{Family, Prefix};

/// Something that can be assigned: a port, an address, or a CIDR.
pub(super) trait Item: Copy {
    /// Returns the first and last port or address that this value covers, as integers. Two values
    /// conflict if their ranges overlap.
    fn span(self) -> (u128, u128);
}

impl Item for NonZeroU16 {
    fn span(self) -> (u128, u128) {
        (self.get().into(), self.get().into())
    }
}

impl Item for Ipv4Addr {
    fn span(self) -> (u128, u128) {
        (self.number(), self.number())
    }
}

impl Item for Ipv6Addr {
    fn span(self) -> (u128, u128) {
        (self.number(), self.number())
    }
}

/// Maps IPv4 addresses into the IPv6 address space (RFC 4291, section 2.5.5.2), so that one
/// allocator can hold both families.
impl Item for IpAddr {
    fn span(self) -> (u128, u128) {
        match self {
            Self::V4(address) => address.to_ipv6_mapped().span(),
            Self::V6(address) => address.span(),
        }
    }
}

impl<A: Family> Item for Prefix<A> {
    fn span(self) -> (u128, u128) {
        let first = self.network().number();
        (first, first | self.last_host())
    }
}

/// The assigned ports, addresses or CIDRs, with their owners. No two assignments overlap.
#[derive(Debug)]
pub(super) struct Allocator<T, Owner> {
    /// The assigned ports, addresses or CIDRs, keyed by the first port or address that each covers.
    assigned: BTreeMap<u128, Assignment<T, Owner>>,
}

#[derive(Debug)]
struct Assignment<T, Owner> {
    /// The last port or address that the assignment covers, as a number.
    last: u128,
    item: T,
    owner: Owner,
}

impl<T: Item, Owner: Clone> Allocator<T, Owner> {
    pub(super) fn new() -> Self {
        Self {
            assigned: BTreeMap::new(),
        }
    }

    /// Returns the lowest assigned port, address or CIDR that overlaps `item`, and its owner.
    pub(super) fn conflict(&self, item: T) -> Option<(T, &Owner)> {
        let (first, last) = item.span();

        // Assigned ranges never overlap each other, so of the ranges that start before `item`, only the
        // nearest needs to be checked.
        let preceding_conflict = self
            .assigned
            .range(..first)
            .next_back()
            .filter(|(_, assignment)| assignment.last >= first);
        let (_, assignment) =
            preceding_conflict.or_else(|| self.assigned.range(first..=last).next())?;
        Some((assignment.item, &assignment.owner))
    }

    /// Assigns a specific port, address or CIDR to `owner`. Fails with the conflicting assignment and
    /// its owner if the value is already taken.
    pub(super) fn reserve(&mut self, item: T, owner: &Owner) -> Result<(), (T, Owner)> {
        if let Some((conflicting, other)) = self.conflict(item) {
            return Err((conflicting, other.clone()));
        }

        let (first, last) = item.span();
        let assignment = Assignment {
            last,
            item,
            owner: owner.clone(),
        };
        self.assigned.insert(first, assignment);
        Ok(())
    }

    /// Restores the previously assigned ports, addresses or CIDRs that are still free and that
    /// `may_keep` accepts, and returns them. Call this before making new assignments.
    pub(super) fn keep<'a, Key: Clone + Ord + 'a>(
        &mut self,
        earlier: &'a BTreeMap<Key, T>,
        owner: impl Fn(&Key) -> &Owner,
        may_keep: impl Fn(&Key, T) -> bool,
    ) -> BTreeMap<Key, T> {
        let mut kept_items = BTreeMap::new();
        for (key, &item) in earlier {
            if may_keep(key, item) && self.reserve(item, owner(key)).is_ok() {
                kept_items.insert(key.clone(), item);
            }
        }
        kept_items
    }

    /// Returns the assigned ports, addresses or CIDRs with their owners.
    pub(super) fn assignments(&self) -> impl Iterator<Item = (T, &Owner)> {
        self.assigned
            .values()
            .map(|assignment| (assignment.item, &assignment.owner))
    }

    /// Assigns the next free port, address or CIDR from `pool`. Returns `None` if the pool is exhausted.
    ///
    /// Pass the same iterator for all owners, so that each candidate is checked only once.
    pub(super) fn assign(
        &mut self,
        pool: &mut impl Iterator<Item = T>,
        owner: &Owner,
    ) -> Option<T> {
        pool.find(|item| self.reserve(*item, owner).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::Ipv4Prefix;
    use proptest::prelude::*;

    use super::*;

    fn any_cidr() -> impl Strategy<Value = Ipv4Prefix> {
        (0_u8..4, 0_u8..=255, 20_u8..=32).prop_map(|(third, last, len)| {
            Ipv4Prefix::containing(Ipv4Addr::new(10, 1, third, last), len).unwrap()
        })
    }

    fn overlap(one: Ipv4Prefix, other: Ipv4Prefix) -> bool {
        one.contains(other.network()) || other.contains(one.network())
    }

    proptest! {
        /// An item is assigned if, and only if, it overlaps no assigned item.
        #[test]
        fn assigned_items_never_overlap(cidrs in prop::collection::vec(any_cidr(), 0..40)) {
            let mut allocator = Allocator::new();
            let mut assigned: Vec<(Ipv4Prefix, usize)> = Vec::new();
            for (owner, cidr) in cidrs.into_iter().enumerate() {
                let conflict = assigned.iter().filter(|(other, _)| overlap(*other, cidr)).min().copied();
                prop_assert_eq!(allocator.reserve(cidr, &owner), conflict.map_or(Ok(()), Err));
                if conflict.is_none() {
                    assigned.push((cidr, owner));
                }
            }
        }

        /// Owners keep their items, all others get free ones, and a second run changes nothing.
        #[test]
        fn assignments_are_stable(
            earlier in prop::collection::btree_map(0_u8..12, 1_u16..12, 0..12),
            reserved in prop::collection::btree_set(1_u16..12, 0..4),
            owners in prop::collection::btree_set(0_u8..12, 0..12),
        ) {
            let port = |number| NonZeroU16::new(number).unwrap();
            let run = |earlier: &BTreeMap<u8, NonZeroU16>| {
                let mut allocator = Allocator::new();
                let mut assigned = allocator.keep(earlier, |owner| owner, |owner, _| owners.contains(owner));
                let kept = assigned.clone();
                let reserve = |number: &&u16| allocator.reserve(port(**number), &99).is_ok();
                let reserved = reserved.iter().filter(reserve).count();
                let mut pool = (1..12).map(port);
                for owner in &owners {
                    if !assigned.contains_key(owner)
                        && let Some(item) = allocator.assign(&mut pool, owner)
                    {
                        assigned.insert(*owner, item);
                    }
                }
                (kept, reserved, assigned)
            };
            let earlier = earlier.into_iter().map(|(owner, number)| (owner, port(number))).collect();
            let (kept, reserved, assigned) = run(&earlier);
            for (owner, item) in &kept {
                prop_assert!(earlier[owner] == *item && assigned[owner] == *item);
            }
            let distinct: std::collections::BTreeSet<_> = assigned.values().collect();
            prop_assert_eq!(distinct.len(), assigned.len());
            // Owners get nothing only if the pool is exhausted.
            prop_assert_eq!(assigned.len(), owners.len().min(11 - reserved));
            let (again, _, unchanged) = run(&assigned);
            prop_assert_eq!(&again, &assigned);
            prop_assert_eq!(&unchanged, &assigned);
        }
    }
}
