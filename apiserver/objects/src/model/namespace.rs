//! The validated form of a Kubernetes `Namespace`.

pub mod types;

use std::collections::BTreeMap;

use landbridge_kvstore_schema::ObjectName;

use super::annotations::GLOBAL_NAMESPACE;
use super::fields::{FieldError, Warnings, check_annotations, labels, namespace_name};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    pub name: ObjectName,
    /// The namespace labels, which are part of the identity of the pods in the namespace.
    pub labels: BTreeMap<String, String>,
    /// Whether other clusters see the namespace's services, identities and addresses. This is set by
    /// the annotation `clustermesh.cilium.io/global`, and defaults to true.
    pub global: bool,
}

impl Namespace {
    /// Validates a Kubernetes `Namespace`.
    ///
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
