//! Runs a real Kubernetes on a cluster of a lab, with Landbridge as its network.
//!
//! ```text
//! host a1       landbridge-kvstore ◄── kube-apiserver ◄── controller manager, scheduler, landbridge-apiserver
//!                                           ▲
//! hosts a2, …   containerd, kubelet ────────┘   landbridge-agent     each of these hosts is a node
//! ```
//!
//! `cargo xtask setup` builds the programs of Kubernetes from the Go module in `tests/kubernetes`. There is no
//! image registry: all pods run [`BUSYBOX_IMAGE`]. kube-proxy only runs with the reference plugins.

mod cgroups;
mod control_plane;
mod distribution;
mod forward;
mod image;
mod node;
mod pki;
mod programs;

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use self::control_plane::{ControlPlane, SERVICE_CIDRS};
use self::node::{Node, NodeConfig};
use crate::deployment::{run_to_end, wait_for_socket};
use crate::error::{IoContext, last_lines, write_error};
use crate::{DeploymentError, Host, Lab, LabError, PodWiring, Programs};

pub(crate) use self::cgroups::remove_v1 as remove_v1_cgroups;
pub use self::distribution::Distribution;
pub(crate) use self::image::BUSYBOX;
pub use self::image::{
    BUSYBOX_IMAGE, ContainerImage, install_busybox, install_program, write_images,
};
pub use self::programs::KubernetesPrograms;

/// Objects of a new cluster need seconds, but the machine may be busy.
const WAIT_TIMEOUT: &str = "--timeout=600s";
const DNS_MANIFEST: &str = include_str!("kubernetes/dns.yaml");

/// The network for pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodNetwork {
    Landbridge,
    /// Landbridge with direct routing in place of tunnels.
    DirectLandbridge,
    /// Landbridge with XDP and direct server return.
    EdgeLandbridge,
    /// kube-proxy, the reference CNI plugins and a route to each other node, to compare Landbridge with.
    Reference,
    /// Likewise with the plugin `ptp` in place of `bridge`, as on GKE.
    RoutedReference,
    /// Nodes stay `NotReady` until something installs a CNI plugin.
    None,
    /// A cluster that imitates a distribution, and has no CNI plugin for pods yet.
    NoneOn(Distribution),
}

impl PodNetwork {
    const fn distribution(self) -> Option<Distribution> {
        match self {
            Self::NoneOn(distribution) => Some(distribution),
            _ => None,
        }
    }

    const fn is_landbridge(self) -> bool {
        matches!(
            self,
            Self::Landbridge | Self::DirectLandbridge | Self::EdgeLandbridge
        )
    }
}

/// A running Kubernetes. Dropping this ends it. Its files stay until the lab is removed.
#[derive(Debug)]
pub struct Kubernetes {
    cluster: String,
    nodes: Vec<Node>,
    control_plane: ControlPlane,
}

impl Kubernetes {
    /// Starts Kubernetes on the hosts of `cluster`, and waits until its nodes and its DNS server are ready.
    ///
    /// The first host runs the control plane, each other host is a node. The lab needs no pods, and
    /// [`PodWiring::Unwired`].
    ///
    /// # Errors
    /// [`DeploymentError`], with the ends of all logs.
    ///
    /// # Panics
    /// Never, because a cluster of a lab has addresses.
    pub fn start(
        lab: &Lab,
        cluster: &str,
        landbridge: &Programs,
        kubernetes: &KubernetesPrograms,
        network: PodNetwork,
    ) -> Result<Self, DeploymentError> {
        let spec = lab.spec().clusters.iter().find(|spec| spec.name == cluster);
        let spec = spec.ok_or_else(|| DeploymentError::NoSuchCluster(cluster.to_owned()))?;
        if lab.spec().pods != PodWiring::Unwired {
            let reason =
                "the routes of PodWiring::Routed do not fit the pod CIDRs that Kubernetes assigns";
            return Err(LabError::InvalidSpec(reason.to_owned()).into());
        }
        let addresses = lab
            .cluster(cluster)
            .expect("a cluster with a spec has addresses");
        let host = |number: u8| lab.host(&format!("{cluster}{number}"));
        let distribution = network.distribution();
        let control_plane = ControlPlane::start(
            host(1)?,
            addresses,
            cluster,
            landbridge,
            kubernetes.clone(),
            distribution,
        )?;
        let mut this = Self {
            cluster: cluster.to_owned(),
            nodes: Vec::new(),
            control_plane,
        };
        if network.is_landbridge() {
            this.start_landbridge(landbridge, spec.number)?;
        }
        if network == PodNetwork::EdgeLandbridge {
            lab.allow_xdp(cluster)?;
        }
        let config = NodeConfig {
            lab: lab.spec().name.clone(),
            landbridge: landbridge.clone(),
            kubernetes: kubernetes.clone(),
            kubeconfig: this
                .control_plane
                .pki
                .kubeconfig(cluster, &this.control_plane.url()),
            ca: this.control_plane.pki.ca.clone(),
            api_server: this.control_plane.api_server,
            distribution,
        };
        for number in 2..=spec.nodes {
            let mut node = Node::install(host(number)?, config.clone())?;
            if network.is_landbridge() {
                let settings: &[_] = match network {
                    PodNetwork::DirectLandbridge => &[("ROUTING", "direct")],
                    PodNetwork::EdgeLandbridge => {
                        &[("ACCELERATION", "native"), ("FORWARDING_MODE", "dsr")]
                    }
                    _ => &[],
                };
                node.install_agent(
                    cluster,
                    spec.number,
                    &this.store_url(),
                    &this.landbridge_data(),
                    settings,
                )?;
            }
            this.nodes.push(node);
        }
        this.create_objects(distribution)?;
        if matches!(
            network,
            PodNetwork::DirectLandbridge | PodNetwork::Reference | PodNetwork::RoutedReference
        ) {
            let pod_cidrs = this.pod_cidrs()?;
            for node in &this.nodes {
                this.add_routes(&node.host, &pod_cidrs)?;
            }
            if network == PodNetwork::RoutedReference {
                // Nothing masquerades these pods.
                this.add_routes(&this.control_plane.host, &pod_cidrs)?;
            }
            if network != PodNetwork::DirectLandbridge {
                for (node, pod_cidrs) in this.nodes.iter().zip(&pod_cidrs) {
                    node.install_reference_plugins(
                        pod_cidrs,
                        network == PodNetwork::RoutedReference,
                    )?;
                }
            }
        }
        for node in &mut this.nodes {
            node.power_on()?;
        }
        // The kubelet reports this after containerd has started.
        this.wait_for(
            "jsonpath={.status.nodeInfo.operatingSystem}=linux",
            &["node", "--all"],
        )?;
        if !matches!(network, PodNetwork::None | PodNetwork::NoneOn(_)) {
            this.wait_for("condition=Ready", &["node", "--all"])?;
            this.wait_for(
                "condition=Available",
                &["deployment/coredns", "--namespace=kube-system"],
            )?;
        }
        Ok(this)
    }

    /// Where nodes have cgroup v2: the value of `cgroup.hostRoot` in a chart.
    pub fn cgroup_root() -> &'static str {
        const HYBRID: &str = "/sys/fs/cgroup/unified";
        if Path::new(HYBRID).exists() {
            HYBRID
        } else {
            "/sys/fs/cgroup"
        }
    }

    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The kubeconfig of the cluster's administrator. It works on the hosts of the lab.
    pub fn kubeconfig(&self) -> &Path {
        &self.control_plane.kubeconfig
    }

    /// Makes the API server reachable from the machine, until the process ends. Returns a kubeconfig for it.
    ///
    /// # Errors
    /// [`LabError`] if no port is free, or the kubeconfig cannot be written.
    pub fn open_to_machine(&self) -> Result<PathBuf, LabError> {
        let address = forward::forward(self.control_plane(), self.control_plane.api_server)?;
        let path = self.control_plane.folder().join("kubeconfig-of-machine");
        write(
            &path,
            self.control_plane
                .pki
                .kubeconfig(&self.cluster, &format!("https://{address}")),
        )?;
        Ok(path)
    }

    /// The host of the control plane.
    pub fn control_plane(&self) -> &Host {
        &self.control_plane.host
    }

    /// The socket of the admin API of Landbridge.
    pub fn admin_socket(&self) -> PathBuf {
        self.control_plane.folder().join("admin.sock")
    }

    /// Runs kubectl to its end, and returns its standard output.
    ///
    /// # Errors
    /// [`DeploymentError::Failed`] with the output of kubectl.
    pub fn kubectl(&self, args: &[&str]) -> Result<String, DeploymentError> {
        run_kubectl(&mut self.kubectl_command(args)?)
    }

    /// Returns a kubectl command that knows the cluster.
    ///
    /// # Errors
    /// [`LabError::Io`] if the lab is gone.
    pub fn kubectl_command(&self, args: &[&str]) -> Result<Command, LabError> {
        self.control_plane.kubectl(args)
    }

    /// Applies a manifest.
    ///
    /// # Errors
    /// [`DeploymentError::Failed`] with the output of kubectl.
    pub fn apply(&self, manifest: &str) -> Result<(), DeploymentError> {
        let context = || "hand a manifest to kubectl".to_owned();
        let mut input = tempfile::tempfile().context(context)?;
        input
            .write_all(manifest.as_bytes())
            .and_then(|()| input.rewind())
            .context(context)?;
        run_kubectl(
            self.kubectl_command(&["apply", "--filename", "-"])?
                .stdin(input),
        )
        .map(drop)
    }

    /// Waits until objects have a condition, with `kubectl wait`.
    ///
    /// # Errors
    /// [`DeploymentError::NotReady`] with the ends of all logs.
    pub fn wait_for(&self, condition: &str, objects: &[&str]) -> Result<(), DeploymentError> {
        let condition = format!("--for={condition}");
        let args = [&["wait", &condition, WAIT_TIMEOUT], objects].concat();
        self.kubectl(&args)
            .map(drop)
            .map_err(|error| DeploymentError::NotReady {
                reason: error.to_string(),
                logs: self.log_tails(),
            })
    }

    /// Kills all processes of a node at once, as a power failure does.
    ///
    /// # Errors
    /// [`DeploymentError::NoSuchNode`], or [`LabError`] if processes are left.
    pub fn kill_node(&mut self, name: &str) -> Result<(), DeploymentError> {
        let position = self.position(name)?;
        Ok(self.nodes[position].power_off()?)
    }

    /// Starts a killed node again.
    ///
    /// # Errors
    /// [`DeploymentError::NoSuchNode`], or [`LabError::Io`] if its first process cannot be started.
    pub fn start_node(&mut self, name: &str) -> Result<(), DeploymentError> {
        let position = self.position(name)?;
        self.nodes[position].power_on()
    }

    /// Kills all processes of the cluster at once, including those of pods.
    ///
    /// # Errors
    /// [`LabError`] if processes are left.
    pub fn kill(&mut self) -> Result<(), DeploymentError> {
        self.control_plane.host.kill()?;
        for node in &mut self.nodes {
            node.power_off()?;
        }
        Ok(())
    }

    /// Returns a command that runs on a node, as if it were one of its system services.
    ///
    /// # Errors
    /// [`DeploymentError::NoSuchNode`], or [`LabError::Io`] if the node is off.
    pub fn node_command(
        &self,
        node: &str,
        program: impl AsRef<OsStr>,
    ) -> Result<Command, DeploymentError> {
        Ok(self.nodes[self.position(node)?].command(program)?)
    }

    /// Adds the images of an archive to all nodes.
    ///
    /// # Errors
    /// [`DeploymentError::Failed`] with the output of `ctr`.
    pub fn import_images(&self, archive: &Path) -> Result<(), DeploymentError> {
        for node in &self.nodes {
            let input = File::open(archive).map_err(DeploymentError::file("open", archive))?;
            let mut import = node.command("/opt/kubernetes/ctr")?;
            import
                .args(["--namespace", "k8s.io", "images", "import", "-"])
                .stdin(input);
            run_to_end("ctr images import", &mut import)?;
        }
        Ok(())
    }

    /// Path and end of each log, to show with an error.
    pub fn log_tails(&self) -> String {
        let nodes = self.nodes.iter().map(Node::log_tails);
        [self.control_plane.log_tails()]
            .into_iter()
            .chain(nodes)
            .collect()
    }

    /// Creates the nodes, the DNS server, and the objects of a distribution.
    fn create_objects(&self, distribution: Option<Distribution>) -> Result<(), DeploymentError> {
        let pod_cidrs = &self.control_plane.pod_cidrs;
        let mut objects = distribution.map_or_else(Vec::new, |distribution| {
            distribution.system_objects(pod_cidrs)
        });

        // A kubelet that has to create its Node object itself can stay NotReady for minutes on a busy machine.
        for (position, node) in self.nodes.iter().enumerate() {
            let mut node =
                json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": node.host.name()}});
            if let Some(distribution) = distribution {
                distribution.describe_node(&mut node, position == 0, pod_cidrs);
            }
            objects.push(node);
        }

        if distribution.is_some() {
            // A pod is refused until its namespace has this account.
            self.wait_for(
                "create",
                &["serviceaccount/default", "--namespace=kube-system"],
            )?;
        }
        self.apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string())?;

        if distribution == Some(Distribution::Talos) {
            // CoreDNS forwards queries for other names to the DNS server of its node.
            let manifest = DNS_MANIFEST
                .replace(
                    "      cache 5",
                    "      forward . /etc/resolv.conf\n      cache 5",
                )
                .replace(
                    "      serviceAccountName:",
                    "      dnsPolicy: Default\n      serviceAccountName:",
                );
            return self.apply(&manifest);
        }
        self.apply(DNS_MANIFEST)
    }

    fn start_landbridge(
        &mut self,
        programs: &Programs,
        cluster_id: u8,
    ) -> Result<(), DeploymentError> {
        let mut command = self.control_plane.host.command(programs.apiserver())?;
        command.args([
            "serve",
            "--cluster",
            &self.cluster,
            "--cluster-id",
            &cluster_id.to_string(),
        ]);
        command.arg("--kubeconfig").arg(self.kubeconfig());
        command
            .arg("--data-dir")
            .arg(self.landbridge_data())
            .arg("--admin-socket")
            .arg(self.admin_socket());
        command.args(["--advertise", &self.store_url()]);
        command.args([
            "--pod-cidr",
            &self.control_plane.pod_cidrs,
            "--service-cidr",
            SERVICE_CIDRS,
        ]);
        command.args([
            "--load-balancer-pool",
            &self.control_plane.load_balancer_pool,
        ]);
        // Kubernetes' own tests use them.
        command.arg("--external-ips=true");
        self.control_plane.spawn("landbridge-apiserver", command)?;
        let socket = self.admin_socket();
        wait_for_socket(
            self.control_plane.last_process(),
            "landbridge-apiserver",
            &socket,
        )
    }

    /// Waits for the pod CIDRs of all nodes: one for IPv4, one for IPv6.
    fn pod_cidrs(&self) -> Result<Vec<Vec<String>>, DeploymentError> {
        self.wait_for("jsonpath={.spec.podCIDRs}", &["node", "--all"])?;
        let pod_cidrs = |node: &Node| {
            let args = [
                "get",
                "node",
                node.host.name(),
                "--output=jsonpath={.spec.podCIDRs[*]}",
            ];
            Ok(self
                .kubectl(&args)?
                .split_whitespace()
                .map(str::to_owned)
                .collect())
        };
        self.nodes.iter().map(pod_cidrs).collect()
    }

    /// Lets the API server reach pods, for proxy requests to them. Clouds add such routes, too.
    ///
    /// # Errors
    /// [`DeploymentError`] if the nodes have no pod CIDRs, or a route cannot be added.
    pub fn route_api_server_to_pods(&self) -> Result<(), DeploymentError> {
        self.add_routes(self.control_plane(), &self.pod_cidrs()?)
    }

    /// Adds routes to the pods of all other nodes on a host.
    fn add_routes(&self, host: &Host, pod_cidrs: &[Vec<String>]) -> Result<(), DeploymentError> {
        let others = self
            .nodes
            .iter()
            .zip(pod_cidrs)
            .filter(|(node, _)| node.host.name() != host.name());
        for (node, pod_cidrs) in others {
            let addresses = node
                .host
                .addresses()
                .expect("nodes of a lab have addresses");
            for (pod_cidr, address) in pod_cidrs.iter().zip(addresses) {
                let mut route = host.command("ip")?;
                route.args(["route", "replace", pod_cidr, "via", &address.to_string()]);
                run_to_end("ip route replace", &mut route)?;
            }
        }
        Ok(())
    }

    /// Where nodes and other clusters reach the store of Landbridge.
    fn store_url(&self) -> String {
        let [address, _] = self
            .control_plane
            .host
            .addresses()
            .expect("nodes of a lab have addresses");
        format!("https://{address}:2379")
    }

    fn landbridge_data(&self) -> PathBuf {
        self.control_plane.folder().join("landbridge")
    }

    fn position(&self, name: &str) -> Result<usize, DeploymentError> {
        let position = self.nodes.iter().position(|node| node.host.name() == name);
        position.ok_or_else(|| DeploymentError::NoSuchNode {
            cluster: self.cluster.clone(),
            node: name.to_owned(),
        })
    }
}

fn run_kubectl(command: &mut Command) -> Result<String, DeploymentError> {
    let name = command
        .get_args()
        .map(OsStr::to_string_lossy)
        .fold("kubectl".to_owned(), |name, word| name + " " + &word);
    let output = run_to_end(&name, command)?;
    Ok(String::from_utf8_lossy(&output).into_owned())
}

fn log_tail(path: &Path) -> String {
    let log = fs::read(path).unwrap_or_default();
    format!(
        "{}:\n{}\n",
        path.display(),
        last_lines(&String::from_utf8_lossy(&log))
    )
}

fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<(), LabError> {
    fs::write(path, content).map_err(|error| write_error(path, error))
}
