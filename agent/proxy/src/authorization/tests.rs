use hyper::Request;
use hyper::http::request::Parts;
use serde_json::json;

use super::*;
use crate::rules::tests::access;

/// Parses `METHOD TARGET|name: value|…`.
fn request(text: &str) -> Parts {
    let mut lines = text.split('|');
    let (method, uri) = lines.next().unwrap().split_once(' ').unwrap();

    let mut builder = Request::builder().method(method).uri(uri);
    for line in lines {
        let (name, value) = line.split_once(": ").unwrap();
        builder = builder.header(name, value);
    }
    builder.body(()).unwrap().into_parts().0
}

fn head(text: &str) -> Head {
    Head::with_headers(&request(text), false)
}

/// Returns the request as the server receives it, or the status with which it is rejected.
fn forwarded(access: &Access, text: &str) -> String {
    let mut parts = request(text);
    let traffic = Traffic::Request(head(text));
    let decision = authorize(access, Security::Plain, &traffic);
    match decision {
        Decision::Deny(Denial::Ambiguous(_)) => return "400".to_owned(),
        Decision::Deny(_) => return "403".to_owned(),
        Decision::Allow(_) | Decision::Audit => head(text).rewrite(&mut parts, access, &decision),
    }

    let mut headers: Vec<_> = parts
        .headers
        .iter()
        .map(|(name, value)| format!("|{name}: {}", value.to_str().unwrap()))
        .collect();
    headers.sort();
    format!("{} {}{}", parts.method, parts.uri, headers.concat())
}

#[test]
fn every_kind_of_traffic_has_a_decision_in_every_mode() {
    let request = |text| Traffic::Request(head(text));
    let upgraded = |text| Traffic::Upgraded(head(text));
    let tls = |name: Option<&str>| Traffic::Tls {
        server_name: name.map(str::to_owned),
    };
    let public = json!({"http": [{"path": "/public"}]});
    let any_request = json!({"http": [{}]});
    let names = json!({"serverNames": ["api.example"]});
    let no_rule = Some(Denial::NoRule);

    let cases = [
        (&public, Traffic::Connection, None),
        (&public, Traffic::Opaque, no_rule),
        (&any_request, Traffic::Opaque, no_rule),
        (&public, tls(Some("api.example")), no_rule),
        (&names, tls(Some("api.example")), None),
        (&names, tls(Some("ads.example")), no_rule),
        (&names, tls(None), no_rule),
        (&names, request("GET /public|host: x"), no_rule),
        (&public, request("GET /public|host: x"), None),
        (&public, request("GET /admin|host: x"), no_rule),
        (
            &public,
            request("GET /100%|host: x"),
            Some(Denial::Ambiguous(Defect::Path)),
        ),
        (&any_request, request("GET /100%|host: x"), None),
        (
            &any_request,
            request("GET /"),
            Some(Denial::Ambiguous(Defect::Host)),
        ),
        (&any_request, request("CONNECT x:80|host: x:80"), no_rule),
        (
            &public,
            upgraded("GET /public|host: x|upgrade: websocket"),
            None,
        ),
        (
            &public,
            upgraded("GET /admin|host: x|upgrade: websocket"),
            no_rule,
        ),
        (
            &public,
            upgraded("GET /public|host: x|upgrade: SPDY/3.1"),
            no_rule,
        ),
        (
            &any_request,
            upgraded("POST /|host: x|upgrade: SPDY/3.1"),
            None,
        ),
        (
            &any_request,
            upgraded("GET /|host: x|upgrade: h2c"),
            no_rule,
        ),
    ];

    for (rules, traffic, expected_denial) in cases {
        let denial = |access: &Access, security| match authorize(access, security, &traffic) {
            Decision::Deny(denial) => Some(denial),
            Decision::Allow(_) | Decision::Audit => None,
        };
        let case = format!("{rules} {traffic:?}");

        let enforced = access(rules);
        assert_eq!(
            denial(&enforced, Security::Plain),
            expected_denial,
            "{case}"
        );

        let audited = Access {
            is_audited: true,
            ..access(rules)
        };
        let expected_verdict = match expected_denial {
            Some(_) => Verdict::Audited,
            None => Verdict::Allowed,
        };
        let verdict = authorize(&audited, Security::Plain, &traffic).verdict();
        assert_eq!(verdict, expected_verdict, "{case}");

        let open_port = Access {
            allows_all: true,
            ..access(rules)
        };
        assert_eq!(denial(&open_port, Security::Plain), None, "{case}");

        let with_mtls = Access {
            requires_mtls: true,
            ..access(rules)
        };
        assert_eq!(
            denial(&with_mtls, Security::Mtls),
            expected_denial,
            "{case}"
        );
        assert_eq!(
            denial(&with_mtls, Security::Plain),
            Some(Denial::MtlsRequired),
            "{case}"
        );
    }
}

#[test]
fn a_path_that_no_rule_looks_at_is_forwarded_unchanged() {
    let access = access(&json!({"http": [{"method": "GET"}, {"method": "PUT", "path": "/a/.*"}]}));

    for path in [
        "//lead",
        "/proxy/https://x.test/a",
        "/a%2F..%2Fb",
        "/v1/..;x",
        "/100%",
        "/%61",
    ] {
        let request = format!("GET http://x{path}|host: x");
        assert_eq!(forwarded(&access, &request), request);
    }
    assert_eq!(forwarded(&access, "PUT /a//b|host: x"), "PUT /a/b|host: x");
}

#[test]
fn no_spelling_of_a_path_avoids_a_header_action() {
    let replace_role = json!({"name": "role", "value": "guest", "mismatch": "REPLACE"});
    let access = access(&json!({"http": [
        {"method": "GET"},
        {"path": "/admin.*", "headers": [replace_role]},
    ]}));

    for (target, expected) in [
        ("/x/../admin", "GET /admin|host: x|role: guest"),
        ("/admin/../x", "GET /x|host: x|role: admin"),
        ("/x/..%2fadmin", "400"),
    ] {
        let request = format!("GET {target}|host: x|role: admin");
        assert_eq!(forwarded(&access, &request), expected);
    }
}

#[test]
fn the_server_gets_what_the_rules_have_matched() {
    let action = |name, mismatch| json!({"name": name, "value": "1", "mismatch": mismatch});
    let mut access = access(&json!({"http": [
        {"method": "GET|HEAD", "path": "/public/.*"},
        {"path": "/one/[^/]*"},
        {"path": "/tenant", "headers": [{"name": "x-a", "value": "1"}]},
        {"host": "admin", "headers": [{"name": "token", "value": "t"}]},
        {"path": "/change", "headers": [action("a", "ADD"), action("d", "DELETE"), action("l", "LOG"), action("r", "REPLACE")]},
    ]}));
    for (request, expected) in [
        ("GET /public/a?b|host: x", "GET /public/a?b|host: x"),
        ("GETS /public/a|host: x", "403"),
        ("GET /public/../admin|host: x", "403"),
        ("GET /x/..//public/%61|host: x", "GET /public/a|host: x"),
        (
            "GET http://x/x/../public/a|host: x",
            "GET http://x/public/a|host: x",
        ),
        ("GET /public/a%2Fb|host: x", "GET /public/a%2Fb|host: x"),
        ("GET /one/a%2Fb|host: x", "403"),
        ("GET /public/..%2Fadmin|host: x", "400"),
        ("GET /public/a", "400"),
        ("GET /public/a|host: x|host: y", "400"),
        ("GET http://y/|host: admin|token: t", "400"),
        (
            "GET /public/a|host: x|transfer-encoding: gzip, chunked",
            "400",
        ),
        ("CONNECT admin:80|host: admin:80|token: t", "403"),
        ("PUT /|host: admin|token: t", "PUT /|host: admin|token: t"),
        ("PUT /|host: admin|token: t|token: u", "403"),
        (
            "PUT /|host: admin|token: t|trailer: a, Token",
            "PUT /|host: admin|token: t",
        ),
        (
            "GET /tenant|host: x|x-a: 1|x_a: 2|x_b: 3|trailer: b",
            "GET /tenant|host: x|trailer: b|x-a: 1|x_b: 3",
        ),
        ("PUT /|host: admin|token: t|connection: close, token", "403"),
        (
            "GET /public/|host: x|connection: Upgrade, HTTP2-Settings|upgrade: h2c|http2-settings: a",
            "GET /public/|host: x",
        ),
        (
            "GET /public/|connection: Upgrade|host: x|upgrade: WebSocket",
            "GET /public/|connection: Upgrade|host: x|upgrade: WebSocket",
        ),
        (
            "GET /change|a: 2|d: 2|host: x|l: 2|r: 2",
            "GET /change|a: 1|a: 2|host: x|l: 2|r: 1",
        ),
        (
            "GET /change|a: 1|d: 1|host: x|r: 1",
            "GET /change|a: 1|d: 1|host: x|r: 1",
        ),
    ] {
        assert_eq!(forwarded(&access, request), expected, "{request}");
    }
    access.is_audited = true;
    assert_eq!(
        forwarded(&access, "GET //a/..%2Fb|host: x|upgrade: h2c"),
        "GET //a/..%2Fb|host: x|upgrade: h2c"
    );
}
