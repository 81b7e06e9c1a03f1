//! Builds a Gateway's Service, the synthetic pod that represents the Gateway on each node, and the
//! part of the Gateway's status that depends on them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

use landbridge_kvstore_schema::{
    self as schema, ForwardingMode, NamespacedName, ObjectName, Protocol, RateLimits, TopologyHints,
};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::status::{Fault, Status, condition};
use super::types::Gateway;
use super::{GROUP, MAX_NAME_LEN, SERVICE_ACCOUNT};
use crate::model::annotations::{FORWARDING_MODE, REQUESTED_ADDRESSES};
use crate::model::{Endpoint, EndpointSlice, Kind, Pod, Readiness, Service};

/// Marks the Services that Landbridge has created, with the name of their Gateway.
pub const SERVICE_LABEL: &str = "landbridge.io/gateway";
/// The standard label for resources that are generated for a Gateway (GEP-1762).
const NAME_LABEL: &str = "gateway.networking.k8s.io/gateway-name";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedGateway {
    pub(super) source: Arc<Gateway>,
    /// The ports of the Gateway's Service. A Gateway without ports gets no Service.
    pub(super) ports: BTreeSet<(NonZeroU16, Protocol)>,
    pub(super) accepted: Result<(), Fault>,
    /// The Gateway's status, still without its addresses and the `Programmed` condition.
    pub(super) status: Value,
}

/// An address that a load balancer has assigned to a Gateway's Service.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AssignedAddress<'a> {
    /// The parsed IP, or `None` if the load balancer address is a hostname.
    ip: Option<IpAddr>,
    text: &'a str,
}

/// Returns the name of a Gateway's Service. If the name is too long or contains dots, it is
/// truncated, its dots are replaced, and a hash is appended.
pub(super) fn service_name(gateway: &NamespacedName) -> NamespacedName {
    let mut name = format!("{}{}", schema::Gateway::SERVICE_PREFIX, gateway.name);
    if name.len() > MAX_NAME_LEN || name.contains('.') {
        let hash = Sha256::digest(&name)
            .iter()
            .take(4)
            .fold(0, |hash, byte| hash << 8 | u32::from(*byte));
        name = format!("{:.54}-{hash:08x}", name.replace('.', "-"));
    }
    NamespacedName {
        namespace: gateway.namespace.clone(),
        name: ObjectName::new(&name).expect("bug: the generated Service name is invalid"),
    }
}

fn port_name(port: NonZeroU16, protocol: Protocol) -> String {
    format!("{protocol}-{port}").to_lowercase()
}

impl PlannedGateway {
    /// Returns the name of the Gateway's Service, or `None` if the Gateway gets no Service and no pods.
    pub fn service_name(&self) -> Option<NamespacedName> {
        (!self.ports.is_empty()).then(|| service_name(&self.source.name))
    }

    /// Whether Landbridge created `service` for this Gateway.
    pub fn owns(&self, service: &Service) -> bool {
        service
            .labels
            .get(SERVICE_LABEL)
            .is_some_and(|name| name == self.source.name.name.as_str())
    }

    /// Returns the manifest of the Gateway's Service. Traffic is served by the node that receives it,
    /// which preserves the client IP. Direct server return preserves it too, so a Gateway that asks for
    /// it may use the proxy of any node, and keeps a connection that a router moves.
    pub fn service(&self) -> Value {
        let Gateway {
            name,
            revision,
            spec,
        } = &*self.source;
        let service_name = service_name(name);

        let mut labels = spec.infrastructure.labels.clone();
        labels
            .extend([NAME_LABEL, SERVICE_LABEL].map(|key| (key.to_owned(), name.name.to_string())));

        let mut annotations = spec.infrastructure.annotations.clone();
        let requested_ips: Vec<_> = self.requested_ips().iter().map(IpAddr::to_string).collect();
        if !requested_ips.is_empty() {
            annotations.insert(REQUESTED_ADDRESSES[0].to_owned(), requested_ips.join(","));
        }

        let mode = annotations.get(FORWARDING_MODE).map(|text| text.parse());
        let has_dsr = mode == Some(Ok(ForwardingMode::Dsr));
        let traffic_policy = if has_dsr { "Cluster" } else { "Local" };

        let ports = self.ports.iter().map(|&(port, protocol)| {
            let name = port_name(port, protocol);
            json!({"name": name, "port": port, "protocol": protocol})
        });
        let owner = json!({
            "apiVersion": format!("{GROUP}/v1"),
            "kind": "Gateway",
            "name": name.name,
            "uid": revision.uid,
            "controller": true,
        });
        let mut service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": service_name.name,
                "namespace": service_name.namespace,
                "labels": labels,
                "annotations": annotations,
                "ownerReferences": [owner],
            },
            "spec": {
                "type": "LoadBalancer",
                "externalTrafficPolicy": traffic_policy,
                "ipFamilyPolicy": "PreferDualStack",
                "ports": ports.collect::<Vec<_>>(),
            },
        });

        if let [ip] = &requested_ips[..] {
            // Also set `loadBalancerIP`, because cloud load balancers ignore Landbridge's annotation.
            service["spec"]["loadBalancerIP"] = json!(ip);
        }
        service
    }

    /// Returns the synthetic pod that represents the Gateway on a node.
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
            // Give the Gateway's synthetic pod a fixed UID, so that a real pod with the same name
            // never gets the Gateway's security identity.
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

    /// Returns the backends of the Gateway's Service. Clients prefer the backend on their own node.
    pub fn slice(&self, pods: &[Arc<Pod>]) -> EndpointSlice {
        let service = service_name(&self.source.name);
        let endpoints = pods
            .iter()
            .filter(|pod| pod.readiness.ready)
            .map(|pod| Endpoint {
                addresses: pod.addresses.clone(),
                ready: true,
                serving: true,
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
            .map(|&(port, protocol)| (port_name(port, protocol), (protocol, port)))
            .collect();

        EndpointSlice {
            service: service.name.clone(),
            name: service,
            is_headless: false,
            ports,
            endpoints: endpoints.collect(),
        }
    }

    /// Returns the complete status of the Gateway.
    ///
    /// `service` is the Service with the [expected name](PlannedGateway::service_name), if it exists.
    /// `is_ready` says whether any node serves the Gateway.
    pub fn status(&self, service: Option<&Service>, is_ready: bool) -> Status {
        let addresses = self.assigned_addresses(service);
        let programmed = self.check_programmed(service, &addresses, is_ready);

        let mut status = self.status.clone();
        status["addresses"] = addresses
            .iter()
            .map(|address| {
                let address_type = if address.ip.is_some() {
                    "IPAddress"
                } else {
                    "Hostname"
                };
                json!({"type": address_type, "value": address.text})
            })
            .collect();
        if let Some(conditions) = status["conditions"].as_array_mut() {
            conditions.push(condition("Programmed", &programmed));
        }
        Status::new(Kind::Gateway, &self.source, status)
    }

    /// Returns the sorted load balancer addresses of the Gateway's own Service. If the Gateway requests
    /// specific IPs, all other addresses are left out.
    fn assigned_addresses<'a>(&self, service: Option<&'a Service>) -> Vec<AssignedAddress<'a>> {
        let Some(service) = service.filter(|service| self.owns(service)) else {
            return Vec::new();
        };

        let requested_ips = self.requested_ips();
        let mut addresses = Vec::new();
        for text in &service.load_balancers {
            let ip = text.parse::<IpAddr>().ok();
            if requested_ips.is_empty() || ip.is_some_and(|ip| requested_ips.contains(&ip)) {
                addresses.push(AssignedAddress { ip, text });
            }
        }

        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// Evaluates the Gateway's `Programmed` condition. The Gateway must be accepted, own its Service,
    /// have its addresses, and be served by a node (`is_ready`). Returns the first unmet requirement.
    fn check_programmed(
        &self,
        service: Option<&Service>,
        addresses: &[AssignedAddress<'_>],
        is_ready: bool,
    ) -> Result<(), Fault> {
        if let Err(fault) = &self.accepted {
            return Err(Fault {
                reason: "Invalid",
                ..fault.clone()
            });
        }

        let name = service_name(&self.source.name);
        if service.is_some_and(|service| !self.owns(service)) {
            let message = format!("it needs the name of Service {name}; rename that Service");
            return Err(Fault::new("NoResources", message));
        }

        for ip in self.requested_ips() {
            if !addresses.iter().any(|address| address.ip == Some(ip)) {
                let message = format!(
                    "Service {name} was not assigned {ip}; request a free load balancer address"
                );
                return Err(Fault::new("AddressNotUsable", message));
            }
        }
        if addresses.is_empty() {
            let message = format!(
                "Service {name} has no address yet; without a cloud load balancer, set loadBalancer.pool"
            );
            return Err(Fault::new("AddressNotAssigned", message));
        }

        if !is_ready {
            return Err(Fault::new(
                "Pending",
                "no node serves it yet; look at the agents and their proxies",
            ));
        }
        Ok(())
    }

    fn requested_ips(&self) -> BTreeSet<IpAddr> {
        self.source
            .spec
            .addresses
            .iter()
            .filter_map(|address| address.value.parse().ok())
            .collect()
    }
}
