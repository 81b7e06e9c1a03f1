//! Finds clusters, and calls their admin API and their Kubernetes API.

pub(crate) mod admin;
pub(crate) mod aliases;
pub(crate) mod contexts;
pub(crate) mod kubernetes;
pub(crate) mod mesh;
pub(crate) mod short_lived_pods;
pub(crate) mod traffic;
