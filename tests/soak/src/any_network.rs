//! Three real Kubernetes clusters that have the same ID, pod CIDRs, service CIDRs and node IPs.

use std::ffi::OsString;
use std::process::Command;
use std::{env, thread};

use anyhow::{Context, Result, anyhow, ensure};
use landbridge_kvstore_schema::{BORDER_LABEL, BORDER_PORT};
use landbridge_lab::{
    Firewall, Kubernetes, KubernetesPrograms, Lab, LabName, LabSpec, PodNetwork, PodWiring, Port,
    Programs,
};
use landbridge_soak::two_clusters::kubectl;

const CLUSTERS: [&str; 3] = ["a", "b", "c"];
/// The first host of a cluster is its control plane, and the second is its only node.
const NODE: u8 = 2;
const STORE_PORT: u16 = 2479;

/// Connect three real clusters that have the same addresses, and run `connectivity test`
///
/// Needs root. It takes a few minutes on 2 cores.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Put the clusters behind firewalls, and connect two of them through the third
    #[arg(long)]
    firewalls: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let programs = Programs::beside_this()?;
    let spec = LabSpec::new(LabName::unique("any")?)
        .with_clusters(3, NODE, 0)
        .with_pods(PodWiring::Unwired)
        .with_equal_addresses();
    let lab = Lab::start(spec)?;
    let firewall = args.firewalls.then(|| Firewall::start(&lab)).transpose()?;
    let clusters = start_clusters(&lab, &programs)?;

    // No host of the lab can reach all three API servers, because they have the same IP.
    let kubeconfigs = clusters.iter().map(Kubernetes::open_to_machine);
    let operator = Operator {
        programs: &programs,
        kubeconfig: env::join_paths(kubeconfigs.collect::<Result<Vec<_>, _>>()?)?,
    };

    for cluster in &clusters {
        operator.install(cluster, args.firewalls)?;
    }

    match firewall {
        Some(firewall) => connect_through_firewalls(&lab, &firewall, &clusters, &operator)?,
        None => connect_directly(&lab, &clusters, &operator)?,
    }
    operator.clusterctl("connectivity test a b c --timeout 5m", 0, "")?;

    println!("three clusters with the same addresses have passed the connectivity test");
    Ok(())
}

fn connect_directly(lab: &Lab, clusters: &[Kubernetes], operator: &Operator<'_>) -> Result<()> {
    operator.clusterctl("connect a b", 1, "clustermesh.apiserver.publicURLs")?;

    // Cluster c gets no URL for its store, so it has to offer its store to the others.
    for cluster in &clusters[..2] {
        operator.publish_store(lab, cluster)?;
    }
    for cluster in clusters {
        annotate_node(lab, cluster)?;
    }

    operator.clusterctl("connect a b c --timeout 3m", 0, "connected")?;
    operator.clusterctl("peers a b c -o wide", 0, "opened by the peer")
}

/// Follows `docs/border-nodes.md`. Only cluster c has open ports.
fn connect_through_firewalls(
    lab: &Lab,
    firewall: &Firewall,
    clusters: &[Kubernetes],
    operator: &Operator<'_>,
) -> Result<()> {
    let transit = &clusters[2];
    operator.publish_store(lab, transit)?;
    annotate_node(lab, transit)?;
    kubectl(transit, &format!("label node c{NODE} {BORDER_LABEL}=true"))?;

    let node = lab
        .cluster("c")
        .context("there is no cluster c")?
        .node(NODE);
    firewall.open(node, Port::Udp(BORDER_PORT))?;
    firewall.open(node, Port::Tcp(STORE_PORT))?;

    operator.clusterctl("connect a b c --via c --timeout 3m", 0, "connected")?;
    operator.clusterctl("peers a b c -o wide", 0, "via the transit cluster")?;

    // The new pod takes the forwarder over from the old one.
    for command in ["restart", "status --timeout 3m"] {
        kubectl(
            transit,
            &format!("-n landbridge-system rollout {command} daemonset/landbridge-proxy"),
        )?;
    }
    Ok(())
}

fn annotate_node(lab: &Lab, cluster: &Kubernetes) -> Result<()> {
    let name = cluster.cluster();
    let annotation = format!(
        "landbridge.io/public-address={}",
        public_address(lab, name)?
    );
    kubectl(cluster, &format!("annotate node {name}{NODE} {annotation}")).map(drop)
}

fn start_clusters(lab: &Lab, programs: &Programs) -> Result<Vec<Kubernetes>> {
    let kubernetes = KubernetesPrograms::find()
        .context("Kubernetes is not built: use `cargo xtask soak any-network`")?;
    let start = |name| Kubernetes::start(lab, name, programs, &kubernetes, PodNetwork::None);

    thread::scope(|scope| {
        let threads = CLUSTERS.map(|name| scope.spawn(move || start(name)));

        let mut clusters = Vec::new();
        for thread in threads {
            let outcome = thread.join();
            clusters.push(outcome.map_err(|_| anyhow!("starting a cluster panicked"))??);
        }
        Ok(clusters)
    })
}

fn public_address(lab: &Lab, cluster: &str) -> Result<String> {
    let addresses = lab
        .cluster(cluster)
        .context("the lab has no such cluster")?;
    let address = addresses.node(NODE).public();
    Ok(address.context("the node is not behind NAT")?.to_string())
}

/// Runs `clusterctl` on this machine, with a context for each cluster.
struct Operator<'a> {
    programs: &'a Programs,
    kubeconfig: OsString,
}

impl Operator<'_> {
    /// Installs Landbridge with the same values in each cluster.
    fn install(&self, cluster: &Kubernetes, has_proxy_pods: bool) -> Result<()> {
        cluster.import_images(&self.programs.folder().join("../images/landbridge.tar"))?;

        let values = [
            "cluster.id=1",
            "ipam.operator.clusterPoolIPv4PodCIDRList={10.1.0.0/16}",
            "ipam.operator.clusterPoolIPv6PodCIDRList={fd10:1::/32}",
            &format!("proxy.enabled={has_proxy_pods}"),
            "cni.confPath=/opt/cni/net.d",
            &format!("cgroup.hostRoot={}", Kubernetes::cgroup_root()),
        ];
        let context = cluster.cluster();
        let values = values.join(",");
        self.clusterctl(
            &format!("install --context {context} --wait --set {values}"),
            0,
            "",
        )
    }

    fn publish_store(&self, lab: &Lab, cluster: &Kubernetes) -> Result<()> {
        let name = cluster.cluster();
        let url = format!("https://{}:{STORE_PORT}", public_address(lab, name)?);
        let value = format!("clustermesh.apiserver.publicURLs={{{url}}}");
        self.clusterctl(
            &format!("upgrade --context {name} --wait --set {value}"),
            0,
            "",
        )
    }

    /// Prints the output of a command, and checks its exit code and a part of its output.
    fn clusterctl(&self, words: &str, code: i32, text: &str) -> Result<()> {
        let output = Command::new(self.programs.clusterctl())
            .args(words.split(' '))
            .env("KUBECONFIG", &self.kubeconfig)
            .output()?;

        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        eprintln!("$ clusterctl {words}\n{printed}");
        ensure!(
            output.status.code() == Some(code) && printed.contains(text),
            "clusterctl {words}: {}, expected {code} and {text:?}",
            output.status
        );
        Ok(())
    }
}
