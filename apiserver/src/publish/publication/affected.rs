//! Finds the objects that a change affects. Their records are computed again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use landbridge_kvstore_schema::{NamespacedName, ObjectName, PeerReference};
use landbridge_objects::{Node, Objects, in_namespace};

use super::Subject;
use crate::publish::references::references;

/// Returns the object before and after a change.
pub(super) fn sides<'a, K, T>(
    change: &DiffItem<'a, 'a, K, Arc<T>>,
) -> (Option<&'a Arc<T>>, Option<&'a Arc<T>>) {
    match *change {
        DiffItem::Add(_, new) => (None, Some(new)),
        DiffItem::Update {
            old: (_, old),
            new: (_, new),
        } => (Some(old), Some(new)),
        DiffItem::Remove(_, old) => (Some(old), None),
    }
}

/// Returns the items whose records must be recomputed: the changed objects, and the objects whose
/// records depend on them.
pub(super) fn affected(before: &Objects, after: &Objects) -> BTreeSet<Subject> {
    let mut affected = BTreeSet::new();
    for (old, new) in before
        .namespaces
        .diff(&after.namespaces)
        .map(|change| sides(&change))
    {
        // Identities contain the labels of the namespace, and its annotations decide what other clusters see.
        if let Some(namespace) = old.or(new).map(|namespace| &namespace.name) {
            for objects in [before, after] {
                let pods = in_namespace(&objects.pods, namespace)
                    .map(|pod| Subject::Pod(pod.name.clone()));
                let services = in_namespace(&objects.services, namespace);
                affected.extend(
                    pods.chain(services.map(|service| Subject::Service(service.name.clone()))),
                );
            }
        }
    }

    let mut moved_nodes = BTreeSet::new();
    for (old, new) in before.nodes.diff(&after.nodes).map(|change| sides(&change)) {
        let address = |node: Option<&Arc<Node>>| node.map(|node| node.internal_ip());
        if let Some(node) = old.or(new) {
            affected.insert(Subject::Node(node.name.clone()));
            if address(old) != address(new) {
                moved_nodes.insert(&node.name);
            }
        }
    }
    if !moved_nodes.is_empty() {
        let is_on = |node: Option<&ObjectName>| node.is_some_and(|node| moved_nodes.contains(node));
        let pods = after.pods.values().filter(|pod| is_on(pod.node.as_ref()));
        affected.extend(pods.map(|pod| Subject::Pod(pod.name.clone())));
    }

    for (old, new) in before.pods.diff(&after.pods).map(|change| sides(&change)) {
        affected.extend(old.or(new).map(|pod| Subject::Pod(pod.name.clone())));
    }

    for (old, new) in before
        .services
        .diff(&after.services)
        .map(|change| sides(&change))
    {
        affected.extend(
            old.or(new)
                .map(|service| Subject::Service(service.name.clone())),
        );
    }

    for (old, new) in before
        .service_policies
        .diff(&after.service_policies)
        .map(|change| sides(&change))
    {
        if let Some(policy) = old.or(new) {
            let services = in_namespace(&after.services, &policy.name.namespace);
            affected.extend(services.map(|service| Subject::Service(service.name.clone())));
        }
    }

    let mut services = services_of_moved_pods(before, after);
    for change in before.endpoint_slices.diff(&after.endpoint_slices) {
        let (old, new) = sides(&change);
        services.extend(old.into_iter().chain(new).map(|slice| slice.service_name()));
    }
    for service in services {
        if after.service_exports.contains_key(&service) {
            affected.extend(service.import_name().map(Subject::Service));
        }
        affected.insert(Subject::Service(service));
    }

    for (old, new) in before
        .policies
        .diff(&after.policies)
        .map(|change| sides(&change))
    {
        affected.extend(
            old.or(new)
                .map(|policy| Subject::Policy(policy.name.clone())),
        );
    }

    for (old, new) in before
        .prefilters
        .diff(&after.prefilters)
        .map(|change| sides(&change))
    {
        affected.extend(
            old.or(new)
                .map(|prefilter| Subject::Prefilter(prefilter.name.clone())),
        );
    }

    affected.extend(referring_policies(before, after));
    affected
}

/// Returns the services whose slices refer to a pod that has gained or lost an address.
fn services_of_moved_pods(before: &Objects, after: &Objects) -> BTreeSet<NamespacedName> {
    let mut moved = BTreeMap::<_, BTreeSet<_>>::new();
    for change in before.pods.diff(&after.pods) {
        let (old, new) = sides(&change);
        let old_network = old.map(|pod| (pod.host_network, pod.readiness.ended, &pod.addresses));
        let new_network = new.map(|pod| (pod.host_network, pod.readiness.ended, &pod.addresses));

        if let Some(pod) = old.or(new)
            && old_network != new_network
        {
            moved
                .entry(&pod.name.namespace)
                .or_default()
                .insert(&pod.name.name);
        }
    }

    let mut services = BTreeSet::new();
    for (namespace, pods) in moved {
        for slice in in_namespace(&after.endpoint_slices, namespace) {
            let mut targets = slice
                .endpoints
                .iter()
                .filter_map(|endpoint| endpoint.pod.as_ref());
            if targets.any(|target| pods.contains(target)) {
                services.insert(slice.service_name());
            }
        }
    }
    services
}

/// Returns the policies whose references may select something else now.
fn referring_policies<'a>(
    before: &Objects,
    after: &'a Objects,
) -> impl Iterator<Item = Subject> + use<'a> {
    let have_services_changed = before
        .services
        .diff(&after.services)
        .map(|change| sides(&change))
        .any(|(old, new)| old.map(|service| &service.labels) != new.map(|service| &service.labels));
    let have_nodes_changed = before.nodes.diff(&after.nodes).next().is_some();
    let have_groups_changed = before.cidr_groups.diff(&after.cidr_groups).next().is_some();
    let has_changed = move |reference: &PeerReference| match reference {
        PeerReference::Services(..) => have_services_changed,
        PeerReference::CidrGroup(..) | PeerReference::CidrGroups(..) => have_groups_changed,
        PeerReference::Nodes(_) => have_nodes_changed,
    };

    let policies = after
        .policies
        .values()
        .take_while(move |_| have_services_changed || have_nodes_changed || have_groups_changed);
    let policies =
        policies.filter(move |policy| policy.rules.iter().flat_map(references).any(has_changed));
    policies.map(|policy| Subject::Policy(policy.name.clone()))
}
