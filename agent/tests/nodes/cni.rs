//! The CNI plugin, called as by a container runtime.

use std::process::Stdio;

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::wait_until;

use crate::outside::sh;
use crate::world::{World, v4};

#[test]
fn without_an_agent_add_asks_for_a_retry_and_del_works() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("cni-none");
    let mut agent = world.start_agent("a1");
    world.add_pod(&agent, "a1p1");
    assert!(
        agent
            .process
            .terminate(crate::world::DEADLINE)
            .unwrap()
            .success()
    );
    assert!(
        !agent.socket.exists(),
        "an agent that stops removes its socket"
    );

    let error = agent.cni(&world, "ADD", "a1p2").unwrap_err();
    assert_eq!(error["code"], 11, "{error}");
    assert_eq!(error["cniVersion"], "1.1.0");
    agent.cni(&world, "DEL", "a1p1").unwrap();
    assert_eq!(agent.pod_interfaces(), [""; 0]);

    // The agent releases the address of the deleted pod when it runs again.
    assert_eq!(agent.saved_endpoints(), 1);
    agent.process.restart().unwrap();
    agent.until_ready();
    wait_until("the endpoint to be deleted", || {
        agent.saved_endpoints() == 0
    });
}

#[test]
fn add_waits_for_the_identity_and_a_second_one_is_refused() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("cni-add");
    world.publish_pod("a1p1");
    world.change_pod("a1p1", |record| record.uid = "of-an-earlier-pod".to_owned());
    let agent = world.start_agent("a1");
    std::thread::scope(|scope| {
        let add = scope.spawn(|| agent.cni(&world, "ADD", "a1p1"));
        // Meanwhile, the agent answers later requests.
        for _ in 0..3 {
            agent.cni(&world, "DEL", "a1p2").unwrap();
        }
        assert_eq!(
            agent.saved_endpoints(),
            0,
            "the pod has the identity of the earlier one"
        );
        world.change_pod("a1p1", |record| record.uid = "uid-a1p1".to_owned());
        let result = add.join().unwrap().unwrap();
        assert_eq!(result["ips"][0]["gateway"], "10.1.1.1");
        assert_eq!(
            result["interfaces"][0]["name"],
            agent.pod_interfaces()[0].as_str()
        );
        // udev leaves an address alone that a program has set (`NET_ADDR_SET`).
        let file = format!(
            "/sys/class/net/{}/addr_assign_type",
            agent.pod_interfaces()[0]
        );
        sh(
            &agent.node,
            &format!("unshare --mount sh -ec 'mount -t sysfs none /sys; grep -x 3 {file}'"),
        );
    });
    let error = agent.cni(&world, "ADD", "a1p1").unwrap_err();
    assert_eq!(error["code"], 102, "{error}");
    assert_eq!(
        (agent.saved_endpoints(), agent.pod_interfaces().len()),
        (1, 1),
        "the first one stays"
    );

    let previous =
        r#","prevResult":{"cniVersion":"1.1.0","ips":[{"address":"10.1.1.3/32","interface":1}]}"#;
    agent.cni_with(&world, "CHECK", "a1p1", previous).unwrap();
    let other = previous.replace("10.1.1.3", "10.1.1.9");
    let error = agent.cni_with(&world, "CHECK", "a1p1", &other).unwrap_err();
    assert_eq!(error["code"], 103, "{error}");

    for _ in 0..2 {
        agent.cni(&world, "DEL", "a1p1").unwrap();
        assert_eq!(
            (agent.saved_endpoints(), agent.pod_interfaces().len()),
            (0, 0)
        );
        assert_eq!(
            agent
                .routes()
                .lines()
                .filter(|route| route.starts_with("10.1.1.3"))
                .count(),
            0
        );
    }
}

#[test]
fn a_failed_add_leaves_nothing_behind() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("cni-undo");
    let mut agent = world.start_agent("a1");
    world.publish_pod("a1p1");
    // Without a loopback interface, the settings of the container fail.
    let pod = world.host("a1p1");
    sh(&pod, "ip link set lo down; ip link set lo name other");
    let error = agent.cni(&world, "ADD", "a1p1").unwrap_err();
    assert_eq!(error["code"], 100, "{error}");
    assert_eq!(
        (agent.saved_endpoints(), agent.pod_interfaces().len()),
        (0, 0)
    );
    assert!(
        !pod.run("ip", ["link", "show", "eth0"])
            .unwrap()
            .status
            .success()
    );

    sh(&pod, "ip link set other name lo");
    assert_eq!(
        world.add_pod(&agent, "a1p1"),
        v4("10.1.1.4"),
        "10.1.1.3 was not released"
    );

    // GC removes what the runtime no longer uses, in its own network only.
    world.publish_pod("a1p2");
    agent.network = ("0.3.1", "other");
    let result = agent.cni(&world, "ADD", "a1p2").unwrap();
    assert!(
        result["cniVersion"] == "0.3.1" && result["ips"][0]["version"] == "4",
        "{result}"
    );
    agent.network = ("1.1.0", "other");
    agent
        .cni_with(&world, "GC", "a1p2", r#","cni.dev/valid-attachments":null"#)
        .unwrap();
    assert_eq!(
        (agent.saved_endpoints(), agent.pod_interfaces().len()),
        (1, 1)
    );
    sh(&pod, "ip link show eth0");
    agent.network = ("1.1.0", "landbridge");
    agent
        .cni_with(&world, "GC", "a1p1", r#","cni.dev/valid-attachments":[]"#)
        .unwrap();
    assert_eq!(
        (agent.saved_endpoints(), agent.pod_interfaces().len()),
        (0, 0)
    );
}

#[test]
fn a_pod_has_several_interfaces() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("cni-two");
    let (agent, far) = (world.start_agent("a1"), world.start_agent("a2"));
    let first = world.add_pod(&agent, "a1p1");
    let second = agent.cni_for(&world, "ADD", "a1p1", "net1").unwrap();
    let second = v4(second["ips"][0]["address"]
        .as_str()
        .unwrap()
        .strip_suffix("/32")
        .unwrap());
    world.add_pod(&agent, "a1p2");
    world.add_pod(&far, "a2p1");
    for client in ["a1p2", "a2p1", "a1"] {
        for address in [first, second] {
            wait_until("a reply", || {
                world.host(client).reaches(address.into()).unwrap()
            });
        }
    }
    agent.cni_for(&world, "DEL", "a1p1", "net1").unwrap();
    assert!(world.host("a1p2").reaches(first.into()).unwrap());
    assert!(!world.host("a1p2").reaches(second.into()).unwrap());
}

#[test]
fn an_agent_lists_all_missing_requirements_and_changes_nothing() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("cni-lack");
    let node = world.host("a1");
    let mut command = world.agent_command(&node);
    command
        .args(["--bpf-dir", "/tmp", "--cgroup", "/tmp"])
        .stderr(Stdio::piped());
    // Repeated flags are an error.
    assert_eq!(command.output().unwrap().status.code(), Some(2));

    let mut command = node
        .command(env!("CARGO_BIN_EXE_landbridge-agent"))
        .unwrap();
    command.args([
        "--cluster",
        "a",
        "--cluster-id",
        "1",
        "--node",
        "a1",
        "--uplink",
        "eth7",
    ]);
    command.args([
        "--kvstore-endpoint",
        "http://172.30.1.1:2379",
        "--bpf-dir",
        "/tmp/bpf",
        "--cgroup",
        "/tmp",
    ]);
    command
        .arg("--state-dir")
        .arg(node.data_folder().unwrap().join("none"));
    let output = command.output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1));
    for missing in [
        "no cgroup v2 at /tmp",
        "no bpf filesystem at /tmp/bpf",
        "no interface eth7",
    ] {
        assert!(error.contains(missing), "{error}");
    }
    assert!(
        !node
            .run("ip", ["link", "show", "lb_vxlan"])
            .unwrap()
            .status
            .success()
    );
    assert!(!node.data_folder().unwrap().join("none").exists());

    let first = world.start_agent("a1");
    let output = world.agent_command(&node).output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains("locked by another agent"), "{error}");
    first.until_ready();
}
