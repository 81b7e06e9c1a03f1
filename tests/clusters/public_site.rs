//! A site for external clients, installed by Helm: BGP announces its addresses, the cluster serves its name, and
//! cert-manager gets its certificate.
//!
//! The host of the control plane is the router, the ACME server and the client. It reaches the site only by the routes
//! that the nodes announce.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use landbridge_demo::Router;
use landbridge_lab::requirement::programs_of;
use landbridge_lab::{
    ContainerImage, Kubernetes, Lab, Process, install_program, try_wait_until, write_images,
};
use serde_json::json;

use crate::helm::{NAMESPACE, WEB, clusterctl, import_image, install, kubectl, logs};
use crate::pebble;

const NAME: &str = "www.mesh.example";
const NAME_SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 53));
const SITE_ADDRESS: &str = "192.0.2.80";
const SOLVER_IMAGE: &str = "landbridge.test/acme-solver:1";

const BIRD_CONFIG: &str = r#"
router id ROUTER;
protocol device {}
protocol bfd {}
protocol kernel { ipv4 { export all; }; merge paths on; }
protocol bgp nodes {
  local as 65000;
  neighbor range 172.30.1.0/24 as 64512;
  dynamic name "node";
  password "change-me";
  bfd on;
  graceful restart aware;
  error wait time 1,1;
  ipv4 { import all; export none; };
}
"#;

const BGP_OBJECTS: &str = r#"
{apiVersion: v1, kind: Secret, metadata: {name: bgp-password, namespace: kube-system}, stringData: {password: change-me}}
---
{apiVersion: cilium.io/v2, kind: CiliumLoadBalancerIPPool, metadata: {name: public}, spec: {blocks: [{cidr: 192.0.2.0/24}]}}
---
{apiVersion: cilium.io/v2, kind: CiliumBGPClusterConfig, metadata: {name: rack}, spec: {bgpInstances: [{name: main, localASN: 64512,
  peers: [{name: router, peerASN: 65000, peerAddress: ROUTER, peerConfigRef: {name: router}}]}]}}
---
{apiVersion: cilium.io/v2, kind: CiliumBGPPeerConfig, metadata: {name: router, annotations: {landbridge.io/bfd: "true"}},
  spec: {authSecretRef: bgp-password, families: [{afi: ipv4, safi: unicast, advertisements: {matchLabels: {advertise: bgp}}}]}}
---
{apiVersion: cilium.io/v2, kind: CiliumBGPAdvertisement, metadata: {name: all, labels: {advertise: bgp}},
  spec: {advertisements: [{advertisementType: Service, service: {addresses: [LoadBalancerIP]}, selector: {}}]}}
"#;

/// The Secret of the HTTPS listener does not exist until cert-manager has passed its challenge.
const SITE: &str = r#"
{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: www, annotations: {cert-manager.io/issuer: pebble}},
  spec: {gatewayClassName: landbridge, addresses: [{value: 192.0.2.80}], listeners: [
    {name: http, protocol: HTTP, port: 80},
    {name: https, protocol: HTTPS, port: 443, hostname: www.mesh.example, tls: {certificateRefs: [{name: www}]}}]}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: www},
  spec: {parentRefs: [{name: www, sectionName: https}], rules: [{backendRefs: [{name: web, port: 80}]}]}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: redirect},
  spec: {parentRefs: [{name: www, sectionName: http}], hostnames: [www.mesh.example],
    rules: [{filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]}]}}
---
{apiVersion: cert-manager.io/v1, kind: Issuer, metadata: {name: pebble}, spec: {acme: {
  server: "https://ROUTER:14000/dir", skipTLSVerify: true, privateKeySecretRef: {name: acme-account},
  solvers: [{http01: {gatewayHTTPRoute: {parentRefs: [{name: www}]}}}]}}}
"#;

pub(super) fn is_served(lab: &Lab, cluster: &Kubernetes) {
    let host = cluster.control_plane();
    let host_address = host.address().unwrap().to_string();
    let with_address = |text: &str| text.replace("ROUTER", &host_address);

    install_with_crds(cluster);
    let router = Router::start_bird(host, &with_address(BIRD_CONFIG)).unwrap();
    for manifest in [BGP_OBJECTS, WEB, SITE] {
        cluster.apply(&with_address(manifest)).unwrap();
    }

    for transport in ["+notcp", "+tcp"] {
        let query = format!("dig +short +tries=1 {transport} @{NAME_SERVER} {NAME}");
        expect_output(cluster, &query, SITE_ADDRESS);
    }

    let folder = tempfile::tempdir().unwrap();
    let _pebble = pebble::start(host, &host_address, NAME_SERVER, folder.path());
    let cert_manager = start_cert_manager(cluster, &lab.data().join("solver"));
    try_wait_until("a certificate", Duration::from_mins(4), || {
        cluster.kubectl(&["get", "secret", "www"])
    })
    .unwrap_or_else(|error| panic!("{error}\n{}\n{}", cert_manager.log(), logs(cluster)));

    pebble::fetch_root(host, &host_address, folder.path());
    let request = format!(
        "curl --silent --show-error --location --max-time 5 --noproxy '*' --cacert {}/root.crt \
         --resolve {NAME}:80:{SITE_ADDRESS} --resolve {NAME}:443:{SITE_ADDRESS} http://{NAME}/",
        folder.path().display()
    );
    expect_output(cluster, &request, r#""cluster": "a""#);

    new_agents_keep_the_routes(lab, cluster, &router);
    expect_output(cluster, &request, r#""cluster": "a""#);
}

/// Returns the folder with the programs and the source of one of the Go modules in `tests`.
fn go_module(name: &str) -> PathBuf {
    programs_of(name).expect("`cargo xtask test --full kubernetes` builds this module")
}

fn install_with_crds(cluster: &Kubernetes) {
    for crds in [
        go_module("gateway").join("source/config/crd/standard"),
        go_module("cert-manager").join("source/deploy/crds"),
    ] {
        let command = format!("apply --server-side --filename={}", crds.display());
        kubectl(cluster, &command);
    }

    import_image(cluster);
    install(
        cluster,
        json!({
            "ipam": {"operator": {"clusterPoolIPv4PodCIDRList": ["10.1.0.0/16"], "clusterPoolIPv6PodCIDRList": ["fd10:1::/32"]}},
            "k8sServiceHost": "auto",
            "proxy": {"enabled": true},
            "bgpControlPlane": {"enabled": true},
            "gatewayAPI": {"enabled": true},
            "globalDNS": {
                "zone": "mesh.example",
                "nameServers": [{"name": "ns-a.example"}],
                "owners": [{"name": NAME, "namespace": "default", "clusters": ["a"]}],
                "service": {"annotations": {"lbipam.cilium.io/ips": NAME_SERVER}},
            },
        }),
    );
}

/// Starts cert-manager's controllers beside the control plane. The image for its challenges is built in `folder`.
fn start_cert_manager(cluster: &Kubernetes, folder: &Path) -> Process {
    let programs = go_module("cert-manager");

    let root = folder.join("root");
    let archive = folder.join("image.tar");
    let image = ContainerImage {
        name: SOLVER_IMAGE.to_owned(),
        entrypoint: vec!["/solver".to_owned()],
        command: Vec::new(),
    };
    install_program(&root, programs.join("solver"), "solver").unwrap();
    write_images(&root, &[image], &archive).unwrap();
    cluster.import_images(&archive).unwrap();

    let host = cluster.control_plane();
    let mut command = host.command(programs.join("cert-manager")).unwrap();
    command.arg(cluster.kubeconfig());
    command.args([SOLVER_IMAGE, &format!("{NAME_SERVER}:53")]);
    host.spawn("cert-manager", command).unwrap()
}

/// Replaces the pods of all agents, as an upgrade does.
fn new_agents_keep_the_routes(lab: &Lab, cluster: &Kubernetes, router: &Router) {
    let node_ip = |name| lab.host(name).unwrap().address().unwrap();
    let nodes = BTreeSet::from([node_ip("a2"), node_ip("a3")]);
    router
        .wait_for_next_hops(&format!("{SITE_ADDRESS}/32"), &nodes)
        .unwrap();
    let changes_before = router.route_changes();

    let agents = format!("daemonset/landbridge-agent {NAMESPACE}");
    kubectl(cluster, &format!("rollout restart {agents}"));
    kubectl(cluster, &format!("rollout status {agents} --timeout=4m"));
    try_wait_until("a status without problems", Duration::from_mins(2), || {
        clusterctl(cluster, "status a")
    })
    .unwrap();

    assert_eq!(router.route_changes(), changes_before, "{}", router.log());
}

/// Repeats a command on the host of the control plane, until its output contains `text`.
fn expect_output(cluster: &Kubernetes, command: &str, text: &str) {
    let what = format!("{text:?} from {command}");
    let result = try_wait_until(&what, Duration::from_mins(2), || {
        let output = cluster.control_plane().shell(command);
        let output = output.unwrap_or_else(|error| error.to_string());
        output.contains(text).then_some(()).ok_or(output)
    });

    result.unwrap_or_else(|error| {
        let status = clusterctl(cluster, "status a").unwrap_or_else(|status| status);
        panic!("{error}\n{status}\n{}", logs(cluster))
    });
}
