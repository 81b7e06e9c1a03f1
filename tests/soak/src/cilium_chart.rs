//! The real Cilium in a cluster of the lab: its own Helm chart, and an image of the programs in `tests/cilium`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, thread};

use anyhow::{Context, Result, anyhow, ensure};
use landbridge_lab::requirement::{etcd, helm, programs_of};
use landbridge_lab::{ContainerImage, Kubernetes, install_busybox, install_program, write_images};
use serde_json::json;

use crate::two_clusters::{TwoClusters, cluster_values, kubectl, open_shop};

const IMAGE: &str = "landbridge.test/cilium:1";
/// The files of the build, and their places in the image.
const PROGRAMS: [(&str, &str); 9] = [
    ("daemon", "usr/bin/cilium-agent"),
    ("cilium-dbg", "usr/bin/cilium-dbg"),
    ("responder", "usr/bin/cilium-health-responder"),
    ("operator", "usr/bin/cilium-operator-generic"),
    ("clustermesh-apiserver", "usr/bin/clustermesh-apiserver"),
    ("cilium-cni", "opt/cni/bin/cilium-cni"),
    (
        "source/clustermesh-apiserver/etcd-config.yaml",
        "var/lib/cilium/etcd-config.yaml",
    ),
    (
        "source/images/cilium/init-container.sh",
        "init-container.sh",
    ),
    (
        "source/plugins/cilium-cni/install-plugin.sh",
        "install-plugin.sh",
    ),
];
const TOOLS: [(&str, &str); 10] = [
    ("bash", "bin/bash"),
    ("clang-19", "bin/clang"),
    ("ip", "bin/ip"),
    ("ipset", "bin/ipset"),
    ("iptables-nft", "bin/iptables"),
    ("iptables-nft-save", "bin/iptables-save"),
    ("ip6tables-nft", "bin/ip6tables"),
    ("ip6tables-nft-save", "bin/ip6tables-save"),
    ("true", "cni-uninstall.sh"),
    ("/usr/lib/cni/loopback", "cni/loopback"),
];

fn programs() -> Result<PathBuf> {
    programs_of("cilium").context("Cilium is not built: use `cargo xtask soak cilium`")
}

fn write_image(root: &Path, archive: &Path) -> Result<()> {
    install_busybox(root)?;
    for (name, to) in PROGRAMS {
        install_program(root, programs()?.join(name), to)?;
    }
    for (name, to) in TOOLS {
        install_program(root, name, to)?;
    }
    install_program(root, etcd().context("there is no etcd")?, "usr/bin/etcd")?;
    // Its store runs as another user than root.
    let script = "mkdir -p .config run && ln -s ../run var/run && cp -r \"$0/bpf\" var/lib/cilium/ &&
        cp -r --parents /usr/lib/*/xtables . && chmod -R a+rX,u+w . && chmod a+x *.sh && chmod 1777 tmp .config";
    let status = Command::new("sh")
        .args(["-c", script])
        .arg(programs()?.join("source"))
        .current_dir(root)
        .status()?;
    ensure!(status.success(), "cannot complete the image");
    write_images(
        root,
        &[ContainerImage {
            name: IMAGE.to_owned(),
            ..ContainerImage::default()
        }],
        archive,
    )?;
    Ok(fs::remove_dir_all(root)?)
}

/// Installs Landbridge in cluster a, Cilium with more `flags` of Helm in cluster b, and the shop in both.
pub fn install_beside_landbridge(clusters: &TwoClusters, flags: &[&str]) -> Result<()> {
    let values = format!(
        "{} --set clustermesh.mcsapi.enabled=true",
        cluster_values(&clusters.a)
    );

    thread::scope(|scope| {
        let cilium = scope.spawn(|| install(clusters, flags).and_then(|()| open_shop(&clusters.b)));
        clusters
            .install(&clusters.a, &values)
            .and_then(|()| open_shop(&clusters.a))?;
        cilium
            .join()
            .map_err(|_| anyhow!("the installation of Cilium panicked"))?
    })
}

fn install(clusters: &TwoClusters, flags: &[&str]) -> Result<()> {
    let archive = clusters.file("cilium.tar");
    write_image(&clusters.file("root"), &archive)?;
    clusters.b.import_images(&archive)?;
    let image = json!({"override": IMAGE});
    let values = json!({
        "cluster": {"name": "b", "id": 2},
        "ipam": {"operator": {"clusterPoolIPv4PodCIDRList": ["10.2.0.0/16"]}},
        "kubeProxyReplacement": true, "k8sServiceHost": "172.30.2.1", "k8sServicePort": 6443,
        "clustermesh": {
            "useAPIServer": true, "config": {"enabled": true}, "mcsapi": {"enabled": true},
            "apiserver": {"image": image, "service": {"type": "NodePort"}},
        },
        // These follow from the lab: no Envoy, and nodes that are namespaces.
        "image": image, "operator": {"image": image, "replicas": 1},
        "l7Proxy": false, "envoy": {"enabled": false},
        "cni": {"confPath": "/opt/cni/net.d"}, "sysctlfix": {"enabled": false}, "bpf": {"autoMount": {"enabled": false}},
        // Its defaults without SYS_MODULE and SYS_RESOURCE, which the lab itself may lack.
        "securityContext": {"capabilities": {"cleanCiliumState": ["NET_ADMIN", "SYS_ADMIN"], "ciliumAgent": [
            "CHOWN", "KILL", "NET_ADMIN", "NET_RAW", "IPC_LOCK", "SYS_ADMIN", "DAC_OVERRIDE", "FOWNER", "SETGID", "SETUID", "SYSLOG",
        ]}},
        "cgroup": {"autoMount": {"enabled": false}, "hostRoot": Kubernetes::cgroup_root()},
    });
    fs::write(clusters.file("cilium.json"), values.to_string())?;
    upgrade(
        clusters,
        &[&["--install", "--values=cilium.json"], flags].concat(),
    )
}

/// Runs `helm upgrade`, and waits until all its pods are ready.
pub fn upgrade(clusters: &TwoClusters, flags: &[&str]) -> Result<()> {
    let chart = programs()?
        .join("source/install/kubernetes/cilium")
        .canonicalize()?;
    run_helm(
        clusters,
        &[&["upgrade", "cilium", &chart.to_string_lossy()], flags].concat(),
    )?;
    wait_for_pods(clusters)
}

pub fn wait_for_pods(clusters: &TwoClusters) -> Result<()> {
    let all = "daemonset/cilium deployment/cilium-operator deployment/clustermesh-apiserver";
    kubectl(
        &clusters.b,
        &format!("rollout status {all} --namespace=kube-system --timeout=8m"),
    )
    .map(drop)
}

pub fn run_helm(clusters: &TwoClusters, args: &[&str]) -> Result<()> {
    eprintln!("$ helm {}", args.join(" "));
    let mut command = clusters.command(&helm().context("Helm is not built")?)?;
    let output = command
        .args(args)
        .args(["--kube-context=b", "--namespace=kube-system"])
        .output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
