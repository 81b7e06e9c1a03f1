//! Creates endpoint slices, as Kubernetes' controllers do: for services that select pods, and for services
//! whose endpoints are declared in an `Endpoints` object.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;

use landbridge_kvstore_schema::{NamespacedName, ObjectName, Protocol, TopologyHints};

use crate::model::{
    ClusterIps, Endpoint, EndpointSlice, EndpointSubset, Objects, Pod, Service, TargetPort,
    TrafficDistribution,
};

type SlicePorts = BTreeMap<String, (Protocol, NonZeroU16)>;

/// Maximum number of endpoint slices that are generated for one service.
const MAX_SLICES: u32 = 10_000;

/// Generates endpoint slices from the pods that each service selects. For a service that has neither
/// a selector nor declared slices, its `Endpoints` object is mirrored instead.
pub(super) fn generate(objects: &Objects) -> Vec<EndpointSlice> {
    let pods = PodsByLabel::new(objects);
    let services_with_slices: BTreeSet<_> = objects
        .endpoint_slices
        .values()
        .map(|slice| slice.service_name())
        .collect();

    let mut slices = Vec::new();
    for service in objects.services.values() {
        if service.cluster_ips == ClusterIps::EXTERNAL_NAME {
            continue;
        }

        let subsets = if !service.selector.is_empty() {
            selected_subsets(objects, service, &pods)
        } else if services_with_slices.contains(&service.name) {
            Vec::new()
        } else {
            objects
                .endpoints
                .get(&service.name)
                .map_or_default(|endpoints| endpoints.subsets.clone())
        };

        for (name, subset) in free_names(objects, &service.name).zip(subsets) {
            slices.push(EndpointSlice {
                name,
                service: service.name.name.clone(),
                is_headless: service.cluster_ips.is_headless(),
                ports: subset.ports,
                endpoints: subset.endpoints.into(),
            });
        }
    }
    slices
}

/// Returns the endpoints for the pods that a service selects, grouped by their port numbers. There
/// can be several groups because a named target port may resolve differently in each pod.
fn selected_subsets(
    objects: &Objects,
    service: &Service,
    pods: &PodsByLabel<'_>,
) -> Vec<EndpointSubset> {
    let mut by_ports: BTreeMap<SlicePorts, Vec<Endpoint>> = BTreeMap::new();
    let has_address = |pod: &&Pod| addresses(service, pod).next().is_some() && !pod.readiness.ended;
    for pod in pods.selected_by(service).into_iter().filter(has_address) {
        by_ports
            .entry(resolve_ports(service, pod))
            .or_default()
            .push(endpoint(objects, service, pod));
    }
    by_ports
        .into_iter()
        .map(|(ports, endpoints)| EndpointSubset { ports, endpoints })
        .collect()
}

/// An index of pods by namespace and label, which avoids matching each selector against every pod.
struct PodsByLabel<'a>(BTreeMap<(&'a ObjectName, &'a str, &'a str), Vec<&'a Pod>>);

impl<'a> PodsByLabel<'a> {
    fn new(objects: &'a Objects) -> Self {
        let mut pods: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for pod in objects.pods.values() {
            for (key, value) in pod.labels.iter() {
                pods.entry((&pod.name.namespace, key, value))
                    .or_default()
                    .push(&**pod);
            }
        }
        Self(pods)
    }

    /// Returns the pods with all labels of the service's selector.
    fn selected_by(&self, service: &Service) -> Vec<&'a Pod> {
        // Find the selector label that the fewest pods have, so that only those pods need to be
        // checked against the whole selector.
        let mut candidates: Option<&[&'a Pod]> = None;
        for (key, value) in &service.selector {
            let pods = self
                .0
                .get(&(&service.name.namespace, key.as_str(), value.as_str()));
            let pods = pods.map_or_default(Vec::as_slice);
            if candidates.is_none_or(|candidates| pods.len() < candidates.len()) {
                candidates = Some(pods);
            }
        }

        let has_label = |pod: &Pod, key: &str, value: &str| pod.labels.get(key) == Some(value);
        let is_selected = |pod: &&Pod| {
            service
                .selector
                .iter()
                .all(|(key, value)| has_label(pod, key, value))
        };
        candidates
            .unwrap_or_default()
            .iter()
            .copied()
            .filter(is_selected)
            .collect()
    }
}

/// Returns the pod's IPs in the address families that the service uses.
fn addresses(service: &Service, pod: &Pod) -> impl Iterator<Item = IpAddr> {
    pod.addresses
        .iter()
        .copied()
        .filter(|address| service.cluster_ips.has_family_of(address))
}

/// Resolves the service's ports for this pod. Omits named ports that the pod does not have.
fn resolve_ports(service: &Service, pod: &Pod) -> SlicePorts {
    let number = |name: &str, protocol: Protocol| {
        let port = pod
            .named_ports
            .iter()
            .find(|port| port.name == name && port.protocol == protocol);
        port.map(|port| port.port)
    };

    let ports = service.ports.iter().filter_map(|port| {
        let target = match &port.target {
            TargetPort::Number(number) => Some(*number),
            TargetPort::Name(name) => number(name, port.protocol),
        };
        Some((port.name.clone(), (port.protocol, target?)))
    });
    ports.collect()
}

/// Builds the endpoint for a pod that backs a service, including the topology hints for the
/// service's `trafficDistribution`.
fn endpoint(objects: &Objects, service: &Service, pod: &Pod) -> Endpoint {
    let readiness = pod.readiness;
    let node = pod.node.as_ref().and_then(|node| objects.nodes.get(node));
    // Publish the pod's hostname only if the pod's `spec.subdomain` equals the service name.
    let hostname = pod
        .hostname
        .as_ref()
        .filter(|hostname| hostname.subdomain == service.name.name.as_str());

    let zone = node.and_then(|node| node.zone());
    let hints = |nodes: Vec<ObjectName>| {
        Box::new(TopologyHints {
            nodes,
            zones: zone.iter().map(ToString::to_string).collect(),
        })
    };

    Endpoint {
        addresses: addresses(service, pod).collect(),
        ready: service.publish_not_ready || (readiness.ready && !readiness.terminating),
        serving: readiness.ready,
        terminating: readiness.terminating,
        node: pod.node.clone(),
        pod: None,
        hostname: hostname.map(|hostname| hostname.name.as_str().into()),
        zone: zone.map(Into::into),
        hints: match service.distribution {
            TrafficDistribution::Any => None,
            TrafficDistribution::SameZone => Some(hints(Vec::new())),
            TrafficDistribution::SameNode => Some(hints(pod.node.iter().cloned().collect())),
        },
    }
}

/// Returns endpoint slice names that no declared slice uses. Each name is the service name followed
/// by a number.
fn free_names<'a>(
    objects: &'a Objects,
    service: &'a NamespacedName,
) -> impl Iterator<Item = NamespacedName> + 'a {
    let names = (0_u32..MAX_SLICES)
        .filter_map(|index| ObjectName::new(&format!("{}-{index}", service.name)).ok());
    let names = names.map(|name| NamespacedName {
        namespace: service.namespace.clone(),
        name,
    });
    names.filter(|name| !objects.endpoint_slices.contains_key(name))
}
