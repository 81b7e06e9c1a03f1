//! A real etcd on a node of a lab. Other tests use it as their reference.

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Etcd, Host, Lab, LabName, LabSpec, wait_until};

fn etcdctl(host: &Host, endpoint: &str, args: &[&str]) -> Result<String, String> {
    let mut command = host.command("etcdctl").unwrap();
    command
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", endpoint, "--command-timeout=2s"])
        .args(args);
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() {
        Ok(text(output.stdout))
    } else {
        Err(text(output.stderr))
    }
}

#[test]
fn etcd_keeps_acknowledged_writes_after_a_kill_and_serves_the_other_cluster() {
    if !met(&[Requirement::Namespaces, Requirement::Etcd]) {
        return;
    }
    let lab =
        Lab::start(LabSpec::new(LabName::unique("etcd").unwrap()).with_clusters(2, 1, 0)).unwrap();
    let client = lab.host("b1").unwrap();
    let mut etcd = Etcd::start_on(&lab.host("a1").unwrap()).unwrap();
    let endpoint = etcd.endpoint.clone();

    assert_eq!(
        etcdctl(&client, &endpoint, &["put", "key", "value"]).unwrap(),
        "OK\n"
    );
    etcd.restart().unwrap();
    assert_eq!(
        etcdctl(&client, &endpoint, &["get", "key"]).unwrap(),
        "key\nvalue\n"
    );

    etcd.process.pause().unwrap();
    etcdctl(&client, &endpoint, &["get", "key"]).unwrap_err();
    etcd.process.resume().unwrap();
    wait_until("etcd to respond", || {
        etcdctl(&client, &endpoint, &["endpoint", "health"])
    });
}
