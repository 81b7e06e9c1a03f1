//! Follows references to other objects, as far as `ReferenceGrants` allow them.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{
    Certificates, LandbridgeRecord as _, NamespacedName, ObjectName, Validity,
};

use super::GROUP;
use super::status::Fault;
use super::types::{AllowedNamespaces, FromNamespaces, Reference};
use crate::objects::budgets::{Budgets, Cost, Resource};
use crate::objects::policy::selects_labels;
use crate::objects::{Kind, Objects, in_namespace};

/// The kind and the namespace of an object that has a reference.
pub(super) type Referrer<'a> = (Kind, &'a ObjectName);

pub(super) struct References<'a> {
    pub(super) objects: &'a Objects,
    /// By the name of their record. Agents get no others.
    pub(super) used: BTreeMap<String, &'a Certificates>,
    /// The validity of the certificate in each used Secret.
    pub(super) validities: BTreeMap<NamespacedName, Validity>,
    pub(super) budgets: Budgets,
}

impl Reference {
    /// Returns its group and kind.
    pub(super) fn kind<'a>(&'a self, (group, kind): (&'a str, &'a str)) -> (&'a str, &'a str) {
        (
            self.group.as_deref().unwrap_or(group),
            self.kind.as_deref().unwrap_or(kind),
        )
    }

    /// `None` if no object can have this name.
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

    /// # Errors
    /// If the target is in another namespace, which does not allow the reference. The error does not say whether it exists.
    pub(super) fn check_grant(
        &self,
        (from, namespace): Referrer<'_>,
        (group, kind): (&str, &str),
        to: &NamespacedName,
    ) -> Result<(), Fault> {
        let is_granted = in_namespace(&self.objects.reference_grants, &to.namespace).any(|grant| {
            let mut targets = grant.spec.to.iter().filter(|one| {
                one.name
                    .as_ref()
                    .is_none_or(|name| name == to.name.as_str())
            });
            grant.spec.from.iter().any(|one| {
                (&*one.group, &*one.kind, &*one.namespace)
                    == (GROUP, from.name(), namespace.as_str())
            }) && targets.any(|one| (&*one.group, &*one.kind) == (group, kind))
        });
        if is_granted || *namespace == to.namespace {
            return Ok(());
        }
        let message = format!(
            "{kind} {to} is in another namespace; add a ReferenceGrant for the kind {} there",
            from.name()
        );
        Err(Fault::new("RefNotPermitted", message))
    }

    /// Returns the name of the record for a Secret or a ConfigMap. `reasons` are those for another kind, and for a wrong object.
    ///
    /// # Errors
    /// If the reference is not allowed, or the object has no usable certificates.
    pub(super) fn certificates(
        &mut self,
        from: Referrer<'_>,
        (reference, wanted): (&Reference, Kind),
        reasons: [&'static str; 2],
    ) -> Result<String, Fault> {
        let (kind, found) = (wanted.name(), reference.kind(("", wanted.name())));
        if found != ("", kind) {
            return Err(Fault::new(
                reasons[0],
                format!(
                    "the kind {} of group {:?} is not supported; use a {kind}",
                    found.1, found.0
                ),
            ));
        }
        let (all, missing) = match wanted {
            Kind::Secret => (
                &self.objects.secrets,
                "does not exist, or its type is not kubernetes.io/tls",
            ),
            _ => (&self.objects.config_maps, "does not exist"),
        };
        let name = reference.target(from.1).ok_or_else(|| {
            Fault::new(reasons[1], format!("{kind} {:?} {missing}", reference.name))
        })?;
        self.check_grant(from, found, &name)?;
        let source = all.get(&name);
        let content = source.map_or(Err(&missing), |source| source.content.as_ref());
        let content =
            content.map_err(|defect| Fault::new(reasons[1], format!("{kind} {name} {defect}")))?;
        let record = format!("{kind}/{name}");
        let mut cost = Cost::default();
        cost.add_shared(
            Resource::CertificateBytes,
            record.clone(),
            content.encode().len(),
        );
        self.budgets.charge(from.1, &cost)?;

        self.used.insert(record.clone(), content);
        self.validities
            .extend(source.and_then(|source| Some((name, source.validity?))));
        Ok(record)
    }

    /// Whether an object in the namespace `owner` accepts those of `other`.
    pub(super) fn admits(
        &self,
        allowed: &AllowedNamespaces,
        default: FromNamespaces,
        [owner, other]: [&ObjectName; 2],
    ) -> bool {
        match allowed.from.unwrap_or(default) {
            FromNamespaces::All => true,
            FromNamespaces::Same => owner == other,
            FromNamespaces::Selector => allowed.selector.as_ref().is_some_and(|selector| {
                selects_labels(selector, &self.objects.namespace_labels(other))
            }),
            FromNamespaces::None => false,
        }
    }
}
