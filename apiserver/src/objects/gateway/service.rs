//! The Service of a Gateway, its pod on each node, and the part of its status that depends on them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

use landbridge_kvstore_schema::{
    self as schema, NamespacedName, ObjectName, Protocol, RateLimits, TopologyHints,
};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::status::{Fault, Status, condition};
use super::types::Gateway;
use super::{GROUP, SERVICE_ACCOUNT};
use crate::objects::annotations::REQUESTED_ADDRESSES;
use crate::objects::{Endpoint, EndpointSlice, Kind, Pod, Readiness, Service};

/// The start of the name of a Gateway's Service.
pub const SERVICE_PREFIX: &str = "landbridge-gateway-";
/// Marks the Services that Landbridge has created, with the name of their Gateway.
pub const SERVICE_LABEL: &str = "landbridge.io/gateway";
/// GEP-1762
const NAME_LABEL: &str = "gateway.networking.k8s.io/gateway-name";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedGateway {
    pub(super) source: Arc<Gateway>,
    /// Without any, it gets no Service.
    pub(super) ports: BTreeSet<(NonZeroU16, Protocol)>,
    pub(super) accepted: Result<(), Fault>,
    /// Without addresses and the condition `Programmed`.
    pub(super) status: Value,
}

/// A name with dots, or a long one, is replaced by its start and a hash.
pub(super) fn service_name(gateway: &NamespacedName) -> NamespacedName {
    let mut name = format!("{SERVICE_PREFIX}{}", gateway.name);
    if name.len() > 63 || name.contains('.') {
        let hash = Sha256::digest(&name)
            .iter()
            .take(4)
            .fold(0, |hash, byte| hash << 8 | u32::from(*byte));
        name = format!("{:.54}-{hash:08x}", name.replace('.', "-"));
    }
    NamespacedName {
        namespace: gateway.namespace.clone(),
        name: ObjectName::new(&name).expect("it has the characters of a name"),
    }
}

fn port_name((port, protocol): (NonZeroU16, Protocol)) -> String {
    format!("{protocol}-{port}").to_lowercase()
}

impl PlannedGateway {
    /// `None` if it gets no Service and no pods.
    pub fn service_name(&self) -> Option<NamespacedName> {
        (!self.ports.is_empty()).then(|| service_name(&self.source.name))
    }

    /// Whether Landbridge has created a Service for this Gateway.
    pub fn owns(&self, service: &Service) -> bool {
        service
            .labels
            .get(SERVICE_LABEL)
            .is_some_and(|name| name == self.source.name.name.as_str())
    }

    /// Returns the manifest of its Service. The node where a packet arrives serves it, so that it sees the address of the client.
    pub fn service(&self) -> Value {
        let (
            Gateway {
                name,
                revision,
                spec,
            },
            own,
        ) = (&*self.source, service_name(&self.source.name));
        let (mut labels, mut annotations) = (
            spec.infrastructure.labels.clone(),
            spec.infrastructure.annotations.clone(),
        );
        labels
            .extend([NAME_LABEL, SERVICE_LABEL].map(|key| (key.to_owned(), name.name.to_string())));
        let requested: Vec<_> = self.requested().iter().map(IpAddr::to_string).collect();
        annotations.extend(
            (!requested.is_empty())
                .then(|| (REQUESTED_ADDRESSES[0].to_owned(), requested.join(","))),
        );
        let ports = self
            .ports
            .iter()
            .map(|port| json!({"name": port_name(*port), "port": port.0, "protocol": port.1}));
        let owner = json!({"apiVersion": format!("{GROUP}/v1"), "kind": "Gateway", "name": name.name, "uid": revision.uid, "controller": true});
        let mut service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": own.name, "namespace": own.namespace, "labels": labels, "annotations": annotations, "ownerReferences": [owner]},
            "spec": {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ipFamilyPolicy": "PreferDualStack", "ports": ports.collect::<Vec<_>>()},
        });
        if let [only] = &requested[..] {
            // For the load balancers of clouds.
            service["spec"]["loadBalancerIP"] = json!(only);
        }
        service
    }

    /// Returns what stands for it on a node.
    pub fn pod(&self, node: &ObjectName, addresses: &[IpAddr], ready: bool) -> Option<Pod> {
        let name = &self.source.name;
        let labels = [
            (NAME_LABEL, name.name.to_string()),
            (
                "app.kubernetes.io/name",
                format!("{:.55}-gateway", name.name),
            ),
        ];
        Some(Pod {
            name: schema::Gateway::pod(name, node)?,
            // So a real pod with this name never gets the identity.
            uid: SERVICE_ACCOUNT.into(),
            labels: BTreeMap::from(labels.map(|(key, value)| (key.to_owned(), value))).into(),
            node: Some(node.clone()),
            service_account: SERVICE_ACCOUNT.into(),
            host_network: false,
            addresses: addresses.into(),
            readiness: Readiness {
                ready: ready && !addresses.is_empty(),
                ..Readiness::default()
            },
            named_ports: Arc::default(),
            host_ports: Box::default(),
            rate_limits: RateLimits::default(),
            hostname: None,
        })
    }

    /// Returns the backends of its Service. Pods prefer the one on their node.
    pub fn slice(&self, pods: &[Arc<Pod>]) -> EndpointSlice {
        let (service, ready) = (service_name(&self.source.name), true);
        let endpoints = pods
            .iter()
            .filter(|pod| pod.readiness.ready)
            .map(|pod| Endpoint {
                addresses: pod.addresses.clone(),
                ready,
                serving: ready,
                terminating: false,
                node: pod.node.clone(),
                pod: None,
                hostname: None,
                zone: None,
                hints: Some(Box::new(TopologyHints {
                    nodes: pod.node.iter().cloned().collect(),
                    zones: Vec::new(),
                })),
            });
        let ports = self
            .ports
            .iter()
            .map(|port| (port_name(*port), (port.1, port.0)))
            .collect();
        EndpointSlice {
            service: service.name.clone(),
            name: service,
            is_headless: false,
            ports,
            endpoints: endpoints.collect(),
        }
    }

    /// `service` is the one with its [name](PlannedGateway::service_name). `is_ready` says whether any node serves it.
    pub fn status(&self, service: Option<&Service>, is_ready: bool) -> Status {
        let (name, requested) = (service_name(&self.source.name), self.requested());
        let own = service.filter(|service| self.owns(service));
        let mut addresses: Vec<_> = own
            .iter()
            .flat_map(|own| &own.load_balancers)
            .map(|text| (text.parse::<IpAddr>().ok(), text))
            .collect();
        addresses
            .retain(|(ip, _)| requested.is_empty() || ip.is_some_and(|ip| requested.contains(&ip)));
        addresses.sort();
        addresses.dedup();
        let missing = requested.iter().find(|ip| {
            !addresses
                .iter()
                .any(|(found, _)| found.as_ref() == Some(ip))
        });
        let programmed = if let Err(fault) = &self.accepted {
            Err(Fault {
                reason: "Invalid",
                ..fault.clone()
            })
        } else if service.is_some() && own.is_none() {
            Err(Fault::new(
                "NoResources",
                format!("it needs the name of Service {name}; rename that"),
            ))
        } else if let Some(missing) = missing {
            Err(Fault::new(
                "AddressNotUsable",
                format!(
                    "Service {name} has not got {missing}; use a free address of the load balancer"
                ),
            ))
        } else if addresses.is_empty() {
            let message = format!(
                "Service {name} has no address yet; without a load balancer of a cloud, set loadBalancer.pool"
            );
            Err(Fault::new("AddressNotAssigned", message))
        } else {
            is_ready.then_some(()).ok_or_else(|| {
                Fault::new(
                    "Pending",
                    "no node serves it yet; look at the agents and their proxies",
                )
            })
        };
        let mut wanted = self.status.clone();
        let typed = |(ip, value): &(Option<IpAddr>, _)| json!({"type": if ip.is_some() { "IPAddress" } else { "Hostname" }, "value": value});
        wanted["addresses"] = addresses.iter().map(typed).collect();
        wanted["conditions"]
            .as_array_mut()
            .into_iter()
            .for_each(|all| all.push(condition("Programmed", &programmed)));
        Status::new(Kind::Gateway, &self.source, wanted)
    }

    fn requested(&self) -> BTreeSet<IpAddr> {
        self.source
            .spec
            .addresses
            .iter()
            .filter_map(|address| address.value.parse().ok())
            .collect()
    }
}
