//! Namespaces.

pub mod types;

use std::collections::BTreeMap;

use landbridge_kvstore_schema::ObjectName;

use super::annotations::GLOBAL_NAMESPACE;
use super::fields::{FieldError, Warnings, check_annotations, labels, namespace_name};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    pub name: ObjectName,
    /// Part of the identity of its pods.
    pub labels: BTreeMap<String, String>,
    /// Whether other clusters see its services, identities and addresses. The annotation
    /// `clustermesh.cilium.io/global` decides; without it, they do.
    pub global: bool,
}

impl Namespace {
    /// # Errors
    /// [`FieldError`] with the first invalid field.
    pub fn from_kubernetes(
        object: types::Namespace,
        warnings: &mut Warnings,
    ) -> Result<Option<Self>, FieldError> {
        let annotations = object.metadata.annotations.unwrap_or_default();
        check_annotations(&annotations, &[], &[GLOBAL_NAMESPACE], warnings);
        Ok(Some(Self {
            name: namespace_name(object.metadata.name.as_deref(), "name")?,
            labels: labels(object.metadata.labels)?,
            global: annotations
                .get(GLOBAL_NAMESPACE)
                .is_none_or(|value| value.eq_ignore_ascii_case("true")),
        }))
    }
}
