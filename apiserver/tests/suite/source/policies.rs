//! Parsing of policies.

use landbridge_kvstore_schema::{LandbridgeRecord, Policy};

use super::support::{check, objects, problem};

fn cilium(spec: &str) -> String {
    let spec = spec.replace('\n', "\n  ");
    format!(
        "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata:\n  name: p\n  namespace: \
         shop\nspec:\n  {spec}\n"
    )
}

/// Returns the first rule in the JSON format that agents read.
fn rule(text: &str) -> String {
    let found = objects(text);
    let policy: &Policy = &found.policies.values().next().unwrap().rules[0];
    String::from_utf8(policy.encode()).unwrap()
}

#[test]
fn a_direction_without_rules_allows_all_traffic() {
    let open = r#"{"subject":[],"ingress":null,"egress":null}"#;
    for spec in [
        "endpointSelector: {}",
        "endpointSelector: {}\ningress: []\negressDeny: []",
    ] {
        assert_eq!(rule_with_problem(&cilium(spec), "6:1", "no effect"), open);
    }
    let closed = r#"{"subject":[],"ingress":[],"egress":null}"#;
    assert_eq!(
        rule(&cilium("endpointSelector: {}\ningress:\n- {}")),
        closed
    );
    assert_eq!(
        rule(&cilium(
            "endpointSelector: {}\nenableDefaultDeny: {ingress: true}"
        )),
        closed
    );
}

#[test]
fn all_kinds_of_peers_are_parsed() {
    let text = cilium(
        "endpointSelector:\n  matchLabels: {app: vault, \"k8s:tier\": x}\n  matchExpressions:\n\
         \x20 - {key: any:env, operator: NotIn, values: [dev]}\n\
         ingress:\n- fromEndpoints:\n  - {}\n- fromEntities: [world, cluster-mesh]\n- fromCIDR: [10.0.0.7/8, \
         192.0.2.1]\n- fromCIDRSet:\n  - cidr: 10.0.0.0/8\n    except: [10.1.0.0/16]\n\
         \x20 toPorts:\n  - ports:\n    - {port: \"80\", protocol: tcp, endPort: 88}\n    - {port: 53, \
         endPort: 0}\n    - {protocol: UDP}\n- fromEndpoints: []\n- toPorts:\n  - ports: [{port: \"1\"}]\n\
         ingressDeny:\n- fromEntities: [host]\n",
    );
    let expected = concat!(
        r#"{"subject":[{"key":"any:app","operator":"In","values":["vault"]},{"key":"k8s:tier","operator":"In","values":["x"]},"#,
        r#"{"key":"any:env","operator":"NotIn","values":["dev"]}],"#,
        r#""ingress":[{"deny":false,"peers":[{"pods":[]}],"ports":null},"#,
        r#"{"deny":false,"peers":[{"entity":"world"},{"entity":"cluster-mesh"}],"ports":null},{"deny":false,"peers":["#,
        r#"{"addresses":{"range":"10.0.0.0/8","except":[]}},{"addresses":{"range":"192.0.2.1/32","except":[]}}],"#,
        r#""ports":null},{"deny":false,"peers":[{"addresses":{"range":"10.0.0.0/8","except":["10.1.0.0/16"]}}],"#,
        r#""ports":[{"protocol":"TCP","port":80,"endPort":88},{"protocol":"ANY","port":53},{"protocol":"UDP","port":null}]},"#,
        r#"{"deny":false,"peers":[],"ports":null},{"deny":false,"peers":null,"ports":[{"protocol":"ANY","port":1}]},"#,
        r#"{"deny":true,"peers":[{"entity":"host"}],"ports":null}],"egress":null}"#,
    );
    assert_eq!(rule(&text), expected);
}

/// Checks that a policy has one problem, at this place and with these words, and returns its first rule.
#[track_caller]
fn rule_with_problem(text: &str, place: &str, words: &str) -> String {
    let checked = check(text);
    let problems: Vec<_> = checked.problems.iter().map(ToString::to_string).collect();
    let [problem] = &problems[..] else {
        panic!("{problems:?}")
    };
    assert!(
        problem.starts_with(&format!("all.yaml:{place}: ")),
        "{place}: {problem}"
    );
    assert!(
        problem.contains("NetworkPolicy shop/p") && problem.contains(words),
        "{words}: {problem}"
    );
    let policy = checked
        .objects
        .policies
        .values()
        .next()
        .expect("the policy is in use");
    String::from_utf8(policy.rules[0].encode()).unwrap()
}

/// Policies for Cilium's own endpoints, which are no pods.
#[test]
fn policies_for_reserved_labels_apply_to_no_pods() {
    let checked = |selector: &str| {
        let text = cilium(&format!(
            "endpointSelector: {selector}\ningress:\n- fromEntities: [remote-node]"
        ));
        let checked = check(&text);
        let rules = checked
            .objects
            .policies
            .values()
            .next()
            .unwrap()
            .rules
            .clone();
        (
            rules
                .iter()
                .map(|rule| rule.subject.expressions.len())
                .collect::<Vec<_>>(),
            checked.problems.len(),
        )
    };
    assert_eq!(
        checked("{matchLabels: {\"reserved:health\": \"\"}}"),
        (vec![], 1)
    );
    let negative = "{matchLabels: {app: x}, matchExpressions: [{key: \"reserved:host\", operator: DoesNotExist}]}";
    assert_eq!(checked(negative), (vec![1], 0));
}

/// Agents that do not know such rules see a rule for the port only if it allows all names.
#[test]
fn rules_for_dns_and_for_names_are_parsed() {
    let dns = |pattern: &str| {
        cilium(&format!(
            "endpointSelector: {{}}\negress:\n- toPorts:\n  - ports: [{{port: \"53\"}}]\n    rules: {{dns: \
             [{{matchPattern: \"{pattern}\"}}]}}"
        ))
    };
    assert!(rule(&dns("*")).contains(r#""ports":[{"protocol":"ANY","port":53}],"dns":"#));
    let restricted =
        r#""ports":[],"dns":{"ports":[{"protocol":"ANY","port":53}],"names":["*.example"]}"#;
    assert!(rule(&dns("*.Example.")).contains(restricted));
    assert!(rule_with_problem(&dns("a b"), "11:36", "invalid DNS name").contains(r#""names":[]"#));
    let names = cilium("endpointSelector: {}\negress:\n- toFQDNs:\n  - matchNames: [a.io, b.io]");
    assert!(
        rule_with_problem(&names, "10:7", "not with Cilium")
            .contains(r#""peers":[],"ports":null,"names":["a.io","b.io"]"#)
    );
}

#[test]
fn long_comments_empty_icmp_rules_and_entities_without_members_are_valid() {
    let comments = "# a line\n".repeat(40);
    let spec = format!(
        "endpointSelector: {{}}\ningress:\n{comments}- icmps: [{{}}]\n{comments}- fromEntities: [init, unmanaged, health, none]"
    );
    assert!(rule(&cilium(&spec)).contains(
        r#"[{"deny":false,"peers":null,"ports":[]},{"deny":false,"peers":[],"ports":null}]"#
    ));
}

/// As Kubernetes and Cilium, Landbridge isolates the pods that a policy selects. What it cannot evaluate is
/// never allowed.
#[test]
fn a_part_that_cannot_be_evaluated_fails_closed() {
    let nothing = r#"{"subject":[],"ingress":[],"egress":null}"#;
    let cases = [
        (
            "egress:\n- toGroups:\n  - aws: {}",
            "9:5",
            "toGroups is not supported yet",
            r#"{"subject":[],"ingress":null,"egress":[]}"#,
        ),
        (
            "ingress:\n- toPorts:\n  - ports: [{port: \"80\"}]\n    listener: {name: a}\n  - ports: \
             [{port: \"81\"}]",
            "11:7",
            "listener is not supported yet",
            r#"{"subject":[],"ingress":[{"deny":false,"peers":null,"ports":[{"protocol":"ANY","port":81}]}],"egress":null}"#,
        ),
        (
            "ingress:\n- toPorts:\n  - ports: [{port: a_b}]",
            "10:22",
            "invalid port \"a_b\"",
            r#"{"subject":[],"ingress":[{"deny":false,"peers":null,"ports":[]}],"egress":null}"#,
        ),
        (
            "ingress:\n- fromEndpoints:\n  - matchLabels:\n      reserved:host: \"\"",
            "11:24",
            "fromEntities",
            r#"{"subject":[],"ingress":[{"deny":false,"peers":[],"ports":null}],"egress":null}"#,
        ),
        (
            "ingress:\n- fromCIDRSet:\n  - cidr: 10.0.0.0/8\n    except:\n    - 11.0.0.0/16",
            "12:9",
            "not in 10.0.0.0/8",
            r#"{"subject":[],"ingress":[{"deny":false,"peers":[],"ports":null}],"egress":null}"#,
        ),
        (
            "ingress:\n- fromEndpoints: [{}]\n  fromCIDR: [10.0.0.0/8]",
            "10:5",
            "fromCIDR cannot be combined with fromEndpoints",
            nothing,
        ),
        (
            "ingress:\n- fromRequires: [{matchLabels: {env: prod}}]",
            "9:5",
            "denies all traffic",
            r#"{"subject":[],"ingress":[{"deny":true,"peers":null,"ports":null}],"egress":null}"#,
        ),
        (
            "ingressDeny:\n- fromEntities: [host, gateway]",
            "9:26",
            "denies all traffic",
            r#"{"subject":[],"ingress":[{"deny":true,"peers":null,"ports":null}],"egress":null}"#,
        ),
    ];
    for (spec, place, words, expected) in cases {
        let text = cilium(&format!("endpointSelector: {{}}\n{spec}"));
        assert_eq!(rule_with_problem(&text, place, words), expected, "{spec}");
    }
}

/// Cilium, "Limit ICMP/ICMPv6 types", "Services based", "Entities based", "Default Deny".
#[test]
fn icmp_types_services_and_default_allow_are_parsed() {
    let service = |name: &str| format!(r#""services":[{{"namespace":"default","name":"{name}"}}]"#);
    let cases = [
        (
            "ingress:\n- icmps:\n  - fields: [{type: 8}, {family: IPv6, type: EchoRequest}]",
            r#"{"deny":false,"peers":null,"ports":[],"icmpTypes":[{"v6":false,"type":8},{"v6":true,"type":128}]}"#.to_owned(),
        ),
        (
            "ingressDeny:\n- toPorts:\n  - ports: [{port: \"22\", protocol: TCP}, {port: http, protocol: TCP}]",
            concat!(
                r#"{"deny":true,"peers":null,"ports":[{"protocol":"TCP","port":22}]},"#,
                r#"{"deny":true,"peers":null,"ports":null,"portNames":[{"protocol":"TCP","name":"http"}]}"#
            )
            .to_owned(),
        ),
        (
            "ingress:\n- fromEntities: [kube-apiserver, host]",
            format!(
                r#"{{"deny":false,"peers":[],"ports":null,{}}},{{"deny":false,"peers":[{{"entity":"host"}}],"ports":null}}"#,
                service("kubernetes")
            ),
        ),
        (
            "egressDeny:\n- toServices: [{k8sService: {serviceName: web, namespace: default}}]",
            format!(r#"{{"deny":true,"peers":null,"ports":null,{}}}"#, service("web")),
        ),
        (
            "egress:\n- toServices: [{k8sService: {serviceName: web}}]",
            r#"{"deny":false,"peers":[],"ports":null,"services":[{"name":"web"}]}"#.to_owned(),
        ),
        (
            "enableDefaultDeny: {ingress: false}\ningress:\n- fromEntities: [all]",
            r#"{"deny":false,"peers":[{"entity":"all"}],"ports":null}],"egress":null,"ingressDefaultAllow":true"#.to_owned(),
        ),
    ];
    for (spec, expected) in cases {
        let found = rule(&cilium(&format!("endpointSelector: {{}}\n{spec}")));
        assert!(
            found.contains(&format!("gress\":[{expected}")),
            "{spec}: {found}"
        );
    }
}

#[test]
fn a_policy_applies_to_its_own_namespace() {
    let spec = "endpointSelector:\n  matchLabels: {a: b, k8s:io.kubernetes.pod.namespace: bank}\nlog: {value: x}\ningress: [{}]";
    let expected = r#"{"subject":[{"key":"any:a","operator":"In","values":["b"]}],"ingress":[],"egress":null}"#;
    assert_eq!(
        rule_with_problem(&cilium(spec), "7:3", "namespace bank is ignored"),
        expected
    );
}

/// Cilium, "Host Policies".
#[test]
fn only_a_clusterwide_policy_selects_nodes() {
    let found = check(&cilium("nodeSelector: {}\ningress: [{}]"));
    let problems: Vec<_> = found.problems.iter().map(ToString::to_string).collect();
    assert!(
        matches!(&problems[..], [one] if one.contains("no effect")),
        "{problems:?}"
    );
    assert!(
        found
            .objects
            .policies
            .values()
            .all(|policy| policy.rules.is_empty())
    );
    assert!(found.objects.unreadable_policies.is_empty());
}

#[test]
fn a_host_policy_that_cannot_be_read_closes_its_nodes_and_no_pod() {
    let labels = [("role".to_owned(), "web".to_owned())].into();
    for (spec, is_selected) in [
        (
            "{nodeSelector: {matchLabels: {node:role: web}}, ingres: []}",
            true,
        ),
        (
            "{nodeSelector: {matchLabels: {role: db}}, ingres: []}",
            false,
        ),
        (
            "{nodeSelector: {matchLabel: {role: db}}, ingress: [{}]}",
            true,
        ),
    ] {
        let found = check(&format!(
            "{{apiVersion: cilium.io/v2, kind: CiliumClusterwideNetworkPolicy, metadata: {{name: x}}, spec: {spec}}}"
        ));
        assert!(
            found.objects.unreadable_policies.is_empty() && found.problems.len() == 1,
            "{spec}"
        );
        let rule = &found.objects.policies.values().next().unwrap().rules[0];
        assert_eq!(
            (rule.subject.selects_node(&labels), rule.egress.as_deref()),
            (is_selected, Some(&[][..])),
            "{spec}"
        );
        assert!(
            !rule
                .subject
                .selects(&"k8s:role=web;k8s:host=;".parse().unwrap())
        );
    }
}

#[test]
fn policies_of_other_apis_are_reported() {
    for (version, kind) in [
        ("extensions/v1beta1", "NetworkPolicy"),
        ("projectcalico.org/v3", "GlobalNetworkPolicy"),
    ] {
        let found = problem(&format!(
            "apiVersion: {version}\nkind: {kind}\nmetadata: {{name: p}}\n"
        ));
        assert!(
            found.starts_with("all.yaml:1:") && found.contains("has no effect"),
            "{found}"
        );
    }
}

/// A later version of Cilium may have more fields.
#[test]
fn a_rule_with_an_unknown_field_denies_all_traffic_of_its_pods() {
    let expected = r#"{"subject":[],"ingress":[],"egress":[]}"#;
    let found = rule_with_problem(
        &cilium("endpointSelector: {}\nlater: 1"),
        "8:10",
        "denies all traffic",
    );
    assert_eq!(found, expected);
}

#[test]
fn a_policy_that_selects_unknown_pods_is_refused() {
    let cases = [
        (
            "endpointSelector:\n  matchLabel: {a: b}",
            "8:5",
            "matchLabel",
        ),
        ("ingress: []", "6:1", "endpointSelector"),
        (
            "endpointSelector:\n  matchExpressions:\n  - {key: a, operator: In}",
            "9:7",
            "needs values",
        ),
    ];
    for (spec, place, words) in cases {
        let found = problem(&cilium(spec));
        assert!(
            found.starts_with(&format!("all.yaml:{place}: ")),
            "{place}: {found}"
        );
        assert!(
            found.contains("CiliumNetworkPolicy shop/p") && found.contains(words),
            "{words}: {found}"
        );
        let checked = check(&cilium(spec));
        // All other objects are valid.
        assert!(checked.objects.is_complete);
        assert_eq!(checked.objects.unreadable_policies.len(), 1);
    }
}

#[test]
fn each_spec_is_a_rule() {
    let found = objects(
        "apiVersion: cilium.io/v2\nkind: CiliumClusterwideNetworkPolicy\nmetadata: {name: all}\nspecs:\n\
         - endpointSelector: {}\n  description: first\n  egress: [{}]\n- endpointSelector: {matchLabels: {a: b}}\n\
         \x20 ingress: [{}]\n",
    );
    let policy = found.policies.values().next().unwrap();
    assert_eq!(
        (policy.rules.len(), policy.name.namespace.as_ref()),
        (2, None)
    );
}

#[test]
fn kubernetes_network_policies_are_parsed() {
    let kubernetes = |spec: &str| {
        format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: p, namespace: \
             shop}}\nspec:\n{spec}"
        )
    };
    // Kubernetes, "Network Policies": by default, ingress is denied and egress is allowed.
    assert_eq!(
        rule(&kubernetes("  podSelector: {}\n")),
        r#"{"subject":[],"ingress":[],"egress":null}"#
    );
    // An empty list of types has the same meaning, and a misspelt type is an error.
    assert_eq!(
        rule(&kubernetes("  podSelector: {}\n  policyTypes: []\n")),
        r#"{"subject":[],"ingress":[],"egress":null}"#
    );
    // A selector without a value selects all pods, and an empty list has no egress rule.
    assert_eq!(
        rule(&kubernetes("  podSelector:\n  egress: []\n")),
        r#"{"subject":[],"ingress":[],"egress":null}"#
    );
    let found = problem(&kubernetes(
        "  podSelector: {}\n  policyTypes: [Ingress]\n  egress: [{}]\n",
    ));
    assert!(
        found.contains("spec.egress: the rules have no effect, add Egress"),
        "{found}"
    );
    let found = problem(&kubernetes("  podSelector: {}\n  policyTypes: [ingress]\n"));
    assert!(found.contains("invalid policy type \"ingress\""), "{found}");
    assert_eq!(
        rule(&kubernetes(
            "  podSelector: {}\n  policyTypes: [Egress]\n  egress: [{}]\n"
        )),
        r#"{"subject":[],"ingress":null,"egress":[{"deny":false,"peers":null,"ports":null}]}"#
    );
    let text = kubernetes(
        "  podSelector: {matchLabels: {app: db}}\n  ingress:\n  - from:\n    - podSelector: {matchLabels: \
         {app: web}}\n\x20   - namespaceSelector: {matchLabels: {team: ops}}\n    - namespaceSelector: {}\n\
         \x20   - ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}\n    ports:\n    - {port: 5432}\n    - \
         {protocol: UDP}\n",
    );
    let expected = concat!(
        r#"{"subject":[{"key":"k8s:app","operator":"In","values":["db"]}],"ingress":[{"deny":false,"peers":["#,
        r#"{"pods":[{"key":"k8s:app","operator":"In","values":["web"]},"#,
        r#"{"key":"k8s:io.kubernetes.pod.namespace","operator":"In","values":["shop"]}]},"#,
        r#"{"pods":[{"key":"k8s:io.cilium.k8s.namespace.labels.team","operator":"In","values":["ops"]}]},"#,
        r#"{"pods":[{"key":"k8s:io.kubernetes.pod.namespace","operator":"Exists","values":[]}]},"#,
        r#"{"addresses":{"range":"10.0.0.0/8","except":["10.1.0.0/16"],"mesh":true}}],"#,
        r#""ports":[{"protocol":"TCP","port":5432},{"protocol":"UDP","port":null}]}],"egress":null}"#,
    );
    assert_eq!(rule(&text), expected);
    let ranges = |port: &str| {
        kubernetes(&format!(
            "  podSelector: {{}}\n  ingress:\n  - ports:\n    - {{{port}}}\n"
        ))
    };
    assert!(
        rule(&ranges("port: 80, endPort: 90"))
            .contains(r#"{"protocol":"TCP","port":80,"endPort":90}"#)
    );
    for (port, why) in [
        (
            "port: 80, endPort: 79",
            "79 is lower than port 80, the start of the range",
        ),
        (
            "port: 80, endPort: 70000",
            "invalid port 70000, use 1 to 65535",
        ),
        (
            "endPort: 90",
            "endPort needs a number as port, the start of the range",
        ),
        (
            "port: http, endPort: 90",
            "endPort needs a number as port, the start of the range",
        ),
    ] {
        let found = problem(&ranges(port));
        assert!(
            found.contains("endPort") && found.contains(why) && found.starts_with("all.yaml:8:"),
            "{found}"
        );
    }
    assert_eq!(
        rule(&ranges("port: http")),
        r#"{"subject":[],"ingress":[{"deny":false,"peers":null,"ports":[],"portNames":[{"protocol":"TCP","name":"http"}]}],"egress":null}"#
    );
    let closed = rule_with_problem(
        &ranges("port: \"8080\""),
        "8:14",
        "use a number or the name",
    );
    assert_eq!(
        closed,
        r#"{"subject":[],"ingress":[{"deny":false,"peers":null,"ports":[]}],"egress":null}"#
    );

    // A later version may have more fields.
    let later =
        kubernetes("  podSelector: {}\n  policyTypes: [Egress]\n  egress: [{}]\n  later: 1\n");
    assert_eq!(
        rule_with_problem(&later, "8:10", "allows nothing"),
        r#"{"subject":[],"ingress":null,"egress":[]}"#
    );
    let later = kubernetes("  podSelector: {}\n  later: 1\n");
    assert_eq!(
        rule_with_problem(&later, "6:10", "allows nothing"),
        r#"{"subject":[],"ingress":[],"egress":[]}"#
    );
}

fn with_requests(direction: &str, to_ports: &str) -> String {
    cilium(&format!(
        "endpointSelector: {{}}\n{direction}:\n- toPorts:\n  - {to_ports}"
    ))
}

#[test]
fn an_agent_that_does_not_know_rules_for_requests_allows_none() {
    let text = with_requests(
        "ingress",
        "{ports: [{port: '80'}], rules: {http: [{path: /a, headers: ['X-A: b']}]}}",
    );
    let record = rule(&text);
    let found: serde_json::Value = serde_json::from_str(&record).unwrap();
    for rule in found["ingress"].as_array().unwrap() {
        assert_eq!(rule["ports"], serde_json::json!([]), "{record}");
    }
    assert!(
        record.contains(r#""ports":[{"protocol":"TCP","port":80}]"#) && record.contains("x-a"),
        "{record}"
    );
    assert_eq!(
        serde_json::from_str::<Policy>(&record).unwrap(),
        objects(&text).policies.values().next().unwrap().rules[0]
    );
}

#[test]
fn a_wrong_rule_for_requests_is_named_and_allows_nothing() {
    let list = |kind: &str, entry: &str| {
        format!("{{ports: [{{port: '80'}}], rules: {{{kind}: [{entry}]}}}}")
    };
    for (direction, to_ports, words) in [
        (
            "ingress",
            list("http", "{path: '/x)|(.*'}"),
            "invalid regular expression",
        ),
        (
            "ingress",
            list("http", "{paht: /x}"),
            "unknown field `paht`",
        ),
        (
            "ingress",
            list("http", "{headerMatches: [{name: x, secret: {name: x}}]}"),
            "secret is not supported",
        ),
        (
            "ingress",
            list(
                "http",
                "{headerMatches: [{name: Host, value: x, mismatch: REPLACE}]}",
            ),
            "cannot be changed",
        ),
        (
            "egress",
            list("kafka", "{role: produce, apiKey: fetch}"),
            "either role or apiKey",
        ),
        (
            "egress",
            list("kafka", "{topic: 'x.*'}"),
            "without wildcards",
        ),
        ("egress", list("kafka", "{apiKey: read}"), "unknown API"),
        (
            "egress",
            list("kafka", "{apiVersion: '-1'}"),
            "invalid version",
        ),
        (
            "egress",
            "{ports: [{port: '0'}], rules: {http: [{}]}}".to_owned(),
            "need ports",
        ),
        (
            "egress",
            "{ports: [{port: '80', protocol: UDP}], rules: {http: [{}]}}".to_owned(),
            "with TCP or ANY",
        ),
        (
            "egress",
            "{ports: [{port: '80'}], rules: {http: [{}]}, serverNames: [x]}".to_owned(),
            "only one of",
        ),
        (
            "egressDeny",
            list("http", "{}"),
            "deny rules do not support L7 rules",
        ),
    ] {
        let checked = check(&with_requests(direction, &to_ports));
        let problems: Vec<_> = checked.problems.iter().map(ToString::to_string).collect();
        assert!(
            matches!(&problems[..], [problem] if problem.contains(words)),
            "{to_ports}: {problems:?}"
        );
        let policy = &checked.objects.policies.values().next().unwrap().rules[0];
        for rule in policy
            .ingress
            .iter()
            .chain(&policy.egress)
            .flatten()
            .filter(|rule| !rule.deny)
        {
            let requests = rule
                .layer7
                .as_ref()
                .map(|list| serde_json::to_string(list).unwrap());
            let is_closed = rule.ports.as_ref().is_some_and(Vec::is_empty);
            assert!(
                is_closed || requests.is_some_and(|list| list.ends_with(":[]}")),
                "{to_ports}: {rule:?}"
            );
        }
    }
}
