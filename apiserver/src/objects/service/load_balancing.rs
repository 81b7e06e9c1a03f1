//! Load balancing settings of a service.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{BalanceAlgorithm, ClusterName, LoadBalancing};

use super::types;
use crate::objects::annotations::{
    ALGORITHM, CONNECT_TRIES, EJECT_AFTER, EJECTION_TIME, FORWARDING_MODE, MAX_CONNECTIONS, MAX_EJECTED,
    MAX_ERRORS, MIN_HEALTHY, ORDER, SLOW_START, WEIGHTS,
};
use crate::objects::fields::{FieldError, FieldPath, Warnings};
use crate::objects::service_policy::{self, FailoverSettings};

/// Default and maximum timeout of Kubernetes (`SessionAffinityConfig`).
const DEFAULT_TIMEOUT_SECONDS: i32 = 10_800;
const MAX_TIMEOUT_SECONDS: i32 = 86_400;

/// Reads annotations and `spec.sessionAffinity`. Invalid annotations are ignored with a warning.
///
/// # Errors
/// [`FieldError`] if the session affinity is invalid.
pub(super) fn load_balancing(
    spec: &types::ServiceSpec,
    annotations: &BTreeMap<String, String>,
    warnings: &mut Warnings,
) -> Result<LoadBalancing, FieldError> {
    let mut warn = |name: &str, message: String| {
        warnings.push(FieldPath::of(&["metadata", "annotations"]).field(name).error(message));
    };
    let declared = annotations.get(ALGORITHM).map(|value| value.to_ascii_lowercase());
    let algorithm = match declared.as_deref() {
        None | Some("random" | "") => BalanceAlgorithm::Random,
        Some("maglev") => BalanceAlgorithm::Maglev,
        Some("round-robin") => BalanceAlgorithm::RoundRobin,
        Some(other) => {
            warn(ALGORITHM, format!("invalid algorithm {other:?}, use random, round-robin or maglev"));
            BalanceAlgorithm::Random
        }
    };
    let session_affinity_seconds = session_affinity_seconds(spec)?;
    let forwarding_mode = annotation(annotations, warnings, FORWARDING_MODE, str::parse);
    Ok(LoadBalancing { algorithm, session_affinity_seconds, forwarding_mode, ..LoadBalancing::default() })
}

/// Reads the annotations for failover between clusters. Invalid ones are ignored with a warning.
pub(super) fn failover_settings(
    annotations: &BTreeMap<String, String>,
    warnings: &mut Warnings,
) -> FailoverSettings {
    FailoverSettings {
        weights: annotation(annotations, warnings, WEIGHTS, weights),
        order: annotation(annotations, warnings, ORDER, |text| service_policy::order(text.split(','))),
        min_healthy_percent: annotation(annotations, warnings, MIN_HEALTHY, service_policy::percentage),
        slow_start_seconds: annotation(annotations, warnings, SLOW_START, service_policy::duration),
        connect_tries: annotation(annotations, warnings, CONNECT_TRIES, |text| {
            service_policy::tries(service_policy::count(text)?)
        }),
        eject_after: annotation(annotations, warnings, EJECT_AFTER, service_policy::count),
        ejection_seconds: annotation(annotations, warnings, EJECTION_TIME, service_policy::duration),
        max_ejected_percent: annotation(annotations, warnings, MAX_EJECTED, service_policy::percentage),
        max_connections: annotation(annotations, warnings, MAX_CONNECTIONS, service_policy::count),
        max_errors_percent: annotation(annotations, warnings, MAX_ERRORS, service_policy::percentage),
    }
}

fn annotation<T>(
    annotations: &BTreeMap<String, String>,
    warnings: &mut Warnings,
    name: &str,
    read: impl Fn(&str) -> Result<T, String>,
) -> Option<T> {
    let read = read(annotations.get(name)?);
    let warn =
        |message| warnings.push(FieldPath::of(&["metadata", "annotations"]).field(name).error(message));
    read.map_err(warn).ok()
}

fn weights(text: &str) -> Result<BTreeMap<ClusterName, u32>, String> {
    let mut weights = BTreeMap::new();
    for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
        let invalid = || {
            let max = LoadBalancing::MAX_WEIGHT;
            format!(
                "invalid weight {pair:?}, use cluster=weight with weights from 0 to {max}, separated by \
                 commas"
            )
        };
        let (cluster, weight) = pair.split_once('=').ok_or_else(invalid)?;
        let cluster: ClusterName =
            cluster.trim().parse().map_err(|error| format!("{}: {error}", invalid()))?;
        let weight = weight.trim().parse().ok().filter(|weight| *weight <= LoadBalancing::MAX_WEIGHT);
        let weight = weight.ok_or_else(invalid)?;
        if weights.insert(cluster, weight).is_some() {
            return Err(format!("{pair:?} is a duplicate, use each cluster once"));
        }
    }
    Ok(weights)
}

fn session_affinity_seconds(spec: &types::ServiceSpec) -> Result<u32, FieldError> {
    let path = FieldPath::of(&["spec"]);
    match spec.session_affinity.as_deref() {
        None | Some("" | "None") => return Ok(0),
        Some("ClientIP") => {}
        Some(other) => {
            let message = format!("invalid session affinity {other:?}, use ClientIP or None");
            return Err(path.field("sessionAffinity").error(message));
        }
    }
    let client_ip = spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref());
    let seconds =
        client_ip.and_then(|client_ip| client_ip.timeout_seconds).unwrap_or(DEFAULT_TIMEOUT_SECONDS);
    let valid = u32::try_from(seconds).ok().filter(|_| (1..=MAX_TIMEOUT_SECONDS).contains(&seconds));
    valid.ok_or_else(|| {
        let path = path.field("sessionAffinityConfig").field("clientIP").field("timeoutSeconds");
        path.error(format!("invalid timeout {seconds}, use 1 to {MAX_TIMEOUT_SECONDS} seconds"))
    })
}
