//! Resolves a policy's [references](PeerReference) to services, CIDR groups and nodes into concrete
//! service names and addresses.

use std::net::IpAddr;

use landbridge_kvstore_schema::{
    IpPrefix, PeerReference, Policy, PolicyPeer, PolicyRule, ServiceName,
};
use landbridge_objects::{CidrGroup, Node, Objects};

pub(super) fn references(policy: &Policy) -> impl Iterator<Item = &PeerReference> {
    policy
        .ingress
        .iter()
        .chain(&policy.egress)
        .flatten()
        .flat_map(|rule| &rule.references)
}

/// Replaces a policy's references to services, CIDR groups and nodes with the service names and
/// addresses that they currently select. Returns the problems, each worded to follow the policy's
/// name in a sentence.
pub(super) fn resolve(policy: &mut Policy, objects: &Objects) -> Vec<String> {
    let mut problems = Vec::new();
    for rule in policy
        .ingress
        .iter_mut()
        .chain(&mut policy.egress)
        .flatten()
    {
        for reference in std::mem::take(&mut rule.references) {
            match reference {
                PeerReference::Services(selector, namespace) => {
                    let services = objects.services.values().filter(|service| {
                        let is_in_namespace = namespace
                            .as_ref()
                            .is_none_or(|namespace| *namespace == service.name.namespace);
                        is_in_namespace && selector.selects_object(&service.labels)
                    });
                    let names = services.map(|service| service.name.clone());
                    rule.services.extend(names.map(|name| ServiceName {
                        namespace: Some(name.namespace),
                        name: name.name,
                    }));
                }
                PeerReference::CidrGroup(name, except) => match objects.cidr_groups.get(&name) {
                    Some(group) => add_group(rule, group, &except),
                    None => problems.push(format!(
                        "refers to CiliumCIDRGroup {name}, which does not exist and selects nothing"
                    )),
                },
                PeerReference::CidrGroups(selector, except) => {
                    for group in objects
                        .cidr_groups
                        .values()
                        .filter(|group| selector.selects_object(&group.labels))
                    {
                        add_group(rule, group, &except);
                    }
                }
                PeerReference::Nodes(selector) => {
                    for node in objects
                        .nodes
                        .values()
                        .filter(|node| selector.selects_object(&node.labels))
                    {
                        add_node(rule, node);
                    }
                }
            }
        }
    }
    problems
}

/// Makes a policy rule match all IPs of a node. This includes the router IPs, which the node uses
/// as the source address of packets that it sends through the tunnel.
fn add_node(rule: &mut PolicyRule, node: &Node) {
    let router_ips = node
        .router()
        .map(IpAddr::V4)
        .into_iter()
        .chain(node.router6().map(IpAddr::V6));
    let node_ips = node.addresses.iter().map(|address| address.ip);
    let peers = node_ips.chain(router_ips).map(|ip| PolicyPeer::Addresses {
        range: IpPrefix::host(ip),
        except: Vec::new(),
        mesh: true,
    });
    rule.peers.get_or_insert_default().extend(peers);
}

/// Makes a policy rule match the CIDRs of a `CiliumCIDRGroup`, apart from the CIDRs in `except`.
fn add_group(rule: &mut PolicyRule, group: &CidrGroup, except: &[IpPrefix]) {
    let covers = |range: &IpPrefix, inner: &IpPrefix| {
        range.len() <= inner.len() && range.contains(inner.network())
    };
    let ranges = group
        .cidrs
        .iter()
        .filter(|range| !except.iter().any(|exception| covers(exception, range)));
    let peers = ranges.map(|range| {
        let except = except
            .iter()
            .filter(|exception| covers(range, exception))
            .copied()
            .collect();
        PolicyPeer::Addresses {
            range: *range,
            except,
            mesh: false,
        }
    });

    let rule_peers = rule.peers.get_or_insert_default();
    rule_peers.extend(peers);
    // If some CIDRs of a `CiliumCIDRGroup` could not be parsed, a rule that denies the group fails
    // closed by denying the whole `world` entity.
    if rule.deny && group.is_damaged {
        rule_peers.push(PolicyPeer::Entity(landbridge_kvstore_schema::Entity::World));
    }
}
