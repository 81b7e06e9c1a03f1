//! Validates Kubernetes `Pod` objects and converts them to the internal model.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use landbridge_kvstore_schema::{HostPort, NamedPort, ObjectName, RateLimits};

use super::types;
use crate::model::annotations::{EGRESS_BANDWIDTH, INGRESS_BANDWIDTH};
use crate::model::fields::{
    FieldError, FieldPath, Warnings, ip, labels, namespaced_name, port, protocol,
};
use crate::model::{Pod, PodHostname, Readiness};

/// Kubernetes sets this service account if a pod has none.
const DEFAULT_SERVICE_ACCOUNT: &str = "default";
/// The annotation on a mirror pod, which represents a static pod in the API. Its value is the UID
/// that the kubelet and the container runtime use for the pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

impl Pod {
    /// Validates a Kubernetes `Pod`, and keeps only the fields that matter for networking.
    ///
    /// # Errors
    /// [`FieldError`] with the first invalid field.
    pub fn from_kubernetes(
        object: types::Pod,
        warnings: &mut Warnings,
    ) -> Result<Option<Self>, FieldError> {
        let path = FieldPath::of(&["spec"]);
        let spec = object
            .spec
            .ok_or_else(|| path.error("the pod has no spec"))?;
        let status = object.status.unwrap_or_default();
        let phase = status.phase.as_deref().unwrap_or_default();
        let node = spec.node_name.as_deref().filter(|node| !node.is_empty());
        let node = node.map(ObjectName::new).transpose();

        let mut conditions = status.conditions.iter().flatten();
        let ready_condition =
            conditions.find(|condition| condition.condition_type.as_deref() == Some("Ready"));
        let ready =
            ready_condition.is_some_and(|condition| condition.status.as_deref() == Some("True"));

        let (named_ports, host_ports) = ports(&spec)?;
        let rate_limits = RateLimits {
            ingress: rate_limit(INGRESS_BANDWIDTH, &object.metadata, warnings),
            egress: rate_limit(EGRESS_BANDWIDTH, &object.metadata, warnings),
        };

        // `serviceAccount` is a deprecated alias, so `serviceAccountName` takes precedence.
        let account = [&spec.service_account_name, &spec.service_account];
        let account = account.into_iter().flatten().find(|name| !name.is_empty());
        // For a static pod, prefer the UID in the mirror pod annotation to `metadata.uid`, because
        // the container runtime uses the annotated UID.
        let static_uid = object
            .metadata
            .annotations
            .as_ref()
            .and_then(|annotations| annotations.get(MIRROR_ANNOTATION));

        Ok(Some(Self {
            name: namespaced_name(&object.metadata)?,
            uid: static_uid
                .or(object.metadata.uid.as_ref())
                .map_or("", String::as_str)
                .into(),
            node: node.map_err(|error| path.field("nodeName").error(format!("{error}")))?,
            service_account: account
                .map_or(DEFAULT_SERVICE_ACCOUNT, String::as_str)
                .into(),
            host_network: spec.host_network.unwrap_or(false),
            addresses: addresses(status.pod_ip.as_deref(), status.pod_ips.as_deref())?.into(),
            readiness: Readiness {
                ready,
                terminating: object.metadata.deletion_timestamp.is_some(),
                ended: matches!(phase, "Succeeded" | "Failed"),
            },
            named_ports: named_ports.into(),
            host_ports: host_ports.into(),
            rate_limits,
            hostname: spec
                .hostname
                .zip(spec.subdomain)
                .map(|(name, subdomain)| Box::new(PodHostname { name, subdomain })),
            labels: labels(object.metadata.labels)?.into(),
        }))
    }
}

/// Reads a rate limit in bits per second from an annotation. Returns 0 if the annotation is missing
/// or invalid, and warns about an invalid value.
fn rate_limit(annotation: &str, metadata: &ObjectMeta, warnings: &mut Warnings) -> u64 {
    let Some(text) = metadata
        .annotations
        .as_ref()
        .and_then(|annotations| annotations.get(annotation))
    else {
        return 0;
    };

    quantity(text)
        .filter(|rate| RATES.contains(rate))
        .unwrap_or_else(|| {
            let path = FieldPath::of(&["metadata", "annotations", annotation]);
            warnings.push(path.error(format!(
                "invalid rate {text:?}, use bits per second from 1k to 1P, such as 10M"
            )));
            0
        })
}

/// The range of bandwidth limits that Kubernetes accepts, in bits per second
/// (`pkg/util/bandwidth`).
const RATES: RangeInclusive<u64> = 1_000..=1_000_000_000_000_000;

/// Parses a Kubernetes quantity (`apimachinery/pkg/api/resource`), and rounds it.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a conversion to the nearest integer"
)]
fn quantity(text: &str) -> Option<u64> {
    const UNITS: [(&str, f64); 13] = [
        ("Ki", 1024.0),
        ("Mi", 1_048_576.0),
        ("Gi", 1_073_741_824.0),
        ("Ti", 1_099_511_627_776.0),
        ("Pi", 1_125_899_906_842_624.0),
        ("m", 1e-3),
        ("k", 1e3),
        ("M", 1e6),
        ("G", 1e9),
        ("T", 1e12),
        ("P", 1e15),
        ("E", 1e18),
        ("", 1.0),
    ];
    let (number, unit) = UNITS
        .into_iter()
        .find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, factor)))?;

    // Require the number to end in a digit, because Rust's float parser accepts words such as
    // "inf".
    if !number.ends_with(|last: char| last.is_ascii_digit()) {
        return None;
    }
    let number: f64 = number.parse().ok()?;
    Some((number * unit).round() as u64)
}

/// Returns `status.podIPs`, or `status.podIP` if that list is empty.
fn addresses(
    pod_ip: Option<&str>,
    pod_ips: Option<&[types::PodIp]>,
) -> Result<Vec<IpAddr>, FieldError> {
    let status = FieldPath::of(&["status"]);
    let list_path = status.field("podIPs");

    let mut addresses = Vec::new();
    for (index, entry) in pod_ips.unwrap_or_default().iter().enumerate() {
        let text = entry.ip.as_deref().unwrap_or_default();
        addresses.push(ip(&list_path.index(index).field("ip"), text)?);
    }

    match pod_ip {
        Some(text) if addresses.is_empty() && !text.is_empty() => {
            Ok(vec![ip(&status.field("podIP"), text)?])
        }
        _ => Ok(addresses),
    }
}

/// Returns the containers that run for the pod's whole lifetime, with their field paths. Sidecars come
/// last, as in Kubernetes' search for a `targetPort` (`pkg/api/v1/pod.FindPort`).
fn long_running_containers(
    spec: &types::PodSpec,
) -> impl Iterator<Item = (FieldPath, &types::Container)> {
    let containers = spec.containers.iter().flatten().enumerate();
    let containers = containers.map(|(index, container)| {
        (
            FieldPath::of(&["spec", "containers"]).index(index),
            container,
        )
    });

    let sidecars = spec.init_containers.iter().flatten().enumerate();
    let sidecars =
        sidecars.filter(|(_, container)| container.restart_policy.as_deref() == Some("Always"));
    let sidecars = sidecars.map(|(index, container)| {
        (
            FieldPath::of(&["spec", "initContainers"]).index(index),
            container,
        )
    });
    containers.chain(sidecars)
}

/// Validates the ports of a pod's containers and sidecars. Returns the named ports and the host ports.
fn ports(spec: &types::PodSpec) -> Result<(Vec<NamedPort>, Vec<HostPort>), FieldError> {
    let mut named_ports = Vec::new();
    let mut host_ports = Vec::new();
    for (path, container) in long_running_containers(spec) {
        for (index, declared) in container.ports.iter().flatten().enumerate() {
            let path = path.field("ports").index(index);
            let port = NamedPort {
                name: declared.name.clone().unwrap_or_default(),
                protocol: protocol(&path.field("protocol"), declared.protocol.as_deref())?,
                port: port(
                    &path.field("containerPort"),
                    declared.container_port.unwrap_or_default(),
                )?,
            };

            if let Some(number) = declared.host_port.filter(|number| *number != 0) {
                let address = declared
                    .host_ip
                    .as_deref()
                    .filter(|address| !address.is_empty());
                let address = address
                    .map(|address| ip(&path.field("hostIP"), address))
                    .transpose()?;
                host_ports.push(HostPort {
                    // A `hostIP` of `0.0.0.0` or `::` means all node IPs, so treat it as unset.
                    address: address.filter(|address| !address.is_unspecified()),
                    host_port: self::port(&path.field("hostPort"), number)?,
                    container_port: port.port,
                    protocol: port.protocol,
                });
            }
            if !port.name.is_empty() {
                named_ports.push(port);
            }
        }
    }
    Ok((named_ports, host_ports))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_parsed_as_in_kubernetes() {
        for (text, expected) in [
            ("10M", Some(10_000_000)),
            ("1.5k", Some(1_500)),
            ("1Ki", Some(1_024)),
            ("1e6", Some(1_000_000)),
            ("2E", Some(2_000_000_000_000_000_000)),
            ("5000m", Some(5)),
            ("-1", Some(0)),
            ("", None),
            ("M", None),
            ("10 M", None),
            ("10Mbit", None),
            ("infE", None),
            ("inf", None),
        ] {
            assert_eq!(quantity(text), expected, "{text}");
        }
    }
}
