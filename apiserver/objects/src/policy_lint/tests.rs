use landbridge_kvstore_schema::Labels;

use super::*;
use crate::source::{PolicyManifests, Validated, validate};

/// Cluster a: a shop whose service `cart` is global, and a pod in namespace `ops`.
const OBJECTS: &str = r"
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Pod, metadata: {name: web, namespace: shop, labels: {app: web}}, spec: {}}
- {apiVersion: v1, kind: Pod, metadata: {name: cart, namespace: shop, labels: {app: cart}}, spec: {}}
- {apiVersion: v1, kind: Pod, metadata: {name: db, namespace: shop, labels: {app: db}}, spec: {}}
- {apiVersion: v1, kind: Pod, metadata: {name: proxy, namespace: shop, labels: {app: proxy}}, spec: {hostNetwork: true}}
- {apiVersion: v1, kind: Pod, metadata: {name: prometheus, namespace: ops, labels: {app: prometheus}}, spec: {}}
- apiVersion: v1
  kind: Service
  metadata: {name: cart, namespace: shop, annotations: {service.cilium.io/global: 'true'}}
  spec: {selector: {app: cart}, ports: [{port: 80}]}
- apiVersion: gateway.networking.k8s.io/v1
  kind: Gateway
  metadata: {name: door, namespace: edge}
  spec: {gatewayClassName: landbridge, listeners: [{name: http, port: 80, protocol: HTTP}]}
";

/// Workloads of cluster b in namespace `shop`.
const REMOTE: [&str; 2] = ["web", "batch"];

/// Returns the findings as `code path: message`.
fn findings(policies: &str, others: &str) -> Vec<String> {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("objects.yaml"), OBJECTS).unwrap();
    let Validated { objects, problems } = validate(folder.path()).unwrap();
    assert!(problems.is_empty(), "{problems:?}");
    let (a, b) = (
        ClusterName::new("a").unwrap(),
        ClusterName::new("b").unwrap(),
    );
    let filter = LabelFilter::default();
    let mut workloads = Workloads::default();
    workloads.add_own(&objects, &a, &filter);
    for app in REMOTE {
        let labels =
            format!("k8s:app={app};k8s:{CLUSTER_LABEL}=b;k8s:io.kubernetes.pod.namespace=shop;");
        let labels: Labels = labels.parse().unwrap();
        let workload = Workload {
            cluster: b.clone(),
            labels,
            host_network: false,
            global_service: None,
        };
        workloads.add(workload, None);
    }
    let pod_cidrs = vec!["10.1.0.0/16".parse().unwrap()];
    let facts = Facts {
        cluster: &a,
        identity_labels: &filter,
        workloads,
        pod_cidrs,
    };
    let read = |text: &str| {
        let mut manifests = PolicyManifests::default();
        manifests.add_file("p.yaml", text);
        assert_eq!(manifests.unreadable, []);
        manifests.policies
    };
    let found = lint(&read(policies), &read(others), &facts);
    found
        .iter()
        .map(|found| format!("{} {}: {}", found.check.code, found.path, found.message))
        .collect()
}

fn cilium(name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {{name: {name}, namespace: shop}}\nspec: {spec}\n"
    )
}

fn network_policy(spec: &str) -> String {
    format!(
        "---\napiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: db, namespace: shop}}\nspec: {spec}\n"
    )
}

fn selecting(app: &str) -> String {
    format!("{{matchLabels: {{app: {app}}}}}")
}

#[track_caller]
fn only(policy: &str, expected: &str, words: &str) {
    let found = findings(policy, "");
    let [finding] = &found[..] else {
        panic!("{expected}: {found:?}")
    };
    assert!(
        finding.starts_with(expected) && finding.contains(words),
        "{expected} … {words}: {finding}"
    );
}

#[test]
fn a_good_policy_has_no_findings() {
    let [db, cart] = ["db", "cart"].map(selecting);
    let ingress = format!(
        "{{endpointSelector: {db}, ingress: [{{fromEndpoints: [{cart}], toPorts: [{{ports: [{{port: '80'}}]}}]}}]}}"
    );
    assert_eq!(findings(&cilium("p", &ingress), ""), [""; 0]);
    // The usual way to deny everything.
    assert_eq!(
        findings(
            &cilium("p", &format!("{{endpointSelector: {db}, ingress: [{{}}]}}")),
            ""
        ),
        [""; 0]
    );
    let policy = network_policy(&format!(
        "{{podSelector: {db}, ingress: [{{from: [{{podSelector: {cart}}}]}}]}}"
    ));
    assert_eq!(findings(&policy, ""), [""; 0]);
}

#[test]
fn a_policy_without_pods_is_reported_with_the_reason() {
    let policy = |selector: &str| {
        cilium(
            "p",
            &format!("{{endpointSelector: {selector}, ingress: [{{}}]}}"),
        )
    };
    only(
        &policy(&selecting("dbx")),
        "M0603 spec.endpointSelector:",
        "no pod in namespace shop of cluster a has the label app=dbx",
    );
    only(
        &policy(&selecting("prometheus")),
        "M0603",
        "such pods are not in namespace shop of cluster a, but in namespace ops",
    );
    only(&policy(&selecting("proxy")), "M0603", "host network");
}

#[test]
fn a_gateway_counts_as_a_pod() {
    let of = |name: &str| {
        let peer = format!(
            "{{gateway.networking.k8s.io/gateway-name: {name}, io.kubernetes.pod.namespace: edge}}"
        );
        let rules = format!("[{{fromEndpoints: [{{matchLabels: {peer}}}]}}]");
        cilium(
            "p",
            &format!(
                "{{endpointSelector: {}, ingress: {rules}}}",
                selecting("db")
            ),
        )
    };
    assert_eq!(findings(&of("door"), ""), [""; 0]);
    only(&of("window"), "M0604", "selects no pod");
}

#[test]
fn a_rule_that_matches_nothing_is_reported() {
    let rule = |rule: &str| {
        cilium(
            "p",
            &format!(
                "{{endpointSelector: {}, ingress: [{rule}]}}",
                selecting("db")
            ),
        )
    };
    let of_peer = "M0604 spec.ingress[0].fromEndpoints[0]:";
    only(
        &rule(&format!("{{fromEndpoints: [{}]}}", selecting("x"))),
        of_peer,
        "no pod in namespace shop of cluster a has the label app=x",
    );
    only(
        &rule("{fromEndpoints: []}"),
        "M0604 spec.ingress[0]:",
        "allows nothing",
    );
    only(
        &rule("{fromCIDR: [10.1.3.0/24]}"),
        "M0604 spec.ingress[0]:",
        "10.1.3.0/24 contains pod IPs",
    );
    only(
        &rule("{fromEndpoints: [{}], toPorts: [{ports: [{port: '80'}], listener: {}}]}"),
        "M0602",
        "allows nothing",
    );
    let http = |entry: &str| {
        format!("{{toPorts: [{{ports: [{{port: '80'}}], rules: {{http: [{entry}]}}}}]}}")
    };
    for (entry, words) in [
        ("{method: get}", "write GET"),
        ("{path: a}", "begin with /"),
        ("{path: /a/*}", "write /a/.*"),
    ] {
        only(&rule(&http(entry)), "M0604 spec.ingress[0]:", words);
    }
    let unread = "{toPorts: [{ports: [{port: '81'}], listener: {}}]}";
    only(
        &rule(&format!(
            "{{toPorts: [{{ports: [{{port: '82'}}]}}]}}, {unread}"
        )),
        "M0602",
        "allows nothing",
    );
}

#[test]
fn a_selector_that_leaves_out_other_clusters_by_mistake_is_reported() {
    let [cart, db, web, batch] = ["cart", "db", "web", "batch"].map(selecting);
    let policy = |subject: &str, peer: &str| {
        cilium(
            "p",
            &format!("{{endpointSelector: {subject}, ingress: [{{fromEndpoints: [{peer}]}}]}}"),
        )
    };
    // Cluster b has web, too, and its connections reach the global service.
    only(
        &policy(&cart, &web),
        "M0606 spec.ingress[0].fromEndpoints[0]:",
        "service shop/cart is global",
    );
    assert_eq!(
        findings(&policy(&db, &web), ""),
        [""; 0],
        "db is not global"
    );
    only(
        &policy(&db, &batch),
        "M0606",
        "cluster a has none, but b has",
    );
    let all = format!(
        "{{matchLabels: {{app: web}}, matchExpressions: [{{key: {CLUSTER_LABEL}, operator: Exists}}]}}"
    );
    assert_eq!(findings(&policy(&cart, &all), ""), [""; 0]);
}

#[test]
fn a_rule_that_another_one_covers_is_reported_once() {
    let rules = |rules: &str| format!("{{endpointSelector: {}, {rules}}}", selecting("db"));
    let [cart, web] = ["cart", "web"].map(selecting);
    let port = "toPorts: [{ports: [{port: '80', protocol: TCP}]}]";
    let both = format!(
        "ingress: [{{fromEndpoints: [{cart}], {port}}}, {{fromEndpoints: [{cart}, {web}]}}]"
    );
    only(
        &cilium("p", &rules(&both)),
        "M0605 spec.ingress[0]:",
        "allowed by spec.ingress[1]",
    );
    let with_mtls = both.replace(port, &format!("{port}, authentication: {{mode: required}}"));
    assert_eq!(findings(&cilium("p", &rules(&with_mtls)), ""), [""; 0]);
    let equal = format!("ingress: [{{fromEndpoints: [{cart}]}}, {{fromEndpoints: [{cart}]}}]");
    only(
        &cilium("p", &rules(&equal)),
        "M0605 spec.ingress[1]:",
        "allowed by spec.ingress[0]",
    );
    let denied =
        format!("ingress: [{{fromEndpoints: [{cart}]}}], ingressDeny: [{{fromEntities: [all]}}]");
    only(
        &cilium("p", &rules(&denied)),
        "M0605 spec.ingress[0]:",
        "denied by spec.ingressDeny[0]",
    );
    let narrow =
        format!("ingress: [{{fromEndpoints: [{cart}], {port}}}, {{fromEndpoints: [{web}]}}]");
    assert_eq!(findings(&cilium("p", &rules(&narrow)), ""), [""; 0]);

    let wide = cilium(
        "wide",
        "{endpointSelector: {}, ingress: [{fromEntities: [all]}]}",
    );
    let one = cilium(
        "p",
        &rules(&format!("ingress: [{{fromEndpoints: [{cart}]}}]")),
    );
    let found = findings(&one, &wide);
    assert!(
        found.len() == 1 && found[0].contains("of CiliumNetworkPolicy shop/wide"),
        "{found:?}"
    );
}

#[test]
fn an_unreadable_policy_is_reported() {
    let policy = cilium("p", "{endpointSelector: {matchLabel: {app: db}}}");
    let found = findings(&policy, "");
    assert!(
        found.len() == 1 && found[0].starts_with("M0601"),
        "{found:?}"
    );
}

#[test]
fn names_need_a_rule_for_dns_that_allows_them() {
    let names = cilium(
        "names",
        &format!(
            "{{endpointSelector: {}, egress: [{{toFQDNs: [{{matchName: a.x.io}}]}}]}}",
            selecting("web")
        ),
    );
    let dns = |app: &str, protocol: &str, pattern: &str| {
        let ports = format!(
            "[{{ports: [{{port: '53', protocol: {protocol}}}], rules: {{dns: [{{matchPattern: '{pattern}'}}]}}}}]"
        );
        cilium(
            "dns",
            &format!(
                "{{endpointSelector: {}, egress: [{{toPorts: {ports}}}]}}",
                selecting(app)
            ),
        )
    };
    for other in [
        String::new(),
        dns("db", "ANY", "*"),
        dns("web", "ANY", "*.y.io"),
    ] {
        only(
            &format!("{names}{other}"),
            "M0607",
            "allows nothing for a.x.io",
        );
    }
    only(
        &format!("{names}{}", dns("web", "UDP", "*")),
        "M0607",
        "only over UDP",
    );
    assert_eq!(findings(&names, &dns("web", "ANY", "*.x.io")), [""; 0]);
}

#[test]
fn each_gap_is_listed_with_who_loses_what() {
    let found = findings(&cilium("x", "{endpointSelector: {matchLabels: {app: web}}, egress: [
        {toEndpoints: [{matchLabels: {app: db}}], authentication: {mode: test-always-fail}, toPorts: [
          {ports: [{port: '53', protocol: UDP}], listener: {}, originatingTLS: {}}, {ports: [{port: '80'}]}]}],
        ingress: [{fromEntities: [world], toPorts: [{ports: [{port: '9092'}], terminatingTLS: {}}]}],
        ingressDeny: [{fromGroups: [{}]}]}"), "");
    let (web, db) = (
        "pods with app=web in namespace shop",
        "pods with app=db in namespace shop",
    );
    for (field, loss) in [
        (
            "authentication",
            format!("{web} can no longer reach {db} at port 53/UDP (DNS) and 80, unless"),
        ),
        (
            "listener",
            format!("{web} can no longer reach {db} at port 53/UDP (DNS), unless"),
        ),
        (
            "originatingTLS",
            format!("{web} can no longer reach {db} at port 53/UDP (DNS), unless"),
        ),
        (
            "terminatingTLS",
            format!("the entity world can no longer reach {web} at port 9092, unless"),
        ),
        ("fromGroups", format!("{web} lose all ingress traffic")),
    ] {
        assert!(
            found
                .iter()
                .any(|one| one.contains(field) && one.contains(&loss)),
            "{field}: {found:#?}"
        );
    }
}

#[test]
fn a_host_policy_is_compared_with_nodes_and_has_no_names() {
    let policy = "{apiVersion: cilium.io/v2, kind: CiliumClusterwideNetworkPolicy, metadata: {name: x}, spec: \
        {nodeSelector: {matchLabels: {role: web}}, egress: [{toFQDNs: [{matchName: example.com}]}]}}";
    let found = findings(policy, "");
    assert_eq!(found.len(), 2, "{found:#?}");
    assert!(
        found[0].contains("nodes with role=web can no longer reach example.com"),
        "{found:#?}"
    );
    assert!(
        found[1].starts_with("M0603 spec.nodeSelector: the policy applies to no node"),
        "{found:#?}"
    );
}

fn admin_policy(name: &str, priority: u16, ingress: &str) -> String {
    format!(
        "---\napiVersion: policy.networking.k8s.io/v1beta1\nkind: ClusterNetworkPolicy\nmetadata: {{name: {name}}}\n\
         spec: {{tier: Admin, priority: {priority}, subject: {{namespaces: {{}}}}, ingress: [{ingress}]}}\n"
    )
}

#[test]
fn the_order_of_tiered_rules_decides_what_is_reported() {
    const ACCEPT: &str =
        "{action: Accept, from: [{pods: {podSelector: {matchLabels: {app: db}}}}]}";
    const DENY: &str = "{action: Deny, from: [{namespaces: {}}]}";
    let allow_db = network_policy(
        "{podSelector: {}, ingress: [{from: [{podSelector: {matchLabels: {app: db}}}]}]}",
    );
    let exception_first = admin_policy("x", 1, &format!("{ACCEPT}, {DENY}"));

    let cases = [
        (exception_first.clone(), String::new(), None),
        (
            admin_policy("x", 1, &format!("{DENY}, {ACCEPT}")),
            String::new(),
            Some("never reached, because spec.ingress[0] matches"),
        ),
        (
            admin_policy("x", 1, ACCEPT),
            admin_policy("other", 2, DENY),
            None,
        ),
        (
            admin_policy("x", 3, ACCEPT),
            admin_policy("other", 2, DENY),
            Some("of ClusterNetworkPolicy other matches its traffic first"),
        ),
        (
            admin_policy("x", 2, ACCEPT),
            admin_policy("other", 2, DENY),
            Some("the order is undefined"),
        ),
        (
            allow_db.clone(),
            admin_policy("other", 2, DENY),
            Some("is denied by spec.ingress[0] of ClusterNetworkPolicy other"),
        ),
        (allow_db, exception_first, None),
        (
            admin_policy("x", 1, "{action: Pass, from: [{}]}"),
            String::new(),
            Some("lose all ingress traffic that no earlier rule matches"),
        ),
        (
            admin_policy(
                "x",
                1,
                "{action: Deny, from: [{namespaces: {matchLabels: {taem: red}}}]}",
            ),
            String::new(),
            Some("the rule selects no pod"),
        ),
        (
            admin_policy("x", 1001, DENY),
            String::new(),
            Some("invalid priority 1001"),
        ),
    ];

    for (policy, others, expected) in cases {
        let found = findings(&policy, &others);
        assert_eq!(
            found.len(),
            usize::from(expected.is_some()),
            "{policy}: {found:?}"
        );
        assert!(
            expected.is_none_or(|words| found[0].contains(words)),
            "{found:?}"
        );
    }
}

#[test]
fn an_exemption_that_leaves_out_the_clients_of_a_global_service_is_reported() {
    let deny_all_but = |expressions: &str| {
        let rule = format!(
            "{{action: Deny, from: [{{pods: {{podSelector: {{matchExpressions: [{expressions}]}}}}}}]}}"
        );
        findings(&admin_policy("x", 1, &rule), "")
    };
    let not_web = "{key: app, operator: NotIn, values: [web]}";

    let found = deny_all_but(not_web);
    assert!(
        found[0].contains("exempt pods of cluster a only, but b has such pods"),
        "{found:?}"
    );

    let in_all_clusters = format!("{not_web}, {{key: {CLUSTER_LABEL}, operator: Exists}}");
    assert_eq!(deny_all_but(&in_all_clusters), [""; 0]);
}
