//! Assigns pod CIDRs to nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_kvstore_schema::{Family, IpPrefix, Ipv4Prefix, Ipv6Prefix, ObjectName, Prefix};

use super::allocator::Allocator;
use crate::objects::{Node, ObjectMap, Objects, update_all};

/// Lengths of the pod CIDRs that are assigned to nodes, as Kubernetes' `--node-cidr-mask-size`.
const NODE_CIDR_LEN: u8 = 24;
const NODE_CIDR6_LEN: u8 = 64;

/// Assigns a pod CIDR to each node that declares none. Returns those that were chosen here.
///
/// They are parts of the first IPv4 range in `pods`, or of the first IPv6 range in a cluster without IPv4. IPv6
/// CIDRs of dual-stack nodes are only checked.
pub(super) fn assign(
    objects: &mut Objects,
    earlier: &BTreeMap<ObjectName, IpPrefix>,
    pods: &[IpPrefix],
    problems: &mut Vec<String>,
) -> BTreeMap<ObjectName, IpPrefix> {
    let is_v4 = |cidr: &IpPrefix| {
        if let IpPrefix::V4(cidr) = cidr {
            Some(*cidr)
        } else {
            None
        }
    };
    let is_v6 = |cidr: &IpPrefix| {
        if let IpPrefix::V6(cidr) = cidr {
            Some(*cidr)
        } else {
            None
        }
    };
    let pods4: Vec<Ipv4Prefix> = pods.iter().filter_map(is_v4).collect();
    let pods6: Vec<Ipv6Prefix> = pods.iter().filter_map(is_v6).collect();
    let v4 = Field {
        get: |node| node.pod_cidr,
        set: |node| &mut node.pod_cidr,
        pods: &pods4,
    };
    let v6 = Field {
        get: |node| node.pod_cidr6,
        set: |node| &mut node.pod_cidr6,
        pods: &pods6,
    };

    if pods4.is_empty() {
        reserve_declared(&mut objects.nodes, &v4, &mut Allocator::new(), problems);
        let chosen = assign_family(
            objects,
            &v6,
            &only(earlier, is_v6),
            NODE_CIDR6_LEN,
            problems,
        );
        chosen
            .into_iter()
            .map(|(name, cidr)| (name, IpPrefix::V6(cidr)))
            .collect()
    } else {
        reserve_declared(&mut objects.nodes, &v6, &mut Allocator::new(), problems);
        let chosen = assign_family(objects, &v4, &only(earlier, is_v4), NODE_CIDR_LEN, problems);
        chosen
            .into_iter()
            .map(|(name, cidr)| (name, IpPrefix::V4(cidr)))
            .collect()
    }
}

/// Returns the CIDRs of one address family.
fn only<A>(
    cidrs: &BTreeMap<ObjectName, IpPrefix>,
    of_family: impl Fn(&IpPrefix) -> Option<Prefix<A>>,
) -> BTreeMap<ObjectName, Prefix<A>> {
    cidrs
        .iter()
        .filter_map(|(name, cidr)| Some((name.clone(), of_family(cidr)?)))
        .collect()
}

/// The pod CIDRs of one address family.
struct Field<'a, A> {
    get: fn(&Node) -> Option<Prefix<A>>,
    set: fn(&mut Node) -> &mut Option<Prefix<A>>,
    /// Ranges of the cluster.
    pods: &'a [Prefix<A>],
}

fn assign_family<A: Family>(
    objects: &mut Objects,
    field: &Field<'_, A>,
    earlier: &BTreeMap<ObjectName, Prefix<A>>,
    len: u8,
    problems: &mut Vec<String>,
) -> BTreeMap<ObjectName, Prefix<A>> {
    let undeclared = objects
        .nodes
        .values()
        .filter(|node| (field.get)(node).is_none());
    let undeclared: Vec<ObjectName> = undeclared.map(|node| node.name.clone()).collect();

    let mut allocator = Allocator::new();
    let mut chosen = allocator.keep(
        earlier,
        |name| name,
        |name, cidr| {
            // A node that is missing from incomplete objects may still exist.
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
    for name in &undeclared {
        if chosen.contains_key(name) {
            continue;
        }
        if let Some(cidr) = allocator.assign(&mut pool, name) {
            chosen.insert(name.clone(), cidr);
        } else {
            problems.push(format!(
                "node {name} has no podCIDR, because --pod-cidr has no free /{len}; declare \
                 spec.podCIDR, or use a larger --pod-cidr"
            ));
        }
    }
    for name in undeclared {
        if let Some(node) = nodes.get_mut(&name) {
            *(field.set)(Arc::make_mut(node)) = chosen.get(&name).copied();
        }
    }
    chosen
}

/// Reserves the CIDRs that nodes declare. Removes a CIDR from its node if it overlaps the CIDR of another
/// node.
fn reserve_declared<A: Family>(
    nodes: &mut ObjectMap<ObjectName, Node>,
    field: &Field<'_, A>,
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

/// Splits `pods` into CIDRs of this length, lowest first. Empty if `pods` is smaller than one of them.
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
