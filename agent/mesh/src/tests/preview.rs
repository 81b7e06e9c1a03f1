//! What changed policies would do with connections.

use landbridge_bpf_maps::identity::WORLD;
use landbridge_kvstore_schema::{
    DnsPattern, DnsRule, HttpRule, LandbridgeRecord as _, Layer7Rules, Policy, PolicyPeer,
    PolicyPort, PolicyRule, Protocol,
};

use super::fixture::*;
use super::host_policies::with;
use crate::Effect::{self, Allowed, DependsOnName, Dropped};
use crate::{Request, SeenConnection, SeenEndpoint};

fn egress(rules: Vec<PolicyRule>) -> Policy {
    Policy {
        subject: with("app", "web"),
        egress: Some(rules),
        ..Policy::default()
    }
}

fn to(address: &str) -> PolicyRule {
    PolicyRule {
        peers: Some(vec![PolicyPeer::address(ip(address))]),
        ..PolicyRule::default()
    }
}

/// Returns the changes for connections to 192.0.2.1: of a running pod, one that has ended, one that knows the name, and a query.
fn changes(before: Option<&Policy>, after: Option<&Policy>) -> [Option<Effect>; 4] {
    changes_with(before, after, None)
}

fn changes_with(
    before: Option<&Policy>,
    after: Option<&Policy>,
    request: Option<Request>,
) -> [Option<Effect>; 4] {
    let web = [
        identity_record("a", 0, &[("app", "web")]),
        pod("shop/web", identity("a", 0)),
    ];
    let mut mesh = mesh_with_nodes(
        web.into_iter()
            .chain(before.map(|before| policy("shop/x", before))),
    );
    mesh.set_endpoints([(ip("10.1.1.5"), endpoint("shop/web", 1))].into());
    let maps = mesh.desired();
    let client = SeenEndpoint {
        address: ip("10.1.1.5"),
        identity: identity("a", 0),
    };
    let server = SeenEndpoint {
        address: ip("192.0.2.1"),
        identity: WORLD,
    };
    let plain = SeenConnection {
        request,
        client,
        server,
        protocol: 6,
        port: 443,
        server_name: None,
        query: None,
        was_denied: false,
    };
    let seen = [
        plain.clone(),
        SeenConnection {
            client: SeenEndpoint {
                address: ip("10.1.1.9"),
                ..client
            },
            ..plain.clone()
        },
        SeenConnection {
            server_name: Some("api.example.com".into()),
            ..plain.clone()
        },
        SeenConnection {
            port: 53,
            query: Some("ads.example.com".into()),
            ..plain
        },
    ];
    let found = mesh
        .preview(&[(named("shop/x"), after.map(Policy::encode))], &seen)
        .unwrap()
        .changes;
    assert_eq!(mesh.pass(&maps).writes, []);
    [0, 1, 2, 3].map(|at| {
        found
            .iter()
            .find(|change| change.connection == at)
            .map(|change| change.effect)
    })
}

#[test]
fn only_connections_with_another_verdict_are_listed() {
    let (closed, open) = (egress(vec![to("192.0.2.2")]), egress(vec![to("192.0.2.1")]));
    assert_eq!(changes(None, Some(&closed)), [Some(Dropped); 4]);
    assert_eq!(changes(None, Some(&open)), [None; 4]);
    assert_eq!(changes(Some(&closed), Some(&open)), [Some(Allowed); 4]);
    assert_eq!(changes(Some(&closed), None), [Some(Allowed); 4]);
    assert_eq!(changes(Some(&closed), Some(&egress(Vec::new()))), [None; 4]);
    assert_eq!(
        changes(
            None,
            Some(&Policy {
                egress_default_allow: true,
                ..closed
            })
        ),
        [None; 4]
    );
}

#[test]
fn a_rule_with_mtls_drops_the_connections_with_peers_that_are_no_pods() {
    let ports = Some(vec![PolicyPort {
        protocol: Protocol::Tcp,
        port: Some(port_number(443)),
        end_port: None,
    }]);
    let rule = PolicyRule {
        ports,
        requires_mtls: true,
        ..PolicyRule::default()
    };
    let required = Policy {
        egress_default_allow: true,
        ..egress(vec![rule])
    };
    assert_eq!(
        changes(None, Some(&required)),
        [Some(Dropped), Some(Dropped), Some(Dropped), None]
    );
}

#[test]
fn requests_have_the_verdict_of_the_proxy() {
    let http = |address, path: &str| PolicyRule {
        ports: Some(vec![PolicyPort {
            protocol: Protocol::Tcp,
            port: 443.try_into().ok(),
            end_port: None,
        }]),
        layer7: Some(
            Layer7Rules::Http(vec![HttpRule {
                path: Some(path.into()),
                ..HttpRule::default()
            }])
            .into(),
        ),
        ..to(address)
    };
    let (server, other) = ("192.0.2.1", "192.0.2.2");
    let change = |rules| changes_with(None, Some(&egress(rules)), "GET /x/../a".parse().ok())[0];
    assert_eq!(change(vec![http(server, "/a")]), None);
    assert_eq!(change(vec![http(server, "/x/.*")]), Some(Dropped));
    assert_eq!(change(vec![http(server, "/b"), http(server, "/a")]), None);
    assert_eq!(
        change(vec![http(server, "/b"), http(other, "/a")]),
        Some(Dropped)
    );
    assert_eq!(change(vec![http(server, "/b"), to(server)]), None);
    assert_eq!(change(vec![http(server, "/b"), to(other)]), Some(Dropped));
    assert_eq!(
        change(vec![
            http(server, "/a"),
            PolicyRule {
                deny: true,
                ..to(server)
            }
        ]),
        Some(Dropped)
    );
}

#[test]
fn rules_for_names_decide_where_the_name_is_known() {
    let by_name = |name: &str| {
        let ports = vec![PolicyPort {
            protocol: Protocol::Any,
            port: 53.try_into().ok(),
            end_port: None,
        }];
        let dns = DnsRule {
            ports,
            names: [DnsPattern::try_from("api.example.com".to_owned()).unwrap()].into(),
        };
        let names = PolicyRule {
            peers: Some(Vec::new()),
            names: vec![DnsPattern::try_from(name.to_owned()).unwrap()],
            ..PolicyRule::default()
        };
        egress(vec![
            PolicyRule {
                ports: Some(Vec::new()),
                dns: Some(dns),
                ..PolicyRule::default()
            },
            names,
        ])
    };
    let unknown = Some(DependsOnName);
    assert_eq!(
        changes(None, Some(&by_name("api.example.com"))),
        [unknown, unknown, None, Some(Dropped)]
    );
    assert_eq!(
        changes(
            Some(&by_name("api.example.com")),
            Some(&by_name("example.org"))
        ),
        [None, None, Some(Dropped), None]
    );
}
