//! Writes a `NetworkPolicy` that allows a connection.

use std::collections::BTreeMap;

use landbridge_agent_mesh::{MissingPeer, MissingRule};
use landbridge_bpf_maps::Direction;
use landbridge_kvstore_schema::{CLUSTER_LABEL, LabelExpression, LabelOperator};
use serde_json::{Value, json};

use crate::flows::flow::{SCTP, UDP};

/// The peer of a suggested `NetworkPolicy` rule.
struct PolicyPeer {
    /// The selector or IP block to put in the `from` or `to` list of the `NetworkPolicy` rule.
    selector: Value,
    /// A short description of the peer, for use in the policy name.
    name: String,
}

/// Describes the rule's peer as an IP block or a pod selector. The selector names the peer's
/// cluster and namespace only if they differ from the policy's.
fn policy_peer(rule: &MissingRule) -> PolicyPeer {
    match &rule.peer {
        MissingPeer::Address(address) => {
            let bits = if address.is_ipv4() { 32 } else { 128 };
            PolicyPeer {
                selector: json!({ "ipBlock": { "cidr": format!("{address}/{bits}") } }),
                name: address.to_string(),
            }
        }
        MissingPeer::Pods {
            cluster,
            namespace,
            labels,
        } => {
            let mut labels = labels.clone();
            let mut name = name_of(&labels, namespace);
            if *cluster != rule.cluster {
                labels.insert(CLUSTER_LABEL.to_owned(), cluster.clone());
                name = format!("{name}-of-{cluster}");
            }

            let mut selector = json!({ "podSelector": { "matchLabels": labels } });
            if *namespace != rule.namespace {
                selector["namespaceSelector"] =
                    json!({ "matchLabels": { "kubernetes.io/metadata.name": namespace } });
            }
            PolicyPeer { selector, name }
        }
    }
}

/// Returns a `NetworkPolicy` manifest with the rule that would allow a denied connection. The
/// manifest must be applied in the cluster of the pods that the rule selects.
pub(super) fn manifest(rule: &MissingRule) -> Value {
    let MissingRule {
        direction,
        namespace,
        labels,
        expressions,
        protocol,
        port,
        ..
    } = rule;
    let protocol = match *protocol {
        UDP => "UDP",
        SCTP => "SCTP",
        _ => "TCP",
    };

    let PolicyPeer {
        selector: peer,
        name: peer_name,
    } = policy_peer(rule);

    let subject_name = name_of(labels, namespace);
    let mut selector = json!({ "matchLabels": labels });
    if !expressions.is_empty() {
        selector["matchExpressions"] = expressions.iter().map(expression).collect();
    }

    let ports = json!([{ "protocol": protocol, "port": port }]);
    let (name, kind, rules) = match direction {
        Direction::Ingress => (
            format!("{subject_name}-from-{peer_name}-{port}"),
            "Ingress",
            json!({ "from": [peer], "ports": ports }),
        ),
        Direction::Egress => (
            format!("{subject_name}-to-{peer_name}-{port}"),
            "Egress",
            json!({ "to": [peer], "ports": ports }),
        ),
    };

    let mut spec = json!({ "podSelector": selector, "policyTypes": [kind] });
    spec[kind.to_lowercase()] = json!([rules]);
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": { "name": object_name(&name), "namespace": namespace },
        "spec": spec,
    })
}

fn expression(
    LabelExpression {
        key,
        operator,
        values,
    }: &LabelExpression,
) -> Value {
    let operator = match operator {
        LabelOperator::In => "In",
        LabelOperator::NotIn => "NotIn",
        LabelOperator::Exists => "Exists",
        LabelOperator::DoesNotExist => "DoesNotExist",
    };
    let mut expression = json!({ "key": key.key, "operator": operator });
    if !values.is_empty() {
        expression["values"] = json!(values);
    }
    expression
}

/// Returns a short name for the pods with these labels, for use in the policy name.
fn name_of(labels: &BTreeMap<String, String>, namespace: &str) -> String {
    let app = ["app", "app.kubernetes.io/name", "k8s-app"]
        .iter()
        .find_map(|key| labels.get(*key));
    app.or_else(|| labels.values().next())
        .cloned()
        .unwrap_or_else(|| format!("pods-in-{namespace}"))
}

/// Turns a text into a valid name of a Kubernetes object.
fn object_name(text: &str) -> String {
    const MAX_LEN: usize = 63;
    let valid = |char: char| {
        if char.is_ascii_alphanumeric() {
            char.to_ascii_lowercase()
        } else {
            '-'
        }
    };
    let name: String = text.chars().map(valid).take(MAX_LEN).collect();
    name.trim_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_allows_pods_of_another_cluster() {
        let labels = |app: &str| BTreeMap::from([("app".to_owned(), app.to_owned())]);
        let rule = MissingRule {
            direction: Direction::Ingress,
            cluster: "b".to_owned(),
            namespace: "shop".to_owned(),
            labels: labels("db"),
            expressions: vec![LabelExpression {
                key: "tier".parse().unwrap(),
                operator: LabelOperator::DoesNotExist,
                values: Vec::new(),
            }],
            peer: MissingPeer::Pods {
                cluster: "a".to_owned(),
                namespace: "web".to_owned(),
                labels: labels("Front_End"),
            },
            protocol: 6,
            port: 5432,
        };
        let expected = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": { "name": "db-from-front-end-of-a-5432", "namespace": "shop" },
            "spec": {
                "podSelector": {
                    "matchLabels": { "app": "db" },
                    "matchExpressions": [{ "key": "tier", "operator": "DoesNotExist" }],
                },
                "policyTypes": ["Ingress"],
                "ingress": [{
                    "from": [{
                        "podSelector": { "matchLabels": { "app": "Front_End", CLUSTER_LABEL: "a" } },
                        "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": "web" } },
                    }],
                    "ports": [{ "protocol": "TCP", "port": 5432 }],
                }],
            },
        });
        assert_eq!(manifest(&rule), expected);
        let address = MissingPeer::Address("2001:db8::1".parse().unwrap());
        let rule = MissingRule {
            direction: Direction::Egress,
            peer: address,
            ..rule
        };
        let manifest = manifest(&rule);
        assert_eq!(manifest["metadata"]["name"], "db-to-2001-db8--1-5432");
        assert_eq!(
            manifest["spec"]["egress"][0]["to"][0]["ipBlock"]["cidr"],
            "2001:db8::1/128"
        );
    }
}
