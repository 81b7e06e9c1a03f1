//! Clusters behind firewalls, which reach each other only through border nodes or a transit cluster.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use landbridge_kvstore_schema::{BORDER_LABEL, BORDER_PORT};
use landbridge_lab::{
    ClusterAddresses, Deployment, Firewall, Flags, Lab, LabName, LabSpec, PodWiring, Port, Programs,
};
use serde_json::{Value, json};

use crate::Mesh;
use crate::manifests;
use crate::mesh::{config_in, write_config};

const STORE_PORT: u16 = 2379;
const INVITE_PORT: u16 = 2391;

/// The nodes of a cluster, and what its firewall lets in.
#[derive(Clone, Copy, Debug)]
pub struct Site {
    pub nodes: u8,
    /// The numbers of the border nodes. The firewall forwards the border port to each of them.
    pub borders: &'static [u8],
    /// Whether the firewall forwards the store and invite ports to the first node.
    pub has_open_store: bool,
}

impl Site {
    /// A cluster that can only dial out.
    pub const fn closed(nodes: u8) -> Self {
        Self {
            nodes,
            borders: &[],
            has_open_store: false,
        }
    }

    /// Opens the site's ports.
    ///
    /// # Errors
    /// If the firewall refuses a rule.
    pub fn open_ports(self, firewall: &Firewall, cluster: ClusterAddresses) -> Result<()> {
        for &border in self.borders {
            firewall.open(cluster.node(border), Port::Udp(BORDER_PORT))?;
        }
        if self.has_open_store {
            firewall.open(cluster.node(1), Port::Tcp(STORE_PORT))?;
            firewall.open(cluster.node(1), Port::Tcp(INVITE_PORT))?;
        }
        Ok(())
    }

    /// Labels the Node object of a border node, and removes the public address from any other.
    pub(crate) fn adjust_node(self, number: u8, node: &mut Value) {
        if self.borders.contains(&number) {
            node["metadata"]["labels"][BORDER_LABEL] = json!("true");
        } else if let Some(addresses) = node["status"]["addresses"].as_array_mut() {
            addresses.retain(|address| address["type"] != "ExternalIP");
        }
    }

    /// Returns the Node object of a node. `Deployment::apply` replaces it under the node's name.
    ///
    /// # Errors
    /// If the lab has no such cluster.
    pub fn node_object(self, lab: &Lab, cluster: &str, number: u8) -> Result<Value> {
        let addresses = lab.cluster(cluster).context("the lab lacks a cluster")?;
        let addresses = addresses.node(number);
        let pod_cidrs = addresses.pod_cidrs().map(|cidr| cidr.to_string());

        let mut node = manifests::node(&format!("{cluster}{number}"), addresses, &pod_cidrs);
        self.adjust_node(number, &mut node);
        Ok(node)
    }

    fn write_manifests(self, lab: &Lab, cluster: &str, folder: &Path) -> Result<()> {
        let folder = folder.join(cluster);
        fs::create_dir_all(&folder)?;

        for number in 1..=self.nodes {
            let node = format!("{cluster}{number}");
            let object = self.node_object(lab, cluster, number)?;
            fs::write(folder.join(format!("{node}.yaml")), object.to_string())?;

            let pod = format!(
                "apiVersion: v1\nkind: Pod\nmetadata: {{name: pod-{node}, namespace: shop, labels: {{app: {node}}}}}\n\
                 spec: {{nodeName: {node}, containers: [{{name: idle, command: [sleep, infinity]}}]}}\n"
            );
            fs::write(folder.join(format!("pod-{node}.yaml")), pod)?;
        }
        Ok(())
    }
}

/// What belongs to a [`Mesh`] behind firewalls. Drop it before the mesh.
pub struct Sites {
    /// Cluster `c`, if there are three sites.
    pub third: Option<Deployment>,
    pub firewall: Firewall,
}

impl Sites {
    /// Starts the clusters `a`, `b` and perhaps `c`, which are not connected yet. Each node has an idle
    /// pod such as `shop/pod-a1`. `change` may choose other addresses.
    ///
    /// # Errors
    /// As [`Mesh::start`].
    pub fn start(
        name: LabName,
        sites: &[Site],
        flags: Flags<'_>,
        change: impl FnOnce(LabSpec) -> LabSpec,
    ) -> Result<(Self, Mesh)> {
        let mut spec = LabSpec::new(name)
            .with_clusters(sites.len().try_into()?, 1, 1)
            .with_pods(PodWiring::Unwired);
        for (cluster, site) in spec.clusters.iter_mut().zip(sites) {
            cluster.nodes = site.nodes;
            cluster.has_one_apiserver = true;
        }

        let programs = Programs::beside_this()?;
        let mut third_manifests = None;
        let write_manifests = |lab: &Lab, folder: &Path| {
            for (cluster, site) in lab.spec().clusters.iter().zip(sites) {
                site.write_manifests(lab, &cluster.name, folder)?;
            }
            third_manifests = Some(folder.join("c")).filter(|folder| folder.exists());
            Ok(folder.to_owned())
        };
        let spec = change(spec).with_nat();
        let mesh = Mesh::start_with(spec, programs.clone(), [flags; 2], write_manifests)?;

        let lab = &mesh.lab;
        let third = third_manifests
            .map(|folder| Deployment::start_with(lab, "c", &programs, &folder, flags))
            .transpose()?;
        let clusters = [&mesh.a, &mesh.b].into_iter().chain(&third);
        write_config(&config_in(lab.data()), clusters)?;

        let firewall = Firewall::start(lab)?;
        for (cluster, site) in lab.spec().clusters.iter().zip(sites) {
            let addresses = lab.cluster(&cluster.name);
            site.open_ports(&firewall, addresses.context("the lab lacks a cluster")?)?;
        }
        Ok((Self { third, firewall }, mesh))
    }
}

/// Returns the bytes that a node has forwarded from one cluster to another, given its agent's metrics.
///
/// # Errors
/// If the sample is not a number.
pub fn forwarded_bytes(metrics: &str, from: &str, to: &str) -> Result<u64> {
    let sample = format!(
        r#"landbridge_agent_forwarded_bytes_total{{from_cluster="{from}",to_cluster="{to}"}} "#
    );
    let value = metrics.lines().find_map(|line| line.strip_prefix(&sample));
    Ok(value.unwrap_or("0").parse()?)
}
