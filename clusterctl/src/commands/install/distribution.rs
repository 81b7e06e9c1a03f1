//! Recognizes the Kubernetes distribution of a cluster, and derives chart values from it. This
//! module does no I/O. `docs/distributions.md` lists the sources of these facts.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::config::Kubeconfig;
use serde_json::{Value, json};

/// The node annotations in which k3s and RKE2 publish their arguments, including the settings from
/// their configuration files.
const K3S_ARGUMENTS: &str = "k3s.io/node-args";
const RKE2_ARGUMENTS: &str = "rke2.io/node-args";
const FLANNEL_ANNOTATION: &str = "flannel.alpha.coreos.com/backend-type";

/// The defaults of k3s and RKE2 for `--https-listen-port` and `--lb-server-port`.
const DEFAULT_SERVER_PORT: u16 = 6443;
const DEFAULT_LOAD_BALANCER_PORT: u16 = 6444;

const K3S_DATA_DIR: &str = "/var/lib/rancher/k3s";
const K3S_IPV4_POD_CIDR: &str = "10.42.0.0/16";
const K3S_IPV6_POD_CIDR: &str = "fd00:42::/56";

/// A distribution that needs other chart values or checks than a cluster from kubeadm.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Distribution {
    K3s(Arguments),
    Kind,
    Rke2(Arguments),
    Talos,
    #[default]
    Other,
}

/// The arguments of the nodes of a k3s or RKE2 cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Arguments {
    /// The servers also configure the agents. There are none if the servers are not nodes.
    servers: Vec<NodeArguments>,
    agents: Vec<NodeArguments>,
    /// Whether Flannel has annotated a node. The annotations stay when Flannel is turned off.
    has_flannel_annotation: bool,
}

/// The arguments of one node. `--flag=value` is published as two elements.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NodeArguments(Vec<String>);

impl Distribution {
    /// Recognizes the distribution. A node can say anything about itself, so no single worker decides.
    pub(super) fn detect(nodes: &[Node]) -> Self {
        let is_talos = |node: &Node| {
            let info = node
                .status
                .as_ref()
                .and_then(|status| status.node_info.as_ref());
            info.is_some_and(|info| info.os_image.starts_with("Talos"))
        };
        let is_kind = |node: &Node| {
            let provider = node
                .spec
                .as_ref()
                .and_then(|spec| spec.provider_id.as_ref());
            provider.is_some_and(|provider| provider.starts_with("kind://"))
        };

        if let Some(arguments) = Arguments::read(nodes, RKE2_ARGUMENTS) {
            Self::Rke2(arguments)
        } else if let Some(arguments) = Arguments::read(nodes, K3S_ARGUMENTS) {
            Self::K3s(arguments)
        } else if all_are(nodes, is_talos) {
            Self::Talos
        } else if all_are(nodes, is_kind) {
            Self::Kind
        } else {
            Self::Other
        }
    }

    pub(super) const fn name(&self) -> Option<&'static str> {
        match self {
            Self::K3s(_) => Some("k3s"),
            Self::Kind => Some("kind"),
            Self::Rke2(_) => Some("RKE2"),
            Self::Talos => Some("Talos"),
            Self::Other => None,
        }
    }

    /// Returns the chart values for the files and mounts of the nodes.
    pub(super) fn node_values(&self) -> Value {
        match self {
            Self::Kind => json!({"bpf": {"autoMount": {"enabled": true}}}),
            // k3s moves containerd's CNI directories only while it runs Flannel, for example during
            // a migration.
            Self::K3s(arguments) if arguments.runs_flannel() => {
                let data_dir = arguments.data_dir();
                json!({"cni": {
                    "binPath": format!("{data_dir}/data/cni"),
                    "confPath": format!("{data_dir}/agent/etc/cni/net.d"),
                }})
            }
            _ => json!({}),
        }
    }

    /// Returns the pod CIDRs of a k3s cluster, which has no pod of kube-controller-manager to read
    /// them from. `first_node_ip` decides the IP family of the default.
    pub(super) fn pod_cidrs(&self, first_node_ip: Option<IpAddr>) -> Vec<String> {
        let Self::K3s(arguments) = self else {
            return Vec::new();
        };
        let Some(server) = arguments.servers.first() else {
            return Vec::new();
        };

        let cidrs: Vec<String> = server.list("--cluster-cidr").map(str::to_owned).collect();
        match first_node_ip {
            _ if !cidrs.is_empty() => cidrs,
            Some(IpAddr::V6(_)) => vec![K3S_IPV6_POD_CIDR.to_owned()],
            _ => vec![K3S_IPV4_POD_CIDR.to_owned()],
        }
    }

    /// Returns the loopback address at which every node of a k3s or RKE2 cluster reaches the
    /// Kubernetes API. On an agent, a load balancer for all servers listens there.
    ///
    /// Returns `None` if the port is not the same on all nodes, including agents that join later.
    pub(super) fn local_api_server(&self, pod_cidrs: &[String]) -> Option<SocketAddr> {
        let (arguments, default_agent_port) = match self {
            Self::K3s(arguments) => (arguments, DEFAULT_LOAD_BALANCER_PORT),
            Self::Rke2(arguments) => (arguments, DEFAULT_SERVER_PORT),
            _ => return None,
        };

        // k3s keeps `--https-listen-port` for itself, and RKE2 keeps `--lb-server-port`. The
        // Kubernetes API then has the neighbouring port.
        let is_k3s = matches!(self, Self::K3s(_));
        let server_port = |server: &NodeArguments| {
            if server.is_set("--disable-apiserver") {
                return None;
            }
            let port = server.port("--https-listen-port", DEFAULT_SERVER_PORT)?;
            port.checked_add(is_k3s.into())
        };
        let agent_port = |agent: &NodeArguments| {
            if agent.is_set("--disable-apiserver-lb") {
                return None;
            }
            let port = agent.port("--lb-server-port", DEFAULT_LOAD_BALANCER_PORT)?;
            port.checked_sub((!is_k3s).into())
        };

        let mut ports: BTreeSet<Option<u16>> = arguments.servers.iter().map(server_port).collect();
        ports.extend(arguments.agents.iter().map(agent_port));
        if arguments.agents.is_empty() {
            ports.insert(Some(default_agent_port));
        }
        if ports.len() > 1 {
            return None;
        }
        let port = ports.pop_first().flatten()?;

        // The loopback address has the cluster's primary IP family.
        let is_ipv6 = pod_cidrs.first().is_some_and(|cidr| cidr.contains(':'));
        let loopback: IpAddr = if is_ipv6 {
            Ipv6Addr::LOCALHOST.into()
        } else {
            Ipv4Addr::LOCALHOST.into()
        };
        Some(SocketAddr::new(loopback, port))
    }
}

/// Returns the address of `KubePrism`, the load balancer for the Kubernetes API on each node of Talos.
///
/// `kubeconfig` is the file that Talos publishes for pods in the host network. It names the cluster's
/// external endpoint instead if `KubePrism` is turned off.
pub(super) fn kube_prism(kubeconfig: &str) -> Option<SocketAddr> {
    let kubeconfig = Kubeconfig::from_yaml(kubeconfig).ok()?;
    let server = kubeconfig.clusters.into_iter().next()?.cluster?.server?;

    let (host, port) = server.strip_prefix("https://")?.rsplit_once(':')?;
    let port = port.trim_end_matches('/').parse().ok()?;
    ["127.0.0.1", "localhost"]
        .contains(&host)
        .then_some(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port))
}

fn all_are(nodes: &[Node], has_trait: impl Fn(&Node) -> bool) -> bool {
    !nodes.is_empty() && nodes.iter().all(has_trait)
}

/// Whether a node has a label of the control plane, which a kubelet cannot give itself.
fn is_server(node: &Node) -> bool {
    ["control-plane", "etcd"].iter().any(|role| {
        node.labels()
            .contains_key(&format!("node-role.kubernetes.io/{role}"))
    })
}

impl Arguments {
    /// Reads the arguments from a node annotation. Returns `None` unless all servers have it, or all
    /// nodes if none is a server.
    fn read(nodes: &[Node], annotation: &str) -> Option<Self> {
        let arguments_of = |node: &Node| {
            let text = node.annotations().get(annotation)?;
            serde_json::from_str(text).ok().map(NodeArguments)
        };

        let servers = nodes.iter().filter(|node| is_server(node));
        let servers: Vec<NodeArguments> = servers.map(arguments_of).collect::<Option<_>>()?;
        if servers.is_empty() && !all_are(nodes, |node| arguments_of(node).is_some()) {
            return None;
        }

        let agents = nodes.iter().filter(|node| !is_server(node));
        Some(Self {
            servers,
            agents: agents.filter_map(arguments_of).collect(),
            has_flannel_annotation: nodes
                .iter()
                .any(|node| node.annotations().contains_key(FLANNEL_ANNOTATION)),
        })
    }

    /// Whether a server lacks the flag that turns a built-in component off.
    pub(super) fn lacks(&self, flag: &str) -> bool {
        self.servers.iter().any(|server| !server.is_set(flag))
    }

    pub(super) fn runs_flannel(&self) -> bool {
        if self.servers.is_empty() {
            return self.has_flannel_annotation;
        }

        self.servers
            .iter()
            .any(|server| server.values("--flannel-backend").last() != Some("none"))
    }

    fn data_dir(&self) -> &str {
        let configured = self.servers.iter().find_map(|server| {
            let values = server.values("--data-dir").chain(server.values("-d"));
            values.last()
        });
        configured.unwrap_or(K3S_DATA_DIR).trim_end_matches('/')
    }
}

impl NodeArguments {
    /// Returns what follows each occurrence of a flag. The last occurrence takes precedence.
    fn values(&self, flag: &str) -> impl Iterator<Item = &str> {
        let positions = (0..self.0.len()).filter(move |position| self.0[*position] == flag);
        positions.map(|position| self.0.get(position + 1).map_or("", String::as_str))
    }

    /// Returns the items of a list, which repeats its flag or separates the items by commas.
    fn list(&self, flag: &str) -> impl Iterator<Item = &str> {
        self.values(flag)
            .flat_map(|items| items.split(','))
            .map(str::trim)
    }

    /// Whether a Boolean flag is true. It has a value only if it was written with one.
    fn is_set(&self, flag: &str) -> bool {
        self.values(flag)
            .last()
            .is_some_and(|value| value != "false")
    }

    /// Returns the value of a flag for a port, or `None` if it is no port.
    fn port(&self, flag: &str, default: u16) -> Option<u16> {
        self.values(flag)
            .last()
            .map_or(Some(default), |port| port.parse().ok())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns a node with these arguments, which are separated by spaces.
    fn node_with_arguments(name: &str, arguments: &str) -> Node {
        let mut node = Node::default();
        let words: Vec<&str> = arguments.split(' ').collect();
        node.annotations_mut()
            .insert(format!("{name}.io/node-args"), json!(words).to_string());

        if words[0] == "server" {
            node.labels_mut().insert(
                "node-role.kubernetes.io/control-plane".to_owned(),
                "true".to_owned(),
            );
        }
        node
    }

    pub(crate) fn cluster(name: &str, arguments: &[&str]) -> Distribution {
        let nodes: Vec<Node> = arguments
            .iter()
            .map(|arguments| node_with_arguments(name, arguments))
            .collect();
        Distribution::detect(&nodes)
    }

    #[test]
    fn a_distribution_is_recognized_by_its_nodes_but_not_by_a_single_worker() {
        for (node, expected) in [
            (
                json!({"status": {"nodeInfo": {"osImage": "Talos (v1.12.6)"}}}),
                Some("Talos"),
            ),
            (
                json!({"status": {"nodeInfo": {"osImage": "Ubuntu 24.04 LTS"}}}),
                None,
            ),
            (
                json!({"spec": {"providerID": "kind://docker/kind/kind-worker"}}),
                Some("kind"),
            ),
            (
                json!({"spec": {"providerID": "aws:///eu-west-3a/i-0"}}),
                None,
            ),
            (
                json!({"metadata": {"annotations": {K3S_ARGUMENTS: r#"["agent"]"#}}}),
                Some("k3s"),
            ),
            (
                json!({"metadata": {"annotations": {RKE2_ARGUMENTS: r#"["server"]"#}}}),
                Some("RKE2"),
            ),
            (
                json!({"metadata": {"annotations": {K3S_ARGUMENTS: "damaged"}}}),
                None,
            ),
        ] {
            let nodes = [
                serde_json::from_value(node.clone()).unwrap(),
                Node::default(),
            ];

            assert_eq!(Distribution::detect(&nodes[..1]).name(), expected, "{node}");
            assert_eq!(Distribution::detect(&nodes), Distribution::Other, "{node}");
        }
    }

    #[test]
    fn a_worker_cannot_pose_as_a_server() {
        let mut worker =
            node_with_arguments("k3s", "server --cluster-cidr 10.9.0.0/16 --data-dir /etc");
        worker.labels_mut().clear();

        let k3s = Distribution::detect(&[worker, node_with_arguments("k3s", "server")]);
        assert_eq!(k3s.pod_cidrs(None), [K3S_IPV4_POD_CIDR]);
        assert_eq!(
            k3s.node_values()["cni"]["binPath"],
            "/var/lib/rancher/k3s/data/cni"
        );
    }

    #[test]
    fn the_annotation_of_flannel_counts_only_if_the_servers_are_not_nodes() {
        for (arguments, expected) in [("agent", true), ("server --flannel-backend none", false)] {
            let mut node = node_with_arguments("k3s", arguments);
            node.annotations_mut()
                .insert(FLANNEL_ANNOTATION.to_owned(), "host-gw".to_owned());

            let arguments = Arguments::read(&[node], K3S_ARGUMENTS).unwrap();
            assert_eq!(arguments.runs_flannel(), expected, "{arguments:?}");
        }
    }

    #[test]
    fn the_local_api_server_is_used_only_if_all_nodes_have_the_same_port() {
        for (name, nodes, expected) in [
            ("k3s", &["server", "agent"][..], Some("127.0.0.1:6444")),
            ("k3s", &["server"], Some("127.0.0.1:6444")),
            ("k3s", &["server --https-listen-port 443", "agent"], None),
            ("k3s", &["server --https-listen-port 443"], None),
            (
                "k3s",
                &[
                    "server --https-listen-port 7000",
                    "agent --lb-server-port 7001",
                ],
                Some("127.0.0.1:7001"),
            ),
            ("k3s", &["server", "server --disable-apiserver"], None),
            ("k3s", &["server", "agent --disable-apiserver-lb"], None),
            ("k3s", &["server --https-listen-port 65535", "agent"], None),
            ("rke2", &["server", "agent"], Some("127.0.0.1:6443")),
            ("rke2", &["server", "agent --lb-server-port 7001"], None),
            ("rke2", &["server", "agent --lb-server-port x"], None),
        ] {
            let address = cluster(name, nodes).local_api_server(&["10.42.0.0/16".to_owned()]);
            let address = address.map(|address| address.to_string());
            assert_eq!(address.as_deref(), expected, "{name}: {nodes:?}");
        }

        let ipv6 = cluster("k3s", &["server"]).local_api_server(&["fd00:42::/56".to_owned()]);
        assert_eq!(ipv6.unwrap().to_string(), "[::1]:6444");
    }

    #[test]
    fn the_pod_cidrs_of_k3s_come_from_its_servers() {
        for (nodes, node_ip, expected) in [
            (&["agent", "server"][..], "192.0.2.1", "10.42.0.0/16"),
            (&["server"], "2001:db8::1", "fd00:42::/56"),
            (
                &["server --cluster-cidr 10.1.0.0/16,fd10::/56"],
                "192.0.2.1",
                "10.1.0.0/16 fd10::/56",
            ),
            (
                &["server --cluster-cidr 10.1.0.0/16 --cluster-cidr fd10::/56"],
                "192.0.2.1",
                "10.1.0.0/16 fd10::/56",
            ),
            // The servers are no nodes, so a guess could be wrong.
            (&["agent"], "192.0.2.1", ""),
        ] {
            let cidrs = cluster("k3s", nodes).pod_cidrs(node_ip.parse().ok());
            assert_eq!(cidrs.join(" "), expected, "{nodes:?}");
        }
    }

    #[test]
    fn k3s_has_its_own_cni_directories_only_with_flannel() {
        for (server, expected) in [
            ("server --flannel-backend none", None),
            ("server", Some("/var/lib/rancher/k3s/agent/etc/cni/net.d")),
            (
                "server --data-dir /data/",
                Some("/data/agent/etc/cni/net.d"),
            ),
        ] {
            let values = cluster("k3s", &[server, "agent"]).node_values();
            assert_eq!(values["cni"]["confPath"].as_str(), expected, "{server}");
        }
    }

    #[test]
    fn kube_prism_is_used_only_if_talos_uses_it() {
        for (server, expected) in [
            ("https://127.0.0.1:7445", Some("127.0.0.1:7445")),
            ("https://localhost:7000/", Some("127.0.0.1:7000")),
            ("https://192.0.2.1:6443", None),
            ("https://api.example", None),
        ] {
            let kubeconfig =
                format!("clusters: [{{name: local, cluster: {{server: '{server}'}}}}]");
            let address = kube_prism(&kubeconfig).map(|address| address.to_string());
            assert_eq!(address.as_deref(), expected, "{server}");
        }
    }
}
