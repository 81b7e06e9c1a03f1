use landbridge_kvstore_schema::{Gateway, Route};
use serde_json::Value;

use super::*;
use crate::model::{FieldError, Object, Reader, Warnings};

const BASE: &str = "
{kind: Service, metadata: {name: web, namespace: shop}, spec: {ports: [{port: 80}]}}
{kind: Service, metadata: {name: db, namespace: bank}, spec: {ports: [{port: 80}]}}
{kind: Gateway, metadata: {name: door, namespace: shop}, spec: {gatewayClassName: landbridge, allowedListeners: {namespaces: {from: All}}, \
    listeners: [{name: http, port: 80, protocol: HTTP, hostname: '*.shop.io'}]}}";

struct Read(Value);

impl Reader for Read {
    type Output = Object;

    fn typed<K: serde::de::DeserializeOwned, T: 'static>(
        self,
        validate: fn(K, &mut Warnings) -> Result<Option<T>, FieldError>,
        wrap: fn(Arc<T>) -> Object,
    ) -> Object {
        wrap(
            validate(serde_json::from_value(self.0).unwrap(), &mut Vec::new())
                .unwrap()
                .unwrap()
                .into(),
        )
    }

    fn untyped<T: 'static>(
        self,
        validate: fn(&Value, &mut Warnings) -> Result<T, FieldError>,
        wrap: fn(Arc<T>) -> Object,
    ) -> Object {
        wrap(validate(&self.0, &mut Vec::new()).unwrap().into())
    }
}

/// One object in each line, besides [`BASE`].
fn plan(lines: &str) -> Plan {
    let objects = BASE
        .lines()
        .chain(lines.lines())
        .filter(|line| !line.trim().is_empty())
        .map(|line| {
            let object: Value = serde_saphyr::from_str(line).unwrap();
            Kind::named(object["kind"].as_str().unwrap())
                .unwrap()
                .read_with(Read(object))
        });
    Plan::new(&objects.collect(), true)
}

fn route(spec: &str) -> String {
    format!(
        "{{kind: HTTPRoute, metadata: {{name: r, namespace: shop}}, spec: {{parentRefs: [{{name: door}}], {spec}}}}}\n"
    )
}

fn record<T: LandbridgeRecord>(plan: &Plan, path: &str) -> Option<T> {
    let key = format!("{}{path}", RoutingKey::prefix());
    Some(T::decode(&key, plan.records.get(&key)?).unwrap())
}

#[test]
fn a_wrong_rule_fails_closed_and_says_why() {
    let good = "{backendRefs: [{name: web, port: 80}]}";
    for (rule, backends, problem) in [
        (
            "{filters: [{type: ExtensionRef}], backendRefs: [{name: web, port: 80}]}",
            &[0, 1][..],
            "the filter ExtensionRef is not supported",
        ),
        (
            "{matchs: [], backendRefs: [{name: web, port: 80}]}",
            &[1],
            "the field matchs is not supported",
        ),
        (
            "{matches: [{path: {type: RegularExpression, value: '('}}]}",
            &[1],
            "regular expression",
        ),
        (
            "{filters: [{type: RequestHeaderModifier, requestHeaderModifier: {remove: [Content-Length]}}]}",
            &[0, 1],
            "cannot be changed",
        ),
        (
            "{backendRefs: [{name: web, port: 81}]}",
            &[0, 1],
            "Service web has no TCP port 81",
        ),
        (
            "{backendRefs: [{name: db, namespace: bank, port: 80}]}",
            &[0, 1],
            "add a ReferenceGrant",
        ),
        (
            "{backendRefs: [{name: none, namespace: bank, port: 80}]}",
            &[0, 1],
            "add a ReferenceGrant",
        ),
        (
            "{sessionPersistence: {}, backendRefs: [{name: web, port: 80}]}",
            &[1, 1],
            "the field sessionPersistence has no effect",
        ),
        (
            "{retry: {codes: [200]}, backendRefs: [{name: web, port: 80}]}",
            &[0, 1],
            "invalid retry code 200",
        ),
        (
            "{retry: {attempts: 99}, backendRefs: [{name: web, port: 80}]}",
            &[0, 1],
            "invalid retry attempts 99",
        ),
    ] {
        let plan = plan(&route(&format!("rules: [{rule}, {good}]")));
        let rules = record::<Route>(&plan, "routes/HTTPRoute/shop/r")
            .unwrap()
            .rules;
        let valid: Vec<_> = rules
            .iter()
            .map(|rule| {
                rule.backends
                    .iter()
                    .flat_map(|backend| &backend.port)
                    .count()
            })
            .collect();
        assert_eq!(valid, backends, "{rule}");
        assert!(
            matches!(&plan.problems[..], [only] if only.starts_with("HTTPRoute shop/r: ") && only.contains(problem)),
            "{plan:?}"
        );
    }
}

#[test]
fn other_namespaces_need_permission() {
    let grant = |from: &str| {
        format!(
            "{{kind: ReferenceGrant, metadata: {{name: g, namespace: bank}}, spec: {{to: [{{group: '', kind: Service}}], \
            from: [{{group: {GROUP}, kind: {from}, namespace: shop}}]}}}}\n"
        )
    };
    let to_bank = route("rules: [{backendRefs: [{name: db, namespace: bank, port: 80}]}]");
    assert_eq!(
        ["HTTPRoute", "GRPCRoute"].map(|kind| plan(&(grant(kind) + &to_bank)).problems.len()),
        [0, 1]
    );
    let of_bank = plan(
        "{kind: HTTPRoute, metadata: {name: r, namespace: bank}, spec: {parentRefs: [{name: door, namespace: shop}]}}",
    );
    assert!(
        record::<Route>(&of_bank, "routes/HTTPRoute/bank/r").is_none()
            && of_bank.problems[0].contains("allowedRoutes")
    );
    // The owner of a service must not send its clients, with their identities, into a third namespace.
    let of_service = to_bank.replace("{name: door}", "{group: '', kind: Service, name: web}");
    assert!(plan(&of_service).problems[0].contains("ReferenceGrant"));
    let of_client = plan(&to_bank.replace(
        "{name: door}",
        "{group: '', kind: Service, name: db, namespace: bank}",
    ));
    assert_eq!(
        (of_client.problems.len(), of_client.routed_ports.len()),
        (0, 0)
    );
}

#[test]
fn a_listener_set_takes_nothing_from_its_gateway() {
    let plan = plan(
        "{kind: Secret, type: kubernetes.io/tls, metadata: {name: tls, namespace: bank}, stringData: {tls.key: hidden}}
        {kind: ListenerSet, metadata: {name: s, namespace: bank}, spec: {parentRef: {name: door, namespace: shop}, listeners: [\
            {name: same, port: 80, protocol: HTTP, hostname: '*.shop.io'}, {name: tcp, port: 80, protocol: TCP}, \
            {name: tls, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: tls}]}}, {name: own, port: 80, protocol: HTTP}]}}",
    );
    let listeners = record::<Gateway>(&plan, "gateways/shop/door")
        .unwrap()
        .listeners;
    assert_eq!(
        listeners.iter().map(|one| &*one.name).collect::<Vec<_>>(),
        ["http", "bank/s/own"]
    );
    assert_eq!(
        (plan.problems.len(), plan.records.len()),
        (3, 1),
        "{:?}",
        plan.problems
    );
}

#[test]
fn an_invalid_policy_for_tls_never_means_plain_text() {
    let policy = "{kind: BackendTLSPolicy, metadata: {name: p, namespace: shop}, spec: {targetRefs: [{group: '', kind: Service, name: web}], \
        validation: {hostname: web, caCertificateRefs: [{group: '', kind: ConfigMap, name: none}]}}}";
    let plan = plan(&(route("rules: [{backendRefs: [{name: web, port: 80}]}]") + policy));
    let rules = record::<Route>(&plan, "routes/HTTPRoute/shop/r")
        .unwrap()
        .rules;
    assert!(
        rules[0].backends[0]
            .tls
            .as_ref()
            .is_some_and(|tls| tls.cas.is_empty())
    );
    assert!(
        plan.problems
            .iter()
            .any(|problem| problem.contains("ConfigMap shop/none does not exist")),
        "{:?}",
        plan.problems
    );
}

#[test]
fn a_status_is_written_once_and_keeps_the_entries_of_others() {
    let other = serde_json::json!({"controllerName": "example.com/other", "parentRef": {"name": "x"}, "conditions": []});
    let with_status = |status: &Value| {
        let route = route("hostnames: [a.bank.io]");
        plan(&format!(
            "{}, status: {status}}}",
            route.trim_end().strip_suffix('}').unwrap()
        ))
        .statuses
        .remove(0)
    };
    let first = with_status(&serde_json::json!({"parents": [other]}))
        .change("then")
        .unwrap();
    assert_eq!(
        first["parents"][0]["conditions"][0]["reason"],
        "NoMatchingListenerHostname"
    );
    assert_eq!(first["parents"][1], other);
    assert_eq!(with_status(&first).change("now"), None);
}

#[test]
fn a_setting_in_the_metadata_of_a_gateway_is_reported() {
    let gateway = |annotation: &str| {
        plan(&format!(
            "{{kind: Gateway, metadata: {{name: cdn, namespace: shop, annotations: {{{annotation}: 192.0.2.0/24}}}}, \
             spec: {{gatewayClassName: landbridge, listeners: [{{name: http, port: 80, protocol: HTTP}}], \
             infrastructure: {{annotations: {{landbridge.io/trusted-hops: '1'}}}}}}}}"
        ))
    };

    // Each row has the annotation, whether it is reported, and whether a stranger is then trusted.
    let cases = [
        ("landbridge.io/trusted-proxies", true, false),
        ("service.cilium.io/global", true, true),
        ("landbridge.io/trusted-hops", false, true),
        ("cert-manager.io/issuer", false, true),
    ];
    for (annotation, is_reported, trusts_stranger) in cases {
        let plan = gateway(annotation);
        let has_problem = plan.problems.iter().any(|text| text.contains(annotation));
        assert_eq!(has_problem, is_reported, "{annotation}");

        let settings = record::<Gateway>(&plan, "gateways/shop/cdn")
            .unwrap()
            .frontend;
        let stranger = "198.51.100.1".parse().unwrap();
        assert_eq!(settings.trusts(stranger), trusts_stranger, "{annotation}");
    }
}

#[test]
fn common_slips_are_named() {
    for (objects, problem) in [
        (
            "{kind: Gateway, metadata: {name: typo, namespace: shop}, spec: {gatewayClassName: landbrige, listeners: [{name: a, port: 80, protocol: HTTP}]}}",
            "has the class landbrige, which nothing serves",
        ),
        (
            "{kind: HTTPRoute, metadata: {name: r, namespace: shop}, spec: {parentRefs: [{kind: Service, name: web}]}}",
            "shop/web needs group",
        ),
        (
            "{kind: Secret, type: Opaque, metadata: {name: tls, namespace: shop}}
          {kind: ListenerSet, metadata: {name: s, namespace: shop}, spec: {parentRef: {name: door}, \
           listeners: [{name: a, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: tls}]}}]}}",
            "needs the type kubernetes.io/tls",
        ),
    ] {
        let problems = plan(objects).problems.join("\n");
        assert!(problems.contains(problem), "{problems}");
    }
}

#[test]
fn a_certificate_outside_its_validity_is_served_with_a_warning() {
    const DAY: i64 = 24 * 3600;
    let secret = |name: &str, days: u8| {
        let (key, mut params) = (
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            rcgen::CertificateParams::default(),
        );
        (params.not_before, params.not_after) = (
            rcgen::date_time_ymd(1970, 1, 1),
            rcgen::date_time_ymd(1970, 1, 1 + days),
        );
        let data = serde_json::json!({"tls.crt": params.self_signed(&key).unwrap().pem(), "tls.key": key.serialize_pem()});
        format!(
            "{{kind: Secret, type: kubernetes.io/tls, metadata: {{name: {name}, namespace: shop}}, stringData: {data}}}\n"
        )
    };
    let listener = "{kind: ListenerSet, metadata: {name: s, namespace: shop}, spec: {parentRef: {name: door}, \
        listeners: [{name: a, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: tls}]}}]}}";
    for (days, now, expected) in [
        (30, -DAY, Some("is not valid yet")),
        (30, -60, None),
        (30, 22 * DAY, None),
        (30, 24 * DAY, Some("expires within a week")),
        (30, 31 * DAY, Some("has expired")),
        (3, DAY, None),
    ] {
        let plan = plan(&(secret("tls", days) + &secret("unused", 1) + listener));
        assert_eq!(
            (plan.problems.len(), plan.records.len()),
            (0, 2),
            "{:?}",
            plan.problems
        );
        match (
            &plan.validity_warnings(now).collect::<Vec<_>>()[..],
            expected,
        ) {
            ([], None) => {}
            ([warning], Some(text))
                if warning.contains(&format!("certificate in Secret shop/tls {text}")) => {}
            (warnings, _) => panic!("{days} days, at {now}: {warnings:?}"),
        }
    }
}
