//! A namespace can use most of a shared pool, but cannot exhaust the pool for other namespaces.

use landbridge_kvstore_schema::{ClusterId, Label, Labels, MaxClusters};
use landbridge_objects::Objects;
use landbridge_objects::addresses::ClusterCidrs;
use landbridge_objects::control_plane::{Allocations, complete};
use landbridge_objects::gateway::Plan;
use landbridge_objects::identities::IdentityAllocator;
use landbridge_objects::load_balancer_pool::LoadBalancerPool;
use serde_json::{Value, json};

use super::support::{facts, objects};

/// One way in which a Service takes an item from a pool.
struct Case {
    /// Reduces the pool to 30 or 31 items, of which three are reserved.
    shrink: fn(&mut ClusterCidrs),
    /// The number of Services that fit into one namespace.
    fitting: usize,
    /// Returns the spec of the Service with the given number.
    spec: fn(usize) -> Value,
}

fn shrink_ipv4(cidrs: &mut ClusterCidrs) {
    cidrs.services = Some("10.96.0.0/27".parse().unwrap());
}

fn shrink_node_ports(cidrs: &mut ClusterCidrs) {
    cidrs.node_ports = "30001-30030".parse().unwrap();
}

fn shrink_load_balancers(cidrs: &mut ClusterCidrs) {
    // Neither the overlap nor the other address family adds to the size of the IPv4 pool.
    let ranges = [
        "192.0.2.1-192.0.2.20",
        "192.0.2.11-192.0.2.30",
        "2001:db8::/64",
    ];
    cidrs.load_balancers = LoadBalancerPool {
        ranges: ranges.map(|range| range.parse().unwrap()).into(),
        is_default: true,
    };
}

fn cases() -> [Case; 8] {
    [
        Case {
            shrink: shrink_ipv4,
            fitting: 27,
            spec: |_| json!({"type": "ClusterIP"}),
        },
        Case {
            shrink: shrink_ipv4,
            fitting: 27,
            spec: |number| json!({"clusterIP": format!("10.96.0.{number}")}),
        },
        Case {
            shrink: |cidrs| cidrs.services6 = Some("fd10:96::/123".parse().unwrap()),
            fitting: 28,
            spec: |_| json!({"ipFamilyPolicy": "RequireDualStack"}),
        },
        Case {
            shrink: shrink_node_ports,
            fitting: 27,
            spec: |_| json!({"type": "NodePort"}),
        },
        Case {
            shrink: shrink_node_ports,
            fitting: 27,
            spec: |number| json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30_000 + number}]}),
        },
        Case {
            shrink: shrink_node_ports,
            fitting: 27,
            spec: |number| {
                json!({
                    "type": "LoadBalancer",
                    "allocateLoadBalancerNodePorts": false,
                    "externalTrafficPolicy": "Local",
                    "healthCheckNodePort": 30_000 + number,
                })
            },
        },
        Case {
            shrink: shrink_load_balancers,
            fitting: 27,
            spec: |_| json!({"type": "LoadBalancer"}),
        },
        Case {
            shrink: shrink_load_balancers,
            fitting: 27,
            spec: |number| json!({"type": "LoadBalancer", "loadBalancerIP": format!("192.0.2.{number}")}),
        },
    ]
}

pub(super) fn service(namespace: &str, name: &str, mut spec: Value) -> Value {
    if spec["ports"].is_null() {
        spec["ports"] = json!([{"port": 80}]);
    }
    let metadata = json!({"namespace": namespace, "name": name});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
}

pub(super) fn gateway(namespace: &str, name: &str) -> Value {
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "Gateway",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {"gatewayClassName": "landbridge", "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}]},
    })
}

pub(super) fn parse(manifests: &[Value]) -> Objects {
    let documents: Vec<_> = manifests.iter().map(Value::to_string).collect();
    objects(&documents.join("\n---\n"))
}

#[test]
fn only_the_service_that_would_use_the_reserve_is_refused() {
    for case in cases() {
        let example = (case.spec)(1);
        let mut cidrs = facts("a", 1).cidrs;
        (case.shrink)(&mut cidrs);

        let mut manifests: Vec<_> = (1..=case.fitting)
            .map(|number| service("busy", &format!("fits-{number}"), (case.spec)(number)))
            .collect();
        let before = complete(&parse(&manifests), &Allocations::default(), &cidrs);
        assert_eq!(before.problems, Vec::<String>::new(), "{example}");

        // The excess Service sorts first by name, but must not displace an existing Service.
        manifests.push(service("busy", "excess", (case.spec)(29)));
        manifests.push(service("shop", "web", (case.spec)(30)));
        let declared = parse(&manifests);
        let after = complete(&declared, &before.allocations, &cidrs);

        let [problem] = after.problems.as_slice() else {
            panic!("{example}: {:?}", after.problems);
        };
        assert!(problem.contains("busy/excess"), "{problem}");
        assert!(problem.contains("are reserved"), "{problem}");
        for (name, service) in &before.objects.services {
            assert_eq!(after.objects.services.get(name), Some(service));
        }

        // The same number of Services fits if all of them arrive at once.
        let at_once = complete(&declared, &Allocations::default(), &cidrs);
        assert_eq!(at_once.problems.len(), 1, "{example}");
    }
}

#[test]
fn two_namespaces_cannot_take_all_gateways() {
    let mut manifests = vec![gateway("shop", "web")];
    for namespace in ["aaa", "bbb"] {
        manifests.extend((0..32).map(|number| gateway(namespace, &format!("web-{number}"))));
    }

    let plan = Plan::new(&parse(&manifests), true);
    let mut refused_namespaces = Vec::new();
    for (name, gateway) in &plan.gateways {
        if gateway.service_name().is_none() {
            let problems = gateway.status(None, false).problems().join("\n");
            assert!(problems.contains("are reserved"), "{problems}");
            refused_namespaces.push(name.namespace.as_str());
        }
    }
    assert_eq!(refused_namespaces, ["bbb"; 8]);
}

#[test]
fn two_namespaces_cannot_take_all_identities() {
    let labels = |namespace: &str, app: &str| -> Labels {
        [("io.kubernetes.pod.namespace", namespace), ("app", app)]
            .into_iter()
            .map(|(key, value)| Label::new("k8s", key, value).unwrap())
            .collect()
    };

    // This cluster has 32,512 identities, of which 4,064 are reserved.
    let mut allocator = IdentityAllocator::new(ClusterId::new(1, MaxClusters::Of511).unwrap());
    for namespace in ["aaa", "bbb"] {
        for number in 0..14_224 {
            let identity = allocator.next_free().unwrap();
            allocator.insert(identity, labels(namespace, &number.to_string()));
        }
    }

    allocator.add_user(labels("aaa", "web"));
    allocator.add_user(labels("shop", "web"));
    assert!(allocator.missing().eq([&labels("shop", "web")]));
}
