//! Every allocator gives out a released value only when it has no other.

use landbridge_kvstore_schema::LandbridgeRecord as _;
use landbridge_objects::control_plane::{Allocations, ReleasedAllocations, complete};
use landbridge_objects::load_balancer_pool::LoadBalancerPool;

use super::support::{facts, objects};

#[test]
fn each_new_service_gets_the_values_that_have_been_free_for_longest() {
    // Each pool has three values, except for the six IPv4 cluster IPs.
    let mut cidrs = facts("a", 1).cidrs;
    cidrs.services = Some("10.96.0.0/29".parse().unwrap());
    cidrs.services6 = Some("fd10:96::/126".parse().unwrap());
    cidrs.node_ports = "30000-30002".parse().unwrap();
    cidrs.load_balancers = LoadBalancerPool {
        ranges: vec!["192.0.2.1-192.0.2.3".parse().unwrap()],
        is_default: true,
    };

    // Each service replaces the previous one, and a new publisher reads the released values from the store.
    let mut allocations = Allocations::default();
    let mut history = Vec::new();
    for number in 0..12 {
        let service = format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: web, namespace: tenant-{number}}}, \
             spec: {{type: LoadBalancer, ipFamilyPolicy: RequireDualStack, ports: [{{port: 80}}]}}}}"
        );
        allocations = complete(&objects(&service), &allocations, &cidrs).allocations;
        allocations.released =
            ReleasedAllocations::decode("", &allocations.released.encode()).unwrap();
        history.push([
            format!("{:?}", allocations.cluster_ips.values()),
            format!("{:?}", allocations.cluster_ips6.values()),
            format!("{:?}", allocations.node_ports.values()),
            format!("{:?}", allocations.load_balancer_ips.values()),
        ]);
    }

    for (kind, pool_size) in [6, 3, 3, 3].into_iter().enumerate() {
        let values: Vec<_> = history.iter().map(|values| &values[kind]).collect();
        for window in values.windows(pool_size) {
            assert!(!window[1..].contains(&window[0]), "{values:?}");
        }
    }
}
