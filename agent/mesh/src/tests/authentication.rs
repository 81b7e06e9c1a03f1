//! Both ends of a connection agree on mTLS, whichever of them has the policy.

use landbridge_bpf_maps::Direction::{self, Egress, Ingress};
use landbridge_bpf_maps::PolicySet;
use landbridge_kvstore_schema::{
    AuthenticationRule, AuthenticationRules, CLUSTER_LABEL, LabelExpression, LabelOperator,
    LandbridgeRecord as _, Policy, PolicyPeer, PolicyPort, PolicyRule, Protocol, Selector,
    TrustBundle,
};

use super::fixture::*;
use crate::{Mesh, PolicyLookup, Problem};

const CLIENT: (&str, u32) = ("10.1.1.10", 0);
const WEB: (&str, u32) = ("10.1.1.11", 1);

fn app(name: &str) -> Selector {
    let values = vec![name.to_owned()];
    Selector {
        expressions: vec![LabelExpression {
            key: "app".parse().unwrap(),
            operator: LabelOperator::In,
            values,
        }],
    }
}

fn tcp(port: u16) -> PolicyPort {
    PolicyPort {
        protocol: Protocol::Tcp,
        port: Some(port_number(port)),
        end_port: None,
    }
}

fn identity_of(cluster: &str, index: u32, app: &str) -> Record {
    identity_record(cluster, index, &[("app", app), (CLUSTER_LABEL, cluster)])
}

/// Each cluster has the identities `client` and `web`, and this node has a pod with each.
fn shop(more: impl IntoIterator<Item = Record>) -> Mesh {
    let identities = ["a", "b", "c"].map(|cluster| {
        [
            identity_of(cluster, 0, "client"),
            identity_of(cluster, 1, "web"),
        ]
    });
    let pods = [
        pod("shop/client", identity("a", 0)),
        pod("shop/web", identity("a", 1)),
    ];
    let mut mesh = mesh_with_nodes(identities.into_iter().flatten().chain(pods).chain(more));
    mesh.set_endpoints(
        [
            (ip(CLIENT.0), endpoint("shop/client", 1)),
            (ip(WEB.0), endpoint("shop/web", 2)),
        ]
        .into(),
    );
    mesh
}

/// A record of cluster b: its pods `web` require mTLS of all clients, in a rule for each list of ports.
fn of_peer(ports: impl IntoIterator<Item = Vec<PolicyPort>>) -> Record {
    let rule = |ports| AuthenticationRule {
        subject: app("web"),
        is_ingress: true,
        peers: vec![app("client")],
        ports,
    };
    let record = AuthenticationRules {
        rules: ports.into_iter().map(rule).collect(),
    };
    (
        AuthenticationRules::copy_key(&cluster("b")).to_string(),
        record.encode(),
    )
}

/// Whether a connection of a pod is allowed, and whether it has mTLS. `None` if the proxy has no part in it.
fn verdict(
    mesh: &mut Mesh,
    (pod, _): (&str, u32),
    direction: Direction,
    peer: u32,
    port: u16,
) -> Option<(bool, bool)> {
    let entry = mesh.desired().endpoints[&address(pod)];
    let set = if direction == Ingress {
        entry.ingress
    } else {
        entry.egress
    };
    let (pod, port) = (address(pod), port.to_be_bytes());
    let lookup = PolicyLookup {
        pod,
        direction,
        peer,
        peer_address: address("10.2.1.9"),
        protocol: 6,
        port,
    };
    let allowed = mesh
        .proxy_rules()
        .rule_sets
        .get(&set.0)?
        .find(&lookup, &[], 16)?;
    Some((allowed.everything, allowed.requires_mtls))
}

#[test]
fn the_clients_of_a_rule_with_mtls_follow_it_and_get_no_other_access() {
    let peers = Some(vec![PolicyPeer::Pods(app("client"))]);
    let rule = PolicyRule {
        peers,
        ports: Some(vec![tcp(80)]),
        requires_mtls: true,
        ..PolicyRule::default()
    };
    let mut subject = app("web");
    subject
        .expressions
        .extend(Selector::of_cluster(&cluster("a")).expressions);
    let required = policy(
        "shop/web",
        &Policy {
            subject,
            ingress: Some(vec![rule]),
            ..Policy::default()
        },
    );
    let (mut mesh, web) = (shop([required.clone()]), identity("a", WEB.1));
    assert_eq!(
        verdict(&mut mesh, WEB, Ingress, identity("b", CLIENT.1), 80),
        Some((true, true))
    );
    assert_eq!(
        verdict(&mut mesh, WEB, Ingress, identity("b", WEB.1), 80),
        Some((false, false))
    );
    assert_eq!(
        verdict(&mut mesh, CLIENT, Egress, web, 80),
        Some((true, true))
    );
    assert_eq!(
        verdict(&mut mesh, CLIENT, Egress, identity("b", WEB.1), 80),
        Some((true, false))
    );
    assert_eq!(verdict(&mut mesh, CLIENT, Egress, web, 81), None);
    assert_eq!(mesh.wanted_certificates().pods.len(), 2);

    let closed = policy(
        "shop/closed",
        &Policy {
            subject: app("client"),
            egress: Some(Vec::new()),
            ..Policy::default()
        },
    );
    put(&mut mesh, &closed).unwrap();
    assert_eq!(
        verdict(&mut mesh, CLIENT, Egress, web, 80),
        Some((false, true))
    );
    for record in [required, closed] {
        delete(&mut mesh, &record);
    }
    assert_eq!(
        mesh.desired().endpoints[&address(CLIENT.0)].egress,
        PolicySet::NOT_ENFORCED
    );
    assert!(mesh.wanted_certificates().pods.is_empty());
}

#[test]
fn a_peer_speaks_only_for_its_own_pods_and_only_while_it_is_connected() {
    let bundle = TrustBundle {
        certificates: vec!["a CA".to_owned()],
    };
    let mut mesh = shop([
        of_peer([vec![tcp(80)]]),
        (
            TrustBundle::copy_key(&cluster("b")).to_string(),
            bundle.encode(),
        ),
    ]);
    let found = ["a", "b", "c"].map(|cluster| {
        verdict(&mut mesh, CLIENT, Egress, identity(cluster, WEB.1), 80)
            .unwrap()
            .1
    });
    assert_eq!(found, [false, true, false]);
    let is_trusted = |mesh: &Mesh, cluster| {
        mesh.proxy_rules()
            .trust_domain(identity(cluster, 0))
            .is_some()
    };
    assert!(is_trusted(&mesh, "b") && !is_trusted(&mesh, "c"));

    put(&mut mesh, &identity_of("b", 2, "web")).unwrap();
    assert!(mesh.needs_policies());
    assert_eq!(
        verdict(&mut mesh, CLIENT, Egress, identity("b", 2), 80),
        Some((true, true))
    );
    delete(&mut mesh, &config("b"));
    assert_eq!(
        verdict(&mut mesh, CLIENT, Egress, identity("b", 2), 80),
        None
    );
    assert!(!is_trusted(&mesh, "b"));
}

#[test]
fn huge_rules_of_the_other_end_block_no_pod_and_displace_no_small_rule() {
    let many = (0..100).map(|rule| (0..40).map(|port| tcp(1000 + 40 * rule + port)).collect());
    let mut mesh = shop([of_peer(many.chain([vec![tcp(80)]]))]);
    let web = identity("b", WEB.1);
    assert_eq!(
        [80, 4999].map(|port| verdict(&mut mesh, CLIENT, Egress, web, port)),
        [Some((true, true)), None]
    );
    assert!(mesh.desired().policy.len() <= 1025);
    let policies = "clusterwide policies".to_owned();
    assert_eq!(
        mesh.problems(),
        [Problem::TooManyAuthenticationRules {
            cluster: cluster("b"),
            policies,
            limit: 1024
        }]
    );
}
