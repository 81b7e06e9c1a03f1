//! The apiservers of a cluster: one on its first node, or three on the first three.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::{DeploymentError, Programs, wait_for_socket};
use crate::address::ClusterAddresses;
use crate::spec::{ClusterSpec, LabSpec};
use crate::{Host, Process};

/// A cluster with this many nodes has as many replicas.
const REPLICAS: usize = 3;

/// A replica of the apiserver.
#[derive(Debug)]
pub(super) struct Apiserver {
    pub(super) node: Host,
    /// The data directory.
    pub(super) data: PathBuf,
    /// URL of the store for clients.
    pub(super) url: String,
    pub(super) process: Process,
}

/// The cluster's name is in the environment, where it can be changed for a restart.
pub(super) const CLUSTER_NAME_VARIABLE: &str = "LANDBRIDGE_APISERVER_CLUSTER";

/// Starts all replicas, which read their manifests from one folder.
pub(super) fn start_all(
    nodes: &[Host],
    lab: &LabSpec,
    spec: &ClusterSpec,
    programs: &Programs,
    manifests: &Path,
    flags: &[&str],
) -> Result<Vec<Apiserver>, DeploymentError> {
    let nodes = if spec.has_one_apiserver || nodes.len() < REPLICAS {
        &nodes[..1]
    } else {
        &nodes[..REPLICAS]
    };
    let socket = |node: &Host, port: u16| {
        SocketAddr::new(node.address().expect("nodes have addresses"), port)
    };
    let url = |node: &Host, port: u16| format!("https://{}", socket(node, port));
    let list = nodes
        .iter()
        .map(|node| format!("{}={}", node.name(), url(node, 2380)));
    let list = list.collect::<Vec<_>>().join(",");
    let mut replicas: Vec<Apiserver> = Vec::new();
    for node in nodes {
        let data = node.data_folder()?.join("apiserver");
        // The first one has created the CA.
        if let Some(first) = replicas.first() {
            copy_ca(&first.data.join("pki"), &data.join("pki"))?;
        }
        let mut command = node.command(programs.apiserver())?;
        command.args(["serve", "--cluster-id", &spec.id().to_string()]);
        command.env(CLUSTER_NAME_VARIABLE, &spec.name);
        command
            .arg("--data-dir")
            .arg(&data)
            .arg("--manifests")
            .arg(manifests);
        command.arg("--admin-socket").arg(admin_socket(&data));
        command
            .arg("--hubble-relay-listen")
            .arg(socket(node, 4245).to_string());
        if !spec.is_ipv6_only && lab.clusters.iter().any(|other| other.is_ipv6_only) {
            let [ipv4, ipv6] = node.addresses().expect("nodes have addresses");
            command.args(["--listen", "[::]:2379"]);
            command
                .arg("--advertise")
                .arg(format!("https://{ipv4}:2379,https://[{ipv6}]:2379"));
        } else {
            command.arg("--listen").arg(socket(node, 2379).to_string());
            command.arg("--advertise").arg(url(node, 2379));
        }
        let pod_cidrs = [
            format!("10.{}.0.0/16", spec.pod_cidr_number),
            format!("fd10:{:x}::/32", spec.pod_cidr_number),
        ];
        let service_cidrs = ["10.96.0.0/16", "fd10:96::/112"].map(str::to_owned);
        let first = usize::from(socket(node, 0).is_ipv6());
        command.arg("--pod-cidr").arg(pod_cidrs[first..].join(","));
        command
            .arg("--service-cidr")
            .arg(service_cidrs[first..].join(","));
        let addresses = ClusterAddresses::of(spec);
        for public in nodes
            .iter()
            .filter_map(|node| node.node_addresses()?.public())
        {
            command.args(["--public-url", &format!("https://{public}:2379")]);
        }
        command.args(["--load-balancer-pool", &addresses.load_balancer_pool()]);
        // Earlier versions ignore the variable, and would refuse a flag.
        command.env("LANDBRIDGE_APISERVER_EXTERNAL_IP_CIDR", "198.51.100.0/28");
        command.arg("--external-ips=true").args(flags);
        if nodes.len() > 1 {
            command.args(["--name", node.name(), "--replicas", &list]);
        }
        let process = node.spawn("apiserver", command)?;
        let mut replica = Apiserver {
            node: node.clone(),
            data,
            url: url(node, 2379),
            process,
        };
        if replicas.is_empty() {
            replica.wait_until_ready()?;
        }
        replicas.push(replica);
    }
    replicas
        .iter_mut()
        .try_for_each(Apiserver::wait_until_ready)?;
    Ok(replicas)
}

impl Apiserver {
    pub(super) fn wait_until_ready(&mut self) -> Result<(), DeploymentError> {
        let socket = self.admin_socket();
        wait_for_socket(&mut self.process, "landbridge-apiserver", &socket)
    }

    pub(super) fn admin_socket(&self) -> PathBuf {
        admin_socket(&self.data)
    }
}

/// The socket of the admin API of an apiserver with this data directory.
fn admin_socket(data: &Path) -> PathBuf {
    data.join("admin.sock")
}

/// Copies the CA of a cluster for another replica.
pub(super) fn copy_ca(from: &Path, to: &Path) -> Result<(), DeploymentError> {
    fs::create_dir_all(to).map_err(DeploymentError::file("create", to))?;
    for name in ["ca.crt", "ca.key"] {
        fs::copy(from.join(name), to.join(name))
            .map_err(DeploymentError::file("copy", &from.join(name)))?;
    }
    Ok(())
}
