//! A Maglev service whose preferred cluster passes half of its flows to a fallback cluster, which then fails.
//!
//! The order of the clusters is c, b, a. Cluster c is below `min-healthy`, so it shares the flows with cluster b, and with cluster a
//! once cluster b has failed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Error, Result, ensure};
use landbridge_lab::{WAIT_TIMEOUT, try_wait_until};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::time::timeout;

use super::clients::{Backend, Client};
use super::manifests;
use super::scene::{CLIENT_NODE, ROUTER, Scene};
use crate::runtime;

const SERVICE: &str = "spillover";
const SERVICE_IP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 8);
const FLOW_COUNT: usize = 200;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The backend of each flow, by the flow's source port on the external host.
pub(super) type Flows = BTreeMap<u16, Backend>;

/// Creates the service, and returns how the clients' node divides flows between clusters c and b.
pub(super) fn start(scene: &Scene) -> Result<Flows> {
    create_service(scene)?;
    route_service_to(scene, CLIENT_NODE)?;

    // A node remembers the backend of each flow, so every attempt needs new source ports. They lie below the ephemeral ports.
    let mut source_ports = (2000..32_000).cycle();
    let what = "cluster c to spill over to cluster b";
    Ok(try_wait_until(what, WAIT_TIMEOUT, || -> Result<Flows> {
        let flows = open_flows(scene, source_ports.by_ref().take(FLOW_COUNT))?;
        expect_backends(&flows, [Backend::B, Backend::C])?;
        Ok(flows)
    })?)
}

/// Checks that cluster a has taken over from cluster b, and that no flow has left cluster c.
pub(super) fn check_flows(scene: &Scene, flows_before: &Flows) -> Result<()> {
    // The other node has no state for these flows, so only the hash can keep them with their backend.
    route_service_to(scene, Backend::A.node())?;
    let flows_after = open_flows(scene, flows_before.keys().copied())?;
    expect_backends(&flows_after, [Backend::A, Backend::C])?;

    let moved_count = flows_before
        .iter()
        .filter(|&(port, &backend)| backend == Backend::C && flows_after[port] != backend)
        .count();
    ensure!(
        moved_count == 0,
        "{moved_count} of {FLOW_COUNT} flows have left the healthy backend in cluster c"
    );
    Ok(())
}

/// Returns a port on which the backends admit external TCP clients.
fn service_port() -> Result<u16> {
    Ok(Client::named("maglev").map_err(Error::msg)?.port())
}

fn create_service(scene: &Scene) -> Result<()> {
    let ports = json!([{"name": "main", "port": service_port()?}]);
    let annotations = json!({
        "service.cilium.io/global": "true",
        "service.cilium.io/lb-algorithm": "maglev",
        "landbridge.io/order": "c, b, a",
        "landbridge.io/min-healthy": "100%",
    });
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": "shop", "name": SERVICE, "annotations": annotations},
        "spec": {"selector": {"app": "backend"}, "ports": ports},
    });
    let [unready_address, _] = scene.addresses(Backend::C)?.node(1).pod(200);
    let unready_backend = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"namespace": "shop", "name": "unready", "labels": {"kubernetes.io/service-name": SERVICE}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": [unready_address], "conditions": {"ready": false}}],
        "ports": ports,
    });

    for cluster in Backend::ALL {
        let mut objects = vec![service.clone()];
        match cluster {
            Backend::A => objects[0]["spec"]["externalIPs"] = json!([SERVICE_IP]),
            Backend::B => {}
            Backend::C => objects.push(unready_backend.clone()),
        }
        scene
            .cluster(cluster)
            .apply(SERVICE, &manifests::file(&objects))?;
    }

    scene.wait_for_services(&[SERVICE.to_owned()]).map(drop)
}

fn route_service_to(scene: &Scene, node: &str) -> Result<()> {
    let addresses = scene.lab.host(node)?.addresses();
    let [node_ip, _] = addresses.context("a node has no addresses")?;

    let replace_route = format!("route replace {SERVICE_IP} via {node_ip}");
    scene.ip(ROUTER, &replace_route).map(drop)
}

fn expect_backends(flows: &Flows, expected: [Backend; 2]) -> Result<()> {
    let backends: BTreeSet<_> = flows.values().copied().collect();
    ensure!(
        backends == expected.into(),
        "the flows go to {backends:?} instead of {expected:?}"
    );
    Ok(())
}

/// Calls the service once from each of these ports of the external host.
fn open_flows(scene: &Scene, source_ports: impl Iterator<Item = u16> + Send) -> Result<Flows> {
    let call_from_all_ports = async {
        let mut flows = Flows::new();
        for port in source_ports {
            flows.insert(port, timeout(RESPONSE_TIMEOUT, call_from(port)).await??);
        }
        Ok(flows)
    };

    let router = scene.lab.host(ROUTER)?;
    router.inside(|| runtime()?.block_on(call_from_all_ports))?
}

async fn call_from(source_port: u16) -> Result<Backend> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::from((Ipv4Addr::UNSPECIFIED, source_port)))?;
    // Closing with a reset skips TIME_WAIT, so that the port can be used again.
    rustix::net::sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;

    let target = SocketAddr::from((SERVICE_IP, service_port()?));
    let mut stream = socket.connect(target).await?;
    stream.write_all(b"?\n").await?;

    let cluster = char::from(stream.read_u8().await?).to_string();
    Backend::of_cluster(&cluster).with_context(|| format!("the response is {cluster:?}"))
}
