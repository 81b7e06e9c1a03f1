//! Selectors get the namespace and cluster of their policy.

use landbridge_apiserver::publish::policy_records;
use landbridge_kvstore_schema::{ClusterName, LandbridgeRecord, Policy, PolicyPeer, TierAction};
use landbridge_objects::source::PolicyManifests;

use super::support::objects;

const POD_NS: &str = "io.kubernetes.pod.namespace";

/// Returns the records of all policies, with the names in their keys.
fn records(text: &str) -> Vec<(String, String)> {
    let found = objects(text);
    let cluster = ClusterName::new("b").unwrap();
    let records = found
        .policies
        .values()
        .flat_map(|policy| policy_records(policy, &cluster));
    records
        .map(|(name, policy)| {
            (
                name.to_string(),
                String::from_utf8(policy.encode()).unwrap(),
            )
        })
        .collect()
}

/// Returns the selector of the first peer of the first ingress rule, as `key operator values`.
fn peer(kind: &str, selector: &str) -> Vec<String> {
    let text = format!(
        "apiVersion: cilium.io/v2\nkind: {kind}\nmetadata: {{name: p, namespace: shop}}\nspec:\n\
         \x20 endpointSelector: {{}}\n  ingress:\n  - fromEndpoints:\n    - {selector}\n"
    );
    let record: serde_json::Value = serde_json::from_str(&records(&text)[0].1).unwrap();
    let expressions = record["ingress"][0]["peers"][0]["pods"]
        .as_array()
        .unwrap()
        .clone();
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let line = |expression: &serde_json::Value| {
        let values: Vec<_> = expression["values"]
            .as_array()
            .unwrap()
            .iter()
            .map(text)
            .collect();
        format!(
            "{} {} {}",
            text(&expression["key"]),
            text(&expression["operator"]),
            values.join(",")
        )
    };
    expressions
        .iter()
        .map(|expression| line(expression).trim_end().to_owned())
        .collect()
}

#[test]
fn peers_are_in_the_policys_namespace_and_in_this_cluster() {
    // Cilium pkg/k8s/apis/cilium.io/utils, `getEndpointSelector`; upgrade guide of 1.19.
    let kind = "CiliumNetworkPolicy";
    let shop = format!("k8s:{POD_NS} In shop");
    let here = "k8s:io.cilium.k8s.policy.cluster In b".to_owned();
    assert_eq!(peer(kind, "{}"), [shop.clone(), here.clone()]);
    assert_eq!(
        peer(
            kind,
            "matchLabels: {app: web, io.kubernetes.pod.namespace: bank}"
        ),
        [
            "any:app In web".to_owned(),
            format!("any:{POD_NS} In bank"),
            here.clone()
        ]
    );
    assert_eq!(
        peer(
            kind,
            "matchExpressions: [{key: k8s:io.kubernetes.pod.namespace, operator: Exists}]"
        ),
        [format!("k8s:{POD_NS} Exists"), here.clone()]
    );
    assert_eq!(
        peer(
            kind,
            "matchLabels: {k8s:io.cilium.k8s.namespace.labels.team: ops}"
        ),
        [
            "k8s:io.cilium.k8s.namespace.labels.team In ops".to_owned(),
            here
        ]
    );
    let everywhere = "matchExpressions: [{key: io.cilium.k8s.policy.cluster, operator: Exists}]";
    assert_eq!(
        peer(kind, everywhere),
        [
            "any:io.cilium.k8s.policy.cluster Exists".to_owned(),
            shop.clone()
        ]
    );
    // A label with another source prefix does not set the namespace.
    assert_eq!(
        peer(
            kind,
            "matchLabels: {container:io.kubernetes.pod.namespace: x}"
        )
        .len(),
        3
    );
}

#[test]
fn peers_of_a_clusterwide_policy_are_in_all_namespaces() {
    let any = format!("k8s:{POD_NS} Exists");
    let here = "k8s:io.cilium.k8s.policy.cluster In b".to_owned();
    assert_eq!(peer("CiliumClusterwideNetworkPolicy", "{}"), [any, here]);
}

#[test]
fn a_policy_never_applies_to_pods_of_another_cluster() {
    let found = records(
        "apiVersion: cilium.io/v2\nkind: CiliumClusterwideNetworkPolicy\nmetadata: {name: p}\nspec:\n\
         \x20 endpointSelector: {matchLabels: {io.cilium.k8s.policy.cluster: a}}\n\
         \x20 ingress: [{}]\n",
    );
    // Both expressions must match, but no pod of b has the cluster label a.
    assert!(
        found[0].1.starts_with(concat!(
            r#"{"subject":[{"key":"any:io.cilium.k8s.policy.cluster","operator":"In","values":["a"]},"#,
            r#"{"key":"k8s:io.cilium.k8s.policy.cluster","operator":"In","values":["b"]}],"#
        )),
        "{found:?}"
    );
}

#[test]
fn a_peer_without_a_namespace_selector_is_in_the_policys_namespace() {
    // Cilium pkg/k8s/network_policy.go, `parsePodSelector`: a pod selector cannot select another namespace.
    let found = records(&format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: p, namespace: \
         shop}}\nspec:\n\x20 podSelector: {{}}\n  ingress:\n  - from:\n    - podSelector: {{matchLabels: \
         {{{POD_NS}: bank}}}}\n"
    ));
    let shop = format!(r#"{{"key":"k8s:{POD_NS}","operator":"In","values":["shop"]}}"#);
    assert!(
        found[0]
            .1
            .contains(&format!(r#""values":["bank"]}},{shop}"#)),
        "{found:?}"
    );
}

#[test]
fn each_rule_has_its_own_key() {
    let spec = "{endpointSelector: {}, ingress: [{}]}";
    let found = records(&format!(
        "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {{name: p, namespace: clusterwide}}\n\
         specs: [{spec}, {spec}]\n---\napiVersion: cilium.io/v2\nkind: CiliumClusterwideNetworkPolicy\n\
         metadata: {{name: p}}\nspecs: [{spec}, {spec}]\n---\napiVersion: networking.k8s.io/v1\nkind: \
         NetworkPolicy\nmetadata: {{name: p, namespace: clusterwide}}\nspec: {{podSelector: {{}}}}\n"
    ));
    let names: Vec<_> = found.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(
        names,
        [
            "clusterwide/p",
            "clusterwide.rule-2/p",
            "clusterwide.spec-1/p",
            "clusterwide.spec-2/p",
            "clusterwide.kubernetes/p"
        ]
    );
}

fn tiered_record(direction: &str, rule: &str) -> Policy {
    let text = format!(
        "{{apiVersion: policy.networking.k8s.io/v1beta1, kind: ClusterNetworkPolicy, metadata: {{name: p}}, \
         spec: {{tier: Admin, priority: 7, subject: {{namespaces: {{}}}}, {direction}: [{rule}]}}}}"
    );
    let mut manifests = PolicyManifests::default();
    manifests.add_file("p.yaml", &text);
    let manifest = &manifests.policies[0];
    let policy = manifest.read(&manifest.object, &mut Vec::new()).unwrap();

    let (name, record) = policy_records(&policy, &ClusterName::new("b").unwrap()).remove(0);
    assert_eq!(name.to_string(), "clusterwide.tiered/p");
    Policy::decode("", &record.encode()).unwrap()
}

#[test]
fn labels_in_other_clusters_can_get_a_pod_denied_but_never_let_it_in() {
    const TEAM: &str = "{namespaces: {matchLabels: {team: red}}}";
    const OTHER_TEAMS: &str =
        "{namespaces: {matchExpressions: [{key: team, operator: NotIn, values: [red]}]}}";
    const OTHER_TEAMS_ANYWHERE: &str = "{namespaces: {matchExpressions: [{key: team, operator: NotIn, values: [red]}, \
        {key: io.cilium.k8s.policy.cluster, operator: Exists}]}}";
    const POD_IN_A: &str =
        "{pods: {podSelector: {matchLabels: {io.cilium.k8s.policy.cluster: a}}}}";

    // The policy is in cluster b.
    let cases = [
        ("Accept", TEAM, "b/red"),
        ("Pass", TEAM, "b/red"),
        ("Deny", TEAM, "a/red b/red"),
        ("Accept", "{namespaces: {}}", "b/blue b/red"),
        ("Deny", "{namespaces: {}}", "a/blue a/red b/blue b/red"),
        ("Accept", OTHER_TEAMS, "b/blue"),
        ("Deny", OTHER_TEAMS, "a/blue a/red b/blue"),
        ("Deny", OTHER_TEAMS_ANYWHERE, "a/blue b/blue"),
        ("Accept", POD_IN_A, "a/blue a/red"),
        ("Deny", POD_IN_A, "a/blue a/red"),
    ];

    for (action, peer, expected) in cases {
        let record = tiered_record("ingress", &format!("{{action: {action}, from: [{peer}]}}"));
        let peers = record.ingress.unwrap().remove(0).peers.unwrap();

        let mut pods = vec!["a/blue", "a/red", "b/blue", "b/red"];
        pods.retain(|pod| {
            let (cluster, team) = pod.split_once('/').unwrap();
            let labels = format!("k8s:io.cilium.k8s.namespace.labels.team={team};k8s:io.cilium.k8s.policy.cluster={cluster};");
            let labels = labels.parse().unwrap();
            peers.iter().any(|peer| matches!(peer, PolicyPeer::Pods(pods) if pods.selects(&labels)))
        });
        assert_eq!(pods.join(" "), expected, "{action} {peer}");
    }
}

#[test]
fn an_invalid_tiered_rule_accepts_nothing_or_denies_everything() {
    let defects = [
        "to: [{}]",
        "to: [{namespaces: {}}, {}]",
        "to: [{serviceAccounts: {}}]",
        "to: [{namespaces: {}, networks: [10.0.0.0/8]}]",
        "to: [{namespaces: {matchLabel: {team: red}}}]",
        "to: [{networks: [10.0.0.0/33]}]",
        "to: [{domainNames: [example.com]}]",
        "to: []",
        "from: [{namespaces: {}}]",
        "to: [{namespaces: {}}], ports: [80]",
        "to: [{namespaces: {}}], protocols: [{icmp: {}}]",
        "to: [{namespaces: {}}], protocols: [{tcp: {destinationPort: {number: 0}}}]",
        "to: [{namespaces: {}}], protocols: [{tcp: {destinationPort: {range: {start: 9, end: 8}}}}]",
    ];

    for defect in defects {
        let rules = |action| {
            let record = tiered_record("egress", &format!("{{action: {action}, {defect}}}"));
            record.egress.unwrap_or_default()
        };

        assert_eq!(rules("Accept"), [], "{defect}");
        for action in ["Deny", "Pass", "Drop"] {
            let rule = rules(action).remove(0);
            let found = (rule.tiered.unwrap().action, rule.peers, rule.ports);
            assert_eq!(found, (TierAction::Deny, None, None), "{action} {defect}");
        }
    }
}

#[test]
fn agents_without_tiers_see_no_accept_rule_and_read_pass_as_deny() {
    let stored = |action| {
        let record = tiered_record(
            "ingress",
            &format!("{{action: {action}, from: [{{namespaces: {{}}}}]}}"),
        );
        let json: serde_json::Value = serde_json::from_slice(&record.encode()).unwrap();
        json["ingress"][0].clone()
    };

    assert_eq!(stored("Accept")["peers"], serde_json::json!([]));
    assert_eq!(stored("Pass")["deny"], true);
}
