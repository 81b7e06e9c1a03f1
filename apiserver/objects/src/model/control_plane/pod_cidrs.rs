//! Assigns pod CIDRs to nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_kvstore_schema::{Family, IpPrefix, Ipv4Prefix, Ipv6Prefix, ObjectName, Prefix};

use super::allocator::Allocator;
use crate::model::{Node, ObjectMap, Objects, update_all};

/// The prefix length of the pod CIDR that each node gets, like Kubernetes' `--node-cidr-mask-size`.
const NODE_CIDR_LEN: u8 = 24;
const NODE_CIDR6_LEN: u8 = 64;

/// Assigns a pod CIDR to each node that does not declare one. Returns the assigned CIDRs.
///
/// The CIDRs come from the first IPv4 range in `pods`, or from the first IPv6 range in an IPv6-only
/// cluster. The IPv6 CIDRs of dual-stack nodes are validated but not assigned.
pub(super) fn assign(
    objects: &mut Objects,
    earlier: &BTreeMap<ObjectName, IpPrefix>,
    pods: &[IpPrefix],
    problems: &mut Vec<String>,
) -> BTreeMap<ObjectName, IpPrefix> {
    let ipv4_ranges: Vec<Ipv4Prefix> = pods.iter().filter_map(as_ipv4).collect();
    let ipv6_ranges: Vec<Ipv6Prefix> = pods.iter().filter_map(as_ipv6).collect();

    let ipv4_field = PodCidrField {
        get: |node| node.pod_cidr,
        set: |node| &mut node.pod_cidr,
        pods: &ipv4_ranges,
    };
    let ipv6_field = PodCidrField {
        get: |node| node.pod_cidr6,
        set: |node| &mut node.pod_cidr6,
        pods: &ipv6_ranges,
    };

    // Assign IPv4 pod CIDRs to nodes, or IPv6 ones in an IPv6-only cluster. For the other address
    // family, only check that the CIDRs which nodes declare do not overlap, by reserving them in a
    // temporary allocator.
    if ipv4_ranges.is_empty() {
        reserve_declared(
            &mut objects.nodes,
            &ipv4_field,
            &mut Allocator::new(),
            problems,
        );
        let assigned_cidrs = assign_family(
            objects,
            &ipv6_field,
            &filter_family(earlier, as_ipv6),
            NODE_CIDR6_LEN,
            problems,
        );
        assigned_cidrs
            .into_iter()
            .map(|(name, cidr)| (name, IpPrefix::V6(cidr)))
            .collect()
    } else {
        reserve_declared(
            &mut objects.nodes,
            &ipv6_field,
            &mut Allocator::new(),
            problems,
        );
        let assigned_cidrs = assign_family(
            objects,
            &ipv4_field,
            &filter_family(earlier, as_ipv4),
            NODE_CIDR_LEN,
            problems,
        );
        assigned_cidrs
            .into_iter()
            .map(|(name, cidr)| (name, IpPrefix::V4(cidr)))
            .collect()
    }
}

const fn as_ipv4(cidr: &IpPrefix) -> Option<Ipv4Prefix> {
    if let IpPrefix::V4(cidr) = cidr {
        Some(*cidr)
    } else {
        None
    }
}

const fn as_ipv6(cidr: &IpPrefix) -> Option<Ipv6Prefix> {
    if let IpPrefix::V6(cidr) = cidr {
        Some(*cidr)
    } else {
        None
    }
}

/// Returns the node pod CIDRs that belong to one address family.
fn filter_family<A>(
    cidrs: &BTreeMap<ObjectName, IpPrefix>,
    as_family: impl Fn(&IpPrefix) -> Option<Prefix<A>>,
) -> BTreeMap<ObjectName, Prefix<A>> {
    cidrs
        .iter()
        .filter_map(|(name, cidr)| Some((name.clone(), as_family(cidr)?)))
        .collect()
}

/// Accessors for a node's pod CIDR of one address family.
struct PodCidrField<'a, A> {
    get: fn(&Node) -> Option<Prefix<A>>,
    set: fn(&mut Node) -> &mut Option<Prefix<A>>,
    /// The cluster-wide pod CIDRs of one IP family, from which nodes get their pod CIDRs.
    pods: &'a [Prefix<A>],
}

/// Assigns a pod CIDR of one address family, with prefix length `len`, to each node that declares
/// none. Returns the assigned CIDRs.
///
/// `earlier` holds the CIDRs that the previous call assigned. A node keeps such a CIDR even if
/// another node now declares an overlapping one. The remaining nodes get free CIDRs from the
/// cluster's first pod range.
fn assign_family<A: Family>(
    objects: &mut Objects,
    field: &PodCidrField<'_, A>,
    earlier: &BTreeMap<ObjectName, Prefix<A>>,
    len: u8,
    problems: &mut Vec<String>,
) -> BTreeMap<ObjectName, Prefix<A>> {
    let nodes_without_cidr = objects
        .nodes
        .values()
        .filter(|node| (field.get)(node).is_none());
    let nodes_without_cidr: Vec<ObjectName> =
        nodes_without_cidr.map(|node| node.name.clone()).collect();

    let mut allocator = Allocator::new();
    let mut assigned_cidrs = allocator.keep(
        earlier,
        |name| name,
        |name, cidr| {
            // If some Kubernetes objects could not be read, a node that seems to be missing may
            // still exist, so keep its pod CIDR reserved.
            let may_keep = objects
                .nodes
                .get(name)
                .map_or(!objects.is_complete, |node| (field.get)(node).is_none());
            may_keep && field.pods.iter().any(|pods| contains(*pods, cidr))
        },
    );

    let nodes = &mut objects.nodes;
    reserve_declared(nodes, field, &mut allocator, problems);

    let mut pool = field
        .pods
        .first()
        .into_iter()
        .flat_map(|pods| node_cidrs(*pods, len));
    for name in &nodes_without_cidr {
        if assigned_cidrs.contains_key(name) {
            continue;
        }
        if let Some(cidr) = allocator.assign(&mut pool, name) {
            assigned_cidrs.insert(name.clone(), cidr);
        } else {
            problems.push(format!(
                "node {name} has no podCIDR, because --pod-cidr has no free /{len}; declare \
                 spec.podCIDR, or use a larger --pod-cidr"
            ));
        }
    }

    for name in nodes_without_cidr {
        if let Some(node) = nodes.get_mut(&name) {
            *(field.set)(Arc::make_mut(node)) = assigned_cidrs.get(&name).copied();
        }
    }
    assigned_cidrs
}

/// Reserves the CIDRs that nodes declare. Removes a CIDR from its node if it overlaps the CIDR of another
/// node.
fn reserve_declared<A: Family>(
    nodes: &mut ObjectMap<ObjectName, Node>,
    field: &PodCidrField<'_, A>,
    allocator: &mut Allocator<Prefix<A>, ObjectName>,
    problems: &mut Vec<String>,
) {
    update_all(nodes, |name, node| {
        let declared = (field.set)(node);
        let Some(cidr) = *declared else { return };
        if let Err((used, owner)) = allocator.reserve(cidr, name) {
            *declared = None;
            problems.push(format!(
                "node {name} declares podCIDR {cidr}, which overlaps {used} of node {owner}; its pods get no \
                 {family} address until you change one of them",
                family = A::NAME
            ));
        } else if !field.pods.iter().any(|pods| contains(*pods, cidr)) {
            problems.push(format!(
                "node {name} declares podCIDR {cidr}, which is outside of --pod-cidr; other clusters refuse \
                 its pods"
            ));
        }
    });
}

/// Splits `pods` into CIDRs with the prefix length `len`, lowest first. Returns nothing if `pods` is
/// too small for a single CIDR.
fn node_cidrs<A: Family>(pods: Prefix<A>, len: u8) -> impl Iterator<Item = Prefix<A>> {
    let first = pods.network().number();
    let count = len.checked_sub(pods.len()).map_or(0, |bits| 1_u128 << bits);
    (0..count).filter_map(move |index| {
        let network = A::from_number(first + (index << (A::MAX_LEN - len)))?;
        Prefix::new(network, len).ok()
    })
}

fn contains<A: Family>(outer: Prefix<A>, inner: Prefix<A>) -> bool {
    outer.len() <= inner.len() && outer.contains(inner.network())
}
