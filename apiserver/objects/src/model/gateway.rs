//! Gateway API 1.6: turns its objects into records for the agents, Services and status.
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

use landbridge_kvstore_schema::{LandbridgeRecord, NamespacedName, RoutingKey, Validity};
use serde_json::json;

pub use self::certificates::CertificateSource;
use self::listeners::ResolvedGateway;
use self::references::References;
pub use self::service::{PlannedGateway, SERVICE_LABEL, SERVICE_PREFIX};
pub use self::status::Status;
use self::status::{Fault, condition};
use super::budgets::{Budgets, Cost, Resource};
use super::{Kind, Objects};

pub const GROUP: &str = "gateway.networking.k8s.io";
/// The `controllerName` of the Gateway classes that Landbridge serves.
pub const CONTROLLER: &str = "landbridge.io/gateway-controller";
/// The Gateway class that is available without a `GatewayClass` object.
pub const DEFAULT_CLASS: &str = "landbridge";
/// The service account in the identity of each Gateway. No real service account can have this name.
pub const SERVICE_ACCOUNT: &str = "landbridge_gateway";
/// The limit on Gateways per cluster. Each Gateway takes an address in every node's pod CIDR.
const MAX_GATEWAYS: usize = 64;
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

/// The records, Services and statuses that are derived from all Gateway API objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The encoded records for the agents, by store key.
    pub records: BTreeMap<String, Arc<[u8]>>,
    /// The Gateways whose class Landbridge serves.
    pub gateways: BTreeMap<NamespacedName, PlannedGateway>,
    /// The ports of services that are parents of routes in their own namespace.
    pub routed_ports: BTreeMap<NamespacedName, BTreeSet<u16>>,
    /// The statuses of all objects except Gateways. A Gateway's status is computed later, because it
    /// also depends on the Gateway's Service and on the nodes.
    pub statuses: Vec<Status>,
    /// One sentence for each problem in `statuses`, and for each Gateway that no controller serves.
    pub problems: Vec<String>,
    /// The validity of the certificate in each Secret that a Gateway uses.
    validities: BTreeMap<NamespacedName, Validity>,
}

impl Plan {
    /// Computes the records, Services and statuses for the Gateway API objects in `objects`.
    /// `has_addresses` is false if another CNI assigns pod addresses.
    pub fn new(objects: &Objects, has_addresses: bool) -> Self {
        let mut plan = Self::default();
        let mut references = References::new(objects);

        let classes = plan.add_classes(objects);
        let mut gateways = resolve_gateways(&classes, has_addresses, &mut references);
        routes::attach_all(&mut plan, &mut gateways, &mut references);
        for (name, gateway) in gateways {
            let planned = gateway.finish(&mut plan);
            plan.gateways.insert(name, planned);
        }

        plan.validities = references.validities;
        for (name, certificates) in references.used {
            plan.add_record(&RoutingKey::Certificates(name), certificates);
        }

        // In a standalone cluster, there is no other controller that could serve a Gateway.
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

    /// Returns a sentence for each certificate in use that is not valid at `now`, in seconds since 1970, or that expires soon.
    ///
    /// Gateways still present these certificates, so that a wrong clock cannot close their listeners.
    pub fn validity_warnings(&self, now: i64) -> impl Iterator<Item = String> {
        self.validities.iter().filter_map(move |(name, validity)| {
            let warning = certificates::validity_warning(*validity, now)?;
            Some(format!(
                "the Gateway certificate in Secret {name} {warning}"
            ))
        })
    }

    /// Cheaply checks whether two versions of the objects would produce the same plan.
    pub fn is_same_for(previous: &Objects, current: &Objects) -> bool {
        let is_unused =
            |objects: &Objects| objects.gateways.is_empty() && objects.routes().next().is_none();
        // Using the same maps on both sides excludes these kinds from the comparison.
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

    /// Adds the status of each class that Landbridge serves. Returns whether each class is accepted.
    fn add_classes<'a>(&mut self, objects: &'a Objects) -> BTreeMap<&'a str, Result<(), Fault>> {
        let mut classes = BTreeMap::from([(DEFAULT_CLASS, Ok(()))]);
        for (name, class) in &objects.gateway_classes {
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

/// Resolves the Gateways of the given classes. When a limit is reached, older Gateways win.
fn resolve_gateways<'a>(
    classes: &BTreeMap<&str, Result<(), Fault>>,
    has_addresses: bool,
    references: &mut References<'a>,
) -> BTreeMap<NamespacedName, ResolvedGateway<'a>> {
    let objects = references.objects;
    let mut oldest_first: Vec<_> = objects.gateways.values().collect();
    oldest_first.sort_by_key(|gateway| gateway.age());

    let mut gateways = BTreeMap::new();
    let mut served_count = 0;
    for gateway in oldest_first {
        let Some(class) = classes.get(gateway.spec.gateway_class_name.as_str()) else {
            continue;
        };

        let obstacle = admit_gateway(
            &gateway.name,
            has_addresses,
            served_count,
            &mut references.budgets,
        )
        .err();
        if obstacle.is_none() {
            served_count += 1;
        }

        let resolved_gateway = ResolvedGateway::new(gateway, class.clone(), obstacle, references);
        gateways.insert(gateway.name.clone(), resolved_gateway);
    }
    gateways
}

/// Checks that the cluster can run another Gateway, and charges the Gateway to its namespace.
fn admit_gateway(
    name: &NamespacedName,
    has_addresses: bool,
    served_count: usize,
    budgets: &mut Budgets,
) -> Result<(), Fault> {
    const REASON: &str = "NoResources";

    if !has_addresses {
        return Err(Fault::new(
            REASON,
            "Gateways need addresses from Landbridge's own pod CIDRs, so they do not work beside another CNI",
        ));
    }
    if served_count >= MAX_GATEWAYS {
        let message = format!(
            "the cluster has {MAX_GATEWAYS} older Gateways, which is the limit; add a ListenerSet to one of them"
        );
        return Err(Fault::new(REASON, message));
    }
    if name.name.as_str().len() > MAX_NAME_LEN {
        return Err(Fault::new(
            REASON,
            "its name has more than 63 characters; use a shorter one",
        ));
    }

    budgets.charge(&name.namespace, &Cost::of(Resource::Gateways, 1))?;
    Ok(())
}
