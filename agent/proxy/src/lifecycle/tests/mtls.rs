//! mTLS between the proxies of two nodes.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use landbridge_agent_mesh::{BackendResults, TrustDomain};
use landbridge_bpf_maps::{ConnectResult, ConnectStats};
use landbridge_kvstore_schema::SpiffeId;
use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::control::{Svid, Svids};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType, date_time_ymd};

use crate::connection::Connection;
use crate::fixture::gateway::{self, gateway_address};
use crate::fixture::{
    ADMIN, CLIENT, Client, Listener, Node, Rule, SERVER_IDENTITY, USER, Web, backend, echo,
    frontend, ingress, used_memory,
};
use crate::lifecycle::Mode;
use crate::sockets::is_refusal;
use crate::sync::lock;

struct Authority {
    domain: TrustDomain,
    issuer: Issuer<'static, KeyPair>,
}

/// The client's node in cluster a, and the server's node in cluster b.
struct Pair {
    client_node: Node,
    server_node: Arc<Node>,
    domains: Vec<TrustDomain>,
    /// The last connection that the server's proxy has accepted.
    accepted: Arc<Mutex<Option<Arc<Connection>>>>,
}

impl Authority {
    fn new(cluster: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();

        let domain = TrustDomain {
            cluster: cluster.parse().unwrap(),
            cas: vec![params.self_signed(&key).unwrap().pem()],
        };
        Self {
            domain,
            issuer: Issuer::new(params, key),
        }
    }

    fn issue(&self, identity: u32) -> Svid {
        self.issue_for_years(identity, 2000..3000)
    }

    /// Returns each way in which a node can lack a usable certificate, with its name.
    fn unusable_certificates(&self, identity: u32) -> [(&'static str, Svids); 4] {
        let only = |svid| Svids::from([(identity, svid)]);
        let with_wrong_key = Svid {
            key: self.issue(identity).key,
            ..self.issue(identity)
        };

        [
            ("missing", Svids::new()),
            ("wrong key", only(with_wrong_key)),
            ("expired", only(self.issue_for_years(identity, 2000..2001))),
            (
                "not yet valid",
                only(self.issue_for_years(identity, 2999..3000)),
            ),
        ]
    }

    fn issue_for_years(&self, identity: u32, years: Range<i32>) -> Svid {
        let cluster = &self.domain.cluster;
        let spiffe_id = format!(
            "spiffe://{}/ns/shop/sa/default",
            SpiffeId::trust_domain(cluster)
        );
        let mut params =
            CertificateParams::new([SpiffeId::identity_name(cluster, identity)]).unwrap();
        params
            .subject_alt_names
            .push(SanType::URI(spiffe_id.try_into().unwrap()));
        params.not_before = date_time_ymd(years.start, 1, 1);
        params.not_after = date_time_ymd(years.end, 1, 1);

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        Svid {
            certificate: params.signed_by(&key, &self.issuer).unwrap().pem(),
            key: key.serialize_pem(),
        }
    }
}

/// Connects a client on this node to the first backend.
fn connect_directly(node: &Node) -> Client {
    let ends = Intercepted {
        is_ingress: false,
        ..ingress(SERVER_IDENTITY)
    };
    node.connect(ends, Mode::Direct { server: None })
}

impl Pair {
    /// The client has the certificate of `proven_identity`, and its packets carry `claimed_identity`.
    fn new(
        server: Listener,
        server_rules: &[Rule],
        proven_identity: u32,
        claimed_identity: u32,
    ) -> Self {
        let client_ca = Authority::new("a");
        let server_ca = Authority::new("b");
        let pair = Self {
            client_node: Node::new(),
            server_node: Arc::new(Node::new()),
            domains: vec![client_ca.domain.clone(), server_ca.domain.clone()],
            accepted: Arc::default(),
        };

        let egress = [Rule::open(SERVER_IDENTITY).with_mtls()];
        pair.client_node
            .set_rules(CLIENT, proven_identity, &egress, &pair.domains);
        pair.set_server_rules(server_rules, &pair.domains);

        for (node, ca, identity) in [
            (&pair.client_node, &client_ca, proven_identity),
            (&*pair.server_node, &server_ca, SERVER_IDENTITY),
        ] {
            let svids = [(identity, ca.issue(identity))].into();
            node.context.dialer.authenticator.set_certificates(&svids);
        }

        pair.server_node.listen(backend(1), server);
        let server_node = Arc::clone(&pair.server_node);
        let accepted = Arc::clone(&pair.accepted);
        let server_proxy = Arc::new(move |transport| {
            let mode = Mode::Direct { server: None };
            *lock(&accepted) = Some(server_node.accept(ingress(claimed_identity), mode, transport));
        });
        pair.client_node
            .listen(backend(1), Listener::Accepts(server_proxy));
        pair
    }

    fn set_server_rules(&self, rules: &[Rule], domains: &[TrustDomain]) {
        self.server_node
            .set_rules(backend(1).ip(), SERVER_IDENTITY, rules, domains);
    }

    fn connect(&self) -> Client {
        connect_directly(&self.client_node)
    }

    fn relabel_client(&self, identity: u32) {
        lock(&self.accepted).as_ref().unwrap().set_peer(identity);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_needs_the_certificate_of_the_identity_that_it_claims() {
    let rules = [Rule::open(ADMIN).with_mtls(), Rule::open(USER).with_mtls()];

    assert!(
        Pair::new(echo(), &rules, ADMIN, ADMIN)
            .connect()
            .echoes()
            .await
    );
    assert!(
        Pair::new(echo(), &rules, USER, ADMIN)
            .connect()
            .is_reset()
            .await
    );
}

#[tokio::test(start_paused = true)]
async fn an_mtls_session_counts_against_the_memory_quotas_on_both_nodes() {
    let pair = Pair::new(echo(), &[Rule::open(USER).with_mtls()], USER, USER);
    let mut client = pair.connect();
    assert!(client.echoes().await);

    let accepted = lock(&pair.accepted).take().unwrap();
    assert_eq!(client.used_memory(), 48 << 10);
    assert_eq!(used_memory(&accepted), 48 << 10);
}

#[tokio::test(start_paused = true)]
async fn a_tunnel_survives_a_new_label_and_the_release_of_the_old_identity() {
    let rules = [Rule::open(ADMIN).with_mtls(), Rule::open(USER).with_mtls()];
    let pair = Pair::new(echo(), &rules, ADMIN, ADMIN);
    let mut client = pair.connect();
    assert!(client.echoes().await);

    pair.relabel_client(USER);
    pair.set_server_rules(&rules[1..], &pair.domains);
    assert!(client.echoes().await);
}

#[tokio::test(start_paused = true)]
async fn a_relabelled_client_survives_a_new_rule_that_also_allows_its_certificate() {
    let rules = |path| [ADMIN, USER].map(|peer| Rule::paths(peer, path).with_mtls());
    let pair = Pair::new(Web::default().listener(), &rules("/old"), ADMIN, ADMIN);
    let mut client = pair.connect();
    assert_eq!(client.status("GET /old").await, 200);

    pair.relabel_client(USER);
    pair.set_server_rules(&rules("/new"), &pair.domains);
    assert_eq!(client.status("GET /new").await, 200);
}

#[tokio::test(start_paused = true)]
async fn a_new_identity_gains_no_rights_without_its_certificate() {
    let rules = [
        Rule::open(ADMIN).with_mtls(),
        Rule::paths(USER, "/public").with_mtls(),
    ];
    let pair = Pair::new(Web::default().listener(), &rules, USER, USER);
    let mut client = pair.connect();
    assert_eq!(client.status("GET /admin").await, 403);

    pair.relabel_client(ADMIN);
    assert!(client.is_reset().await);
}

#[tokio::test(start_paused = true)]
async fn a_tunnel_ends_when_its_client_loses_its_rights() {
    let rules = [
        Rule::open(ADMIN).with_mtls(),
        Rule::paths(USER, "/public").with_mtls(),
    ];
    let pair = Pair::new(echo(), &rules, ADMIN, ADMIN);
    let mut client = pair.connect();
    assert!(client.echoes().await);

    pair.relabel_client(USER);
    assert!(client.is_reset().await);
}

#[tokio::test(start_paused = true)]
async fn direct_and_pooled_connections_end_with_the_trust_in_the_server() {
    for is_balanced in [false, true] {
        let pair = Pair::new(
            Web::default().listener(),
            &[Rule::open(USER).with_mtls()],
            USER,
            USER,
        );
        pair.client_node.set_service(frontend(&[1]), &[]);
        let mut client = if is_balanced {
            pair.client_node.connect_balanced()
        } else {
            pair.connect()
        };
        assert_eq!(client.status("GET /stream").await, 200);

        let domains = [pair.domains[0].clone(), Authority::new("b").domain];
        let egress = [Rule::open(SERVER_IDENTITY).with_mtls()];
        pair.client_node.set_rules(CLIENT, USER, &egress, &domains);
        assert!(client.is_reset().await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_plain_connection_ends_when_a_rule_requires_mtls() {
    let pair = Pair::new(echo(), &[Rule::open(USER)], USER, USER);
    let mut client = pair.server_node.connect_ingress(USER);
    assert!(client.echoes().await);

    pair.set_server_rules(&[Rule::open(USER).with_mtls()], &pair.domains);
    assert!(client.is_reset().await);
}

#[tokio::test(start_paused = true)]
async fn a_failed_handshake_is_reported_as_a_failed_connection() {
    let pair = Pair::new(echo(), &[], USER, USER);
    pair.client_node.listen(backend(1), Listener::Hangs);

    assert!(pair.connect().is_reset().await);
    assert_eq!(
        pair.client_node.take_results(ConnectResult::Failed),
        [(CLIENT, backend(1).ip())]
    );
}

#[tokio::test(start_paused = true)]
async fn a_client_without_a_certificate_fails_without_blaming_the_backend() {
    const REQUEST: &str = "GET / HTTP/1.1\r\nHost: web\r\n\r\n";
    const OPAQUE: &str = "\x01ping";
    type Connect = fn(&Node) -> Client;

    let balanced: Connect = |node| {
        node.set_service(frontend(&[1]), &[]);
        node.connect_balanced()
    };
    let external: Connect = |node| gateway::connect(node, "192.0.2.1");
    let gateway_ip = gateway_address().ip();
    let paths: [(&str, &str, IpAddr, Connect, &str); 5] = [
        ("direct", "tcp", CLIENT, connect_directly, OPAQUE),
        ("balanced TCP", "tcp", CLIENT, balanced, OPAQUE),
        ("balanced HTTP", "http", CLIENT, balanced, REQUEST),
        ("TCPRoute", "tcp", gateway_ip, external, OPAQUE),
        ("HTTPRoute", "http", gateway_ip, external, REQUEST),
    ];

    let client_ca = Authority::new("a");
    let domains = [client_ca.domain.clone(), Authority::new("b").domain];
    let egress = [Rule::open(SERVER_IDENTITY).with_mtls()];

    for (defect, svids) in client_ca.unusable_certificates(USER) {
        for (path, protocol, pod, connect, first_bytes) in paths {
            let node = gateway::node_with_listener(protocol, &[echo()]);
            node.set_rules(pod, USER, &egress, &domains);
            node.context.dialer.authenticator.set_certificates(&svids);

            let mut client = connect(&node);
            client.send(first_bytes).await;
            if protocol == "http" {
                let response = client.receive().await.unwrap();
                assert!(
                    response.contains("certificate"),
                    "{path}, {defect}: {response}"
                );
            } else {
                assert!(client.is_reset().await, "{path}, {defect}");
            }

            let mut total = BackendResults::default();
            for counts in node.context.directory.take_results() {
                total += counts.parts().1;
            }
            let only_a_failure = ConnectStats::default().with(ConnectResult::Failed, 1);
            assert_eq!(total, only_a_failure.into(), "{path}, {defect}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_without_a_certificate_refuses_only_the_connections_that_need_mtls() {
    for (name, svids) in Authority::new("b").unusable_certificates(SERVER_IDENTITY) {
        let rules = [Rule::open(ADMIN).with_mtls(), Rule::paths(USER, "/")];
        let pair = Pair::new(echo(), &rules, ADMIN, ADMIN);
        let context = &pair.server_node.context;
        context.ready_to_accept(&ingress(ADMIN)).await.unwrap();

        context.dialer.authenticator.set_certificates(&svids);
        let answer = context.ready_to_accept(&ingress(ADMIN)).await;
        assert!(answer.is_err_and(|error| is_refusal(&error)), "{name}");
        context.ready_to_accept(&ingress(USER)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_server_accepts_as_soon_as_its_certificate_arrives() {
    let pair = Pair::new(echo(), &[Rule::open(USER).with_mtls()], USER, USER);
    let context = &pair.server_node.context;
    let authenticator = &context.dialer.authenticator;
    let svids = [(SERVER_IDENTITY, Authority::new("b").issue(SERVER_IDENTITY))].into();
    let ends = ingress(USER);

    // A later pod with the same identity gets a full wait of its own.
    for _ in 0..2 {
        authenticator.set_certificates(&Svids::new());
        let delivery = async {
            tokio::time::sleep(Duration::from_secs(4)).await;
            authenticator.set_certificates(&svids);
        };

        let (answer, ()) = tokio::join!(context.ready_to_accept(&ends), delivery);
        answer.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_rejects_the_certificate_of_the_client_counts_as_refusing() {
    for is_balanced in [false, true] {
        let rules = [Rule::open(USER).with_mtls()];
        let pair = Pair::new(echo(), &rules, USER, USER);
        let with_outdated_ca = [Authority::new("a").domain, pair.domains[1].clone()];
        pair.set_server_rules(&rules, &with_outdated_ca);
        pair.client_node.set_service(frontend(&[1]), &[]);

        let mut client = if is_balanced {
            pair.client_node.connect_balanced()
        } else {
            pair.connect()
        };
        assert!(!client.echoes().await);
        assert_eq!(
            pair.client_node.take_results(ConnectResult::Refused),
            [(CLIENT, backend(1).ip())]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_times_out_before_its_certificate_arrives_is_a_failure() {
    let node = Pair::new(echo(), &[], USER, USER).client_node;
    node.context
        .dialer
        .authenticator
        .set_certificates(&Svids::new());
    let mut service = frontend(&[1]);
    service.settings.timeout_millis = 1000;
    node.set_service(service, &[]);

    assert_eq!(node.connect_balanced().status("GET /").await, 504);
    assert_eq!(node.take_results(ConnectResult::Failed).len(), 1);
}
