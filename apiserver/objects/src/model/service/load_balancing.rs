//! Load balancing settings of a service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landbridge_kvstore_schema::{
    BalanceAlgorithm, ClusterName, LoadBalancing, RequestAlgorithm, RequestBalancing,
};

use super::types;
use crate::model::annotations::{
    ALGORITHM, CONNECT_TRIES, EJECT_AFTER, EJECTION_TIME, FORWARDING_MODE, MAX_CONNECTIONS,
    MAX_EJECTED, MAX_ERRORS, MAX_REQUESTS, MIN_HEALTHY, ORDER, PER_REQUEST, REQUEST_ALGORITHM,
    REQUEST_TIMEOUT, RETRY_CODES, SLOW_START, TRY_TIMEOUT, WEIGHTS,
};
use crate::model::fields::{FieldError, FieldPath, Warnings};
use crate::model::service_policy::{self, FailoverSettings};

/// The default and maximum session affinity timeouts in Kubernetes (`SessionAffinityConfig`).
const DEFAULT_TIMEOUT_SECONDS: i32 = 10_800;
const MAX_TIMEOUT_SECONDS: i32 = 86_400;
/// The largest valid value of the [`MAX_REQUESTS`] annotation.
const MAX_REQUEST_LIMIT: u32 = 4096;
/// The `appProtocol` values for plaintext HTTP, from Kubernetes (KEP-3726) and Istio's conventions.
const HTTP_PROTOCOLS: [&str; 6] = [
    "http",
    "http2",
    "h2c",
    "grpc",
    "kubernetes.io/h2c",
    "kubernetes.io/ws",
];
/// The annotations that only apply if [`PER_REQUEST`] enables L7 load balancing.
pub(super) const REQUEST_SETTINGS: [&str; 5] = [
    REQUEST_ALGORITHM,
    REQUEST_TIMEOUT,
    TRY_TIMEOUT,
    RETRY_CODES,
    MAX_REQUESTS,
];

/// Reads a service's load balancing settings from its annotations and `spec.sessionAffinity`.
/// Invalid annotations are ignored with a warning.
///
/// # Errors
/// [`FieldError`] if the session affinity is invalid.
pub(super) fn load_balancing(
    spec: &types::ServiceSpec,
    annotations: &BTreeMap<String, String>,
    warnings: &mut Warnings,
) -> Result<LoadBalancing, FieldError> {
    let algorithm = annotation(annotations, warnings, ALGORITHM, balance_algorithm)
        .unwrap_or(BalanceAlgorithm::Random);

    let session_affinity_seconds = session_affinity_seconds(spec)?;
    let forwarding_mode = annotation(annotations, warnings, FORWARDING_MODE, str::parse);
    let per_request =
        request_balancing(spec, session_affinity_seconds > 0, annotations, warnings).map(Box::new);

    Ok(LoadBalancing {
        algorithm,
        session_affinity_seconds,
        forwarding_mode,
        per_request,
        ..LoadBalancing::default()
    })
}

/// Whether a service enables L7 load balancing and can use it. Warns if session affinity or a
/// missing cluster IP prevents it, or if L7 settings are used without the enabling annotation.
fn uses_l7_balancing(
    spec: &types::ServiceSpec,
    has_affinity: bool,
    annotations: &BTreeMap<String, String>,
    warnings: &mut Warnings,
) -> bool {
    let is_enabled = annotation(annotations, warnings, PER_REQUEST, |text| {
        match &*text.to_ascii_lowercase() {
            "enabled" if has_affinity => Err(
                "with sessionAffinity, a client keeps its backend; remove one of them".to_owned(),
            ),
            "enabled" if spec.cluster_ip.as_deref() == Some("None") => Err(
                "clients of a headless service connect to its pods; give it a cluster IP"
                    .to_owned(),
            ),
            "enabled" => Ok(true),
            "disabled" => Ok(false),
            _ => Err(format!("invalid value {text:?}, use enabled or disabled")),
        }
    });

    if !annotations.contains_key(PER_REQUEST) {
        for name in REQUEST_SETTINGS {
            if annotations.contains_key(name) {
                warnings.push(annotation_error(
                    name,
                    format!("it needs {PER_REQUEST}: enabled"),
                ));
            }
        }
    }
    is_enabled == Some(true)
}

/// Returns the L7 load balancing settings, if the service enables the feature and can use it.
fn request_balancing(
    spec: &types::ServiceSpec,
    has_affinity: bool,
    annotations: &BTreeMap<String, String>,
    warnings: &mut Warnings,
) -> Option<RequestBalancing> {
    if !uses_l7_balancing(spec, has_affinity, annotations, warnings) {
        return None;
    }

    // A TCP port whose `appProtocol` is something other than plaintext HTTP is marked as opaque, so
    // that it is balanced per connection instead of per request.
    let is_opaque = |port: &&types::ServicePort| {
        matches!(port.protocol.as_deref(), None | Some("TCP"))
            && !port.app_protocol.as_deref().is_none_or(is_http)
    };
    let opaque_ports = spec.ports.iter().flatten().filter(is_opaque);

    Some(RequestBalancing {
        algorithm: annotation(annotations, warnings, REQUEST_ALGORITHM, request_algorithm)
            .unwrap_or_default(),
        opaque_ports: opaque_ports
            .filter_map(|port| port.port?.try_into().ok())
            .collect(),
        timeout_millis: annotation(annotations, warnings, REQUEST_TIMEOUT, millis)
            .unwrap_or_default(),
        try_timeout_millis: annotation(annotations, warnings, TRY_TIMEOUT, millis)
            .unwrap_or_default(),
        retry_codes: annotation(annotations, warnings, RETRY_CODES, statuses).unwrap_or_default(),
        max_requests: annotation(annotations, warnings, MAX_REQUESTS, request_limit)
            .unwrap_or(RequestBalancing::default().max_requests),
    })
}

/// Parses the name of a load balancing algorithm, as the annotation and the apiserver's flag have it.
///
/// # Errors
/// A message with the valid names.
pub fn balance_algorithm(text: &str) -> Result<BalanceAlgorithm, String> {
    match text.to_ascii_lowercase().as_str() {
        "random" | "" => Ok(BalanceAlgorithm::Random),
        "maglev" => Ok(BalanceAlgorithm::Maglev),
        "round-robin" => Ok(BalanceAlgorithm::RoundRobin),
        other => Err(format!(
            "invalid algorithm {other:?}, use random, round-robin or maglev"
        )),
    }
}

fn request_algorithm(text: &str) -> Result<RequestAlgorithm, String> {
    match text.to_ascii_lowercase().replace('-', "_").as_str() {
        "round_robin" => Ok(RequestAlgorithm::RoundRobin),
        "least_request" => Ok(RequestAlgorithm::LeastRequest),
        "random" => Ok(RequestAlgorithm::Random),
        _ => Err(format!(
            "invalid algorithm {text:?}, use round_robin, least_request or random"
        )),
    }
}

fn request_limit(text: &str) -> Result<u32, String> {
    match text.trim().parse() {
        Ok(limit @ 1..=MAX_REQUEST_LIMIT) => Ok(limit),
        _ => Err(format!(
            "invalid value {text:?}, use 1 to {MAX_REQUEST_LIMIT}"
        )),
    }
}

fn millis(text: &str) -> Result<u32, String> {
    let is_valid = |time: &Duration| {
        time.is_zero() || (Duration::from_millis(1)..=Duration::from_hours(24)).contains(time)
    };
    let millis = humantime::parse_duration(text.trim())
        .ok()
        .filter(is_valid)
        .and_then(|time| time.as_millis().try_into().ok());
    millis.ok_or_else(|| {
        format!("invalid value {text:?}, use 1ms to 24h such as 500ms or 2s, or 0s for no limit")
    })
}

fn statuses(text: &str) -> Result<BTreeSet<u16>, String> {
    let status = |text: &str| {
        let status = text
            .parse()
            .ok()
            .filter(|status| (400..600).contains(status));
        status.ok_or_else(|| {
            format!("invalid status {text:?}, use numbers from 400 to 599, separated by commas")
        })
    };
    text.split(',')
        .map(str::trim)
        .filter(|text| !text.is_empty())
        .map(status)
        .collect()
}

/// Reads the annotations for failover between clusters. Invalid values are ignored with a warning.
pub(super) fn failover_settings(
    annotations: &BTreeMap<String, String>,
    warnings: &mut Warnings,
) -> FailoverSettings {
    FailoverSettings {
        weights: annotation(annotations, warnings, WEIGHTS, weights),
        order: annotation(annotations, warnings, ORDER, |text| {
            service_policy::order(text.split(','))
        }),
        min_healthy_percent: annotation(
            annotations,
            warnings,
            MIN_HEALTHY,
            service_policy::percentage,
        ),
        slow_start_seconds: annotation(annotations, warnings, SLOW_START, service_policy::duration),
        connect_tries: annotation(annotations, warnings, CONNECT_TRIES, |text| {
            service_policy::tries(service_policy::count(text)?)
        }),
        eject_after: annotation(annotations, warnings, EJECT_AFTER, service_policy::count),
        ejection_seconds: annotation(
            annotations,
            warnings,
            EJECTION_TIME,
            service_policy::duration,
        ),
        max_ejected_percent: annotation(
            annotations,
            warnings,
            MAX_EJECTED,
            service_policy::percentage,
        ),
        max_connections: annotation(
            annotations,
            warnings,
            MAX_CONNECTIONS,
            service_policy::count,
        ),
        max_errors_percent: annotation(
            annotations,
            warnings,
            MAX_ERRORS,
            service_policy::percentage,
        ),
    }
}

/// Parses an annotation with `read`. Returns `None` if it is missing or invalid, and warns about an
/// invalid value.
fn annotation<T>(
    annotations: &BTreeMap<String, String>,
    warnings: &mut Warnings,
    name: &str,
    read: impl Fn(&str) -> Result<T, String>,
) -> Option<T> {
    match read(annotations.get(name)?) {
        Ok(value) => Some(value),
        Err(message) => {
            warnings.push(annotation_error(name, message));
            None
        }
    }
}

pub(super) fn annotation_error(name: &str, message: String) -> FieldError {
    FieldPath::of(&["metadata", "annotations", name]).error(message)
}

/// Parses cluster weights such as `east=3,west=1`. Each cluster may appear only once.
fn weights(text: &str) -> Result<BTreeMap<ClusterName, u32>, String> {
    let mut weights = BTreeMap::new();
    for pair in text
        .split(',')
        .map(str::trim)
        .filter(|pair| !pair.is_empty())
    {
        let invalid = || {
            let max = LoadBalancing::MAX_WEIGHT;
            format!(
                "invalid weight {pair:?}, use cluster=weight with weights from 0 to {max}, separated by \
                 commas"
            )
        };

        let (cluster, weight) = pair.split_once('=').ok_or_else(invalid)?;
        let cluster: ClusterName = cluster
            .trim()
            .parse()
            .map_err(|error| format!("{}: {error}", invalid()))?;
        let weight = weight
            .trim()
            .parse()
            .ok()
            .filter(|weight| *weight <= LoadBalancing::MAX_WEIGHT);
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

    let client_ip = spec
        .session_affinity_config
        .as_ref()
        .and_then(|config| config.client_ip.as_ref());
    let seconds = client_ip
        .and_then(|client_ip| client_ip.timeout_seconds)
        .unwrap_or(DEFAULT_TIMEOUT_SECONDS);
    if !(1..=MAX_TIMEOUT_SECONDS).contains(&seconds) {
        let path = path
            .field("sessionAffinityConfig")
            .field("clientIP")
            .field("timeoutSeconds");
        return Err(path.error(format!(
            "invalid timeout {seconds}, use 1 to {MAX_TIMEOUT_SECONDS} seconds"
        )));
    }
    Ok(seconds.unsigned_abs())
}

/// Whether an `appProtocol` stands for HTTP without TLS.
pub(in crate::model) fn is_http(name: &str) -> bool {
    HTTP_PROTOCOLS
        .iter()
        .any(|known| name.eq_ignore_ascii_case(known))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(spec: Value, annotations: Value) -> (Option<RequestBalancing>, Vec<String>) {
        let spec = serde_json::from_value(spec).unwrap();
        let annotations = serde_json::from_value(annotations).unwrap();
        let mut warnings = Warnings::new();
        let found = load_balancing(&spec, &annotations, &mut warnings)
            .unwrap()
            .per_request;
        (
            found.map(|found| *found),
            warnings
                .into_iter()
                .map(|warning| warning.message)
                .collect(),
        )
    }

    #[test]
    fn a_wrong_setting_for_requests_leaves_the_others() {
        let ports = json!([{"port": 80}, {"port": 81, "appProtocol": "GRPC"}, {"port": 443, "appProtocol": "https"},
            {"port": 80, "protocol": "UDP", "appProtocol": "quic"}]);
        let annotations = json!({PER_REQUEST: "enabled", REQUEST_ALGORITHM: "least_request", REQUEST_TIMEOUT: "1s 500ms",
            TRY_TIMEOUT: "2", RETRY_CODES: "502, 503", MAX_REQUESTS: "0"});
        let (found, warnings) = read(json!({"ports": ports}), annotations);
        let expected = RequestBalancing {
            algorithm: RequestAlgorithm::LeastRequest,
            opaque_ports: [443].into(),
            timeout_millis: 1500,
            retry_codes: [502, 503].into(),
            ..RequestBalancing::default()
        };
        assert_eq!(found, Some(expected));
        assert!(
            matches!(&warnings[..], [time, limit] if time.contains("\"2\"") && limit.contains("\"0\"")),
            "{warnings:?}"
        );
    }

    #[test]
    fn settings_for_requests_without_an_effect_are_named() {
        for (spec, annotations, advice) in [
            (
                json!({}),
                json!({TRY_TIMEOUT: "1s"}),
                "needs service.cilium.io/lb-l7",
            ),
            (json!({}), json!({PER_REQUEST: "true"}), "use enabled"),
            (
                json!({"sessionAffinity": "ClientIP"}),
                json!({PER_REQUEST: "enabled"}),
                "remove one",
            ),
            (
                json!({"clusterIP": "None"}),
                json!({PER_REQUEST: "enabled"}),
                "give it a cluster IP",
            ),
        ] {
            let (found, warnings) = read(spec, annotations);
            assert!(
                found.is_none() && matches!(&warnings[..], [only] if only.contains(advice)),
                "{warnings:?}"
            );
        }
    }
}
