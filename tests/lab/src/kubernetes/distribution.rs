//! Imitates what sets a Kubernetes distribution apart for a CNI. The lab always runs the programs of
//! upstream Kubernetes. `docs/distributions.md` lists the traits and their sources.
//!
//! This module has the traits that the Kubernetes API shows. The traits of a node are in `node/*.sh`.

use serde_json::{Value, json};

use super::BUSYBOX_IMAGE;

/// A Kubernetes distribution, as it is set up for a CNI that replaces kube-proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distribution {
    K3s,
    Kind,
    /// With the CIS profile.
    Rke2,
    Talos,
}

impl Distribution {
    /// The name by which `node/distribution.sh` knows it.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::K3s => "k3s",
            Self::Kind => "kind",
            Self::Rke2 => "rke2",
            Self::Talos => "talos",
        }
    }

    /// The port at which each node reaches the Kubernetes API on 127.0.0.1.
    pub const fn local_api_port(self) -> Option<u16> {
        match self {
            Self::K3s => Some(6444),
            Self::Kind => None,
            Self::Rke2 => Some(6443),
            Self::Talos => Some(7445),
        }
    }

    /// Returns the API server's configuration of Pod Security admission, if it has one.
    pub(super) fn admission_config(self) -> Option<Value> {
        let enforced_level = match self {
            Self::Rke2 => "restricted",
            Self::Talos => "baseline",
            Self::K3s | Self::Kind => return None,
        };

        Some(json!({
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "AdmissionConfiguration",
            "plugins": [{"name": "PodSecurity", "configuration": {
                "apiVersion": "pod-security.admission.config.k8s.io/v1",
                "kind": "PodSecurityConfiguration",
                "defaults": {"enforce": enforced_level, "warn": "restricted"},
                "exemptions": {"namespaces": ["kube-system"]},
            }}],
        }))
    }

    /// Adds what the distribution writes into a Node. The first node of k3s or RKE2 counts as a server.
    pub(super) fn describe_node(self, node: &mut Value, is_first: bool, pod_cidrs: &str) {
        let arguments = match self {
            Self::K3s | Self::Rke2 if !is_first => json!(["agent"]),
            Self::K3s => json!([
                "server",
                "--cluster-cidr",
                pod_cidrs,
                "--flannel-backend",
                "none",
                "--disable-network-policy",
                "--disable-kube-proxy",
                "true",
            ]),
            Self::Rke2 => json!(["server", "--cni", "none", "--disable-kube-proxy", "true"]),
            Self::Kind => {
                let name = node["metadata"]["name"].as_str().unwrap_or_default();
                node["spec"] = json!({"providerID": format!("kind://docker/kind/{name}")});
                return;
            }
            // The kubelet reports the name of the operating system.
            Self::Talos => return,
        };

        if is_first {
            node["metadata"]["labels"] = json!({"node-role.kubernetes.io/control-plane": "true"});
        }
        let annotation = format!("{}.io/node-args", self.name());
        node["metadata"]["annotations"] = json!({annotation: arguments.to_string()});
    }

    /// Returns the objects in `kube-system` that describe the control plane.
    pub(super) fn system_objects(self, pod_cidrs: &str) -> Vec<Value> {
        const MANAGER: &str = "kube-controller-manager";
        let cidr_flag = format!("--cluster-cidr={pod_cidrs}");

        match self {
            Self::K3s => Vec::new(),
            Self::Kind => {
                let configuration = format!("networking:\n  podSubnet: {pod_cidrs}\n");
                vec![config_map(
                    "kubeadm-config",
                    "ClusterConfiguration",
                    &configuration,
                )]
            }
            Self::Rke2 => {
                let container = json!({"command": [MANAGER], "args": [cidr_flag]});
                vec![static_pod(MANAGER, "component", container)]
            }
            Self::Talos => {
                let container = json!({"command": [MANAGER, cidr_flag]});
                let kubeconfig = "apiVersion: v1\nclusters:\n- name: local\n  cluster:\n    server: https://127.0.0.1:7445\n";
                vec![
                    static_pod(MANAGER, "k8s-app", container),
                    config_map("kubeconfig-in-cluster", "kubeconfig", kubeconfig),
                ]
            }
        }
    }
}

fn config_map(name: &str, key: &str, value: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "namespace": "kube-system"},
        "data": {key: value},
    })
}

/// Returns a pod that stands for a static pod of the control plane. It never runs, because the lab's
/// control plane is not on a node.
fn static_pod(name: &str, label: &str, mut container: Value) -> Value {
    container["name"] = name.into();
    container["image"] = BUSYBOX_IMAGE.into();

    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": "kube-system",
            "labels": {label: name, "tier": "control-plane"},
        },
        "spec": {"schedulerName": "none", "hostNetwork": true, "containers": [container]},
    })
}
