//! Traffic in one cluster: what users of Kubernetes expect of its network.

use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use landbridge_lab::{Kubernetes, wait_until};

use super::pods::{Pod, ask, ask_from, pods, web_service};

/// Enough requests to reach both backends of a service.
const REQUESTS: usize = 20;
/// How the API server answers a request without TLS.
const API_SERVER_ANSWER: &str = "Client sent an HTTP request to an HTTPS server.";

pub(super) fn pods_reach_each_other(cluster: &Kubernetes) {
    let webs = pods(cluster, "web")
        .into_iter()
        .map(|web| (format!("{}:8080", web.address), web.name));
    let hosts = pods(cluster, "host").into_iter();
    let hosts = hosts.map(|host| {
        (
            format!("{}:8088", host.address),
            format!("host on {}", host.node),
        )
    });
    let targets: Vec<(String, String)> = webs.chain(hosts).collect();
    let addresses: Vec<&str> = targets
        .iter()
        .map(|(address, _)| address.as_str())
        .collect();
    for client in pods(cluster, "client") {
        let answers = ask(cluster, &client, &addresses);
        for ((address, name), answer) in targets.iter().zip(answers) {
            assert!(
                answer.contains(name),
                "{client:?} asked {name} at {address}, and got {answer:?}"
            );
        }
    }
}

pub(super) fn pods_nodes_and_others_reach_services(cluster: &Kubernetes) {
    let (service, webs, hosts) = (
        web_service(cluster),
        pods(cluster, "web"),
        pods(cluster, "host"),
    );
    // The web pod is one of the backends itself.
    for pod in [&pods(cluster, "client")[0], &webs[0], &hosts[0]] {
        let answers = ask(cluster, pod, &[&service; REQUESTS]).concat();
        for web in &webs {
            assert!(
                answers.contains(&web.name),
                "{web:?} answered no request of {pod:?}: {answers}"
            );
        }
    }
    let is_web = |answer: &str| webs.iter().any(|web| answer.contains(&web.name));
    for host in &hosts {
        for target in [
            &service,
            &format!("{}:8080", webs[0].address),
            &format!("{}:8080", webs[1].address),
        ] {
            let answer = ask_from(cluster.node_command(&host.node, "sh").unwrap(), target);
            assert!(
                is_web(&answer),
                "node {} asked {target}, and got {answer:?}",
                host.node
            );
        }
        let outside = cluster.control_plane().command("sh").unwrap();
        let answer = ask_from(outside, &format!("{}:30080", host.address));
        assert!(
            is_web(&answer),
            "the node port of {} answered {answer:?}",
            host.node
        );
        let here = webs.iter().find(|web| web.node == host.node).unwrap();
        let (client, port) = (
            &pods(cluster, "client")[0],
            format!("{}:8090", host.address),
        );
        let outside = cluster.control_plane().command("sh").unwrap();
        for answer in [
            ask_from(outside, &port),
            ask(cluster, client, &[&port]).concat(),
        ] {
            assert!(
                answer.contains(&here.name),
                "the host port of {} answered {answer:?}",
                host.node
            );
        }
    }
}

pub(super) fn load_balancers_have_addresses(cluster: &Kubernetes) {
    let shown = || {
        cluster
            .kubectl(&["get", "service", "balanced", "--no-headers"])
            .unwrap()
    };
    let addresses = || {
        let external = shown().split_whitespace().nth(3).unwrap().to_owned();
        external
            .split(',')
            .map(str::parse::<IpAddr>)
            .collect::<Result<Vec<_>, _>>()
            .ok()
    };
    let assigned = wait_until(
        "kubectl to show the addresses of the load balancer",
        addresses,
    );
    assert_eq!(assigned.len(), 2, "{}", shown());
    // The host of the control plane is no node, but in the same network.
    let answer = |address: &IpAddr| {
        let outside = cluster.control_plane().command("sh").unwrap();
        ask_from(outside, &format!("{address}:80"))
    };
    let webs = pods(cluster, "web");
    for address in &assigned {
        wait_until(&format!("a web pod to answer at {address}"), || {
            let answer = answer(address);
            webs.iter().any(|web| answer.contains(&web.name))
        });
    }
    // The address of the other service stays free for it until it is released.
    let request = format!(
        "{{\"metadata\":{{\"annotations\":{{\"lbipam.cilium.io/ips\":\"{}\"}}}}}}",
        assigned[0]
    );
    cluster
        .kubectl(&[
            "expose",
            "service",
            "balanced",
            "--name=second",
            "--type=LoadBalancer",
        ])
        .unwrap();
    cluster
        .kubectl(&["patch", "service", "second", "--patch", &request])
        .unwrap();
    let of_second =
        "--output=jsonpath={.status.loadBalancer.ingress[*].ip} {.status.conditions[*].message}";
    let second = || {
        cluster
            .kubectl(&["get", "service", "second", of_second])
            .unwrap()
    };
    wait_until("the conflict to be reported", || {
        second().contains("which is assigned to service default/balanced")
    });
    cluster
        .kubectl(&[
            "patch",
            "service",
            "balanced",
            "--patch",
            r#"{"spec":{"type":"ClusterIP"}}"#,
        ])
        .unwrap();
    wait_until("the address to move", || {
        second() == format!("{0} assigned {0}", assigned[0])
    });
    cluster.kubectl(&["delete", "service", "second"]).unwrap();
}

pub(super) fn pods_reach_the_api_server(cluster: &Kubernetes) {
    let outside = format!("{}:6443", cluster.control_plane().addresses().unwrap()[0]);
    for pod in [&pods(cluster, "client")[0], &pods(cluster, "host")[1]] {
        for answer in ask(cluster, pod, &["10.96.0.1:443", &outside]) {
            assert_eq!(answer, API_SERVER_ANSWER, "{pod:?}");
        }
    }
}

pub(super) fn names_of_services_are_resolved(cluster: &Kubernetes) {
    let service = web_service(cluster);
    let client = &pods(cluster, "client")[0].name;
    let name = "web.default.svc.cluster.local";
    let answer = cluster
        .kubectl(&["exec", client, "--", "nslookup", "-type=a", name])
        .unwrap();
    assert!(answer.contains(service.trim_end_matches(":80")), "{answer}");
}

pub(super) fn kubectl_reaches_pods(cluster: &Kubernetes) {
    let web = &pods(cluster, "web")[1].name;
    cluster.kubectl(&["logs", web]).unwrap();
    let host = cluster.control_plane();
    let command = cluster
        .kubectl_command(&["port-forward", web, "18080:8080"])
        .unwrap();
    let _forward = host.spawn("port-forward", command).unwrap();
    wait_until("port-forward to listen", || {
        host.inside(|| TcpStream::connect("127.0.0.1:18080"))
            .unwrap()
    });
    let answer = ask_from(host.command("sh").unwrap(), "127.0.0.1:18080");
    assert!(answer.contains(web), "{answer}");
}

pub(super) fn a_failed_probe_restarts_the_container(cluster: &Kubernetes) {
    let [client, before] = ["client", "web"].map(|app| pods(cluster, app).remove(0));
    cluster
        .kubectl(&["exec", &before.name, "--", "rm", "/tmp/index.html"])
        .unwrap();
    let after = wait_for_web(cluster, |web| {
        web.name == before.name && web.restarts > before.restarts
    });
    assert_eq!(after.address, before.address);
    let answers = ask(cluster, &client, &[&format!("{}:8080", after.address)]);
    assert!(answers[0].contains(&after.name), "{answers:?}");
}

pub(super) fn a_deleted_pod_leaves_nothing(cluster: &Kubernetes) {
    let before = pods(cluster, "web").remove(1);
    let interfaces = || {
        let mut list = cluster.node_command(&before.node, "ls").unwrap();
        String::from_utf8(list.arg("/sys/class/net").output().unwrap().stdout)
            .unwrap()
            .lines()
            .count()
    };
    let count = interfaces();
    cluster.kubectl(&["delete", "pod", &before.name]).unwrap();
    let after = wait_for_web(cluster, |web| {
        web.node == before.node && web.name != before.name
    });
    wait_until("the interface of the deleted pod to disappear", || {
        interfaces() == count
    });
    answers_for_the_service(cluster, &after);
}

pub(super) fn a_node_returns_after_a_power_failure(cluster: &mut Kubernetes) {
    let before = pods(cluster, "web").remove(1);
    cluster.kill_node(&before.node).unwrap();
    cluster.start_node(&before.node).unwrap();
    let after = wait_for_web(cluster, |web| {
        web.node == before.node && web.restarts > before.restarts
    });
    answers_for_the_service(cluster, &after);
}

/// Waits until a ready web pod fulfils the condition.
fn wait_for_web(cluster: &Kubernetes, condition: impl Fn(&Pod) -> bool) -> Pod {
    wait_until("a web pod to be ready again", || {
        // Each check runs a program.
        std::thread::sleep(Duration::from_millis(200));
        pods(cluster, "web")
            .into_iter()
            .find(|web| web.is_ready && condition(web))
    })
}

fn answers_for_the_service(cluster: &Kubernetes, web: &Pod) {
    let (service, client) = (web_service(cluster), pods(cluster, "client").remove(0));
    wait_until("the new pod to answer for the service", || {
        let answers = ask(cluster, &client, &[&service; REQUESTS]);
        assert!(
            answers.iter().all(|answer| !answer.is_empty()),
            "{answers:?}"
        );
        answers.concat().contains(&web.name)
    });
}
