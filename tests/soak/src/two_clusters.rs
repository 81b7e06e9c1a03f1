//! Two real Kubernetes clusters, a and b, and the commands of their operator.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs, io, thread};

use anyhow::{Context, Result, anyhow, bail, ensure};
use landbridge_demo::{Load, Requests};
use landbridge_lab::requirement::Requirement;
use landbridge_lab::{
    Kubernetes, KubernetesPrograms, Lab, LabName, LabSpec, PodNetwork, PodWiring, Programs,
    try_wait_until,
};

pub const TIMEOUT: Duration = Duration::from_mins(3);
const SHOP: &str = include_str!("../../../deploy/demo/kubernetes/shop.yaml");

#[derive(Debug)]
pub struct TwoClusters {
    // Fields are dropped in this order: programs end before their lab is removed.
    pub a: Kubernetes,
    pub b: Kubernetes,
    pub lab: Lab,
    /// What the operator installs. It is the current build, unless a scenario replaces it.
    pub artifacts: Artifacts,
}

/// The files that an operator needs to install Landbridge.
#[derive(Debug)]
pub struct Artifacts {
    pub clusterctl: PathBuf,
    /// The container image, as an OCI archive.
    pub image: PathBuf,
}

impl TwoClusters {
    /// Runs a scenario on clusters without a network. With `holds`, they stay after a failure until standard input ends.
    pub fn run(
        stem: &str,
        nodes: u8,
        holds: bool,
        scenario: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        Self::run_in(Self::lab_spec(stem, nodes)?, holds, scenario)
    }

    /// Describes a lab in which each cluster has a control plane and `nodes` workers.
    pub fn lab_spec(stem: &str, nodes: u8) -> Result<LabSpec> {
        let spec = LabSpec::new(LabName::unique(stem)?).with_clusters(2, nodes + 1, 0);
        Ok(spec.with_pods(PodWiring::Unwired))
    }

    /// Like [`Self::run`], in a lab that the caller has adapted.
    pub fn run_in(
        spec: LabSpec,
        holds: bool,
        scenario: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        for requirement in [
            Requirement::Namespaces,
            Requirement::Ebpf,
            Requirement::Kubernetes,
        ] {
            if let Some(missing) = requirement.missing() {
                bail!(missing);
            }
        }
        eprintln!("starting two Kubernetes clusters, which takes about a minute");
        let (programs, kubernetes) = (
            Programs::beside_this()?,
            KubernetesPrograms::find().context("Kubernetes is not built")?,
        );
        let lab = Lab::start(spec)?;
        let start = |name| Kubernetes::start(&lab, name, &programs, &kubernetes, PodNetwork::None);
        let (a, b) = thread::scope(|scope| {
            let a = scope.spawn(|| start("a"));
            let b = start("b");
            (a.join(), b)
        });
        let (a, b) = (a.map_err(|_| anyhow!("starting cluster a panicked"))??, b?);
        let mut this = Self {
            a,
            b,
            lab,
            artifacts: Artifacts {
                clusterctl: programs.clusterctl(),
                image: programs.folder().join("../images/landbridge.tar"),
            },
        };
        fs::write(
            this.file("clusterctl.yaml"),
            "clusters: [{name: a, context: a}, {name: b, context: b}]",
        )?;
        let result = scenario(&mut this);
        if let Err(error) = &result {
            for cluster in [&this.a, &this.b] {
                eprintln!(
                    "{}",
                    kubectl(cluster, "get pods --all-namespaces --output=wide").unwrap_or_default()
                );
            }
            if holds {
                let kubeconfigs =
                    env::join_paths([this.a.open_to_machine()?, this.b.open_to_machine()?])?;
                eprintln!(
                    "error: {error:#}\nexport KUBECONFIG={}\nEnter removes the clusters",
                    kubeconfigs.display()
                );
                io::stdin().read_line(&mut String::new())?;
            }
        }
        result
    }

    /// Returns a path that ends with the lab.
    pub fn file(&self, name: &str) -> PathBuf {
        self.lab.data().join(name)
    }

    /// Returns a command that knows both clusters, and runs in the folder of [`Self::file`].
    pub fn command(&self, program: &Path) -> Result<Command> {
        let mut command = self.a.control_plane().command(program)?;
        command
            .env(
                "KUBECONFIG",
                env::join_paths([self.a.kubeconfig(), self.b.kubeconfig()])?,
            )
            .current_dir(self.lab.data());
        Ok(command)
    }

    /// Runs `clusterctl`, prints its output, and checks its exit code and a part of its output.
    pub fn clusterctl(&self, words: &str, code: i32, text: &str) -> Result<String> {
        let mut command = self.command(&self.artifacts.clusterctl)?;
        let output = command
            .args(words.split(' '))
            .env("CLUSTERCTL_CONFIG", self.file("clusterctl.yaml"))
            // Users may have no other program, such as a compiler, kubectl or Helm.
            .env("PATH", "/nonexistent")
            .output()?;
        let found = String::from_utf8([output.stdout, output.stderr].concat())?;
        eprintln!("$ clusterctl {words}\n{found}");
        ensure!(
            output.status.code() == Some(code) && found.contains(text),
            "clusterctl {words}: {}, expected {code} and {text:?}",
            output.status
        );
        Ok(found)
    }

    /// Installs Landbridge without the pods of the proxy, which saves CPU time.
    pub fn install(&self, cluster: &Kubernetes, flags: &str) -> Result<()> {
        self.install_with_proxy(cluster, &format!("{flags} --set proxy.enabled=false"))
    }

    /// Loads the image on all nodes, and runs `clusterctl install` with additional flags.
    pub fn install_with_proxy(&self, cluster: &Kubernetes, flags: &str) -> Result<()> {
        cluster.import_images(&self.artifacts.image)?;

        let name = cluster.cluster();
        let cgroup = Kubernetes::cgroup_root();
        let values = format!("cni.confPath=/opt/cni/net.d,cgroup.hostRoot={cgroup}");
        self.clusterctl(
            &format!("install --context {name} --wait {flags} --set {values}"),
            0,
            "",
        )
        .map(drop)
    }
}

/// Returns the `--set` flag that gives cluster a or b its name, its ID and its pod CIDRs.
pub fn cluster_values(cluster: &Kubernetes) -> String {
    let name = cluster.cluster();
    let id = if name == "a" { 1 } else { 2 };

    let values = [
        format!("cluster.name={name}"),
        format!("cluster.id={id}"),
        format!("ipam.operator.clusterPoolIPv4PodCIDRList={{10.{id}.0.0/16}}"),
        format!("ipam.operator.clusterPoolIPv6PodCIDRList={{fd10:{id}::/32}}"),
    ];
    format!("--set {}", values.join(","))
}

pub fn kubectl(cluster: &Kubernetes, words: &str) -> Result<String> {
    Ok(cluster.kubectl(&words.split(' ').collect::<Vec<_>>())?)
}

/// Starts a web server and a client on each node, with the global service `web`.
pub fn open_shop(cluster: &Kubernetes) -> Result<()> {
    // Without a request, the server gets so little CPU beside Cilium's compiler that it drops connections.
    let shop = SHOP.replace(
        "  readinessProbe:",
        "  resources: {requests: {cpu: 800m}}\n          readinessProbe:",
    );
    cluster.apply(&shop.replace("CLUSTER", cluster.cluster()))?;
    kubectl(
        cluster,
        "rollout status daemonset/web daemonset/client --timeout=5m",
    )
    .map(drop)
}

/// Returns the first address of a Service or a `ServiceImport`, with port 80.
pub fn address_of(cluster: &Kubernetes, object: &str) -> Result<SocketAddr> {
    let get = format!("get {object} --output=jsonpath={{.spec.clusterIP}}{{.spec.ips[0]}}");
    let address = try_wait_until(object, TIMEOUT, || {
        kubectl(cluster, &get).ok()?.parse().ok()
    })?;
    Ok(SocketAddr::new(address, 80))
}

fn load_command(cluster: &Kubernetes, target: SocketAddr, flags: &str) -> Result<Command> {
    let words = format!(
        "exec daemonset/client -- chroot /node /opt/landbridge/landbridge-demo load {target} {flags}"
    );
    Ok(cluster.kubectl_command(&words.split(' ').collect::<Vec<_>>())?)
}

/// Sends 50 requests a second from a client, until this is dropped.
pub fn start_load(cluster: &Kubernetes, target: SocketAddr, timeout: &str) -> Result<Load> {
    let command = load_command(
        cluster,
        target,
        &format!("--interval 20ms --timeout {timeout}"),
    )?;
    Load::start(cluster.control_plane(), command)
}

/// Waits until exactly these clusters answer all requests of a client, such as `ab`. With none, all have to fail.
pub fn expect_answers(cluster: &Kubernetes, target: SocketAddr, clusters: &str) -> Result<()> {
    let what = format!(
        "answers of {clusters:?} to a client in {} at {target}",
        cluster.cluster()
    );
    let requests = try_wait_until(&what, TIMEOUT, || {
        let requests = load_command(cluster, target, "--interval 5ms --timeout 2s --count 60")
            .and_then(Requests::of);
        let requests = requests.map_err(|error| format!("{error:#}"))?;
        let answering: String = requests.clusters().into_iter().collect();
        if answering == clusters && (clusters.is_empty() || requests.failed() == 0) {
            Ok(requests)
        } else {
            Err(requests.to_string())
        }
    })?;
    eprintln!(
        "a client in {} calls {target}: {requests}",
        cluster.cluster()
    );
    Ok(())
}

/// Installs the chart with one apiserver and further `values` in the only cluster of a lab, and
/// waits until its pods have a network.
pub fn install_alone(cluster: &Kubernetes, programs: &Programs, values: &[&str]) -> Result<()> {
    cluster.import_images(&programs.folder().join("../images/landbridge.tar"))?;

    let cgroup_root = format!("cgroup.hostRoot={}", Kubernetes::cgroup_root());
    let lab_values = [
        "apiserver.replicas=1",
        "cni.confPath=/opt/cni/net.d",
        &cgroup_root,
    ];
    let mut command = cluster.control_plane().command(programs.clusterctl())?;
    command
        .args(["install", "--context", "a", "--wait", "--set"])
        .arg([&lab_values, values].concat().join(","))
        .args(cluster_values(cluster).split(' '))
        .env("KUBECONFIG", cluster.kubeconfig());
    ensure!(command.status()?.success(), "Landbridge is not installed");

    kubectl(
        cluster,
        "rollout status deployment/coredns --namespace=kube-system --timeout=5m",
    )?;
    Ok(())
}
