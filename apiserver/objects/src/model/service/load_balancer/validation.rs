//! Reads the load balancer request and status of a service.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::model::annotations::{REQUESTED_ADDRESSES, SHARING_KEY, SHARING_NAMESPACES};
use crate::model::fields::{FieldPath, Warnings, ip};
use crate::model::service::external::ServiceType;
use crate::model::service::types;
use crate::model::{AddressCondition, LoadBalancer, Sharing};

/// The type of the condition that Cilium adds to each service whose addresses it manages.
const CILIUM_CONDITION: &str = "cilium.io/IPAMRequestSatisfied";

/// Reads which load balancer IPs a service requests, and which IPs its status shows as assigned.
///
/// Returns `None` if the service is not of type `LoadBalancer`, unless its status still has the
/// `landbridge.io/LoadBalancerAddress` condition.
pub(in crate::model::service) fn load_balancer(
    object: &types::Service,
    spec: &types::ServiceSpec,
    service_type: ServiceType,
    warnings: &mut Warnings,
) -> Option<Box<LoadBalancer>> {
    let is_needed = service_type == ServiceType::LoadBalancer;
    let status = object.status.as_ref();
    let condition_of_type = |name: &str| {
        let mut conditions = status?.conditions.iter().flatten();
        conditions.find(|condition| condition.condition_type.as_deref() == Some(name))
    };
    let own_condition = condition_of_type(AddressCondition::TYPE);
    let condition = own_condition.map(|condition| AddressCondition {
        is_assigned: condition.status.as_deref() == Some("True"),
        message: condition.message.clone().unwrap_or_default(),
    });
    if !is_needed && condition.is_none() {
        return None;
    }

    let ingress = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let ingress = ingress.map_or_default(Vec::as_slice);
    let addresses = ingress
        .iter()
        .filter_map(|ingress| ingress.ip.as_deref()?.parse().ok());
    let addresses: BTreeSet<IpAddr> = addresses.collect();

    // Landbridge lists the IPs that it assigned in a status condition of the service. If
    // `status.loadBalancer` shows different IPs, another load balancer implementation has written
    // them.
    let is_assigned_here = condition.as_ref() == Some(&AddressCondition::assigned(&addresses));
    let is_assigned_by_cilium = !is_assigned_here && condition_of_type(CILIUM_CONDITION).is_some();

    Some(Box::new(LoadBalancer {
        is_needed,
        class: spec
            .load_balancer_class
            .clone()
            .filter(|class| !class.is_empty()),
        requested: if is_needed {
            requested_addresses(object, spec, warnings)
        } else {
            BTreeSet::new()
        },
        sharing: sharing(object),
        assigned_at: own_condition
            .or_else(|| condition_of_type(CILIUM_CONDITION))
            .and_then(|condition| condition.last_transition_time.clone()),
        is_foreign: !ingress.is_empty() && !is_assigned_here,
        assigned_by_cilium: if is_assigned_by_cilium {
            addresses.clone()
        } else {
            BTreeSet::new()
        },
        assigned: if is_assigned_here {
            addresses
        } else {
            BTreeSet::new()
        },
        condition,
    }))
}

fn sharing(object: &types::Service) -> Option<Sharing> {
    let annotations = object.metadata.annotations.as_ref()?;
    let value_of = |names: [&str; 2]| names.into_iter().find_map(|name| annotations.get(name));

    let key = value_of(SHARING_KEY).filter(|key| !key.is_empty())?;
    let lists = value_of(SHARING_NAMESPACES).into_iter();
    let namespaces = lists.flat_map(|list| list.split(','));
    Some(Sharing {
        key: key.clone(),
        namespaces: namespaces.map(|name| name.trim().to_owned()).collect(),
    })
}

/// Returns the load balancer IPs that a service requests in an annotation or else in
/// `spec.loadBalancerIP`. Invalid IPs and further IPs of the same family are skipped with a warning.
fn requested_addresses(
    object: &types::Service,
    spec: &types::ServiceSpec,
    warnings: &mut Warnings,
) -> BTreeSet<IpAddr> {
    let annotations = object.metadata.annotations.as_ref();
    let annotation = REQUESTED_ADDRESSES
        .into_iter()
        .find_map(|name| Some((name, annotations?.get(name)?)));
    let (path, texts) = match (annotation, &spec.load_balancer_ip) {
        (Some((name, list)), _) => (FieldPath::of(&["metadata", "annotations", name]), list),
        (None, Some(single)) => (FieldPath::of(&["spec", "loadBalancerIP"]), single),
        (None, None) => return BTreeSet::new(),
    };

    let mut addresses = BTreeSet::new();
    for text in texts
        .split(',')
        .map(str::trim)
        .filter(|text| !text.is_empty())
    {
        match ip(&path, text) {
            Ok(address)
                if addresses
                    .iter()
                    .any(|other: &IpAddr| other.is_ipv4() == address.is_ipv4()) =>
            {
                let message =
                    format!("{address} is ignored: a service gets one address of each IP family");
                warnings.push(path.error(message));
            }
            Ok(address) => {
                addresses.insert(address);
            }
            Err(error) => warnings.push(error),
        }
    }
    addresses
}
