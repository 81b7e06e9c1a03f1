//! A routed request with mTLS, beside a pair of Envoys. Both ends read the request, and one process is both ends of ours.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use anyhow::{Result, ensure};
use landbridge_demo::Mesh;
use landbridge_demo::layer7::{Client, policy_with, start_envoy_with};
use landbridge_lab::{Process, WAIT_TIMEOUT, try_wait_until};
use serde_json::{Value, json};

use super::gateway::object;
use super::{Contender, Figure, LOADS, OPEN, PATH, RULED, each, medians};

const SERVICE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 200, 2));
/// The ports of the client's Envoy and of the server's, each for the two versions of HTTP.
const PORTS: [[u16; 2]; 2] = [[9030, 9031], [9032, 9033]];

pub(super) fn measure(
    mesh: &Mesh,
    proxy: &Process,
    folder: &Path,
    requests: u32,
) -> Result<[Figure; 2]> {
    let (near, far) = (mesh.a.pod("client-a1")?, mesh.a.pod("web-a1")?);
    let ports = |ports: [u16; 2]| ports.map(|port| json!({"port": port.to_string()}));
    let rules = json!([{"toPorts": [{"ports": ports(OPEN)}]}, {"fromEndpoints": [{}], "authentication": {"mode": "required"},
        "toPorts": [{"ports": ports(RULED), "rules": {"http": [{"method": "GET"}]}}]}]);
    let spec = json!({"clusterIP": SERVICE, "selector": {"app": "web"}, "internalTrafficPolicy": "Local",
        "ports": RULED.map(|port| json!({"name": format!("p{port}"), "port": port}))});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "secure", "namespace": "shop"}, "spec": spec});
    let routes = RULED.map(|port| {
        let rule = json!({"matches": [{"path": {"value": "/api"}}], "backendRefs": [{"name": "secure", "port": port}]});
        let parent = json!({"group": "", "kind": "Service", "name": "secure", "port": port});
        object("HTTPRoute", &format!("secure-{port}"), &json!({"parentRefs": [parent], "rules": [rule]}))
    });
    mesh.a
        .apply("routes.yaml", &format!("{}{service}", routes.concat()))?;
    mesh.a
        .apply("rules.yaml", &policy_with("web", "ingress", &rules))?;
    try_wait_until("the route and the rule", WAIT_TIMEOUT, || {
        [(format!("PUT {PATH}"), 403), ("GET /other".to_owned(), 404)]
            .iter()
            .all(|(request, status)| {
                let response = Client::connect(near.host(), (SERVICE, RULED[0]).into())
                    .and_then(|mut client| client.ask(request));
                response.is_ok_and(|response| response.status() == *status)
            })
    })?;

    let [downstream, upstream] = envoy_tls()?;
    let envoy = |port: u16, server: (IpAddr, u16), tls: [Value; 2]| {
        let folder = folder.join(format!("mtls-{port}"));
        fs::create_dir(&folder)?;
        start_envoy_with(
            near.host(),
            &[(port, &[json!({"prefix": "/api"})])],
            server.into(),
            &folder,
            tls,
        )
    };
    let pair = |version: usize| {
        let [first, second] = PORTS.map(|ports| ports[version]);
        let of_client = envoy(
            first,
            (near.address(), second),
            [Value::Null, upstream.clone()],
        )?;
        anyhow::Ok([
            of_client,
            envoy(
                second,
                (far.address(), OPEN[version]),
                [downstream.clone(), Value::Null],
            )?,
        ])
    };
    let pairs = [pair(0)?, pair(1)?];
    let at = |address: IpAddr, ports: [u16; 2]| ports.map(|port| (address, port).into());
    let contenders = [
        Contender {
            processes: [proxy; 2],
            client: near.host(),
            targets: at(SERVICE, RULED),
        },
        Contender {
            processes: [&pairs[0][0], &pairs[1][0]],
            client: far.host(),
            targets: at(near.address(), PORTS[0]),
        },
    ];
    each(&contenders, Contender::memory_at_rest)?;
    let flows = mesh
        .clusterctl(&[
            "why",
            "a/shop/client-a1",
            &format!("a/shop/web-a1:{}", RULED[0]),
        ])?
        .output()?;
    ensure!(
        String::from_utf8_lossy(&flows.stdout).contains("spiffe://"),
        "the requests have no mTLS"
    );
    let [http1, http2] = [0, 1].map(|version| {
        let ours = || contenders[0].load(version, LOADS[version], requests);
        let peer = || {
            contenders[1].load_of(
                &pairs[version].each_ref(),
                version,
                LOADS[version],
                requests,
            )
        };
        medians(|| Ok(vec![ours()?, peer()?])).map(|found| [found[0], found[1]])
    });
    Ok([
        (
            "CPU per routed request with mTLS, HTTP/1.1, two Envoys",
            "µs",
            http1?,
            0.7,
        ),
        (
            "CPU per routed request with mTLS, HTTP/2, two Envoys",
            "µs",
            http2?,
            0.7,
        ),
    ])
}

/// Returns the transport sockets of the server and of the client: TLS 1.3, with one certificate for both.
fn envoy_tls() -> Result<[Value; 2]> {
    let own = rcgen::generate_simple_self_signed(["envoy".to_owned()])?;
    let [certificate, key] =
        [own.cert.pem(), own.signing_key.serialize_pem()].map(|pem| json!({"inline_string": pem}));
    let common = json!({
        "tls_params": {"tls_minimum_protocol_version": "TLSv1_3", "tls_maximum_protocol_version": "TLSv1_3"},
        "tls_certificates": [{"certificate_chain": certificate, "private_key": key}],
        "validation_context": {"trusted_ca": certificate},
    });
    let mut sockets = ["Downstream", "Upstream"].map(|side| {
        let kind = format!(
            "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.{side}TlsContext"
        );
        json!({"name": "tls", "typed_config": {"@type": kind, "common_tls_context": common}})
    });
    sockets[0]["typed_config"]["require_client_certificate"] = true.into();
    Ok(sockets)
}
