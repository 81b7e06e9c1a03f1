//! Resolves references between Gateway API objects, as far as `ReferenceGrants` allow them.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{
    Certificates, LandbridgeRecord as _, NamespacedName, ObjectName, Validity,
};

use super::GROUP;
use super::status::Fault;
use super::types::{AllowedNamespaces, FromNamespaces, Reference};
use crate::model::budgets::{Budgets, Cost, Resource};
use crate::model::policy::selects_labels;
use crate::model::{Kind, Objects, in_namespace};

/// The kind and namespace of the object that contains a reference.
#[derive(Clone, Copy)]
pub(super) struct Referrer<'a> {
    pub(super) kind: Kind,
    pub(super) namespace: &'a ObjectName,
}

/// A kind together with its API group. The core group is the empty string.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct QualifiedKind<'a> {
    pub(super) group: &'a str,
    pub(super) kind: &'a str,
}

impl QualifiedKind<'static> {
    pub(super) const GATEWAY: Self = Self {
        group: GROUP,
        kind: "Gateway",
    };
    pub(super) const SERVICE: Self = Self {
        group: "",
        kind: "Service",
    };
    pub(super) const SERVICE_IMPORT: Self = Self {
        group: "multicluster.x-k8s.io",
        kind: "ServiceImport",
    };
}

/// The purpose of a certificate reference, which determines the expected kind and the condition
/// reasons for errors.
#[derive(Clone, Copy)]
pub(super) struct CertificateUse {
    kind: Kind,
    /// The status condition reason to report if a certificate reference names an unexpected kind.
    wrong_kind_reason: &'static str,
    /// The status condition reason to report if the Secret or ConfigMap is missing or has no usable
    /// certificates.
    invalid_reason: &'static str,
}

impl CertificateUse {
    /// The certificate that a listener presents to clients.
    pub(super) const LISTENER: Self = Self {
        kind: Kind::Secret,
        wrong_kind_reason: "InvalidCertificateRef",
        invalid_reason: "InvalidCertificateRef",
    };
    /// The client certificate that a Gateway presents to backends.
    pub(super) const GATEWAY_CLIENT: Self = Self {
        kind: Kind::Secret,
        wrong_kind_reason: "InvalidClientCertificateRef",
        invalid_reason: "InvalidClientCertificateRef",
    };
    /// The CAs with which a listener verifies clients.
    pub(super) const CLIENT_CA: Self = Self {
        kind: Kind::ConfigMap,
        wrong_kind_reason: "InvalidCACertificateKind",
        invalid_reason: "InvalidCACertificateRef",
    };
    /// The CAs with which a Gateway verifies backends.
    pub(super) const BACKEND_CA: Self = Self {
        kind: Kind::ConfigMap,
        wrong_kind_reason: "InvalidKind",
        invalid_reason: "InvalidCACertificateRef",
    };
}

/// Resolves references between objects, and collects the certificates that are in use.
pub(super) struct References<'a> {
    pub(super) objects: &'a Objects,
    /// The referenced certificates, keyed by `<kind>/<namespace>/<name>`. Only these certificates are
    /// sent to agents.
    pub(super) used: BTreeMap<String, &'a Certificates>,
    /// The validity period of the certificate in each referenced Secret.
    pub(super) validities: BTreeMap<NamespacedName, Validity>,
    pub(super) budgets: Budgets,
}

impl Reference {
    /// Returns the API group and kind of the referenced object. Omitted fields are taken from `default`.
    pub(super) fn kind_or<'a>(&'a self, default: QualifiedKind<'a>) -> QualifiedKind<'a> {
        QualifiedKind {
            group: self.group.as_deref().unwrap_or(default.group),
            kind: self.kind.as_deref().unwrap_or(default.kind),
        }
    }

    /// Returns the name of the referenced object, or `None` if the name is invalid. `namespace` applies
    /// if the reference does not specify one.
    pub(super) fn target(&self, namespace: &ObjectName) -> Option<NamespacedName> {
        NamespacedName::new(
            self.namespace.as_deref().unwrap_or(namespace.as_str()),
            &self.name,
        )
        .ok()
    }
}

impl<'a> References<'a> {
    pub(super) fn new(objects: &'a Objects) -> Self {
        Self {
            objects,
            used: BTreeMap::new(),
            validities: BTreeMap::new(),
            budgets: Budgets::default(),
        }
    }

    /// Checks that `referrer` is allowed to refer to `target`.
    ///
    /// # Errors
    /// If the target is in another namespace and no `ReferenceGrant` there allows the reference. The
    /// error does not reveal whether the target exists.
    pub(super) fn check_grant(
        &self,
        referrer: Referrer<'_>,
        target_kind: QualifiedKind<'_>,
        target: &NamespacedName,
    ) -> Result<(), Fault> {
        let QualifiedKind { group, kind } = target_kind;
        let mut grants = in_namespace(&self.objects.reference_grants, &target.namespace);
        let is_granted = grants.any(|grant| {
            let allows_referrer = grant.spec.from.iter().any(|from| {
                from.group == GROUP
                    && from.kind == referrer.kind.name()
                    && from.namespace == referrer.namespace.as_str()
            });
            let allows_target = grant.spec.to.iter().any(|to| {
                to.group == group
                    && to.kind == kind
                    && to
                        .name
                        .as_ref()
                        .is_none_or(|name| name == target.name.as_str())
            });
            allows_referrer && allows_target
        });
        if is_granted || *referrer.namespace == target.namespace {
            return Ok(());
        }

        let message = format!(
            "{kind} {target} is in another namespace; add a ReferenceGrant for the kind {} there",
            referrer.kind.name()
        );
        Err(Fault::new("RefNotPermitted", message))
    }

    /// Resolves a reference to a Secret or a ConfigMap, marks its certificates as used, and returns
    /// the name under which they are published to the agents.
    ///
    /// # Errors
    /// If the reference is not allowed, the object has no usable certificates, or they exceed the
    /// budget of the referrer's namespace.
    pub(super) fn certificates(
        &mut self,
        referrer: Referrer<'_>,
        reference: &Reference,
        purpose: CertificateUse,
    ) -> Result<String, Fault> {
        let kind = purpose.kind.name();
        let expected_kind = QualifiedKind { group: "", kind };
        let target_kind = reference.kind_or(expected_kind);
        if target_kind != expected_kind {
            return Err(Fault::new(
                purpose.wrong_kind_reason,
                format!(
                    "the kind {} of group {:?} is not supported; use a {kind}",
                    target_kind.kind, target_kind.group
                ),
            ));
        }

        let (sources, not_found_message) = match purpose.kind {
            Kind::Secret => (
                &self.objects.secrets,
                "does not exist, or its type is not kubernetes.io/tls",
            ),
            _ => (&self.objects.config_maps, "does not exist"),
        };
        let name = reference.target(referrer.namespace).ok_or_else(|| {
            Fault::new(
                purpose.invalid_reason,
                format!("{kind} {:?} {not_found_message}", reference.name),
            )
        })?;
        // Check for a `ReferenceGrant` before looking up the object, so that errors do not reveal
        // which objects exist in another namespace.
        self.check_grant(referrer, target_kind, &name)?;

        let source = sources.get(&name);
        let content = match source {
            Some(source) => source.content.as_ref(),
            None => Err(&not_found_message),
        };
        let content = content.map_err(|defect| {
            Fault::new(purpose.invalid_reason, format!("{kind} {name} {defect}"))
        })?;

        // Count the certificate's size against the namespace's quota only once, however often the
        // namespace refers to the certificate.
        let record_name = format!("{kind}/{name}");
        let mut cost = Cost::default();
        cost.add_shared(
            Resource::CertificateBytes,
            record_name.clone(),
            content.encode().len(),
        );
        self.budgets.charge(referrer.namespace, &cost)?;

        self.used.insert(record_name.clone(), content);
        if let Some(validity) = source.and_then(|source| source.validity) {
            self.validities.insert(name, validity);
        }
        Ok(record_name)
    }

    /// Whether a parent in `parent_namespace` allows objects in `child_namespace` to attach to it.
    pub(super) fn admits(
        &self,
        allowed: &AllowedNamespaces,
        default: FromNamespaces,
        parent_namespace: &ObjectName,
        child_namespace: &ObjectName,
    ) -> bool {
        match allowed.from.unwrap_or(default) {
            FromNamespaces::All => true,
            FromNamespaces::Same => parent_namespace == child_namespace,
            FromNamespaces::Selector => allowed.selector.as_ref().is_some_and(|selector| {
                selects_labels(selector, &self.objects.namespace_labels(child_namespace))
            }),
            FromNamespaces::None => false,
        }
    }
}
