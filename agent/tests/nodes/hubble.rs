//! Cilium's own `hubble` reads the flows of an agent.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::Output;

use landbridge_kvstore_schema::Policy;
use landbridge_lab::requirement::{Requirement, hubble, met};
use landbridge_lab::{Process, wait_until};
use serde_json::Value;

use crate::mesh::until_reached;
use crate::policy::put_policy;
use crate::sockets::{SERVICE, publish, serve};
use crate::world::{Agent, World};

const REQUIREMENTS: [Requirement; 4] = [
    Requirement::Namespaces,
    Requirement::Ebpf,
    Requirement::Etcd,
    Requirement::Hubble,
];

/// Text that the command line prints in place of a missing field.
const GAPS: [&str; 4] = ["N/A", "<>", "UNKNOWN", "Success"];

fn run(agent: &Agent, args: &[&str]) -> Output {
    let mut command = agent.node.command(hubble("hubble").unwrap()).unwrap();
    command
        .arg("--server")
        .arg(server(agent))
        .args(args)
        .output()
        .unwrap()
}

fn server(agent: &Agent) -> String {
    format!(
        "unix://{}",
        agent.socket.with_file_name("hubble.sock").display()
    )
}

/// Returns the output of a command that has to succeed.
fn output(agent: &Agent, args: &[&str]) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = run(agent, args);
    let text = String::from_utf8(stdout).unwrap();
    assert!(
        status.success(),
        "{args:?}: {text}{}",
        String::from_utf8_lossy(&stderr)
    );
    text
}

/// Returns the error of a command that has to fail.
fn error(agent: &Agent, args: &[&str]) -> String {
    let output = run(agent, args);
    assert!(!output.status.success(), "{args:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Returns the flows that match the flags, as JSON.
fn flows(agent: &Agent, args: &[&str]) -> Vec<Value> {
    let text = output(agent, &[&["observe", "-o", "json"], args].concat());
    text.lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap()["flow"].clone())
        .collect()
}

fn follow(agent: &Agent, name: &str, args: &[&str]) -> Process {
    let mut command = agent.node.command(hubble("hubble").unwrap()).unwrap();
    command
        .arg("--server")
        .arg(server(agent))
        .args(["observe", "--follow"])
        .args(args);
    agent.node.spawn(name, command).unwrap()
}

fn the_flags_select_flows(agent: &Agent) {
    let all = flows(agent, &["--all"]);
    let is_from = |flow: &&Value| flow["source"]["pod_name"] == "a1p1";
    assert_eq!(flows(agent, &["--first", "1"])[0]["uuid"], all[0]["uuid"]);
    assert_eq!(flows(agent, &["--since", "10m"])[0]["uuid"], all[0]["uuid"]);
    let masked = &flows(agent, &["--first", "1", "--field-mask", "verdict"])[0];
    assert_eq!(masked, &serde_json::json!({"verdict": all[0]["verdict"]}));
    let from = flows(agent, &["--all", "--from-pod", "shop/a1p1"]);
    assert!(
        !from.is_empty() && from.iter().all(|flow| is_from(&flow)),
        "{from:?}"
    );
    assert!(
        flows(agent, &["--all", "--not", "--from-pod", "shop/a1p1"])
            .iter()
            .all(|flow| !is_from(&flow))
    );
    assert!(
        !flows(
            agent,
            &["--all", "--namespace", "shop", "--label", "app=a1p2"]
        )
        .is_empty()
    );
    assert!(flows(agent, &["--all", "--namespace", "bank"]).is_empty());

    let [oldest, newest] = [&all[0], &all[all.len() - 1]];
    let since = flows(agent, &["--since", newest["time"].as_str().unwrap()]);
    let has = |wanted: &Value| since.iter().any(|flow| flow["uuid"] == wanted["uuid"]);
    assert!(has(newest) && !has(oldest), "{since:?}");
    let packet = all.iter().find(is_from).unwrap();
    let interface = packet["interface"]["name"].as_str().unwrap();
    let found = flows(
        agent,
        &["--all", "--interface", interface, "--from-workload", "a1p1"],
    );
    let is_selected = |flow: &Value| {
        flow["interface"]["name"] == interface && flow["source"]["workloads"][0]["name"] == "a1p1"
    };
    assert!(
        !found.is_empty() && found.iter().all(is_selected),
        "{found:?}"
    );
    assert!(!flows(agent, &["--node-label", "!gpu"]).is_empty());
    for flags in [
        ["--interface", "lo"],
        ["--workload", "a1p"],
        ["--node-label", "gpu"],
        ["--to-fqdn", "example.com"],
        ["--protocol", "dns"],
    ] {
        assert!(flows(agent, &flags).is_empty(), "{flags:?}");
    }

    for (flags, expected) in [
        (
            &["--cel-expression", "_flow.source.pod_name == 'a1p1'"][..],
            "does not support CEL expressions",
        ),
        (&["--snat-ip", "10.0.0.1"], "no translated source address"),
        (
            &["--type", "trace:from-endpoint"],
            "no traces of arriving packets",
        ),
    ] {
        let error = error(agent, &[&["observe"], flags].concat());
        assert!(
            error.contains("InvalidArgument") && error.contains(expected),
            "{error}"
        );
    }
}

fn a_service_call_names_service_and_backend(world: &World, agent: &Agent, backend: Ipv4Addr) {
    serve(&world.host("a1p2"), backend, "near");
    publish(world, &[(backend, "a1", true)]);
    let (address, port) = SERVICE.split_once(':').unwrap();
    let call = format!("exec 3<>/dev/tcp/{address}/{port}");
    let calls = follow(agent, "calls", &["--type", "trace-sock"]);
    wait_until("the call of a service", || {
        let _ = world.host("a1p1").run("bash", ["-c", &call]);
        calls.log().contains("shop/a1p2:8080").then_some(())
    });
    let log = calls.log();
    assert!(
        log.contains("TRANSLATED") && GAPS.iter().all(|gap| !log.contains(gap)),
        "{log}"
    );
}

fn a_drop_by_policy_has_its_reason(world: &World, agent: &Agent, neighbour: Ipv4Addr) {
    let drops = follow(
        agent,
        "drops",
        &[
            "--verdict",
            "DROPPED",
            "--type",
            "drop",
            "--to-pod",
            "shop/a1p2",
        ],
    );
    put_policy(
        world,
        "deny-all",
        &Policy {
            ingress: Some(vec![]),
            ..Policy::default()
        },
    );
    wait_until("a drop", || {
        let _ = world.host("a1p1").reaches(neighbour.into());
        drops.log().contains("Policy denied DROPPED").then_some(())
    });
    let log = drops.log();
    assert!(
        log.contains("shop/a1p1") && GAPS.iter().all(|gap| !log.contains(gap)),
        "{log}"
    );
    let flows = flows(
        agent,
        &[
            "--last",
            "1",
            "--drop-reason-desc",
            "POLICY_DENIED",
            "--type",
            "drop",
        ],
    );
    assert_eq!(flows[0]["drop_reason_desc"], "POLICY_DENIED");
    assert_eq!(
        flows[0]["ingress_denied_by"][0]["name"], "deny-all",
        "{flows:?}"
    );
}

fn overwritten_flows_are_reported(world: &World, agent: &Agent, neighbour: Ipv4Addr) {
    let flood = || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        // A call can return the error of an earlier packet.
        (1..2000).for_each(|port| drop(socket.send_to(b"x", (neighbour, port))));
    };
    wait_until("a lost event", || {
        world.host("a1p1").inside(flood).unwrap();
        let Output { stdout, stderr, .. } =
            run(agent, &["observe", "--since", "1h", "--first", "1"]);
        let text = String::from_utf8([stdout, stderr].concat()).unwrap();
        if text.contains("EVENTS LOST: HUBBLE_RING_BUFFER") {
            Ok(())
        } else {
            Err(text)
        }
    });
}

mod full {
    use super::*;

    #[test]
    fn the_command_line_of_hubble_shows_flows() {
        if !met(&REQUIREMENTS) {
            return;
        }
        let world = World::start("hubble");
        let agent = world.start_agent_with("a1", &["--hubble-buffer", "1"]);
        world.add_pod(&agent, "a1p1");
        let neighbour = world.add_pod(&agent, "a1p2");
        until_reached(&world, "a1p1", neighbour);
        wait_until("flows", || {
            (flows(&agent, &["--last", "3"]).len() == 3).then_some(())
        });

        let status = output(&agent, &["status"]);
        assert!(
            status.contains("Healthcheck (via unix://") && status.contains(": Ok"),
            "{status}"
        );
        assert!(!status.contains("Connected Nodes"), "{status}");
        let lines = output(&agent, &["observe", "--last", "100"]);
        assert!(
            lines.contains("shop/a1p1") && lines.contains("to-endpoint FORWARDED"),
            "{lines}"
        );
        assert!(GAPS.iter().all(|gap| !lines.contains(gap)), "{lines}");
        let namespaces = output(&agent, &["list", "namespaces"]);
        assert!(namespaces.contains("shop"), "{namespaces}");

        let mut watch = agent.node.command(hubble("hubble").unwrap()).unwrap();
        watch
            .arg("--server")
            .arg(server(&agent))
            .args(["watch", "peers"]);
        let peers = agent.node.spawn("peers", watch).unwrap();
        wait_until("this node as a peer", || {
            peers.log().contains("PEER_ADDED") && peers.log().contains("a/a1")
        });

        the_flags_select_flows(&agent);
        a_service_call_names_service_and_backend(&world, &agent, neighbour);
        a_drop_by_policy_has_its_reason(&world, &agent, neighbour);
        overwritten_flows_are_reported(&world, &agent, neighbour);
    }
}
