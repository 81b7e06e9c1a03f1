//! `clusterctl demo up`: starts two clusters with a small shop, which stay until `demo down`.
//!
//! ```text
//! web ─► service cart ─► service db         in both clusters; web sends five requests a second
//! ```
//!
//! Until both clusters are healthy, the lab belongs to this process. If it is interrupted, the lab is removed, by this
//! process or by the next `up` or `down`.

use std::collections::BTreeMap;
use std::env;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::Args;
use landbridge_lab::requirement::Requirement;
use landbridge_lab::{
    Deployment, Lab, LabError, LabName, LabSpec, PodWiring, Programs, RunningPod, data_of_kept,
};
use landbridge_output::{Mark, print_line, print_table};
use serde::{Deserialize, Serialize};

use crate::lab::{DEFAULT_LAB, LAB_VARIABLE, LabChoice, relay_command};
use crate::manifests::write_nodes;
use crate::mesh::{Mesh, PODS_PER_NODE, config_in, run_client};
use crate::program_name;

/// The manifests of a cluster. `$CLUSTER` and `$NUMBER` are replaced.
const MANIFEST: &str = include_str!("../../../deploy/demo/playground/cluster.yaml");

/// The address of the service `cart` in the manifests.
const CART: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 96, 0, 20)), 80);

/// Start two clusters with a small shop
///
/// The clusters `a` and `b` keep running until `down`. Use `clusterctl connect a b` to connect them.
#[derive(Args)]
#[command(after_help = "Examples:\n  clusterctl demo up\n  clusterctl connect a b")]
pub(crate) struct Up {
    #[command(flatten)]
    lab: LabChoice,
    /// Give both clusters the same ID, pod CIDRs and node IPs, as two default installations have
    #[arg(long)]
    equal_addresses: bool,
    /// Treat the clusters as unused once this process has exited, so that `clean` removes them
    #[arg(long, value_name = "PID")]
    until_exit: Option<u32>,
}

impl Up {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        if let Some(missing) = [Requirement::Namespaces, Requirement::Ebpf]
            .into_iter()
            .find_map(Requirement::missing)
        {
            bail!(missing);
        }
        let name = self.lab.lab;
        if landbridge_lab::remove_if_stale(&name)? {
            print_line("Removed what an interrupted `demo up` had left behind")?;
        }
        if let Some(config) = config_of(&name)? {
            let age = fs::metadata(config).and_then(|file| file.modified()).ok();
            let age = age
                .and_then(|started| started.elapsed().ok())
                .unwrap_or_default();
            let age = humantime::format_duration(Duration::from_secs(age.as_secs().max(1)));
            print_line(format_args!(
                "{} clusters a and b have been running for {age}",
                Mark::Good
            ))?;
            return print_next_steps(&name);
        }

        let start = Instant::now();
        print_line(
            "Starting clusters a and b: every node and pod is a network namespace of this machine",
        )?;
        let mut spec = LabSpec::new(name.clone())
            .with_clusters(2, 2, PODS_PER_NODE)
            .with_pods(PodWiring::Unwired);
        if self.equal_addresses {
            spec = spec.with_equal_addresses();
        }

        let mesh = Mesh::start_with(spec, Programs::beside_this()?, Default::default(), unpack)?;
        mesh.wait_until_healthy()
            .with_context(|| mesh.log_tails())?;
        let lines = [describe(&mesh.a), describe(&mesh.b)];
        write_pods(&mesh)?;
        // `clusterctl` looks for the clusters there.
        let link = config_in(mesh.lab.records());
        symlink(config_in(mesh.lab.data()), &link)
            .with_context(|| format!("cannot create {}", link.display()))?;
        mesh.keep(relay_command()?, self.until_exit)?;
        for line in lines {
            print_line(format_args!("{} {line}", Mark::Good))?;
        }
        print_line(format_args!(
            "{} web calls the global service cart, and cart calls db; ready after {:.1} s",
            Mark::Good,
            start.elapsed().as_secs_f64()
        ))?;
        print_next_steps(&name)
    }
}

/// Send requests through the shop, and count which clusters answer
#[derive(Args)]
#[command(after_help = "Examples:\n  clusterctl drain b\n  clusterctl demo requests")]
pub(crate) struct RequestsArgs {
    #[command(flatten)]
    lab: LabChoice,
    /// Number of requests from each cluster
    #[arg(long, default_value_t = 100, value_name = "N")]
    count: u32,
}

impl RequestsArgs {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let program = Programs::beside_this()?.clusterctl();
        let mut rows = Vec::new();
        for pod in ["a/web-1", "b/web-1"] {
            let host = self.lab.host(pod)?;
            let requests = run_client(host.command(&program)?, CART, self.count)?;
            rows.push([pod.to_owned(), "shop/cart".to_owned(), requests.to_string()]);
        }
        print_table(["FROM", "TO", "REQUESTS"], rows)
    }
}

/// The pods of both clusters, by names such as `a/web-1`.
pub(crate) type Pods = BTreeMap<String, PodPlace>;

/// Where a pod runs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PodPlace {
    /// A host of the lab.
    pub(crate) host: String,
    pub(crate) addresses: Vec<IpAddr>,
}

/// Writes the names of all pods, for commands that run programs in them.
fn write_pods(mesh: &Mesh) -> anyhow::Result<()> {
    let pods = [&mesh.a, &mesh.b].into_iter().flat_map(|cluster| {
        let place = move |pod: &RunningPod| {
            let place = PodPlace {
                host: pod.host().name().to_owned(),
                addresses: pod.addresses().to_vec(),
            };
            (format!("{}/{}", cluster.cluster(), pod.name()), place)
        };
        cluster.pods().iter().map(place)
    });
    let pods: Pods = pods.collect();
    let path = pods_in(mesh.lab.data());
    let text = serde_json::to_vec(&pods).context("cannot write the names of pods as JSON")?;
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Returns the pods of a lab with this data folder.
pub(crate) fn pods(data: &Path) -> Pods {
    // A lab without clusters has no such file.
    fs::read(pods_in(data))
        .ok()
        .and_then(|text| serde_json::from_slice(&text).ok())
        .unwrap_or_default()
}

fn pods_in(data: &Path) -> PathBuf {
    data.join("pods.json")
}

fn describe(cluster: &Deployment) -> String {
    let nodes: Vec<&str> = cluster.nodes().map(landbridge_lab::Host::name).collect();
    let pods: Vec<&str> = cluster.pods().iter().map(RunningPod::name).collect();
    format!(
        "cluster {}: nodes {}, pods {}",
        cluster.cluster(),
        nodes.join(", "),
        pods.join(", ")
    )
}

fn print_next_steps(lab: &LabName) -> anyhow::Result<()> {
    // Only root can use the clusters, because their programs run as root.
    let sudo = if env::var_os("SUDO_USER").is_some() {
        "sudo "
    } else {
        ""
    };
    let program = format!("{sudo}{}", program_name());
    print_line("\nTry next:")?;
    if lab.as_str() != chosen_lab() {
        print_line(format_args!("  export {LAB_VARIABLE}={lab}"))?;
    }
    for command in [
        "connect a b",
        "status",
        "ui",
        "services",
        "demo requests",
        "drain b",
    ] {
        print_line(format_args!("  {program} {command}"))?;
    }
    print_line(format_args!("Remove everything:\n  {program} demo down"))
}

/// Writes the manifests of both clusters.
fn unpack(lab: &Lab, folder: &Path) -> anyhow::Result<PathBuf> {
    for cluster in &lab.spec().clusters {
        let folder = folder.join(&cluster.name);
        let subnet = cluster.subnet_behind_nat.unwrap_or(cluster.number);
        let manifest = MANIFEST
            .replace("$CLUSTER", &cluster.name)
            .replace("$NUMBER", &subnet.to_string());
        fs::create_dir_all(&folder)
            .and_then(|()| fs::write(folder.join("cluster.yaml"), manifest))
            .with_context(|| format!("cannot write to {}", folder.display()))?;
    }

    write_nodes(lab, folder)?;
    Ok(folder.to_owned())
}

/// The lab that commands without the flag `--lab` use.
fn chosen_lab() -> String {
    env::var(LAB_VARIABLE).unwrap_or_else(|_| DEFAULT_LAB.to_owned())
}

/// Returns the file that names the clusters of a running demo.
fn config_of(name: &LabName) -> Result<Option<PathBuf>, LabError> {
    Ok(data_of_kept(name)?
        .map(|data| config_in(&data))
        .filter(|config| config.exists()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manifest_has_the_address_of_cart() {
        let services = MANIFEST
            .split("---")
            .find(|document| document.contains("kind: Service\nmetadata:\n  name: cart"));
        assert!(
            services
                .unwrap()
                .contains(&format!("clusterIP: {}\n", CART.ip()))
        );
    }
}
