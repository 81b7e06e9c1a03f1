//! Starts the binary with the command lines of other projects that start etcd. Only the directories are
//! changed.

mod network;

use std::path::Path;

use landbridge_lab::requirement::{Requirement, met};

use self::network::Network;

/// Path of the binary in these command lines.
const BINARY: &str = "bin/etcd";

fn network() -> Option<Network> {
    met(&[Requirement::Namespaces, Requirement::Etcd]).then(Network::new)
}

/// The static pod of kubeadm, from Kubernetes 1.31 and 1.34. The second one uses the data of the first.
#[test]
fn kubeadm() {
    let Some(network) = network() else { return };
    network.sign(&[
        "pki/etcd/server",
        "pki/etcd/peer",
        "pki/etcd/healthcheck-client",
    ]);
    let line = |more: &str| {
        format!(
            "{BINARY} --advertise-client-urls=https://10.0.0.1:2379 --cert-file=pki/etcd/server.crt \
             --client-cert-auth=true --data-dir=var/lib/etcd {more} \
             --initial-advertise-peer-urls=https://10.0.0.1:2380 --initial-cluster=cp=https://10.0.0.1:2380 \
             --key-file=pki/etcd/server.key --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379 \
             --listen-metrics-urls=http://127.0.0.1:2381 --listen-peer-urls=https://10.0.0.1:2380 --name=cp \
             --peer-cert-file=pki/etcd/peer.crt --peer-client-cert-auth=true --peer-key-file=pki/etcd/peer.key \
             --peer-trusted-ca-file=pki/etcd/ca.crt --snapshot-count=10000 --trusted-ca-file=pki/etcd/ca.crt"
        )
    };
    let client = "--cacert pki/etcd/ca.crt --cert pki/etcd/healthcheck-client.crt --key pki/etcd/healthcheck-client.key";
    let older = "--experimental-initial-corrupt-check=true --experimental-watch-progress-notify-interval=5s";
    let newer = "--feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s";
    for more in [older, newer] {
        let store = network.start(&line(more), &[]);
        store.wait_for("serving client traffic securely");
        network.put(&format!("https://10.0.0.1:2379 {client}"));
        store.terminate();
    }
}

/// The environment variables of Bitnami's image, and those that Kubernetes and its charts add.
#[test]
fn variables_of_a_chart() {
    let Some(network) = network() else { return };
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    std::fs::write(network.dir().join("jwt-token.pem"), key.serialize_pem()).unwrap();
    let variables = [
        ("ALLOW_NONE_AUTHENTICATION", "yes"),
        (
            "ETCD_ADVERTISE_CLIENT_URLS",
            "http://localhost:2379,http://10.0.0.1:2379",
        ),
        (
            "ETCD_AUTH_TOKEN",
            "jwt,priv-key=jwt-token.pem,sign-method=ES256,ttl=10m",
        ),
        ("ETCD_CLUSTER_DOMAIN", ""),
        ("ETCD_DATA_DIR", "bitnami/etcd/data"),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", "http://10.0.0.1:2380"),
        ("ETCD_INITIAL_CLUSTER", "etcd-0=http://10.0.0.1:2380"),
        ("ETCD_INITIAL_CLUSTER_STATE", "new"),
        ("ETCD_INITIAL_CLUSTER_TOKEN", "etcd-cluster-k8s"),
        ("ETCD_LISTEN_CLIENT_URLS", "http://0.0.0.0:2379"),
        ("ETCD_LISTEN_PEER_URLS", "http://0.0.0.0:2380"),
        ("ETCD_LOG_LEVEL", "info"),
        ("ETCD_NAME", "etcd-0"),
        ("ETCD_ON_K8S", "yes"),
        ("ETCD_PORT", "tcp://10.96.0.7:2379"),
        ("ETCD_START_FROM_SNAPSHOT", "no"),
    ];
    let store = network.start(BINARY, &variables);
    store.wait_for("ready to serve client requests");
    network.put("http://10.0.0.1:2379");
}

/// Debian's `etcd.service` with its default settings.
#[test]
fn debians_systemd_unit() {
    let Some(network) = network() else { return };
    let variables = [
        ("DAEMON_ARGS", ""),
        ("ETCD_NAME", "some-host"),
        ("ETCD_DATA_DIR", "var/lib/etcd/default"),
    ];
    let store = network.start(&format!("{BINARY} $DAEMON_ARGS"), &variables);
    store.wait_for("ready to serve client requests");
    network.put("http://localhost:2379");
}

/// All settings of `etcd.conf.yml.sample` from 3.4, 3.5 and 3.6.
#[test]
fn sample_configuration_file() {
    let Some(network) = network() else { return };
    std::fs::write(
        network.dir().join("etcd.conf.yml"),
        include_str!("launches/etcd.conf.yml"),
    )
    .unwrap();
    let store = network.start(&format!("{BINARY} --config-file etcd.conf.yml"), &[]);
    store.wait_for("ready to serve client requests");
    network.put("http://localhost:2379");
}

/// `envtest` of controller-runtime searches the help for a flag. Kubernetes' own tests parse the version.
#[test]
fn test_suites_of_kubernetes() {
    let Some(network) = network() else { return };
    let help = network.output(&format!("{BINARY} --help"));
    assert!(
        help.lines()
            .any(|line| line.trim_start().starts_with("--unsafe-no-fsync")),
        "{help}"
    );
    let version = network.output(&format!(
        "{BINARY} --version | grep Version | head -n 1 | cut -d ' ' -f 3"
    ));
    assert!(
        version
            .trim()
            .split('.')
            .all(|part| part.parse::<u32>().is_ok()),
        "{version}"
    );
    let store = network.start(
        &format!(
            "{BINARY} --advertise-client-urls=http://127.0.0.1:41234 --data-dir=k8s_test_framework_1 \
             --listen-client-urls=http://127.0.0.1:41234 --listen-peer-urls=http://localhost:0 --unsafe-no-fsync=true"
        ),
        &[],
    );
    store.wait_for("ready to serve client requests");
    network.put("http://127.0.0.1:41234");
}

/// Cilium's clustermesh-apiserver: `etcdinit` creates the data, and the pod's container continues with it.
#[test]
fn cilium_clustermesh() {
    let Some(network) = network() else { return };
    network.sign(&["etcd-secrets/tls", "etcd-secrets/admin-cluster"]);
    let token = "--initial-cluster-token=6a7e9f60-5d05-4c2c-9a5a-0d3f1f1b2a3c";
    let store = network.start(
        &format!(
            "{BINARY} --data-dir=run/etcd --name=clustermesh-apiserver --listen-client-urls=http://localhost:2379 \
             --advertise-client-urls=http://localhost:2379 {token} --initial-cluster-state=new"
        ),
        &[],
    );
    store.wait_for("serving client traffic insecurely");
    network.put("http://localhost:2379");
    store.terminate();
    let store = network.start(
        &format!(
            "{BINARY} --data-dir=run/etcd --name=clustermesh-apiserver --client-cert-auth \
             --trusted-ca-file=etcd-secrets/ca.crt --cert-file=etcd-secrets/tls.crt --key-file=etcd-secrets/tls.key \
             --listen-client-urls=https://127.0.0.1:2379,https://[10.0.0.1]:2379 \
             --advertise-client-urls=https://[10.0.0.1]:2379 {token} --auto-compaction-retention=1 \
             --listen-metrics-urls=http://[10.0.0.1]:9963 --metrics=basic"
        ),
        &[],
    );
    store.wait_for("serving client traffic securely");
    network.put(
        "https://10.0.0.1:2379 --cacert etcd-secrets/ca.crt --cert etcd-secrets/admin-cluster.crt \
         --key etcd-secrets/admin-cluster.key",
    );
}

/// The `Procfile` of etcd's repository, for goreman.
#[test]
fn three_members_of_a_procfile() {
    let Some(network) = network() else { return };
    let all =
        "infra1=http://127.0.0.1:12380,infra2=http://127.0.0.1:22380,infra3=http://127.0.0.1:32380";
    let line = |number: u8, client: u16| {
        format!(
            "{BINARY} --name infra{number} --listen-client-urls http://127.0.0.1:{client} \
             --advertise-client-urls http://127.0.0.1:{client} --listen-peer-urls http://127.0.0.1:{number}2380 \
             --initial-advertise-peer-urls http://127.0.0.1:{number}2380 --initial-cluster-token etcd-cluster-1 \
             --initial-cluster '{all}' --initial-cluster-state new --enable-pprof --logger=zap --log-outputs=stderr"
        )
    };
    let members = [(1, 2379), (2, 22379), (3, 32379)];
    let members = members.map(|(number, client)| network.start(&line(number, client), &[]));
    for member in &members {
        member.wait_for("published local member to cluster through raft");
        member.wait_for("ready to serve client requests");
    }
    network.put("http://127.0.0.1:32379");
    assert!(Path::new(&network.dir().join("infra3.etcd")).exists());
}

/// Self-signed certificates of members, and clients with and without TLS on one port, as in etcd's own tests.
#[test]
fn self_signed_certificates_and_one_port_with_and_without_tls() {
    let Some(network) = network() else { return };
    let all = "a=https://localhost:20001,b=https://localhost:20006";
    let line = |name: &str, port: u16| {
        let (urls, peer) = (
            format!("http://localhost:{port},https://localhost:{port}"),
            port + 1,
        );
        format!(
            "{BINARY} --name={name} --listen-client-urls={urls} --advertise-client-urls={urls} \
             --listen-peer-urls=https://localhost:{peer} --initial-advertise-peer-urls=https://localhost:{peer} \
             --initial-cluster-token=new --data-dir {name} --snapshot-count=10000 --auto-tls --peer-auto-tls \
             --initial-cluster={all} --initial-cluster-state=new"
        )
    };
    let members =
        [("a", 20000), ("b", 20005)].map(|(name, port)| network.start(&line(name, port), &[]));
    for member in &members {
        member.wait_for("serving client traffic insecurely");
        member.wait_for("serving client traffic securely");
    }
    network.put("http://localhost:20000");
    network.put("https://localhost:20005 --insecure-transport=false --insecure-skip-tls-verify");
}

/// From etcd's tests of members: a separate log directory, and members that are added before earlier ones
/// have started.
#[test]
fn strict_reconfig_check_can_be_disabled() {
    let Some(network) = network() else { return };
    let add = |name: &str| {
        let line =
            format!("ETCDCTL_API=3 etcdctl member add {name} --peer-urls=http://{name}:2380");
        network.output(&line).contains(" added to cluster ")
    };
    for (check, third_is_added) in [("", false), ("--strict-reconfig-check=false", true)] {
        let line = format!(
            "{BINARY} --data-dir=data{third_is_added} --wal-dir=wal{third_is_added} {check}"
        );
        let store = network.start(&line, &[]);
        store.wait_for("ready to serve client requests");
        assert_eq!(
            (add("second"), add("third")),
            (true, third_is_added),
            "{check}"
        );
        store.terminate();
        let segments = std::fs::read_dir(network.dir().join(format!("wal{third_is_added}")))
            .unwrap()
            .count();
        assert!(
            segments > 0
                && !network
                    .dir()
                    .join(format!("data{third_is_added}/wal"))
                    .exists()
        );
    }
}

/// The log contains the members. The flags of the first start may be outdated.
#[test]
fn later_starts_ignore_the_initial_cluster() {
    let Some(network) = network() else { return };
    for more in [
        "--name=m --initial-cluster=m=http://localhost:2380",
        "--name=m --initial-cluster=gone=http://10.0.0.9:2380",
        "--name=m --initial-cluster-state=existing",
        "--discovery=https://discovery.etcd.io/token",
        "",
    ] {
        let store = network.start(&format!("{BINARY} --data-dir=data {more}"), &[]);
        store.wait_for("ready to serve client requests");
        network.put("http://localhost:2379");
        store.terminate();
    }
    // The first start checks them.
    let store = network.start(
        &format!("{BINARY} --discovery=https://discovery.etcd.io/token"),
        &[],
    );
    store.wait_for("--discovery is not supported");
}
