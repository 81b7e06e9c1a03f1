//! Administrators add `ClusterNetworkPolicy` objects while the clients run.

use anyhow::Result;
use serde_json::{Value, json};

use super::clients::{Backend, CLIENTS};
use super::manifests::in_any_cluster;
use super::scene::Scene;

const FILE: &str = "admin-policy.yaml";

pub(super) fn apply(scene: &Scene) -> Result<()> {
    let admin_ports: Vec<_> = CLIENTS
        .iter()
        .filter(|client| client.needs_admin_role)
        .map(|client| json!({"tcp": {"destinationPort": {"number": client.port()}}}))
        .collect();
    let backends = json!([{"pods": {"podSelector": {"matchLabels": {"app": "backend"}}}}]);
    let egress = json!([
        {"action": "Deny", "to": backends, "protocols": admin_ports},
        {"action": "Pass", "to": pods_in_any_cluster("backend")},
        {"action": "Deny", "to": [{"networks": ["0.0.0.0/0", "::/0"]}]},
    ]);
    scene
        .cluster(Backend::A)
        .apply(FILE, &policy("client", "egress", &egress))?;

    let ingress = json!([{"action": "Accept", "from": pods_in_any_cluster("client")}]);
    Ok(scene
        .cluster(Backend::B)
        .apply(FILE, &policy("backend", "ingress", &ingress))?)
}

pub(super) fn delete(scene: &Scene) -> Result<()> {
    for backend in [Backend::A, Backend::B] {
        scene.cluster(backend).delete(FILE)?;
    }
    Ok(())
}

fn pods_in_any_cluster(app: &str) -> Value {
    json!([{"pods": {"podSelector": in_any_cluster("app", app)[0]}}])
}

fn policy(app: &str, direction: &str, rules: &Value) -> String {
    let policy = json!({
        "apiVersion": "policy.networking.k8s.io/v1beta1",
        "kind": "ClusterNetworkPolicy",
        "metadata": {"name": app},
        "spec": {
            "tier": "Admin",
            "priority": 10,
            "subject": {"pods": {"podSelector": {"matchLabels": {"app": app}}}},
            direction: rules,
        },
    });
    policy.to_string()
}
