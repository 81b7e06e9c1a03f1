//! `clusterctl drain`, `undrain` and `services weight`, with the apiservers of two connected clusters.

use std::fs;
use std::process::Output;

use landbridge_api::admin::ConfirmPeerRequest;
use landbridge_lab::wait_until;
use serde_json::Value;

use crate::connect::{Clusters, call, interrupt_connect};

/// A node, and a global service with one pod.
fn manifest(cluster: &str, id: u8, service: &str, last: u8) -> String {
    format!(
        "apiVersion: v1\nkind: Namespace\nmetadata: {{name: shop}}\n---\n\
         apiVersion: v1\nkind: Pod\nmetadata: {{name: {service}, namespace: shop, labels: {{app: {service}}}}}\n\
         spec:\n  nodeName: {cluster}1\n  containers: [{{name: c, image: i, ports: [{{containerPort: 80}}]}}]\n\
         status:\n  phase: Running\n  podIP: 10.{id}.1.{last}\n  podIPs: [{{ip: 10.{id}.1.{last}}}]\n\
         \x20 conditions: [{{type: Ready, status: \"True\"}}]\n---\n\
         apiVersion: v1\nkind: Service\nmetadata:\n  name: {service}\n  namespace: shop\n\
         \x20 annotations: {{service.cilium.io/global: \"true\"}}\n\
         spec: {{selector: {{app: {service}}}, ports: [{{name: http, port: 80}}]}}\n"
    )
}

/// Clusters a and b with the global service `shop/cart`. Only b has the service `shop/vault`.
fn connected() -> Clusters {
    let clusters = Clusters::new()
        .start("a", 1, "10.1.0.0/16")
        .start("b", 2, "10.2.0.0/16");
    interrupt_connect(&clusters, || {
        for (cluster, peer) in [("a", "b"), ("b", "a")] {
            let peer = peer.to_owned();
            call(&clusters, cluster, async |mut api| {
                api.confirm_peer(ConfirmPeerRequest {
                    peer,
                    allow_flows: None,
                })
                .await
            });
        }
    });
    for (cluster, id) in [("a", 1), ("b", 2)] {
        let folder = clusters.manifests(cluster);
        let node = format!(
            "apiVersion: v1\nkind: Node\nmetadata: {{name: {cluster}1}}\nspec: {{podCIDR: 10.{id}.1.0/24}}\n\
             status: {{addresses: [{{type: InternalIP, address: 172.30.{id}.1}}]}}\n"
        );
        fs::write(folder.join("node.yaml"), node).unwrap();
        fs::write(folder.join("cart.yaml"), manifest(cluster, id, "cart", 7)).unwrap();
    }
    fs::write(
        clusters.manifests("b").join("vault.yaml"),
        manifest("b", 2, "vault", 8),
    )
    .unwrap();
    for cluster in ["a", "b"] {
        wait_until("both clusters to have the backends of both", || {
            let status = status(&clusters, cluster);
            let services = status["services"].as_array().unwrap();
            services.iter().any(|service| {
                service["name"] == "cart"
                    && service["backends"]["a"] == 1
                    && service["backends"]["b"] == 1
            }) && (cluster == "a" || services.len() == 2)
        });
    }
    clusters
}

fn status(clusters: &Clusters, cluster: &str) -> Value {
    let output = clusters.clusterctl(&["status", cluster, "-o", "json"]);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    report["clusters"][0].clone()
}

fn text(output: &Output) -> (Option<i32>, String) {
    let text = [&output.stdout[..], &output.stderr].concat();
    (output.status.code(), String::from_utf8(text).unwrap())
}

#[test]
fn a_cluster_is_drained_unless_a_service_would_lose_its_last_backends() {
    let clusters = connected();
    let run = |args: &[&str]| text(&clusters.clusterctl(args));
    for args in [
        &["drain", "b"][..],
        &["drain", "b/b1"],
        &["drain", "b", "--dry-run"],
    ] {
        let (code, refusal) = run(args);
        assert!(
            code == Some(6) && refusal.contains("shop/vault") && !refusal.contains("cart"),
            "{refusal}"
        );
    }
    let (code, forced) = run(&["drain", "b", "--force", "--dry-run"]);
    assert!(
        code == Some(0) && forced.contains("last healthy backends of shop/vault"),
        "{forced}"
    );
    assert_eq!(status(&clusters, "b")["drains"], serde_json::json!([]));
    // Cluster b refuses, because it is not its own peer.
    assert_eq!(run(&["drain", "b", "--from", "a,b"]).0, Some(1));
    assert_eq!(status(&clusters, "a")["drains"], serde_json::json!([]));

    let drain = ["drain", "b", "--over", "1h", "--force"];
    let (code, drained) = run(&drain);
    assert_eq!(code, Some(0), "{drained}");
    assert!(
        ["and none in 1h", "and none in 59m"]
            .iter()
            .any(|text| drained.contains(text))
            && drained.contains("Undo: clusterctl undrain b"),
        "{drained}"
    );
    let end = status(&clusters, "b")["drains"][0]["completeMillis"].clone();
    let (_, again) = run(&drain);
    assert!(again.contains("as before"), "{again}");
    wait_until("the other cluster to follow", || {
        let drains = status(&clusters, "a")["drains"].clone();
        drains[0]["cluster"] == "b"
            && drains[0]["completeMillis"] == end
            && drains[0]["onlyHere"] == false
    });
    let (code, stays) = run(&["undrain", "b", "--from", "a"]);
    assert!(
        code == Some(1) && stays.contains("cluster b is still drained: clusterctl undrain b"),
        "{stays}"
    );
    assert!(
        run(&["undrain", "b", "--dry-run"])
            .1
            .contains("would return to service")
    );
    let (_, table) = run(&["status"]);
    let row = table
        .lines()
        .find(|line| line.starts_with("cluster b "))
        .unwrap_or_default();
    assert!(
        row.contains("none in ") && row.ends_with("  clusterctl undrain b"),
        "{table}"
    );

    let (code, progress) = run(&[
        "drain",
        "b/b1",
        "--force",
        "--over",
        "15s",
        "--wait",
        "--wait-timeout",
        "6s",
    ]);
    // These clusters have no agents.
    assert!(
        code == Some(5) && progress.contains("% of its usual new connections"),
        "{progress}"
    );
    assert!(
        progress.contains("node a/a1 (its agent does not report)"),
        "{progress}"
    );
    wait_until("the status to report the outage", || {
        run(&["status", "b"])
            .1
            .contains("shop/vault has no healthy")
    });
    let (code, undrained) = run(&["undrain", "b"]);
    assert!(
        code == Some(0) && undrained.contains("cluster b is in service again"),
        "{undrained}"
    );
    assert!(
        undrained.contains("node b/b1 is still drained: clusterctl undrain b/b1"),
        "{undrained}"
    );
    run(&["undrain", "b/b1"]);
    assert!(
        run(&["undrain", "b/b1"])
            .1
            .contains("node b/b1 was in service")
    );
    wait_until("the other cluster to follow", || {
        status(&clusters, "a")["drains"] == serde_json::json!([])
    });
}

#[test]
fn weights_hold_for_the_clients_of_all_clusters() {
    let clusters = connected();
    let run = |args: &[&str]| text(&clusters.clusterctl(args));
    let weight = ["services", "weight", "shop/cart"];
    assert_eq!(
        run(&[&weight[..], &["a=1", "--dry-run"]].concat()).0,
        Some(0)
    );
    assert_eq!(status(&clusters, "a")["weights"], serde_json::json!([]));
    let (code, set) = run(&[&weight[..], &["a=90", "b=10"]].concat());
    assert_eq!(code, Some(0), "{set}");
    assert!(
        set.contains("clients in a, b distribute new connections to shop/cart: a 90 %, b 10 %"),
        "{set}"
    );
    assert!(
        set.contains("Undo: clusterctl services weight shop/cart --reset"),
        "{set}"
    );
    for cluster in ["a", "b"] {
        let weights = &status(&clusters, cluster)["weights"][0];
        assert_eq!(
            weights["targets"],
            serde_json::json!({"a": 900, "b": 100}),
            "{weights}"
        );
    }
    let (_, set) = run(&[&weight[..], &["a=1", "b=1", "--over", "30m"]].concat());
    assert!(
        set.contains("within 30m") && set.contains("shop/cart a=900 b=100"),
        "{set}"
    );
    assert!(
        run(&["status"])
            .1
            .contains("a 90 %, b 10 %; a 50 %, b 50 % in ")
    );
    assert_eq!(run(&[&weight[..], &["--reset"]].concat()).0, Some(0));
    assert_eq!(status(&clusters, "b")["weights"], serde_json::json!([]));

    for (args, expected) in [
        (
            &["services", "weight", "shop/cart", "a=1", "c=1"][..],
            "there is no peer c",
        ),
        (
            &["services", "weight", "shop/cart", "a=0"],
            "at least one is above 0",
        ),
        (
            &["services", "weight", "shop/cart", "a=1", "a=2"],
            "two weights",
        ),
        (
            &["services", "weight", "shop/nothing", "a=1"],
            "has no global service shop/nothing",
        ),
        (&["services", "weight", "cart", "a=1"], "use NAMESPACE/NAME"),
        (&["drain", "b/", "--force"], "names no node"),
        (
            &["drain", "b", "--service=", "--force"],
            "--service is empty",
        ),
        (&["drain", "b/b9"], "cluster b has no node b9; it has b1"),
        (
            &["drain", "b", "--service", "shop/nothing"],
            "has no global service shop/nothing",
        ),
        (&["drain", "b", "--over", "8days"], "at most 7 days"),
    ] {
        let (code, error) = run(args);
        assert!(
            code == Some(1) && error.contains(expected),
            "{args:?}: {error}"
        );
    }
}

mod full {
    use super::*;

    #[test]
    fn a_cluster_that_is_down_can_be_drained_by_the_others() {
        let mut clusters = connected();
        clusters.stop_last();
        let run = |args: &[&str]| text(&clusters.clusterctl(args));
        let (code, error) = run(&["drain", "b"]);
        assert!(
            code == Some(1) && error.contains("clusterctl drain b --from a"),
            "{error}"
        );
        let (code, drained) = run(&["drain", "b", "--from", "a"]);
        assert!(
            code == Some(0) && drained.contains("drained from cluster a, but not confirmed"),
            "{drained}"
        );
        let drains = &status(&clusters, "a")["drains"];
        assert!(
            drains[0]["cluster"] == "b" && drains[0]["onlyHere"] == true,
            "{drains}"
        );
        let (code, undrained) = run(&["undrain", "b"]);
        assert!(
            code == Some(5) && undrained.contains("cluster b is in service again"),
            "{undrained}"
        );
        assert_eq!(status(&clusters, "a")["drains"], serde_json::json!([]));
    }
}
