//! Translates Gateway API 1.6 objects into routing records for the agents, Services, and statuses.
//!
//! ```text
//! GatewayClass, Gateway, ListenerSet, Secret ─► listeners ─┐                   ┌─► records
//!                       routes ─► rules, with backends ────┴─► routes ─► Plan ─┼─► a Service for each Gateway
//!             BackendTLSPolicy, ConfigMap ─► backend_tls ─┘                    └─► the status of each object
//! ```
//!
//! - An invalid object affects only itself, and its status explains the problem.
//! - A rule that cannot be fully implemented responds with status 500. Dropping the rule would send
//!   its requests to another rule, which might bypass a filter.

mod backend_tls;
mod certificates;
mod frontend;
mod listeners;
mod references;
mod routes;
mod rules;
mod service;
mod status;
#[cfg(test)]
mod tests;
pub mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landbridge_kvstore_schema::{
    FrontendSettings, LandbridgeRecord, NamespacedName, RoutingKey, Validity,
};
use serde_json::json;

pub use self::certificates::CertificateSource;
use self::listeners::ResolvedGateway;
use self::references::References;
pub use self::service::{PlannedGateway, SERVICE_LABEL};
pub use self::status::Status;
use self::status::{Fault, condition};
use super::budgets::{Budgets, Cost, Resource};
use super::shared_pool::SharedPool;
use super::{Kind, Objects};

pub const GROUP: &str = "gateway.networking.k8s.io";
/// The `controllerName` of the Gateway classes that Landbridge serves.
pub const CONTROLLER: &str = "landbridge.io/gateway-controller";
/// The Gateway class that is available without a `GatewayClass` object.
pub const DEFAULT_CLASS: &str = "landbridge";
/// The placeholder service account name in the security identity of each Gateway. No real service
/// account can have this name.
pub const SERVICE_ACCOUNT: &str = "landbridge_gateway";
/// The limit on Gateways per cluster. Each Gateway takes an address in every node's pod CIDR.
const MAX_GATEWAYS: u128 = 64;
/// The maximum length of a label value and of a Service name. Gateway names are used in both.
const MAX_NAME_LEN: usize = 63;

/// The supported features as named by the Gateway API conformance suite, in sorted order.
pub const FEATURES: [&str; 45] = [
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayFrontendClientCertificateValidationInsecureFallback",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructure",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
    "UDPRoute",
];

/// The desired state derived from all Gateway API objects: the routing configuration for the agents,
/// a Service for each Gateway, and the status of each object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The encoded Gateways, routes and certificates to publish to the agents, keyed by store key.
    pub records: BTreeMap<String, Arc<[u8]>>,
    /// The Gateways whose class Landbridge serves.
    pub gateways: BTreeMap<NamespacedName, PlannedGateway>,
    /// The Service ports to which a route from the Service's own namespace is attached.
    pub routed_ports: BTreeMap<NamespacedName, BTreeSet<u16>>,
    /// The statuses of all Gateway API objects except Gateways. A Gateway's status is computed
    /// later, because it also depends on the Gateway's Service and on the nodes.
    pub statuses: Vec<Status>,
    /// A message for each problem in the statuses of the Gateway API objects, and for each Gateway
    /// that no controller serves.
    pub problems: Vec<String>,
    /// The validity period of the TLS certificate in each Secret that a Gateway uses.
    validities: BTreeMap<NamespacedName, Validity>,
}

impl Plan {
    /// Computes the routing configuration, Services and statuses for the Gateway API objects.
    /// `has_addresses` is false if another CNI assigns pod addresses.
    pub fn new(objects: &Objects, has_addresses: bool) -> Self {
        Self::with_running(
            objects,
            has_addresses,
            &BTreeSet::new(),
            &FrontendSettings::default(),
        )
    }

    /// Like [`Plan::new`], for a cluster that already serves the `running` Gateways. Other Gateways
    /// cannot take their place. `defaults` applies where a Gateway has no annotation.
    pub fn with_running(
        objects: &Objects,
        has_addresses: bool,
        running: &BTreeSet<NamespacedName>,
        defaults: &FrontendSettings,
    ) -> Self {
        let mut plan = Self::default();
        let mut references = References::new(objects);

        let classes = plan.add_classes(objects);
        let mut gateways = resolve_gateways(&classes, has_addresses, running, &mut references);
        routes::attach_all(&mut plan, &mut gateways, &mut references);
        for (name, gateway) in gateways {
            let planned = gateway.finish(&mut plan, defaults);
            plan.gateways.insert(name, planned);
        }

        plan.validities = references.validities;
        for (name, certificates) in references.used {
            plan.add_record(&RoutingKey::Certificates(name), certificates);
        }

        // In a cluster without a Kubernetes control plane, report Gateways whose class Landbridge
        // does not serve, because no other controller could serve them.
        for gateway in objects.gateways.values() {
            if !objects.has_control_plane && !plan.gateways.contains_key(&gateway.name) {
                plan.problems.push(format!(
                    "Gateway {} has the class {:.63}, which nothing serves; use {DEFAULT_CLASS}",
                    gateway.name, gateway.spec.gateway_class_name
                ));
            }
        }
        plan.problems
            .extend(plan.statuses.iter().flat_map(Status::problems));
        plan
    }

    /// Returns a warning for each Gateway certificate that is not valid at `now` or expires soon. `now`
    /// is in seconds since the Unix epoch.
    ///
    /// Gateways keep presenting certificates outside their validity period, so that a wrong clock
    /// cannot close their listeners.
    pub fn validity_warnings(&self, now: i64) -> impl Iterator<Item = String> {
        self.validities.iter().filter_map(move |(name, validity)| {
            let warning = certificates::validity_warning(*validity, now)?;
            Some(format!(
                "the Gateway certificate in Secret {name} {warning}"
            ))
        })
    }

    /// Cheaply checks whether two snapshots of the cluster's objects yield the same Gateway
    /// configuration, so that recomputing it can be skipped.
    pub fn is_same_for(previous: &Objects, current: &Objects) -> bool {
        let is_unused =
            |objects: &Objects| objects.gateways.is_empty() && objects.routes().next().is_none();
        // Leave namespaces, nodes, pods, services and endpoint slices out of the snapshot
        // comparison, by copying them from `previous` into both snapshots. Namespaces and services
        // are compared separately below.
        let inputs = |objects: &Objects| Objects {
            namespaces: previous.namespaces.clone(),
            nodes: previous.nodes.clone(),
            pods: previous.pods.clone(),
            services: previous.services.clone(),
            endpoint_slices: previous.endpoint_slices.clone(),
            ..objects.clone()
        };
        let has_same_references = || {
            previous.namespaces.ptr_eq(&current.namespaces)
                && previous.services.diff(&current.services).next().is_none()
        };

        inputs(previous).is_same(&inputs(current)) && (is_unused(current) || has_same_references())
    }

    fn add_record(&mut self, key: &RoutingKey, record: &impl LandbridgeRecord) {
        self.records.insert(key.to_string(), record.encode().into());
    }

    /// Adds the status of each `GatewayClass` that Landbridge serves. Returns these classes by name,
    /// each with the reason for its rejection if it is not accepted.
    fn add_classes<'a>(&mut self, objects: &'a Objects) -> BTreeMap<&'a str, Result<(), Fault>> {
        let mut classes = BTreeMap::from([(DEFAULT_CLASS, Ok(()))]);
        for (name, class) in &objects.gateway_classes {
            // A `GatewayClass` with the name of the built-in default class replaces that class,
            // even if the `GatewayClass` belongs to another controller.
            classes.remove(name.as_str());
            if class.spec.controller_name != CONTROLLER {
                continue;
            }

            let accepted = if class.spec.parameters_ref.is_some() {
                Err(Fault::new(
                    "InvalidParameters",
                    format!("GatewayClass {name} takes no parameters; remove parametersRef"),
                ))
            } else {
                Ok(())
            };
            let features = FEATURES.map(|name| json!({"name": name}));
            let status = json!({
                "conditions": [condition("Accepted", &accepted)],
                "supportedFeatures": features.as_slice(),
            });
            self.statuses.push(Status {
                kind: Kind::GatewayClass,
                namespace: None,
                name: name.clone(),
                revision: Arc::clone(&class.revision),
                wanted: status,
            });
            classes.insert(name.as_str(), accepted);
        }
        classes
    }
}

/// Validates the Gateways of the given classes and resolves their references. Running Gateways are
/// admitted first, and then the others from oldest to newest. A Gateway that exceeds a limit is
/// still returned, so that its status can say why.
fn resolve_gateways<'a>(
    classes: &BTreeMap<&str, Result<(), Fault>>,
    has_addresses: bool,
    running: &BTreeSet<NamespacedName>,
    references: &mut References<'a>,
) -> BTreeMap<NamespacedName, ResolvedGateway<'a>> {
    let objects = references.objects;
    let mut oldest_first: Vec<_> = objects.gateways.values().collect();
    oldest_first.sort_by_key(|gateway| gateway.age());

    // A running Gateway keeps its place while its manifest may be unreadable.
    let unreadable = running
        .iter()
        .filter(|name| !objects.is_complete && !objects.gateways.contains_key(*name))
        .map(|name| &name.namespace);
    let mut shares = SharedPool::new("Gateways", MAX_GATEWAYS, unreadable);

    let mut running_first = oldest_first.clone();
    running_first.retain(|gateway| classes.contains_key(gateway.spec.gateway_class_name.as_str()));
    running_first.sort_by_key(|gateway| !running.contains(&gateway.name));

    let mut admission_faults = BTreeMap::new();
    for gateway in running_first {
        let name = &gateway.name;
        let is_running = running.contains(name);
        let budgets = &mut references.budgets;
        if let Err(fault) = admit_gateway(name, has_addresses, is_running, &mut shares, budgets) {
            admission_faults.insert(name.clone(), fault);
        }
    }

    let mut gateways = BTreeMap::new();
    for gateway in oldest_first {
        let Some(class) = classes.get(gateway.spec.gateway_class_name.as_str()) else {
            continue;
        };

        let admission_fault = admission_faults.remove(&gateway.name);
        let resolved_gateway =
            ResolvedGateway::new(gateway, class.clone(), admission_fault, references);
        gateways.insert(gateway.name.clone(), resolved_gateway);
    }
    gateways
}

/// Checks that the cluster can run another Gateway, and counts the Gateway against the limits of
/// its namespace.
fn admit_gateway(
    name: &NamespacedName,
    has_addresses: bool,
    is_running: bool,
    shares: &mut SharedPool,
    budgets: &mut Budgets,
) -> Result<(), Fault> {
    const REASON: &str = "NoResources";

    if !has_addresses {
        return Err(Fault::new(
            REASON,
            "Gateways need addresses from Landbridge's own pod CIDRs, so they do not work beside another CNI",
        ));
    }
    if shares.is_full() {
        let message = format!(
            "the cluster has {MAX_GATEWAYS} other Gateways, which is the limit; add a ListenerSet to one of them"
        );
        return Err(Fault::new(REASON, message));
    }
    if name.name.as_str().len() > MAX_NAME_LEN {
        return Err(Fault::new(
            REASON,
            "its name has more than 63 characters; use a shorter one",
        ));
    }

    if !is_running && let Err(reserved) = shares.check_reserve(&name.namespace) {
        let message = format!("{reserved}; add a ListenerSet to an existing Gateway");
        return Err(Fault::new(REASON, message));
    }

    budgets.charge(&name.namespace, &Cost::of(Resource::Gateways, 1))?;
    shares.add(&name.namespace);
    Ok(())
}
