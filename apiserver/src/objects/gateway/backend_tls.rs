//! Finds the `BackendTLSPolicy` of each port of a service.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{BackendTls, NamespacedName};
use serde_json::json;

use super::listeners::is_hostname;
use super::references::References;
use super::status::{Fault, Status, condition};
use super::types::BackendTlsPolicy;
use super::{CONTROLLER, GROUP};
use crate::objects::{Kind, in_namespace};

/// The limit of the CRD.
const MAX_ANCESTORS: usize = 16;

/// The TLS policies for the backends of routes, by name.
#[derive(Default)]
pub(super) struct BackendPolicies(BTreeMap<NamespacedName, Resolved>);

struct Resolved {
    /// Without CAs if it is invalid: its backends must not get plain text.
    tls: BackendTls,
    accepted: Result<(), Fault>,
    references: Result<(), Fault>,
    gateways: BTreeSet<NamespacedName>,
}

impl BackendPolicies {
    /// Returns the TLS for a port, by its name. A policy for the port wins over one for the service, and then the oldest.
    pub(super) fn find(
        &mut self,
        (service, port): (&NamespacedName, &str),
        gateways: &BTreeSet<NamespacedName>,
        references: &mut References<'_>,
    ) -> Option<BackendTls> {
        let all = in_namespace(&references.objects.backend_tls_policies, &service.namespace)
            .filter(|_| !gateways.is_empty());
        let targets = all.flat_map(|policy| {
            policy
                .spec
                .target_refs
                .iter()
                .map(move |target| (target, policy))
        });
        let fitting = targets.filter(|(target, _)| {
            (target.kind(("", "Service")), &*target.name)
                == (("", "Service"), service.name.as_str())
                && target.section_name.as_ref().is_none_or(|name| name == port)
        });
        let mut fitting: Vec<_> = fitting
            .map(|(target, policy)| (target.section_name.is_none(), policy))
            .collect();
        fitting.sort_by_key(|(is_general, policy)| (*is_general, policy.age()));
        for (is_general, policy) in &fitting {
            let resolved = self
                .0
                .entry(policy.name.clone())
                .or_insert_with(|| Resolved::new(policy, references));
            resolved.gateways.extend(gateways.iter().cloned());
            if let Some((_, first)) = fitting
                .iter()
                .find(|(other, _)| other == is_general)
                .filter(|(_, first)| first.name != policy.name)
            {
                resolved.accepted = Err(Fault::new(
                    "Conflicted",
                    format!("the older policy {} has the same target", first.name),
                ));
            }
        }
        Some(self.0.get(&fitting.first()?.1.name)?.tls.clone())
    }

    pub(super) fn statuses<'a>(
        &'a self,
        references: &'a References<'_>,
    ) -> impl Iterator<Item = Status> {
        references.objects.backend_tls_policies.values().map(|policy| {
            let ancestors = self.0.get(&policy.name).into_iter().flat_map(|resolved| {
                let conditions = [
                    condition("Accepted", &resolved.accepted),
                    condition("ResolvedRefs", &resolved.references),
                ];
                resolved.gateways.iter().take(MAX_ANCESTORS).map(move |NamespacedName { namespace, name }| {
                    let gateway =
                        json!({"group": GROUP, "kind": "Gateway", "namespace": namespace, "name": name});
                    json!({"ancestorRef": gateway, "controllerName": CONTROLLER, "conditions": conditions})
                })
            });
            Status::new(Kind::BackendTlsPolicy, policy, json!({"ancestors": ancestors.collect::<Vec<_>>()}))
        })
    }
}

impl Resolved {
    fn new(policy: &BackendTlsPolicy, references: &mut References<'_>) -> Self {
        let (validation, from) = (
            &policy.spec.validation,
            (Kind::BackendTlsPolicy, &policy.name.namespace),
        );
        let (mut cas, mut resolved) = (Vec::new(), Ok(()));
        for reference in &validation.ca_certificate_refs {
            match references.certificates(
                from,
                (reference, Kind::ConfigMap),
                ["InvalidKind", "InvalidCACertificateRef"],
            ) {
                Ok(name) => cas.push(name),
                Err(fault) => resolved = Err(fault),
            }
        }
        let accepted = if validation.well_known.is_some() {
            Err(Fault::new(
                "Invalid",
                "wellKnownCACertificates is not supported; put the CAs into a ConfigMap",
            ))
        } else if !is_hostname(&validation.hostname) || validation.hostname.starts_with('*') {
            Err(Fault::new(
                "Invalid",
                format!("invalid hostname {:?}", validation.hostname),
            ))
        } else if cas.is_empty() {
            Err(Fault::new(
                "NoValidCACertificate",
                "it has no valid CA, so its backends get no traffic",
            ))
        } else {
            Ok(())
        };
        cas.retain(|_| accepted.is_ok());
        let names = validation.subject_alt_names.iter().map(|name| {
            name.hostname
                .clone()
                .or_else(|| name.uri.clone())
                .unwrap_or_default()
        });
        let tls = BackendTls {
            hostname: validation.hostname.clone(),
            cas,
            names: names.collect(),
        };
        Self {
            tls,
            accepted,
            references: resolved,
            gateways: BTreeSet::new(),
        }
    }
}
