//! Validates Kubernetes `Node` objects and converts them to the internal model.

use std::net::SocketAddr;

use landbridge_kvstore_schema::{
    AddressType, Family, IpPrefix, Ipv4Prefix, Ipv6Prefix, NodeAddress, Prefix, WIREGUARD_PORT,
};

use super::{Node, types};
use crate::model::addresses::is_host_range;
use crate::model::annotations;
use crate::model::fields::{FieldError, FieldPath, Warnings, ip, labels, object_name};

impl Node {
    /// Validates a Kubernetes `Node`, and extracts its pod CIDRs, IPs and conditions.
    ///
    /// # Errors
    /// [`FieldError`] with the first invalid field.
    pub fn from_kubernetes(
        object: types::Node,
        warnings: &mut Warnings,
    ) -> Result<Option<Self>, FieldError> {
        let annotation = |name: &str| {
            object
                .metadata
                .annotations
                .as_ref()
                .and_then(|annotations| annotations.get(name))
        };

        // Use the pod CIDRs in the node's spec. If there are none, use those that Landbridge has
        // assigned to the node in an annotation.
        let assigned_spec = types::NodeSpec {
            pod_cidr: None,
            unschedulable: None,
            pod_cidrs: annotation(annotations::POD_CIDRS)
                .map(|cidrs| cidrs.split(',').map(str::to_owned).collect()),
        };
        let is_cordoned = object.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
        let declared_spec = object.spec.filter(|spec| {
            spec.pod_cidr.is_some() || spec.pod_cidrs.iter().flatten().next().is_some()
        });
        let (pod_cidr, pod_cidr6) = pod_cidrs(declared_spec.as_ref().unwrap_or(&assigned_spec))?;

        let status = object.status.unwrap_or_default();
        let addresses = node_addresses(&status, warnings);

        // Only warn about an invalid public address annotation, so a typo does not invalidate the node.
        let public_address = annotation(annotations::PUBLIC_ADDRESS).and_then(|text| {
            public_address(text)
                .map_err(|error| warnings.push(error))
                .ok()
        });

        Ok(Some(Self {
            public_address,
            name: object_name(&object.metadata)?,
            labels: labels(object.metadata.labels.clone())?,
            addresses,
            pod_cidr,
            pod_cidr6,
            assigned_cidrs: pod_cidrs(&assigned_spec).unwrap_or_default(),
            ignored_cidrs: Vec::new(),
            is_network_unavailable: has_condition(&status, "NetworkUnavailable", "True"),
            is_lost: has_condition(&status, "Ready", "Unknown"),
            lacks_network_plugin: is_not_ready_because(&status, "NetworkReady=false"),
            is_leaving: is_cordoned || is_not_ready_because(&status, "node is shutting down"),
            boot_id: status
                .node_info
                .and_then(|info| info.boot_id)
                .unwrap_or_default(),
        }))
    }
}

/// Returns a node's internal and external IPs, and skips its hostnames and DNS names. Kubernetes does
/// not validate node addresses, so an invalid IP only produces a warning.
fn node_addresses(status: &types::NodeStatus, warnings: &mut Warnings) -> Vec<NodeAddress> {
    let path = FieldPath::of(&["status", "addresses"]);
    let mut addresses = Vec::new();
    for (index, address) in status.addresses.iter().flatten().enumerate() {
        let address_type = match address.address_type.as_deref() {
            Some("InternalIP") => AddressType::InternalIp,
            Some("ExternalIP") => AddressType::ExternalIp,
            _ => continue,
        };

        let text = address.address.as_deref().unwrap_or_default();
        match ip(&path.index(index).field("address"), text) {
            Ok(ip) => addresses.push(NodeAddress { address_type, ip }),
            Err(error) => warnings.push(error),
        }
    }
    addresses
}

fn has_condition(status: &types::NodeStatus, condition_type: &str, value: &str) -> bool {
    status.conditions.iter().flatten().any(|condition| {
        condition.condition_type.as_deref() == Some(condition_type)
            && condition.status.as_deref() == Some(value)
    })
}

/// Whether the kubelet reports the node as not ready, with `cause` in its message. The kubelet has one
/// reason for all faults, so only the message tells them apart. It quotes the runtime's condition
/// `NetworkReady`, which the Container Runtime Interface defines.
fn is_not_ready_because(status: &types::NodeStatus, cause: &str) -> bool {
    status.conditions.iter().flatten().any(|condition| {
        let message = condition.message.as_deref().unwrap_or_default();
        condition.condition_type.as_deref() == Some("Ready")
            && condition.status.as_deref() == Some("False")
            && message.contains(cause)
    })
}

fn public_address(text: &str) -> Result<SocketAddr, FieldError> {
    let address = text
        .parse()
        .or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, WIREGUARD_PORT)))
        .ok();
    if let Some(address) = address
        && address.port() != 0
        && is_host_range(&IpPrefix::host(address.ip()))
    {
        return Ok(address);
    }

    let path = FieldPath::of(&["metadata", "annotations", annotations::PUBLIC_ADDRESS]);
    Err(path.error(format!(
        "{text:?} is not the address of a host; use one such as 203.0.113.7 or 203.0.113.7:40001"
    )))
}

fn pod_cidrs(
    spec: &types::NodeSpec,
) -> Result<(Option<Ipv4Prefix>, Option<Ipv6Prefix>), FieldError> {
    let v4 = pod_cidr(spec, |text| !text.contains(':'), Node::MAX_POD_CIDR_LEN)?;
    let v6 = pod_cidr(spec, |text| text.contains(':'), Node::MAX_POD_CIDR6_LEN)?;
    Ok((v4, v6))
}

/// Returns the pod CIDR of one family, from `spec.podCIDRs` or `spec.podCIDR`.
fn pod_cidr<A: Family>(
    spec: &types::NodeSpec,
    is_of_family: impl Fn(&str) -> bool,
    max_len: u8,
) -> Result<Option<Prefix<A>>, FieldError> {
    let path = FieldPath::of(&["spec"]);
    let list_path = path.field("podCIDRs");
    let listed_cidrs = spec
        .pod_cidrs
        .iter()
        .flatten()
        .enumerate()
        .map(|(index, text)| (list_path.index(index), text));
    let single_cidr = spec
        .pod_cidr
        .iter()
        .map(|text| (path.field("podCIDR"), text));
    let declared = listed_cidrs
        .chain(single_cidr)
        .find(|(_, text)| !text.is_empty() && is_of_family(text));
    let Some((path, text)) = declared else {
        return Ok(None);
    };

    let cidr: Prefix<A> = text
        .parse()
        .map_err(|error| path.error(format!("{error}")))?;
    if cidr.len() > max_len {
        return Err(path.error(format!("{cidr} is too small, use /{max_len} or larger")));
    }
    Ok(Some(cidr))
}
