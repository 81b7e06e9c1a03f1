//! The objects of a large cluster, as a Kubernetes control plane makes them.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

/// Ranges of the cluster, for the flags of the apiserver.
pub(super) const POD_CIDR: &str = "10.0.0.0/14";
pub(super) const SERVICE_CIDR: &str = "10.96.0.0/16";

const ZONES: usize = 3;
/// Addresses of a node: a /22.
const NODE_ADDRESSES: usize = 1024;
/// An endpoint slice has at most this many endpoints.
const SLICE_ENDPOINTS: usize = 100;
const TIME: &str = "2026-12-01T08:00:00Z";

/// The size of a cluster. Pods are spread evenly over services and nodes, services over namespaces.
///
/// Each number must be a multiple of the one above it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    pub(crate) nodes: usize,
    pub(crate) namespaces: usize,
    pub(crate) services: usize,
    pub(crate) pods: usize,
}

/// One pod of a Deployment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pod {
    number: usize,
    size: Size,
}

impl Size {
    /// The objects that do not depend on pods.
    pub(super) fn fixed_objects(self) -> impl Iterator<Item = Value> {
        let namespaces = (0..self.namespaces).map(namespace_object);
        let nodes = (0..self.nodes).map(node_object);
        namespaces
            .chain(nodes)
            .chain((0..self.services).map(move |service| self.service_object(service)))
    }

    pub(crate) fn pods(self) -> impl Iterator<Item = Pod> {
        (0..self.pods).map(move |number| Pod { number, size: self })
    }

    pub(super) fn pods_of(self, service: usize) -> impl Iterator<Item = Pod> {
        (service..self.pods)
            .step_by(self.services)
            .map(move |number| Pod { number, size: self })
    }

    fn namespace(self, service: usize) -> String {
        namespace(service % self.namespaces)
    }

    /// The endpoint slices of a service, as the Kubernetes control plane makes them.
    pub(super) fn endpoint_slices(self, service: usize) -> impl Iterator<Item = Value> {
        let pods: Vec<Pod> = self.pods_of(service).collect();
        // A service without pods has an empty slice.
        let slices = pods.len().div_ceil(SLICE_ENDPOINTS).max(1);
        (0..slices).map(move |slice| {
            let endpoints = pods
                .iter()
                .skip(slice * SLICE_ENDPOINTS)
                .take(SLICE_ENDPOINTS);
            let endpoints: Vec<Value> = endpoints.map(|pod| pod.endpoint()).collect();
            let (name, namespace) = (app(service), self.namespace(service));
            json!({
                "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
                "metadata": {
                    "name": format!("{name}-{slice:05x}"), "generateName": format!("{name}-"),
                    "namespace": namespace, "uid": uid("e", service * 1000 + slice),
                    "creationTimestamp": TIME, "generation": 7,
                    "annotations": {"endpoints.kubernetes.io/last-change-trigger-time": TIME},
                    "labels": {
                        "app": name, "kubernetes.io/service-name": name,
                        "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
                    },
                    "ownerReferences": [owner("v1", "Service", &name, &uid("5", service))],
                    "managedFields": [managed_fields("kube-controller-manager", None, &json!({
                        "f:addressType": {}, "f:endpoints": {}, "f:ports": {},
                        "f:metadata": {"f:annotations": {}, "f:generateName": {}, "f:labels": {}},
                    }))],
                },
                "endpoints": endpoints,
                "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}],
            })
        })
    }

    fn service_object(self, service: usize) -> Value {
        let (name, address) = (
            app(service),
            Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 96, 1, 0)) + to_u32(service)),
        );
        json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {
                "name": name, "namespace": self.namespace(service), "uid": uid("5", service),
                "creationTimestamp": TIME, "labels": {"app": name},
                "managedFields": [managed_fields("helm", None, &json!({
                    "f:metadata": {"f:labels": {"f:app": {}}},
                    "f:spec": {"f:internalTrafficPolicy": {}, "f:ports": {}, "f:selector": {}, "f:type": {}},
                }))],
            },
            "spec": {
                "type": "ClusterIP", "clusterIP": address, "clusterIPs": [address],
                "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack", "internalTrafficPolicy": "Cluster",
                "ports": [{"name": "http", "port": 80, "protocol": "TCP", "targetPort": "http"}],
                "selector": {"app": name}, "sessionAffinity": "None",
            },
            "status": {"loadBalancer": {}},
        })
    }
}

impl Pod {
    pub(crate) fn address(self) -> Ipv4Addr {
        // The node has the first addresses of its range.
        let offset = self.node() * NODE_ADDRESSES + 3 + self.number / self.size.nodes;
        Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 0, 0, 0)) + to_u32(offset))
    }

    pub(super) fn size(self) -> Size {
        self.size
    }

    pub(super) fn service(self) -> usize {
        self.number % self.size.services
    }

    /// The pods of a service are on different nodes.
    fn node(self) -> usize {
        (self.number + self.number / self.size.services) % self.size.nodes
    }

    /// Half of the pods of each service have the label `track: canary`.
    fn is_canary(self) -> bool {
        (self.number / self.size.services) % 2 == 1
    }

    fn name(self) -> String {
        format!("{}-{:05x}", replica_set(self.service()), self.number)
    }

    fn endpoint(self) -> Value {
        let (node, namespace) = (self.node(), self.size.namespace(self.service()));
        json!({
            "addresses": [self.address()], "nodeName": node_name(node), "zone": zone(node),
            "conditions": {"ready": true, "serving": true, "terminating": false},
            "targetRef": {
                "kind": "Pod", "name": self.name(), "namespace": namespace, "uid": uid("d", self.number),
            },
        })
    }

    pub(crate) fn object(self) -> Value {
        self.with_track(self.is_canary())
    }

    /// The pod after its label `track` has changed. It then has the identity of other pods of its service.
    pub(crate) fn changed_object(self) -> Value {
        self.with_track(!self.is_canary())
    }

    fn with_track(self, is_canary: bool) -> Value {
        let track = if is_canary { "canary" } else { "stable" };
        let (app, replica_set, node) = (
            app(self.service()),
            replica_set(self.service()),
            self.node(),
        );
        let condition = |kind| {
            json!({
                "type": kind, "status": "True", "observedGeneration": 1,
                "lastProbeTime": null, "lastTransitionTime": TIME,
            })
        };
        let conditions = [
            "PodReadyToStartContainers",
            "Initialized",
            "Ready",
            "ContainersReady",
            "PodScheduled",
        ];
        let tolerations = ["not-ready", "unreachable"].map(|taint| {
            json!({
                "effect": "NoExecute", "key": format!("node.kubernetes.io/{taint}"),
                "operator": "Exists", "tolerationSeconds": 300,
            })
        });
        let image = format!("registry.example/shop/{app}:1.{}", self.service() % 50);
        let (address, host) = (self.address(), node_address(node));
        json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {
                "name": self.name(), "generateName": format!("{replica_set}-"),
                "namespace": self.size.namespace(self.service()), "uid": uid("d", self.number),
                "creationTimestamp": TIME, "generation": 1,
                "annotations": {"kubectl.kubernetes.io/restartedAt": TIME, "prometheus.io/scrape": "true"},
                "labels": {
                    "app": app, "track": track, "team": format!("team-{}", self.service() % 20),
                    "pod-template-hash": "7c9d8b6f5", "topology.kubernetes.io/region": "region-1",
                    "topology.kubernetes.io/zone": zone(node),
                },
                "ownerReferences":
                    [owner("apps/v1", "ReplicaSet", &replica_set, &uid("a", self.service()))],
                "managedFields": managed_fields_of_pod(),
            },
            "spec": {
                "containers": [{
                    "name": "server", "image": image, "imagePullPolicy": "IfNotPresent",
                    "env": [
                        {"name": "LOG_LEVEL", "value": "info"},
                        {"name": "POD_IP", "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": "status.podIP"}}},
                    ],
                    "ports": [{"name": "http", "containerPort": 8080, "protocol": "TCP"}],
                    "readinessProbe": {
                        "httpGet": {"path": "/ready", "port": "http", "scheme": "HTTP"},
                        "failureThreshold": 3, "periodSeconds": 10, "successThreshold": 1, "timeoutSeconds": 1,
                    },
                    "resources": {
                        "limits": {"memory": "256Mi"}, "requests": {"cpu": "100m", "memory": "256Mi"},
                    },
                    "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
                    "volumeMounts": [{
                        "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount",
                        "name": "kube-api-access", "readOnly": true,
                    }],
                }],
                "dnsPolicy": "ClusterFirst", "enableServiceLinks": true, "nodeName": node_name(node),
                "preemptionPolicy": "PreemptLowerPriority", "priority": 0, "restartPolicy": "Always",
                "schedulerName": "default-scheduler", "securityContext": {}, "serviceAccountName": "default",
                "terminationGracePeriodSeconds": 30,
                "tolerations": tolerations,
                "volumes": [{"name": "kube-api-access", "projected": {"defaultMode": 420, "sources": [
                    {"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}},
                    {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
                ]}}],
            },
            "status": {
                "phase": "Running", "qosClass": "Burstable", "startTime": TIME,
                "conditions": conditions.map(condition),
                "containerStatuses": [{
                    "name": "server", "image": image, "ready": true, "started": true, "restartCount": 0,
                    "imageID": format!("registry.example/shop/{app}@sha256:{:064x}", self.service()),
                    "containerID": format!("containerd://{:064x}", self.number),
                    "state": {"running": {"startedAt": TIME}}, "lastState": {},
                }],
                "hostIP": host, "hostIPs": [{"ip": host}], "podIP": address, "podIPs": [{"ip": address}],
            },
        })
    }
}

fn namespace_object(number: usize) -> Value {
    let name = namespace(number);
    json!({
        "apiVersion": "v1", "kind": "Namespace",
        "metadata": {
            "name": name, "uid": uid("1", number), "creationTimestamp": TIME,
            "labels": {"kubernetes.io/metadata.name": name},
        },
        "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"},
    })
}

fn node_object(number: usize) -> Value {
    let (name, first) = (
        node_name(number),
        u32::from(Ipv4Addr::new(10, 0, 0, 0)) + to_u32(number * NODE_ADDRESSES),
    );
    let cidr = format!("{}/22", Ipv4Addr::from(first));
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {
            "name": name, "uid": uid("2", number), "creationTimestamp": TIME,
            "labels": {
                "kubernetes.io/arch": "amd64", "kubernetes.io/hostname": name, "kubernetes.io/os": "linux",
                "topology.kubernetes.io/region": "region-1", "topology.kubernetes.io/zone": zone(number),
            },
        },
        "spec": {"podCIDR": cidr, "podCIDRs": [cidr]},
        "status": {
            "addresses": [
                {"type": "InternalIP", "address": node_address(number)}, {"type": "Hostname", "address": name},
            ],
            "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": TIME}],
        },
    })
}

fn managed_fields_of_pod() -> [Value; 2] {
    let labels = json!({
        "f:app": {}, "f:pod-template-hash": {}, "f:team": {}, "f:track": {}, "f:topology.kubernetes.io/zone": {},
    });
    let container = json!({
        ".": {}, "f:env": {".": {}, r#"k:{"name":"LOG_LEVEL"}"#: {".": {}, "f:name": {}, "f:value": {}}},
        "f:image": {}, "f:imagePullPolicy": {}, "f:name": {}, "f:ports": {}, "f:readinessProbe": {},
        "f:resources": {}, "f:terminationMessagePath": {}, "f:terminationMessagePolicy": {},
    });
    let condition = json!({
        ".": {}, "f:lastProbeTime": {}, "f:lastTransitionTime": {}, "f:observedGeneration": {}, "f:status": {},
        "f:type": {},
    });
    let spec = json!({
        "f:metadata": {"f:annotations": {}, "f:generateName": {}, "f:labels": labels, "f:ownerReferences": {}},
        "f:spec": {
            "f:containers": {r#"k:{"name":"server"}"#: container}, "f:dnsPolicy": {}, "f:enableServiceLinks": {},
            "f:restartPolicy": {}, "f:schedulerName": {}, "f:terminationGracePeriodSeconds": {},
        },
    });
    let status = json!({"f:status": {
        "f:conditions": {
            r#"k:{"type":"ContainersReady"}"#: condition, r#"k:{"type":"Initialized"}"#: condition,
            r#"k:{"type":"Ready"}"#: condition,
        },
        "f:containerStatuses": {}, "f:hostIP": {}, "f:hostIPs": {}, "f:phase": {}, "f:podIP": {}, "f:podIPs": {},
        "f:startTime": {},
    }});
    [
        managed_fields("kube-controller-manager", None, &spec),
        managed_fields("kubelet", Some("status"), &status),
    ]
}

fn managed_fields(manager: &str, subresource: Option<&str>, fields: &Value) -> Value {
    let mut entry = json!({
        "apiVersion": "v1", "fieldsType": "FieldsV1", "fieldsV1": fields, "manager": manager,
        "operation": "Update", "time": TIME,
    });
    if let Some(subresource) = subresource {
        entry["subresource"] = json!(subresource);
    }
    entry
}

fn owner(api_version: &str, kind: &str, name: &str, uid: &str) -> Value {
    json!({
        "apiVersion": api_version, "kind": kind, "name": name, "uid": uid, "controller": true,
        "blockOwnerDeletion": true,
    })
}

fn namespace(number: usize) -> String {
    format!("shop-{number}")
}

fn app(service: usize) -> String {
    format!("server-{service}")
}

fn replica_set(service: usize) -> String {
    format!("{}-7c9d8b6f5", app(service))
}

fn node_name(number: usize) -> String {
    format!("node-{number}")
}

fn node_address(number: usize) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(Ipv4Addr::new(172, 16, 0, 1)) + to_u32(number))
}

fn zone(node: usize) -> String {
    format!("zone-{}", node % ZONES)
}

/// `kind` is a hexadecimal digit.
fn uid(kind: &str, number: usize) -> String {
    format!("{kind}0000000-0000-4000-8000-{number:012x}")
}

fn to_u32(number: usize) -> u32 {
    u32::try_from(number).expect("a cluster has fewer objects")
}
