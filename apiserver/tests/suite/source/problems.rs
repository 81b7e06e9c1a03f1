//! Problems of manifests, with file, line and column.

use landbridge_objects::source::validate;

use super::support::{check, demo, pod, pod_names, problem, problems, write};

#[test]
fn an_invalid_field_is_reported_with_its_position() {
    let cases = [
        (
            "# a comment\n---\napiVersion: v1\nkind: Service\nmetadata:\n  name: web\n  namespace: \
             shop\nspec:\n  ports:\n    - name: a\n      port: 80\n    - name: b\n      port: 70000\n",
            "all.yaml:13:13: Service shop/web: spec.ports[1].port: invalid port 70000, use 1 to 65535",
        ),
        (
            "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec:\n  clusterIP: 10.96.0\n",
            "all.yaml:5:14: Service default/web: spec.clusterIP: \"10.96.0\" is not an IP address",
        ),
        (
            "apiVersion: v1\nkind: Pod\nmetadata: {name: p}\nspec: {containers: []}\nstatus:\n  podIPs:\n  - \
             ip: 10.1.1\n",
            "all.yaml:7:9: Pod default/p: status.podIPs[0].ip: \"10.1.1\" is not an IP address",
        ),
        (
            "apiVersion: v1\nkind: Pod\nmetadata:\n  namespace: shop\nspec: {containers: []}\n",
            "all.yaml:3:1: Pod shop/: metadata.name: the object has no name",
        ),
        (
            "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: a.b\n",
            "all.yaml:4:9: Namespace a.b: metadata.name: invalid namespace \"a.b\", use up to 63 lower-case \
             letters, digits and '-'",
        ),
        (
            "apiVersion: v1\nkind: Node\nmetadata: {name: a1}\nspec:\n  podCIDR: 10.1.1.0/30\n",
            "all.yaml:5:12: Node a1: spec.podCIDR: 10.1.1.0/30 is too small, use /29 or larger",
        ),
        (
            "apiVersion: v1\nkind: Pod\nmetadata:\n  name: p\n  labels:\n    app: \"a;k8s:b=c\"\nspec: \
             {containers: []}\n",
            "all.yaml:6:10: Pod default/p: metadata.labels.app: \"k8s:app=a;k8s:b=c\" is not a label of the \
             form source:key=value",
        ),
        (
            "apiVersion: discovery.k8s.io/v1beta1\nkind: EndpointSlice\nmetadata: {name: s}\n",
            "all.yaml: EndpointSlice default/s: unsupported version discovery.k8s.io/v1beta1 of \
             EndpointSlice, use discovery.k8s.io/v1",
        ),
        (
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolcy\nmetadata: {name: p, namespace: shop}\n",
            "all.yaml: NetworkPolcy shop/p: networking.k8s.io/v1 has no kind NetworkPolcy, use NetworkPolicy",
        ),
    ];
    for (text, expected) in cases {
        // Many pods depend on a node or namespace.
        let is_important = expected.contains(": Node ") || expected.contains(": Namespace ");
        let hint = if is_important {
            "nothing is deleted from the mesh until it is fixed"
        } else {
            "it is not used"
        };
        assert_eq!(problem(text), format!("{expected} ({hint})"));
        assert_eq!(check(text).objects.is_complete, !is_important);
    }
}

/// The Kubernetes API refuses these, too.
#[test]
fn invalid_settings_for_external_access_are_reported() {
    let service = |spec: &str| {
        format!("apiVersion: v1\nkind: Service\nmetadata: {{name: web}}\nspec:\n  {spec}\n")
    };
    for (spec, expected) in [
        (
            "type: Nodeport",
            "5:9: Service default/web: spec.type: invalid service type \"Nodeport\"",
        ),
        (
            "ports:\n  - port: 80\n    nodePort: 30080",
            "7:15: Service default/web: spec.ports[0].nodePort: only",
        ),
        (
            "type: NodePort\n  ports:\n  - {name: a, port: 80, nodePort: 30080}\n  - {name: b, port: 81, \
             nodePort: 30080}",
            "spec.ports[1].nodePort: duplicate node port 30080 for TCP",
        ),
        (
            "type: NodePort\n  clusterIP: None",
            "spec.clusterIP: a service of type NodePort or LoadBalancer cannot be headless",
        ),
        (
            "externalIPs: [127.0.0.1]",
            "5:17: Service default/web: spec.externalIPs[0]: 127.0.0.1 is not reachable",
        ),
        ("externalIPs: [0.0.0.0]", "0.0.0.0 is not reachable"),
        (
            "externalTrafficPolicy: Local",
            "spec.externalTrafficPolicy: the service receives no external traffic",
        ),
        (
            "internalTrafficPolicy: local",
            "invalid traffic policy \"local\", use Cluster or Local",
        ),
        (
            "ipFamilies: [ipv6]",
            "spec.ipFamilies[0]: invalid family \"ipv6\"",
        ),
        (
            "ipFamilyPolicy: Dual",
            "spec.ipFamilyPolicy: invalid policy \"Dual\"",
        ),
        (
            "clusterIP: 10.96.0.9\n  ipFamilies: [IPv6]",
            "spec.ipFamilyPolicy: the service requests both families",
        ),
        (
            "clusterIP: 10.96.0.9\n  clusterIPs: [10.96.0.8]",
            "spec.clusterIPs[0]: 10.96.0.8 is the second address of its family",
        ),
        (
            "type: NodePort\n  loadBalancerSourceRanges: [10.0.0.0/8]",
            "source ranges need type LoadBalancer",
        ),
        (
            "type: LoadBalancer\n  loadBalancerSourceRanges: [ten]",
            "spec.loadBalancerSourceRanges[0]: invalid address range \"ten\"",
        ),
        (
            "type: LoadBalancer\n  healthCheckNodePort: 31234",
            "spec.healthCheckNodePort: the port needs type LoadBalancer and externalTrafficPolicy Local",
        ),
        (
            "type: LoadBalancer\nstatus: {loadBalancer: {ingress: [{ip: 203.0.113.1, ipMode: vip}]}}",
            "status.loadBalancer.ingress[0].ipMode: invalid mode \"vip\"",
        ),
    ] {
        let found = problem(&service(spec));
        assert!(found.contains(expected), "{found}");
    }
    for (spec, expected) in [
        (
            "externalIPs: [\"2001:db8::7\"]",
            "IPv6 is not among the service's ipFamilies",
        ),
        (
            "type: ExternalName\n  externalName: x.example\n  externalIPs: [198.51.100.7]",
            "198.51.100.7 is ignored: a service of type ExternalName has no addresses",
        ),
        (
            "type: LoadBalancer\n  externalTrafficPolicy: Local",
            "spec.healthCheckNodePort: the load balancer cannot check",
        ),
    ] {
        let warned = check(&service(spec));
        assert!(warned.objects.is_complete, "the service is used without it");
        assert!(
            problems(&warned)[0].contains(expected),
            "{:?}",
            problems(&warned)
        );
    }
}

#[test]
fn a_field_of_the_wrong_type_is_reported_with_its_position() {
    let found = problem(
        "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec:\n  ports:\n    - port: eighty\n",
    );
    assert!(
        found.starts_with("all.yaml:6:13: Service default/web: "),
        "{found}"
    );
    assert!(
        found.contains("eighty") || found.contains("i32") || found.contains("integer"),
        "{found}"
    );
}

#[test]
fn invalid_yaml_is_reported_with_its_position() {
    let found = problem(&format!("{}---\nkind: [unclosed\nmetadata: x\n", pod("p")));
    assert!(found.starts_with("all.yaml:"), "{found}");
    let position: Vec<&str> = found.split(':').collect();
    assert!(position[1].parse::<u32>().unwrap() >= 8, "{found}");
    assert!(!check("kind: [unclosed\n").objects.is_complete);
}

#[test]
fn objects_in_a_list_are_reported_with_their_position() {
    let pod = "- apiVersion: v1\n  kind: Pod\n  metadata: {name: p}\n  spec: {}\n";
    let service = "- apiVersion: v1\n  kind: Service\n  metadata: {name: web}\n  spec:\n    ports:\n    - port: ";
    for (port, expected) in [
        (
            "0",
            "spec.ports[0].port: invalid port 0, use 1 to 65535 (it is not used)",
        ),
        ("eighty", ""),
    ] {
        let text = format!(
            "apiVersion: v1\nitems:\n{pod}{service}{port}\n{}kind: List\n",
            pod.replace("p}", "q}")
        );
        let checked = check(&text);
        let found = problems(&checked);
        assert!(
            found[0].starts_with(&format!("all.yaml:12:13: Service default/web: {expected}")),
            "{found:?}"
        );
        assert_eq!(
            (found.len(), pod_names(&checked.objects)),
            (1, vec!["p".to_owned(), "q".to_owned()])
        );
        assert!(
            checked.objects.is_complete,
            "one object is known to be invalid"
        );
    }
    let found = problem("apiVersion: v1\nkind: List\nitems:\n- metadata: {name: p}\n");
    assert!(
        found.starts_with("all.yaml:4:3: the object has no apiVersion and kind"),
        "{found}"
    );
}

#[test]
fn an_invalid_annotation_is_reported_and_the_service_is_used() {
    let checked = check(
        "apiVersion: v1\nkind: Service\nmetadata:\n  name: web\n  annotations:\n    \
         service.cilium.io/global: \"true\"\n\x20   service.cilium.io/affinity: nearest\nspec: {ports: \
         [{port: 80}]}\n",
    );
    assert_eq!(checked.objects.services.len(), 1);
    assert!(checked.objects.is_complete);
    let found = problems(&checked);
    assert_eq!(
        found,
        [
            "all.yaml:7:33: Service default/web: metadata.annotations[\"service.cilium.io/affinity\"]: \
             invalid affinity \"nearest\", use local, remote or none (the rest of the object is used)"
        ]
    );
}

#[test]
fn misspelled_annotations_are_reported() {
    for (kind, annotation, expected) in [
        (
            "Service",
            "service.cilium.io/shard: 'false'",
            Some("use service.cilium.io/shared"),
        ),
        (
            "Service",
            "service.cillium.io/global: 'true'",
            Some("use service.cilium.io/global"),
        ),
        (
            "Service",
            "landbridge.io/weight: a=1",
            Some("use landbridge.io/weights"),
        ),
        (
            "Service",
            "service.cilium.io/global: 'yes'",
            Some("counts as false"),
        ),
        ("Service", "service.cilium.io/global: 'True'", None),
        (
            "Service",
            "service.cilium.io/global-sync-endpoint-slices: 'true'",
            None,
        ),
        (
            "Namespace",
            "clustermesh.cilium.io/globl: 'false'",
            Some("use clustermesh.cilium.io/global"),
        ),
    ] {
        let metadata = format!("{{name: web, annotations: {{{annotation}}}}}");
        let spec = if kind == "Service" {
            "spec: {ports: [{port: 80}]}"
        } else {
            ""
        };
        let found = problems(&check(&format!(
            "apiVersion: v1\nkind: {kind}\nmetadata: {metadata}\n{spec}"
        )));
        assert_eq!(
            found.len(),
            usize::from(expected.is_some()),
            "{annotation}: {found:?}"
        );
        assert!(
            found.concat().contains(expected.unwrap_or_default()),
            "{found:?}"
        );
    }
}

#[test]
fn invalid_load_balancing_settings_are_reported() {
    let found = |annotation: &str, spec: &str| {
        let text = format!(
            "apiVersion: v1\nkind: Service\nmetadata:\n  name: web\n  annotations:\n    {annotation}\n\
             spec:\n  ports: [{{port: 80}}]\n{spec}"
        );
        problems(&check(&text)).join("\n")
    };
    assert_eq!(
        found(
            "landbridge.io/weights: a=1",
            "  sessionAffinity: ClientIP\n"
        ),
        ""
    );
    let problem = found("service.cilium.io/lb-algorithm: fastest", "");
    assert!(
        problem.contains("invalid algorithm \"fastest\", use random, round-robin or maglev"),
        "{problem}"
    );
    for (weights, named) in [
        ("a=x", "invalid weight \"a=x\""),
        ("a=1,b", "invalid weight \"b\""),
        ("a=1001", "with weights from 0 to 1000"),
        ("A=1", "\"A=1\""),
        ("a=1,a=2", "\"a=2\" is a duplicate"),
    ] {
        let problem = found(&format!("landbridge.io/weights: {weights}"), "");
        assert!(problem.contains(named), "{weights}: {problem}");
    }
    for (annotation, message) in [
        ("order: a,B", "invalid cluster \"B\""),
        ("order: a,a", "\"a\" is a duplicate"),
        (
            "min-healthy: \"70\"",
            "invalid value \"70\", use a percentage from 0% to 100%",
        ),
        ("min-healthy: 101%", "invalid value \"101%\""),
        (
            "slow-start: 2h",
            "invalid value \"2h\", use whole seconds up to an hour",
        ),
        ("slow-start: 1500ms", "invalid value \"1500ms\""),
    ] {
        let problem = found(&format!("landbridge.io/{annotation}"), "");
        assert!(problem.contains(message), "{annotation}: {problem}");
    }
    let problem = found("x: y", "  sessionAffinity: Cookie\n");
    assert!(
        problem.contains("invalid session affinity \"Cookie\", use ClientIP or None"),
        "{problem}"
    );
    let timeout = "  sessionAffinity: ClientIP\n  sessionAffinityConfig: {clientIP: {timeoutSeconds: 86401}}\n";
    let problem = found("x: y", timeout);
    assert!(
        problem.contains("invalid timeout 86401, use 1 to 86400 seconds"),
        "{problem}"
    );
}

#[test]
fn invalid_policies_for_services_are_reported() {
    let found = |spec: &str| {
        let text = format!(
            "apiVersion: landbridge.io/v1alpha1\nkind: GlobalServicePolicy\nmetadata: {{name: p}}\nspec: {{{spec}}}\n"
        );
        problems(&check(&text)).join("\n")
    };
    assert_eq!(
        found("order: [local, b], minHealthy: 70%, slowStart: 30s, weights: {a: 1}"),
        ""
    );
    for (spec, message) in [
        ("minHealty: 70%", "unknown field `minHealty`"),
        (
            "minHealthy: all",
            "spec.minHealthy: invalid value \"all\", use a percentage",
        ),
        ("slowStart: 1d", "spec.slowStart: invalid value \"1d\""),
        ("order: [A]", "spec.order: invalid cluster \"A\""),
        (
            "weights: {a: 1001}",
            "spec.weights: invalid weight 1001 of a, use 0 to 1000",
        ),
        ("services: [web, A_b]", "spec.services[1]: "),
        (
            "selector: {matchExpressions: [{key: x, operator: In}]}",
            "spec.selector: invalid operator",
        ),
    ] {
        let problem = found(spec);
        assert!(problem.contains(message), "{spec}: {problem}");
    }
}

#[test]
fn the_first_of_two_files_with_the_same_object_is_used() {
    let dir = tempfile::tempdir().unwrap();
    write(&dir, "a.yaml", &pod("p"));
    write(
        &dir,
        "sub/b.yml",
        &pod("p").replace("nodeName: a1", "nodeName: a2"),
    );
    write(&dir, "c.json", r#"{"metadata": {}}"#);
    write(&dir, ".hidden.yaml", "kind: [");
    write(&dir, "notes.txt", "kind: [");
    let checked = validate(dir.path()).unwrap();
    let found = problems(&checked);
    assert!(found[0].starts_with("c.json:1:1: "), "{found:?}");
    assert_eq!(
        found[1],
        "sub/b.yml: Pod shop/p: duplicate of the object in a.yaml (that one is used; remove one of them)"
    );
    let pod = checked.objects.pods.values().next().unwrap();
    assert_eq!(pod.node.as_ref().unwrap().as_str(), "a1");
}

#[test]
fn the_first_of_two_equal_objects_in_a_file_is_used() {
    let checked = check(&format!("{}---\n{}", pod("p"), pod("p")));
    assert_eq!(pod_names(&checked.objects), ["p"]);
    assert!(
        problems(&checked)[0].contains("duplicate in this file"),
        "{:?}",
        checked.problems
    );
}

#[test]
fn a_missing_directory_is_an_error() {
    let error = validate(std::path::Path::new("/nowhere/manifests")).unwrap_err();
    assert_eq!(
        error.to_string(),
        "cannot read directory /nowhere/manifests, check --manifests"
    );
    assert!(demo("a").objects.is_complete);
}

#[test]
fn files_of_helm_and_kustomize_are_ignored() {
    for text in [
        "replicaCount: 3\nimage: {repository: web}\n",
        "kind: DaemonSet\nmetadata: {labels: {team: shop}}\n",
        "apiVersion: v2\nname: shop\nversion: 1.0.0\n",
        "resources: [pods.yaml]\n",
        "kind: Kustomization\nmetadata: {name: shop}\n",
    ] {
        let checked = check(text);
        assert!(
            checked.problems.is_empty() && checked.objects.is_complete,
            "{checked:?}"
        );
    }
    for half_copied in [
        "apiVersion: v1\n",
        "kind: Pod\n",
        "metadata: {name: cart}\n",
    ] {
        assert!(!check(half_copied).objects.is_complete, "{half_copied}");
    }
}
