//! Failover settings of a global service, from its annotations or from a `GlobalServicePolicy`.

mod crd;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube::core::{Selector, SelectorExt as _};
use landbridge_kvstore_schema::{
    ClusterName, Failover, LoadBalancing, NamespacedName, ObjectName, PassiveHealth,
};

use super::Service;
pub use crd::{GlobalServicePolicy, GlobalServicePolicyStatus, PolicyCondition};

/// Failover settings for several services of a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePolicy {
    pub name: NamespacedName,
    /// The names of the services that the policy selects.
    pub services: BTreeSet<ObjectName>,
    /// Selects additional services by their labels.
    pub selector: Option<Selector>,
    pub failover: FailoverSettings,
}

/// How a policy selects a service. The variants are ordered from most to least specific.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SelectedBy {
    Name,
    Labels,
}

impl ServicePolicy {
    /// Returns whether the policy selects a service of its namespace by name or by labels, or
    /// `None` if it does not select the service.
    pub fn selects(&self, service: &Service) -> Option<SelectedBy> {
        if self.names(&service.name.name)
            || service
                .name
                .exported_name()
                .is_some_and(|exported| self.names(&exported.name))
        {
            return Some(SelectedBy::Name);
        }

        self.selector
            .as_ref()?
            .matches(&service.labels)
            .then_some(SelectedBy::Labels)
    }

    /// Whether the policy applies by name to the Service or `ServiceImport` called `name`. A policy
    /// with neither service names nor a label selector applies to the service that has the policy's
    /// own name.
    pub fn names(&self, name: &ObjectName) -> bool {
        let selects_own_name = self.services.is_empty() && self.selector.is_none();
        self.services.contains(name) || (selects_own_name && self.name.name == *name)
    }
}

/// The failover settings from either a policy or the annotations of a Service. Values from a policy
/// take precedence over annotations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailoverSettings {
    pub weights: Option<BTreeMap<ClusterName, u32>>,
    pub order: Option<Vec<ClusterName>>,
    pub min_healthy_percent: Option<u8>,
    pub slow_start_seconds: Option<u32>,
    pub connect_tries: Option<u8>,
    pub eject_after: Option<u32>,
    pub ejection_seconds: Option<u32>,
    pub max_ejected_percent: Option<u8>,
    pub max_connections: Option<u32>,
    pub max_errors_percent: Option<u8>,
}

impl FailoverSettings {
    /// Applies these failover settings to a service's load balancing configuration. Unset fields
    /// leave the configuration unchanged.
    pub fn apply_to(&self, balance: &mut LoadBalancing) {
        fn set<T: Clone>(value: &mut T, declared: Option<&T>) {
            if let Some(declared) = declared {
                value.clone_from(declared);
            }
        }

        set(&mut balance.weights, self.weights.as_ref());
        let Failover {
            order,
            min_healthy_percent,
            slow_start_seconds,
            passive_health: health,
        } = &mut balance.failover;
        set(order, self.order.as_ref());
        set(min_healthy_percent, self.min_healthy_percent.as_ref());
        set(slow_start_seconds, self.slow_start_seconds.as_ref());
        set(&mut health.connect_tries, self.connect_tries.as_ref());
        set(&mut health.eject_after, self.eject_after.as_ref());
        set(&mut health.ejection_seconds, self.ejection_seconds.as_ref());
        set(
            &mut health.max_ejected_percent,
            self.max_ejected_percent.as_ref(),
        );
        set(&mut health.max_connections, self.max_connections.as_ref());
        set(
            &mut health.max_errors_percent,
            self.max_errors_percent.as_ref(),
        );
    }
}

/// Parses a list of cluster names in order of preference.
///
/// # Errors
/// A message that names the invalid cluster.
pub(super) fn order<'a>(names: impl Iterator<Item = &'a str>) -> Result<Vec<ClusterName>, String> {
    let mut order = Vec::new();
    for name in names.map(str::trim).filter(|name| !name.is_empty()) {
        let cluster: ClusterName = name.parse().map_err(|error| {
            format!(
                "invalid cluster {name:?}: {error}; use cluster names, or {} for the local cluster",
                Failover::LOCAL
            )
        })?;
        if order.contains(&cluster) {
            return Err(format!("{name:?} is a duplicate, use each cluster once"));
        }
        order.push(cluster);
    }
    Ok(order)
}

/// Reads a percentage such as `70%`.
///
/// # Errors
/// A message with the invalid value. A number alone is invalid, because it could mean a number of backends.
pub(super) fn percentage(text: &str) -> Result<u8, String> {
    let percent = text
        .trim()
        .strip_suffix('%')
        .and_then(|number| number.trim_end().parse::<u8>().ok());
    percent
        .filter(|percent| *percent <= 100)
        .ok_or_else(|| format!("invalid value {text:?}, use a percentage from 0% to 100%"))
}

/// Parses a failover setting that is a non-negative integer, such as a number of connections or
/// failures.
///
/// # Errors
/// A message with the invalid value.
pub(super) fn count(text: &str) -> Result<u32, String> {
    text.trim().parse().map_err(|_| {
        format!(
            "invalid value {text:?}, use a whole number from 0 to {}",
            u32::MAX
        )
    })
}

/// Validates the maximum number of connection attempts.
///
/// # Errors
/// A message with the invalid value.
pub(super) fn tries(count: u32) -> Result<u8, String> {
    let tries = u8::try_from(count)
        .ok()
        .filter(|tries| (1..=PassiveHealth::MAX_TRIES).contains(tries));
    tries.ok_or_else(|| {
        format!(
            "invalid value {count}, use 1 to {}",
            PassiveHealth::MAX_TRIES
        )
    })
}

/// Parses a duration such as `30s` into whole seconds.
///
/// # Errors
/// A message with the invalid value.
pub(super) fn duration(text: &str) -> Result<u32, String> {
    let limit = Duration::from_secs(Failover::MAX_SLOW_START_SECONDS.into());
    let duration = humantime::parse_duration(text.trim())
        .ok()
        .filter(|duration| *duration <= limit);
    let seconds = duration.filter(|duration| duration.subsec_nanos() == 0);
    seconds
        .and_then(|duration| u32::try_from(duration.as_secs()).ok())
        .ok_or_else(|| {
            format!("invalid value {text:?}, use whole seconds up to an hour, such as 30s or 5m")
        })
}
