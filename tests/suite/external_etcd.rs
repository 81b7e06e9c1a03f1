//! Cluster a keeps its records in a real etcd with three members.

mod certificates;

use std::fs;
use std::time::{Duration, SystemTime};

use landbridge_demo::Mesh;
use landbridge_lab::requirement::{Requirement, etcd, met};
use landbridge_lab::{Etcd, Flags, Lab, LabName, LabSpec, Programs, try_wait_until, wait_until};
use serde_json::{Value, json};

use self::certificates::write_certificates;
use crate::layer7::mtls_works;
use crate::two_clusters::{
    Credentials, both_clusters_answer_for_a_global_service, etcdctl_reads_the_records,
    traffic_leaves_a_dead_cluster_and_returns,
};

const NODES: [&str; 3] = ["a1", "a2", "a3"];

fn a_new_service_is_published(mesh: &Mesh, name: &str) {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "spec": {"ports": [{"port": 80}]},
        "metadata": {"name": name, "namespace": "shop", "annotations": {"service.cilium.io/global": "true"}},
    });
    mesh.a
        .apply(&format!("{name}.yaml"), &service.to_string())
        .unwrap();
    let copy = format!("cilium/cache/services/v1/a/shop/{name}");
    wait_until("cluster b to have the service", || {
        Credentials::admin(&mesh.b)
            .etcdctl(&mesh.b, &["get", &copy])
            .unwrap()
            .contains(name)
    });
    let has_no_problems = || match mesh.status("a") {
        Ok(status) if status["problems"] == json!([]) => Ok(()),
        status => Err(format!(
            "{:?}",
            status.map(|status| status["problems"].clone())
        )),
    };
    try_wait_until(
        "cluster a to have no problems",
        Duration::from_mins(1),
        has_no_problems,
    )
    .unwrap_or_else(|error| panic!("{name}: {error}\n{}", mesh.log_tails()));
}

fn an_agent_writes_only_its_own_keys(mesh: &Mesh) {
    let (admin, agent) = (
        Credentials::admin(&mesh.a),
        Credentials::of_agent(&mesh.lab.host("a1").unwrap()),
    );
    let report = agent
        .etcdctl(
            &mesh.a,
            &["get", "--write-out=json", "landbridge/health/a2/report"],
        )
        .unwrap();
    let lease = format!(
        "{:x}",
        serde_json::from_str::<Value>(&report).unwrap()["kvs"][0]["lease"]
            .as_i64()
            .unwrap()
    );
    for args in [
        &["put", "landbridge/health/a2/report", "{}"][..],
        &[
            "put",
            "--lease",
            &lease,
            "landbridge/health/a1/report",
            "{}",
        ],
        &["lease", "revoke", &lease],
        &["lease", "keep-alive", "--once", &lease],
        &["del", "--prefix", "cilium/state/"],
        &["get", "--prefix", "landbridge/"],
        &["watch", "--prefix", "landbridge/config/"],
    ] {
        let error = agent.etcdctl(&mesh.a, args).unwrap_err();
        assert!(error.contains("permission denied"), "{args:?}: {error}");
    }
    let members = admin.etcdctl(&mesh.a, &["member", "list"]).unwrap();
    assert!(
        members.contains("172.30.1.3:2379") && !members.contains(":2479"),
        "{members}"
    );
}

/// Starts apiservers without agents on one etcd.
#[test]
fn an_etcd_has_one_owner_keeps_no_revoked_key_valid_and_says_when_it_is_full() {
    if !met(&[Requirement::Namespaces, Requirement::Etcd]) {
        return;
    }
    let (folder, programs) = (
        tempfile::tempdir().unwrap(),
        Programs::beside_this().unwrap(),
    );
    let lab =
        Lab::start(LabSpec::new(LabName::unique("owner").unwrap()).with_clusters(1, 1, 0)).unwrap();
    let (node, [ca, certificate, key]) =
        (lab.host("a1").unwrap(), &write_certificates(folder.path()));
    let flags = [
        "--trusted-ca-file",
        ca,
        "--cert-file",
        certificate,
        "--key-file",
        key,
        "--quota-backend-bytes=1000000",
    ];
    let _etcd = Etcd::start_cluster_on(std::slice::from_ref(&node), &flags).unwrap();
    let shell = |script: &str| {
        let mut command = node.command("bash").unwrap();
        let start = format!(
            "export ETCDCTL_ENDPOINTS=https://172.30.1.1:2479 ETCDCTL_CACERT={ca} ETCDCTL_CERT={certificate} ETCDCTL_KEY={key}
            export PATH={}:{}:$PATH; mkdir -p manifests; echo '{{apiVersion: v1, kind: Namespace, metadata: {{name: shop}}}}' >new; mv new manifests/shop.yaml
            serve() {{ exec landbridge-apiserver serve --cluster a --cluster-id 1 --manifests manifests --pod-cidr 10.1.0.0/16 --service-cidr 10.96.0.0/16 \\
              --advertise https://172.30.1.1:2379 --data-dir $1 --admin-socket admin.sock --kvstore-endpoints $ETCDCTL_ENDPOINTS \\
              --kvstore-ca {ca} --kvstore-cert {certificate} --kvstore-key {key}; }}
            status() {{ clusterctl status unix://$PWD/admin.sock; }}",
            programs.folder().display(),
            etcd().unwrap().parent().unwrap().display(),
        );
        command
            .args(["-c", &format!("{start}\n{script} 2>&1")])
            .current_dir(folder.path());
        command
    };
    let expect = |script: &str, text: &str| {
        wait_until(text, || {
            let output = String::from_utf8(shell(script).output().unwrap().stdout).unwrap();
            if output.contains(text) {
                Ok(())
            } else {
                Err(output)
            }
        });
    };
    expect(
        "etcdctl put cilium/state/identities/v1/id/1234 k8s:app=web",
        "OK",
    );
    expect("serve first", "this etcd has records of Cilium");
    expect("etcdctl del --prefix cilium/", "1");

    let revoked = "landbridge/local/revoked-keys/agent-a1/0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
    let first = node.spawn("first", shell("serve first")).unwrap();
    expect(
        "etcdctl get --prefix --keys-only cilium/synced/",
        "cilium/synced/a",
    );
    expect(
        &format!("etcdctl put {revoked} ''; grep -r agent-a1 first --include='revoked*'"),
        revoked,
    );
    drop(first);
    expect(
        "serve same-name",
        "belongs to another installation, of cluster \"a\"",
    );

    expect(&format!("etcdctl del {revoked}"), "1");
    let first = node.spawn("again", shell("serve first")).unwrap();
    expect(&format!("etcdctl get {revoked}"), revoked);
    expect(
        "head -c 300000 /dev/zero | etcdctl put large; status",
        "etcd is full",
    );
    drop(first);
    expect("serve first", "etcd is full");
}

mod full {
    use super::*;

    #[test]
    fn a_cluster_with_an_external_etcd_connects_fails_over_and_loses_members() {
        if !met(&[
            Requirement::Namespaces,
            Requirement::Ebpf,
            Requirement::Etcd,
        ]) {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let [ca, certificate, key] = &write_certificates(folder.path());
        let start_etcd = |lab: &Lab| {
            let flags = [
                "--client-cert-auth",
                "--trusted-ca-file",
                ca,
                "--cert-file",
                certificate,
                "--key-file",
                key,
            ];
            Etcd::start_cluster_on(&NODES.map(|node| lab.host(node).unwrap()), &flags).unwrap()
        };
        let endpoints = "https://172.30.1.1:2479,https://172.30.1.2:2479,https://172.30.1.3:2479";
        let apiservers = &[
            "--kvstore-endpoints",
            endpoints,
            "--kvstore-ca",
            ca,
            "--kvstore-cert",
            certificate,
            "--kvstore-key",
            key,
        ];
        let (flags, mut etcd) = (
            [
                Flags {
                    agents: &[],
                    apiservers,
                },
                Flags::default(),
            ],
            Vec::new(),
        );
        let (name, programs) = (
            LabName::unique("etcd").unwrap(),
            Programs::beside_this().unwrap(),
        );
        let mut mesh =
            Mesh::start_build(name, None, programs, flags, |lab| etcd = start_etcd(lab)).unwrap();
        let connected = mesh
            .clusterctl(&["connect", "a", "b"])
            .unwrap()
            .output()
            .unwrap();
        assert!(
            connected.status.success(),
            "{connected:?}\n{}",
            mesh.log_tails()
        );
        assert!(!mesh.a.data().join("store").exists());
        both_clusters_answer_for_a_global_service(&mesh);
        etcdctl_reads_the_records(&mesh);
        an_agent_writes_only_its_own_keys(&mesh);
        mesh = mtls_works(mesh);

        // One of them is the leader, and each apiserver uses one.
        for (number, member) in etcd.iter_mut().enumerate() {
            if number == 0 {
                member.process.pause().unwrap();
            } else {
                member.process.kill().unwrap();
            }
            a_new_service_is_published(&mesh, &format!("new-{number}"));
            member.restart().unwrap();
        }
        traffic_leaves_a_dead_cluster_and_returns(&mut mesh);

        let start = SystemTime::now();
        let load = mesh
            .start_load(
                mesh.a.pod("client-a2").unwrap().host(),
                mesh.web_service("a").unwrap()[0],
            )
            .unwrap();
        drop(etcd);
        for node in NODES {
            fs::remove_dir_all(
                mesh.lab
                    .host(node)
                    .unwrap()
                    .data_folder()
                    .unwrap()
                    .join("etcd"),
            )
            .unwrap();
        }
        let _empty = start_etcd(&mesh.lab);
        wait_until("the apiservers to notice the loss", || {
            mesh.a
                .log_tails()
                .matches("the apiserver restores its records")
                .count()
                >= NODES.len()
        });
        mesh.a.restart_apiserver().unwrap();
        a_new_service_is_published(&mesh, "restored");
        both_clusters_answer_for_a_global_service(&mesh);
        let requests = load.requests().unwrap();
        assert_eq!(
            requests.since(start).sent(),
            requests.sent(),
            "the load has requests of the one before"
        );
        let failed: Vec<_> = requests
            .iter()
            .filter(|request| request.answer().is_none())
            .collect();
        assert!(
            failed.is_empty(),
            "{requests}: {failed:?}\n{}",
            mesh.log_tails()
        );
    }
}
