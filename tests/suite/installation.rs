//! Installs Landbridge on a host from its package.

use std::fs;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, Lab, LabName, LabSpec, Process, Programs, wait_until};

const NODE: &str = "\
apiVersion: v1
kind: Node
metadata: {name: a1}
spec: {podCIDR: 10.1.1.0/24}
status: {addresses: [{type: InternalIP, address: ADDRESS}]}
";

#[test]
fn the_units_of_the_package_start() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Dpkg,
    ]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path();
    install_package(root);

    let lab = Lab::start(LabSpec::new(LabName::unique("package").unwrap()).with_clusters(1, 1, 0))
        .unwrap();
    let host = lab.host("a1").unwrap();
    let address = host.addresses().unwrap()[0];
    let store = format!("https://{address}:2379");
    let path = |name: &str| root.join(name).display().to_string();
    fs::write(
        path("etc/landbridge/manifests/a1.yaml"),
        NODE.replace("ADDRESS", &address.to_string()),
    )
    .unwrap();

    let settings = [
        ("LANDBRIDGE_APISERVER_CLUSTER", "a"),
        ("LANDBRIDGE_APISERVER_CLUSTER_ID", "1"),
        (
            "LANDBRIDGE_APISERVER_MANIFESTS",
            &path("etc/landbridge/manifests"),
        ),
        ("LANDBRIDGE_APISERVER_POD_CIDR", "10.1.0.0/16"),
        ("LANDBRIDGE_APISERVER_SERVICE_CIDR", "10.96.0.0/16"),
        ("LANDBRIDGE_APISERVER_ADVERTISE", &store),
        ("LANDBRIDGE_APISERVER_DATA_DIR", &path("apiserver")),
        ("LANDBRIDGE_APISERVER_ADMIN_SOCKET", &path("admin.sock")),
    ];
    let apiserver = start_unit(root, &host, "apiserver", &settings);
    wait_until("the apiserver to listen", || {
        UnixStream::connect(path("admin.sock")).map_err(|_| apiserver.log())
    });

    let mut issue = Command::new(path("usr/bin/landbridge-apiserver"));
    issue.args([
        "certificate",
        "--user",
        "agent-a1",
        "--data-dir",
        &path("apiserver"),
        "--out",
        &path("agent"),
    ]);
    assert!(issue.status().unwrap().success());
    let settings = [
        ("LANDBRIDGE_AGENT_CLUSTER", "a"),
        ("LANDBRIDGE_AGENT_CLUSTER_ID", "1"),
        ("LANDBRIDGE_AGENT_KVSTORE_ENDPOINTS", &store),
        ("LANDBRIDGE_AGENT_NODE", "a1"),
        ("LANDBRIDGE_AGENT_UPLINK", "eth0"),
        ("LANDBRIDGE_AGENT_TLS_CA", &path("agent/ca.crt")),
        ("LANDBRIDGE_AGENT_TLS_CERT", &path("agent/client.crt")),
        ("LANDBRIDGE_AGENT_TLS_KEY", &path("agent/client.key")),
        ("LANDBRIDGE_AGENT_SOCKET", &path("agent.sock")),
        ("LANDBRIDGE_AGENT_STATE_DIR", &path("state")),
        (
            "LANDBRIDGE_AGENT_BPF_DIR",
            &host.bpf_folder().unwrap().display().to_string(),
        ),
        (
            "LANDBRIDGE_AGENT_CGROUP",
            &host.cgroup().display().to_string(),
        ),
    ];
    let agent = start_unit(root, &host, "agent", &settings);
    wait_until("the agent to listen", || {
        UnixStream::connect(path("agent.sock")).map_err(|_| agent.log())
    });

    let client = "http://127.0.0.1:2389";
    let settings = [
        ("ETCD_DATA_DIR", path("kvstore")),
        ("ETCD_LISTEN_CLIENT_URLS", client.to_owned()),
        ("ETCD_ADVERTISE_CLIENT_URLS", client.to_owned()),
        ("ETCD_LISTEN_PEER_URLS", "http://127.0.0.1:2390".to_owned()),
    ];
    let kvstore = start_unit(
        root,
        &host,
        "kvstore",
        &settings
            .each_ref()
            .map(|(name, value)| (*name, value.as_str())),
    );
    wait_until("the store to listen", || {
        host.inside(|| TcpStream::connect("127.0.0.1:2389"))
            .unwrap()
            .map_err(|_| kvstore.log())
    });
}

/// Installs the package that `cargo xtask test` has written, below `root`.
fn install_package(root: &Path) {
    let folder = Programs::beside_this()
        .unwrap()
        .folder()
        .join("../packages");
    let packages = fs::read_dir(&folder).unwrap_or_else(|error| {
        panic!(
            "run `cargo xtask test installation`, which writes to {}: {error}",
            folder.display()
        )
    });
    let package = packages
        .map(|entry| entry.unwrap().path())
        .find(|path| path.extension().unwrap() == "deb");
    for folder in ["updates", "info"] {
        fs::create_dir_all(root.join("var/lib/dpkg").join(folder)).unwrap();
    }
    fs::write(root.join("var/lib/dpkg/status"), "").unwrap();
    let mut install = Command::new("dpkg");
    install
        .arg(format!("--root={}", root.display()))
        .arg("--force-script-chrootless")
        .arg("--install");
    let output = install.arg(package.unwrap()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Runs the `ExecStart` of a unit on a host, with the settings that a user has to change.
fn start_unit(root: &Path, host: &Host, name: &str, changed: &[(&str, &str)]) -> Process {
    let unit =
        fs::read_to_string(root.join(format!("usr/lib/systemd/system/landbridge-{name}.service")))
            .unwrap();
    let value = |key: &str| {
        unit.lines()
            .find_map(|line| line.strip_prefix(key))
            .unwrap()
    };
    let settings = fs::read_to_string(root.join(value("EnvironmentFile=/"))).unwrap();
    let settings = settings.lines().filter(|line| !line.starts_with('#'));
    let mut words = value("ExecStart=/").split(' ');
    let mut command = host.command(root.join(words.next().unwrap())).unwrap();
    command
        .args(words)
        .envs(settings.filter_map(|line| line.split_once('=')))
        .envs(changed.iter().copied());
    host.spawn(name, command).unwrap()
}
