//! The output of `landbridge-agent monitor`.

use std::net::SocketAddr;
use std::process::Stdio;

use landbridge_kvstore_schema::{Policy, PolicyPeer, PolicyRule, Selector};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Process, wait_until};
use serde_json::Value;

use crate::mesh::until_reached;
use crate::policy::put_policy;
use crate::sockets::{PORT, SERVICE, publish, serve};
use crate::world::{Agent, World};

/// Starts `landbridge-agent monitor` on the agent's node.
pub(crate) fn monitor(agent: &Agent, name: &str, flags: &[&str]) -> Process {
    let mut command = agent
        .node
        .command(env!("CARGO_BIN_EXE_landbridge-agent"))
        .unwrap();
    command
        .arg("monitor")
        .arg("--socket")
        .arg(&agent.socket)
        .args(["-o", "json"])
        .args(flags);
    agent.node.spawn(name, command).unwrap()
}

/// Repeats `cause` until the monitor prints an event that matches `wanted`, and returns it.
pub(crate) fn event<T>(
    monitor: &Process,
    wanted: impl Fn(&Value) -> bool,
    mut cause: impl FnMut() -> T,
) -> Value {
    wait_until("an event", || {
        cause();
        let log = monitor.log();
        // The last line may be incomplete.
        let complete = log
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'));
        let read =
            |line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        complete
            .map(read)
            .map(|mut line: Value| line["flow"].take())
            .find(|flow| wanted(flow))
    })
}

#[test]
fn verdicts_name_the_policies_that_decided() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("decided");
    let mut agent = world.start_agent_with("a1", &["--hubble", "false"]);
    world.add_pod(&agent, "a1p1");
    let neighbour = world.add_pod(&agent, "a1p2");
    until_reached(&world, "a1p1", neighbour);
    let client = world.host("a1p1");
    let reaches = || client.reaches(neighbour.into()).unwrap();

    let policy = |rules| Policy {
        ingress: Some(rules),
        ..Policy::default()
    };
    put_policy(&world, "deny-all", &policy(vec![]));
    wait_until("the policy to be enforced", || !reaches());
    let drops = monitor(&agent, "drops", &["--type", "drop"]);
    let flow = event(&drops, |_| true, || assert!(!reaches()));
    // Hubble's numbers: none for no match, 1 for L3 only, 4 for all.
    let decided =
        |flow: &Value, field: &str| (flow[field].clone(), flow["policy_match_type"].as_u64());
    let of = |name: &str| serde_json::json!([{"kind": "CiliumNetworkPolicy", "namespace": "shop", "name": name}]);
    assert_eq!(
        decided(&flow, "ingress_denied_by"),
        (of("deny-all"), None),
        "{flow}"
    );

    let rule = PolicyRule {
        peers: Some(vec![PolicyPeer::Pods(Selector::default())]),
        ..PolicyRule::default()
    };
    let verdicts = monitor(
        &agent,
        "verdicts",
        &["--type", "policy-verdict", "--verdict", "forwarded"],
    );
    put_policy(&world, "allow-pods", &policy(vec![rule]));
    let flow = event(&verdicts, |_| true, reaches);
    assert_eq!(
        decided(&flow, "ingress_allowed_by"),
        (of("allow-pods"), Some(1)),
        "{flow}"
    );

    put_policy(
        &world,
        "denylist",
        &policy(vec![PolicyRule {
            deny: true,
            ..PolicyRule::default()
        }]),
    );
    let is_denied = |flow: &Value| flow["drop_reason_desc"] == "POLICY_DENY";
    let flow = event(&drops, is_denied, reaches);
    assert_eq!(
        decided(&flow, "ingress_denied_by"),
        (of("denylist"), Some(4)),
        "{flow}"
    );

    let arrivals = monitor(
        &agent,
        "arrivals",
        &["--arrivals", "--type", "trace:from-endpoint"],
    );
    assert_eq!(
        event(&arrivals, |_| true, reaches)["trace_observation_point"],
        "FROM_ENDPOINT"
    );

    agent.process.kill().unwrap();
    wait_until("the monitor to report the end of the agent", || {
        drops.log().contains("the agent has stopped").then_some(())
    });
}

#[test]
fn service_calls_have_client_service_and_backend() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("called");
    let agent = world.start_agent("a1");
    world.add_pod(&agent, "a1p1");
    let backend = world.add_pod(&agent, "a1p2");
    serve(&world.host("a1p2"), backend, "near");
    publish(&world, &[(backend, "a1", true)]);
    let service: SocketAddr = SERVICE.parse().unwrap();
    let call = |host: &str| {
        let mut command = world.host(host).command("bash").unwrap();
        command.args([
            "-c",
            &format!("exec 3<>/dev/tcp/{}/{}", service.ip(), service.port()),
        ]);
        command.stderr(Stdio::null()).status().unwrap().success()
    };

    let calls = monitor(&agent, "calls", &["--type", "trace-sock"]);
    for host in ["a1p1", "a1"] {
        let is_caller = |source: &Value| match host {
            "a1" => source["labels"][0] == "reserved:host",
            pod => source["pod_name"] == pod,
        };

        // A connection that begins before the service is in the maps is translated in its packets.
        // Its events have no socket cookie, and they may arrive at any time. JSON has numbers of 64
        // bits as text, and leaves out 0.
        let is_from_socket =
            |flow: &Value| is_caller(&flow["source"]) && flow["socket_cookie"].is_string();
        let flow = event(&calls, is_from_socket, || call(host));
        let called = (
            &flow["IP"]["destination"],
            &flow["l4"]["TCP"]["destination_port"],
        );
        assert_eq!(
            called,
            (&backend.to_string().into(), &PORT.into()),
            "{flow}"
        );
        let names = (
            &flow["destination_service"]["name"],
            &flow["destination"]["pod_name"],
        );
        assert_eq!(names, (&"names".into(), &"a1p2".into()));
        let result = (&flow["verdict"], &flow["sock_xlate_point"]);
        assert_eq!(
            result,
            (
                &"TRANSLATED".into(),
                &"SOCK_XLATE_POINT_POST_DIRECTION_FWD".into()
            )
        );
        assert!(flow["cgroup_id"].is_string(), "{flow}");
    }
    publish(&world, &[]);
    let flow = event(&calls, |flow| flow["verdict"] == "DROPPED", || call("a1p1"));
    let failed = (&flow["drop_reason_desc"], &flow["IP"]["destination"]);
    assert_eq!(
        failed,
        (
            &"SERVICE_BACKEND_NOT_FOUND".into(),
            &service.ip().to_string().into()
        )
    );
}
