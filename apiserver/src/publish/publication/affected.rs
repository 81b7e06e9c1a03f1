//! Finds the objects that a change affects. Their records are computed again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use landbridge_kvstore_schema::{NamespacedName, ObjectName, PeerReference};
use landbridge_objects::{Node, Objects, in_namespace};

use super::Subject;
use crate::publish::references::references;

/// Returns the old and the new version of a changed object. An added object has no old version, and
/// a removed object has no new version.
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
pub(super) fn affected(old_objects: &Objects, new_objects: &Objects) -> BTreeSet<Subject> {
    let mut affected = BTreeSet::new();
    add_namespace_changes(old_objects, new_objects, &mut affected);
    add_node_changes(old_objects, new_objects, &mut affected);
    add_service_changes(old_objects, new_objects, &mut affected);

    for change in old_objects.pods.diff(&new_objects.pods) {
        affected.insert(Subject::Pod(changed_object(&change).name.clone()));
    }
    for change in old_objects.policies.diff(&new_objects.policies) {
        affected.insert(Subject::Policy(changed_object(&change).name.clone()));
    }
    for change in old_objects.prefilters.diff(&new_objects.prefilters) {
        affected.insert(Subject::Prefilter(changed_object(&change).name.clone()));
    }

    affected.extend(referring_policies(old_objects, new_objects));
    affected
}

/// Returns the object that was added, updated or removed. For an update, this is the old version.
fn changed_object<'a, K, T>(change: &DiffItem<'a, 'a, K, Arc<T>>) -> &'a Arc<T> {
    match *change {
        DiffItem::Add(_, object)
        | DiffItem::Update {
            old: (_, object), ..
        }
        | DiffItem::Remove(_, object) => object,
    }
}

/// Adds the pods and services of each changed namespace to `affected`. A namespace's labels are
/// part of pod identities, and its annotations decide what other clusters see.
fn add_namespace_changes(
    old_objects: &Objects,
    new_objects: &Objects,
    affected: &mut BTreeSet<Subject>,
) {
    for change in old_objects.namespaces.diff(&new_objects.namespaces) {
        let namespace = &changed_object(&change).name;
        for objects in [old_objects, new_objects] {
            for pod in in_namespace(&objects.pods, namespace) {
                affected.insert(Subject::Pod(pod.name.clone()));
            }
            for service in in_namespace(&objects.services, namespace) {
                affected.insert(Subject::Service(service.name.clone()));
            }
        }
    }
}

/// Adds each changed node to `affected`. If a node's IP or pod CIDRs have changed, its pods are
/// added too, because their records depend on both.
fn add_node_changes(
    old_objects: &Objects,
    new_objects: &Objects,
    affected: &mut BTreeSet<Subject>,
) {
    let addresses = |node: &Arc<Node>| (node.internal_ip(), node.pod_cidr, node.pod_cidr6);
    let mut moved_nodes = BTreeSet::new();
    for change in old_objects.nodes.diff(&new_objects.nodes) {
        let name = &changed_object(&change).name;
        affected.insert(Subject::Node(name.clone()));

        let (old_node, new_node) = sides(&change);
        if old_node.map(addresses) != new_node.map(addresses) {
            moved_nodes.insert(name);
        }
    }

    if !moved_nodes.is_empty() {
        let has_moved =
            |node: Option<&ObjectName>| node.is_some_and(|node| moved_nodes.contains(node));
        let pods = new_objects
            .pods
            .values()
            .filter(|pod| has_moved(pod.node.as_ref()));
        affected.extend(pods.map(|pod| Subject::Pod(pod.name.clone())));
    }
}

/// Adds the services whose definition, `GlobalServicePolicy` or backends may have changed to
/// `affected`.
fn add_service_changes(
    old_objects: &Objects,
    new_objects: &Objects,
    affected: &mut BTreeSet<Subject>,
) {
    for change in old_objects.services.diff(&new_objects.services) {
        affected.insert(Subject::Service(changed_object(&change).name.clone()));
    }

    // A service policy may select any service in its namespace, so recompute all of them.
    for change in old_objects
        .service_policies
        .diff(&new_objects.service_policies)
    {
        let policy = changed_object(&change);
        let services = in_namespace(&new_objects.services, &policy.name.namespace);
        affected.extend(services.map(|service| Subject::Service(service.name.clone())));
    }

    let mut services = services_of_moved_pods(old_objects, new_objects);
    for change in old_objects
        .endpoint_slices
        .diff(&new_objects.endpoint_slices)
    {
        let (old, new) = sides(&change);
        services.extend(old.into_iter().chain(new).map(|slice| slice.service_name()));
    }
    for service in services {
        // If the service has a `ServiceExport`, the matching `ServiceImport` uses the same
        // backends, so its records must be recomputed too.
        if new_objects.service_exports.contains_key(&service) {
            affected.extend(service.import_name().map(Subject::Service));
        }
        affected.insert(Subject::Service(service));
    }
}

/// Returns the services whose endpoint slices refer to a pod that has gained or lost an IP.
fn services_of_moved_pods(
    old_objects: &Objects,
    new_objects: &Objects,
) -> BTreeSet<NamespacedName> {
    let mut moved_pods_by_namespace = BTreeMap::<_, BTreeSet<_>>::new();
    for change in old_objects.pods.diff(&new_objects.pods) {
        let (old, new) = sides(&change);
        let old_network = old.map(|pod| (pod.host_network, pod.readiness.ended, &pod.addresses));
        let new_network = new.map(|pod| (pod.host_network, pod.readiness.ended, &pod.addresses));

        if let Some(pod) = old.or(new)
            && old_network != new_network
        {
            moved_pods_by_namespace
                .entry(&pod.name.namespace)
                .or_default()
                .insert(&pod.name.name);
        }
    }

    let mut services = BTreeSet::new();
    for (namespace, pods) in moved_pods_by_namespace {
        for slice in in_namespace(&new_objects.endpoint_slices, namespace) {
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

/// Returns the policies that refer to services, CIDR groups or nodes, if objects of that kind have
/// changed.
fn referring_policies<'a>(
    old_objects: &Objects,
    new_objects: &'a Objects,
) -> impl Iterator<Item = Subject> + use<'a> {
    let have_services_changed = old_objects
        .services
        .diff(&new_objects.services)
        .map(|change| sides(&change))
        .any(|(old, new)| old.map(|service| &service.labels) != new.map(|service| &service.labels));
    let have_nodes_changed = old_objects.nodes.diff(&new_objects.nodes).next().is_some();
    let have_groups_changed = old_objects
        .cidr_groups
        .diff(&new_objects.cidr_groups)
        .next()
        .is_some();
    let has_changed = move |reference: &PeerReference| match reference {
        PeerReference::Services(..) => have_services_changed,
        PeerReference::CidrGroup(..) | PeerReference::CidrGroups(..) => have_groups_changed,
        PeerReference::Nodes(_) => have_nodes_changed,
    };

    let policies = new_objects
        .policies
        .values()
        .take_while(move |_| have_services_changed || have_nodes_changed || have_groups_changed);
    let policies =
        policies.filter(move |policy| policy.rules.iter().flat_map(references).any(has_changed));
    policies.map(|policy| Subject::Policy(policy.name.clone()))
}
