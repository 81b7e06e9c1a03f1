//! Finds the `BackendTLSPolicy` of each port of a service.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{BackendTls, NamespacedName};
use serde_json::{Value, json};

use super::listeners::is_hostname;
use super::references::{CertificateUse, QualifiedKind, References, Referrer};
use super::status::{Fault, Status, condition};
use super::types::BackendTlsPolicy;
use super::{CONTROLLER, GROUP};
use crate::model::{Kind, Objects, in_namespace};

/// The maximum number of entries in `status.ancestors`, as set by the CRD.
const MAX_ANCESTORS: usize = 16;

/// The TLS policies for the backends of routes, by name.
#[derive(Default)]
pub(super) struct BackendPolicies(BTreeMap<NamespacedName, ResolvedPolicy>);

/// A `BackendTLSPolicy` that targets a service port, either by name or through the whole service.
struct Candidate<'a> {
    policy: &'a BackendTlsPolicy,
    targets_all_ports: bool,
}

struct ResolvedPolicy {
    /// The TLS settings. An invalid policy still requires TLS but trusts no CA, so that its backends
    /// never receive plaintext.
    tls: BackendTls,
    accepted: Result<(), Fault>,
    references: Result<(), Fault>,
    gateways: BTreeSet<NamespacedName>,
}

impl BackendPolicies {
    /// Returns the TLS settings for a service port, and records that `gateways` use its policies.
    ///
    /// A policy for the specific port wins over a policy for the whole service. Among equally
    /// specific policies, the oldest wins.
    pub(super) fn find(
        &mut self,
        service: &NamespacedName,
        port_name: &str,
        gateways: &BTreeSet<NamespacedName>,
        references: &mut References<'_>,
    ) -> Option<BackendTls> {
        if gateways.is_empty() {
            return None;
        }

        let candidates = candidates_by_precedence(references.objects, service, port_name);

        // Only the TLS policy with the highest precedence takes effect, but resolve all of them,
        // because each policy needs a status.
        for candidate in &candidates {
            let resolved_policy = self
                .0
                .entry(candidate.policy.name.clone())
                .or_insert_with(|| ResolvedPolicy::new(candidate.policy, references));
            resolved_policy.gateways.extend(gateways.iter().cloned());

            let oldest_with_same_target = candidates
                .iter()
                .find(|other| other.targets_all_ports == candidate.targets_all_ports);
            if let Some(oldest) = oldest_with_same_target
                && oldest.policy.name != candidate.policy.name
            {
                resolved_policy.accepted = Err(Fault::new(
                    "Conflicted",
                    format!(
                        "the older policy {} has the same target",
                        oldest.policy.name
                    ),
                ));
            }
        }

        let winner = candidates.first()?.policy;
        Some(self.0.get(&winner.name)?.tls.clone())
    }

    /// Returns the status of every `BackendTLSPolicy`. `status.ancestors` is empty for a policy that no
    /// Gateway uses.
    pub(super) fn statuses<'a>(
        &'a self,
        references: &'a References<'_>,
    ) -> impl Iterator<Item = Status> {
        references
            .objects
            .backend_tls_policies
            .values()
            .map(|policy| {
                let ancestors = self
                    .0
                    .get(&policy.name)
                    .map_or_default(ResolvedPolicy::ancestor_statuses);
                Status::new(
                    Kind::BackendTlsPolicy,
                    policy,
                    json!({"ancestors": ancestors}),
                )
            })
    }
}

/// Returns the TLS policies that target a service port. Port-specific policies come first, and
/// equally specific policies are sorted oldest first.
fn candidates_by_precedence<'a>(
    objects: &'a Objects,
    service: &'a NamespacedName,
    port_name: &str,
) -> Vec<Candidate<'a>> {
    let mut candidates = Vec::new();
    for policy in in_namespace(&objects.backend_tls_policies, &service.namespace) {
        for target in &policy.spec.target_refs {
            let targets_service = target.kind_or(QualifiedKind::SERVICE) == QualifiedKind::SERVICE
                && target.name == service.name.as_str();
            let targets_port = target
                .section_name
                .as_ref()
                .is_none_or(|name| name == port_name);
            if targets_service && targets_port {
                candidates.push(Candidate {
                    policy,
                    targets_all_ports: target.section_name.is_none(),
                });
            }
        }
    }

    candidates.sort_by_key(|candidate| (candidate.targets_all_ports, candidate.policy.age()));
    candidates
}

impl ResolvedPolicy {
    /// Validates a `BackendTLSPolicy` and resolves its CA certificates.
    fn new(policy: &BackendTlsPolicy, references: &mut References<'_>) -> Self {
        let validation = &policy.spec.validation;
        let referrer = Referrer {
            kind: Kind::BackendTlsPolicy,
            namespace: &policy.name.namespace,
        };

        let mut cas = Vec::new();
        let mut resolved_refs = Ok(());
        for reference in &validation.ca_certificate_refs {
            match references.certificates(referrer, reference, CertificateUse::BACKEND_CA) {
                Ok(name) => cas.push(name),
                Err(fault) => resolved_refs = Err(fault),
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
        if accepted.is_err() {
            // Fail closed: a rejected policy still requires TLS, but trusts no CA.
            cas.clear();
        }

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
            references: resolved_refs,
            gateways: BTreeSet::new(),
        }
    }

    /// Returns an entry of `status.ancestors` for each Gateway that uses the policy.
    fn ancestor_statuses(&self) -> Vec<Value> {
        let conditions = [
            condition("Accepted", &self.accepted),
            condition("ResolvedRefs", &self.references),
        ];

        let mut ancestors = Vec::new();
        for NamespacedName { namespace, name } in self.gateways.iter().take(MAX_ANCESTORS) {
            let gateway =
                json!({"group": GROUP, "kind": "Gateway", "namespace": namespace, "name": name});
            ancestors.push(json!({
                "ancestorRef": gateway,
                "controllerName": CONTROLLER,
                "conditions": conditions,
            }));
        }
        ancestors
    }
}
