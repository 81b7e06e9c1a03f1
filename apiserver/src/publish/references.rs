//! Replaces the [references](PeerReference) of policies by services and addresses.

use std::net::IpAddr;

use landbridge_kvstore_schema::{
    IpPrefix, PeerReference, Policy, PolicyPeer, PolicyRule, ServiceName,
};
use landbridge_objects::{CidrGroup, Objects, selects};

pub(super) fn references(policy: &Policy) -> impl Iterator<Item = &PeerReference> {
    policy
        .ingress
        .iter()
        .chain(&policy.egress)
        .flatten()
        .flat_map(|rule| &rule.references)
}

/// Resolves the references of a policy in place. Returns the problems, each worded to follow the
/// policy's name in a sentence.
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
                        namespace
                            .as_ref()
                            .is_none_or(|namespace| *namespace == service.name.namespace)
                            && selects(&selector, &service.labels)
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
                        .filter(|group| selects(&selector, &group.labels))
                    {
                        add_group(rule, group, &except);
                    }
                }
                PeerReference::Nodes(selector) => {
                    for node in objects
                        .nodes
                        .values()
                        .filter(|node| selects(&selector, &node.labels))
                    {
                        // A node uses its router IP as the source address of packets that it sends
                        // through the tunnel.
                        let routers = node
                            .router()
                            .map(IpAddr::V4)
                            .into_iter()
                            .chain(node.router6().map(IpAddr::V6));
                        let ranges = node
                            .addresses
                            .iter()
                            .map(|address| address.ip)
                            .chain(routers)
                            .map(IpPrefix::host);
                        let peers = ranges.map(|range| PolicyPeer::Addresses {
                            range,
                            except: Vec::new(),
                            mesh: true,
                        });
                        rule.peers.get_or_insert_default().extend(peers);
                    }
                }
            }
        }
    }
    problems
}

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
    // The CIDRs of a damaged group are unknown, so a deny rule fails closed.
    if rule.deny && group.is_damaged {
        rule_peers.push(PolicyPeer::Entity(landbridge_kvstore_schema::Entity::World));
    }
}
