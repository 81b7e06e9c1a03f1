//! Gateway API 1.6: turns its objects into records for the agents, Services and status.
//!
//! ```text
//! GatewayClass, Gateway, ListenerSet, Secret ─► listeners ─┐                   ┌─► records
//!                       routes ─► rules, with backends ────┴─► routes ─► Plan ─┼─► a Service for each Gateway
//!             BackendTLSPolicy, ConfigMap ─► backend_tls ─┘                    └─► the status of each object
//! ```
//!
//! - A wrong object affects only itself, and its status says why.
//! - A rule that cannot do all that it should answers 500. Otherwise its requests would go to another rule, maybe without a filter.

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
use super::budgets::{Cost, Resource};
use super::{Kind, Objects};

pub const GROUP: &str = "gateway.networking.k8s.io";
/// The `controllerName` of our classes.
pub const CONTROLLER: &str = "landbridge.io/gateway-controller";
/// The class that needs no declaration.
pub const DEFAULT_CLASS: &str = "landbridge";
/// The service account in the identity of each Gateway. No real one can have this name.
pub const SERVICE_ACCOUNT: &str = "landbridge_gateway";
/// Each Gateway takes an address in the pod CIDR of each node.
const MAX_GATEWAYS: usize = 64;

/// The names of the conformance suite, sorted.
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

/// What follows from all objects of the Gateway API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// By key.
    pub records: BTreeMap<String, Arc<[u8]>>,
    /// Those of our classes.
    pub gateways: BTreeMap<NamespacedName, PlannedGateway>,
    /// The ports of services that are parents of routes in their own namespace.
    pub routed_ports: BTreeMap<NamespacedName, BTreeSet<u16>>,
    /// The status of each object except Gateways. That of a Gateway also depends on its Service and on the nodes.
    pub statuses: Vec<Status>,
    /// What is wrong in `statuses`, one sentence each.
    pub problems: Vec<String>,
    /// The validity of the certificate in each Secret that a Gateway uses.
    validities: BTreeMap<NamespacedName, Validity>,
}

impl Plan {
    /// `has_addresses` is false where another CNI gives pods their addresses.
    pub fn new(objects: &Objects, has_addresses: bool) -> Self {
        let (mut plan, mut references) = (Self::default(), References::new(objects));
        let classes = plan.add_classes(objects);
        let own = objects.gateways.values().filter_map(|gateway| {
            Some((
                gateway,
                classes.get(gateway.spec.gateway_class_name.as_str())?,
            ))
        });
        let mut own: Vec<_> = own.collect();
        own.sort_by_key(|(gateway, _)| gateway.age());
        let mut gateways = BTreeMap::new();
        let mut served = 0;
        for (gateway, class) in own {
            let obstacle = if !has_addresses {
                Some("Gateways need addresses from Landbridge's own pod CIDRs, so they do not work beside another CNI".to_owned())
            } else if served >= MAX_GATEWAYS {
                Some(format!(
                    "the cluster has {MAX_GATEWAYS} older Gateways, which is the limit; add a ListenerSet to one of them"
                ))
            } else {
                (gateway.name.name.as_str().len() > 63)
                    .then(|| "its name has more than 63 characters; use a shorter one".to_owned())
            };
            let obstacle = obstacle
                .map(|message| Fault::new("NoResources", message))
                .or_else(|| {
                    let cost = Cost::of(Resource::Gateways, 1);
                    let charged = references.budgets.charge(&gateway.name.namespace, &cost);
                    charged.err().map(Fault::from)
                });
            served += usize::from(obstacle.is_none());

            gateways.insert(
                gateway.name.clone(),
                ResolvedGateway::new(gateway, class.clone(), obstacle, &mut references),
            );
        }
        routes::attach_all(&mut plan, &mut gateways, &mut references);
        for (name, gateway) in gateways {
            let planned = gateway.finish(&mut plan);
            plan.gateways.insert(name, planned);
        }
        plan.validities = references.validities;
        for (name, certificates) in references.used {
            plan.add_record(&RoutingKey::Certificates(name), certificates);
        }
        // No other controller reads manifests.
        let ignored = objects
            .gateways
            .values()
            .filter(|one| !objects.has_control_plane && !plan.gateways.contains_key(&one.name));
        let ignored = ignored.map(|one| {
            format!(
                "Gateway {} has the class {:.63}, which nothing serves; use {DEFAULT_CLASS}",
                one.name, one.spec.gateway_class_name
            )
        });
        plan.problems = ignored
            .chain(plan.statuses.iter().flat_map(Status::problems))
            .collect();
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

    /// Whether the plan for these objects would be the same. Cheap.
    pub fn is_same_for(one: &Objects, other: &Objects) -> bool {
        let is_unused =
            |objects: &Objects| objects.gateways.is_empty() && objects.routes().next().is_none();
        let inputs = |of: &Objects| Objects {
            namespaces: one.namespaces.clone(),
            nodes: one.nodes.clone(),
            pods: one.pods.clone(),
            services: one.services.clone(),
            endpoint_slices: one.endpoint_slices.clone(),
            ..of.clone()
        };
        let has_same_references = || {
            one.namespaces.ptr_eq(&other.namespaces)
                && one.services.diff(&other.services).next().is_none()
        };
        inputs(one).is_same(&inputs(other)) && (is_unused(other) || has_same_references())
    }

    fn add_record(&mut self, key: &RoutingKey, record: &impl LandbridgeRecord) {
        self.records.insert(key.to_string(), record.encode().into());
    }

    /// Returns our classes, and whether they are accepted.
    fn add_classes<'a>(&mut self, objects: &'a Objects) -> BTreeMap<&'a str, Result<(), Fault>> {
        let mut classes = BTreeMap::from([(DEFAULT_CLASS, Ok(()))]);
        for (name, class) in &objects.gateway_classes {
            classes.remove(name.as_str());
            if class.spec.controller_name == CONTROLLER {
                let fault = || {
                    Fault::new(
                        "InvalidParameters",
                        format!("GatewayClass {name} takes no parameters; remove parametersRef"),
                    )
                };
                let accepted = class
                    .spec
                    .parameters_ref
                    .as_ref()
                    .map_or(Ok(()), |_| Err(fault()));
                let features = FEATURES.map(|name| json!({"name": name}));
                let wanted = json!({"conditions": [condition("Accepted", &accepted)], "supportedFeatures": features.as_slice()});
                let (kind, revision) = (Kind::GatewayClass, Arc::clone(&class.revision));
                self.statuses.push(Status {
                    kind,
                    namespace: None,
                    name: name.clone(),
                    revision,
                    wanted,
                });
                classes.insert(name.as_str(), accepted);
            }
        }
        classes
    }
}
