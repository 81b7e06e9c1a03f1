//! Predicts what would become of the load balancer addresses of a cluster that leaves Cilium.

use std::sync::Arc;

use landbridge_kvstore_schema::IpPrefix;
use serde::Deserialize as _;
use serde_json::Value;

use super::{AddressPools, IpPool, L2Policy, LoadBalancerPool};
use crate::model::addresses::{ClusterCidrs, comma_separated};
use crate::model::control_plane::{LoadBalancerIps, Released, assign_load_balancer_ips};
use crate::model::fields::{FieldError, Warnings};
use crate::model::service::types;
use crate::model::{Kind, Object, Objects, Service};

/// Returns a sentence for each pool and L2 policy that could not be used, and for each service that
/// would not keep the addresses that it has from the pools.
///
/// `manifests` are the cluster's pools, L2 policies and Services. Objects of other kinds are ignored.
pub fn migration_problems(manifests: &[Value], pod_cidrs: Vec<IpPrefix>) -> Vec<String> {
    let mut problems = Vec::new();
    let mut objects = Objects::default();
    for manifest in manifests {
        match read(manifest) {
            Ok(object) => object.into_iter().for_each(|object| objects.insert(object)),
            Err(error) => {
                let kind = manifest["kind"].as_str().unwrap_or_default();
                let name = manifest["metadata"]["name"].as_str().unwrap_or_default();
                problems.push(format!("{kind} {name}: {error}"));
            }
        }
    }

    let cidrs = ClusterCidrs {
        pods: pod_cidrs,
        load_balancers: LoadBalancerPool {
            ranges: Vec::new(),
            is_default: true,
        },
        ..ClusterCidrs::default()
    };
    let pools = AddressPools::new(&cidrs, &objects);
    problems.extend(pools.conflicts());
    problems.extend(changed_addresses(&objects, &pools));

    for (name, service) in &objects.services {
        if let Some(address) = service.external_ips.iter().find(|ip| pools.contains(**ip)) {
            problems.push(format!(
                "service {name} would lose its external IP {address}, because it is in a pool; request it with \
                 type LoadBalancer"
            ));
        }
    }
    problems
}

/// Validates a pool, an L2 policy or a Service. An invalid Service is ignored.
fn read(manifest: &Value) -> Result<Option<Object>, FieldError> {
    let warnings = &mut Warnings::new();

    Ok(match manifest["kind"].as_str().and_then(Kind::named) {
        Some(Kind::IpPool) => {
            let pool = IpPool::from_kubernetes(manifest, warnings)?;
            Some(Object::IpPool(Arc::new(pool)))
        }
        Some(Kind::L2Policy) => {
            let policy = L2Policy::from_kubernetes(manifest, warnings)?;
            Some(Object::L2Policy(Arc::new(policy)))
        }
        Some(Kind::Service) => types::Service::deserialize(manifest)
            .ok()
            .and_then(|service| Service::from_kubernetes(service, warnings).ok()?)
            .map(|service| Object::Service(Arc::new(service))),
        _ => None,
    })
}

/// Runs the assignment, and describes each service whose addresses from Cilium it changes.
fn changed_addresses(objects: &Objects, pools: &AddressPools) -> Vec<String> {
    let mut from_cilium = LoadBalancerIps::new();
    for (name, service) in &objects.services {
        if let Some(load_balancer) = &service.load_balancer
            && !load_balancer.assigned_by_cilium.is_empty()
        {
            from_cilium.insert(name.clone(), load_balancer.assigned_by_cilium.clone());
        }
    }

    let assigned = assign_load_balancer_ips(objects, &from_cilium, &mut Released::default(), pools);

    let mut problems = Vec::new();
    for (name, addresses) in &from_cilium {
        let kept = assigned.ips.get(name).cloned().unwrap_or_default();
        let lost = addresses - &kept;
        if !lost.is_empty() {
            problems.push(format!(
                "service {name} would lose the load balancer address {}; docs/load-balancer.md has the rules",
                comma_separated(&lost)
            ));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pool(cidr: &str) -> Value {
        json!({"kind": "CiliumLoadBalancerIPPool", "metadata": {"name": "lan"}, "spec": {"blocks": [{"cidr": cidr}]}})
    }

    fn service(addresses: &[&str], external_ips: &[&str]) -> Value {
        let ingress: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        json!({
            "kind": "Service",
            "metadata": {
                "namespace": "shop",
                "name": "web",
                "annotations": {"lbipam.cilium.io/ips": addresses.join(",")},
            },
            "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.7", "externalIPs": external_ips, "ports": [{"port": 80}]},
            "status": {
                "loadBalancer": {"ingress": ingress},
                "conditions": [{"type": "cilium.io/IPAMRequestSatisfied", "status": "True"}],
            },
        })
    }

    #[test]
    fn an_address_that_would_be_lost_is_reported() {
        let lan = "192.0.2.0/24";
        let rows = [
            (pool(lan), service(&["192.0.2.7"], &[]), None),
            (
                pool("224.0.0.0/24"),
                service(&[], &[]),
                Some("cannot be assigned to hosts"),
            ),
            (
                pool("10.0.10.0/24"),
                service(&["10.0.10.7"], &[]),
                Some("overlaps 10.0.0.0/8"),
            ),
            (
                pool(lan),
                service(&["192.0.2.7", "192.0.2.8"], &[]),
                Some("load balancer address 192.0.2.8"),
            ),
            (
                pool(lan),
                service(&["192.0.2.7"], &["192.0.2.9"]),
                Some("external IP 192.0.2.9"),
            ),
        ];
        for (pool, service, expected) in rows {
            let pod_cidrs = vec!["10.0.0.0/8".parse().unwrap()];
            let problems = migration_problems(&[pool, service], pod_cidrs);

            match expected {
                Some(text) => assert!(problems[0].contains(text), "{problems:?}"),
                None => assert_eq!(problems, [""; 0]),
            }
        }
    }
}
