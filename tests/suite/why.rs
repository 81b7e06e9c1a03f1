//! `clusterctl why` on two connected clusters, compared with real connections.

use std::net::SocketAddr;
use std::process::Output;

use landbridge_demo::{Mesh, WEB_PORT};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Deployment, Impairment, LabName, wait_until};
use serde_json::Value;

/// The client and the server of a question.
type Sides<'a> = [&'a str; 2];

const CLIENT_A: &str = "a/shop/client-a1";
const CLIENT_B: &str = "b/shop/client-b1";
const VAULT: &str = "b/shop/vault:8080";

fn why(mesh: &Mesh, sides: Sides<'_>, flags: &[&str]) -> (Option<i32>, String) {
    let Output {
        status,
        stdout,
        stderr,
    } = mesh
        .clusterctl(&[&["why"], &sides[..], flags].concat())
        .unwrap()
        .output()
        .unwrap();
    let text = String::from_utf8([stdout, stderr].concat()).unwrap();
    (status.code(), text)
}

fn answer(mesh: &Mesh, sides: Sides<'_>) -> Value {
    let (_, text) = why(mesh, sides, &["-o", "json"]);
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Sends a request from a pod, and returns whether it was answered.
fn connects(mesh: &Mesh, client: &str, target: SocketAddr) -> bool {
    let (cluster, pod) = client.split_once("/shop/").unwrap();
    let deployment = if cluster == "a" { &mesh.a } else { &mesh.b };
    let client = deployment.pod(pod).unwrap().host();
    mesh.send_requests(client, target, 1).unwrap().failed() == 0
}

fn at(cluster: &Deployment, pod: &str, port: u16) -> SocketAddr {
    SocketAddr::new(cluster.pod(pod).unwrap().address(), port)
}

#[test]
fn answers_agree_with_real_connections() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mesh = Mesh::start_connected(LabName::unique("why").unwrap()).unwrap();
    let vault = at(&mesh.b, "vault", WEB_PORT);

    let (code, text) = why(&mesh, [CLIENT_A, VAULT], &[]);
    assert!(
        code == Some(0) && text.contains("tunnel to node b/b2"),
        "{text}"
    );
    assert!(
        text.contains("allowed by CiliumNetworkPolicy shop/vault"),
        "{text}"
    );
    assert!(connects(&mesh, CLIENT_A, vault));

    a_missing_rule_is_named_and_added(&mesh, vault);
    ports_without_a_server_are_found(&mesh);
    services_without_backends_are_found(&mesh);
    names_that_do_not_exist_are_obstacles(&mesh);

    mesh.lab
        .link("b2")
        .unwrap()
        .set_both(Impairment::CUT)
        .unwrap();
    let text = wait_until("the dead node to be named", || {
        let (code, text) = why(&mesh, [CLIENT_A, VAULT], &[]);
        (code == Some(3) && text.contains("node b/b2 does not answer")).then_some(text)
    });
    assert!(!connects(&mesh, CLIENT_A, vault), "{text}");
    // Its agent cannot answer either.
    let (code, text) = why(&mesh, ["b/shop/client-b2", VAULT], &[]);
    assert!(
        code == Some(5) && text.contains("the agent of node b2 does not respond"),
        "{text}"
    );
}

/// Pods of cluster b may not reach the vault, until the suggested policy allows it.
fn a_missing_rule_is_named_and_added(mesh: &Mesh, vault: SocketAddr) {
    assert!(!connects(mesh, CLIENT_B, vault));
    let text = wait_until("the drops to be reported", || {
        let (code, text) = why(mesh, [CLIENT_B, VAULT], &[]);
        assert_eq!(code, Some(3), "{text}");
        text.contains("such packets at b/b2 in 5m").then_some(text)
    });
    for expected in [
        "no rule allows it: CiliumNetworkPolicy shop/vault restricts ingress of shop/vault",
        "allows pods with app=client in namespace shop of cluster a to connect to port 8080/TCP; the client is in cluster b",
        "clusterctl why b/shop/client-b1 b/shop/vault:8080 --policy > FILE.yaml",
    ] {
        assert!(text.contains(expected), "{expected:?} is missing in {text}");
    }
    let (_, policy) = why(mesh, [CLIENT_B, VAULT], &["--policy"]);
    mesh.b.apply("allowed.yaml", &policy).unwrap();
    wait_until("the new policy to allow the connection", || {
        connects(mesh, CLIENT_B, vault)
    });
    assert_eq!(answer(mesh, [CLIENT_B, VAULT])["allowed"], true);
    assert!(connects(mesh, CLIENT_A, vault));
}

fn ports_without_a_server_are_found(mesh: &Mesh) {
    let (code, text) = why(mesh, [CLIENT_A, "a/shop/web-a2:9999"], &[]);
    assert!(
        code == Some(3) && text.contains("no process of shop/web-a2 listens at port 9999"),
        "{text}"
    );
    assert!(text.contains("its processes listen at 8080"), "{text}");
    assert!(!connects(mesh, CLIENT_A, at(&mesh.a, "web-a2", 9999)));
}

fn services_without_backends_are_found(mesh: &Mesh) {
    let answered = answer(mesh, [CLIENT_A, "shop/web"]);
    assert_eq!(
        (
            &answered["allowed"],
            answered["ways"].as_array().unwrap().len()
        ),
        (&true.into(), 4)
    );

    let service = "apiVersion: v1\nkind: Service\nmetadata: {name: empty, namespace: shop}\n\
                   spec: {clusterIP: 10.96.7.7, selector: {app: nothing}, ports: [{port: 80}]}\n";
    mesh.a.apply("empty.yaml", service).unwrap();
    let sides = [CLIENT_A, "a/shop/empty"];
    let text = wait_until("the service to be known", || {
        let (_, text) = why(mesh, sides, &[]);
        text.contains("it selects no pod of cluster a")
            .then_some(text)
    });
    assert_eq!(why(mesh, sides, &[]).0, Some(3), "{text}");
    assert!(!connects(mesh, CLIENT_A, "10.96.7.7:80".parse().unwrap()));
}

fn names_that_do_not_exist_are_obstacles(mesh: &Mesh) {
    for (sides, expected) in [
        (
            [CLIENT_A, "b/shop/nothing:80"],
            "cluster b has no pod or service shop/nothing",
        ),
        (
            ["a/shop/nothing", VAULT],
            "cluster a has no pod \"shop/nothing\"",
        ),
        (
            [CLIENT_A, "a/shop/web:81"],
            "service shop/web has no port 81/TCP, only 80/TCP (http)",
        ),
        ([CLIENT_A, "b/b9:22"], "does not know node b/b9"),
    ] {
        let (code, text) = why(mesh, sides, &[]);
        assert!(
            code == Some(3) && text.contains(expected),
            "{sides:?}: {text}"
        );
    }
    for (sides, expected) in [
        ([CLIENT_A, "b/shop/web-b1"], "name the port"),
        (["example.com", VAULT], "the client is a pod"),
        (
            ["shop/client-a1", VAULT],
            "name the cluster of shop/client-a1",
        ),
    ] {
        let (code, text) = why(mesh, sides, &[]);
        assert!(
            code == Some(1) && text.contains(expected),
            "{sides:?}: {text}"
        );
    }
}
