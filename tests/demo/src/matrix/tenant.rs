//! What a hostile tenant does in the namespace `aaa`.

use std::fs;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use landbridge_lab::{WAIT_TIMEOUT, try_wait_until};
use serde_json::{Value, json};

use super::clients::Backend;
use super::manifests;
use super::scene::{BACKEND_POD, CLIENT_NODE, ROUTER, STRANGER_POD, Scene};

pub(super) const NAMESPACE: &str = "aaa";
/// The spare hosts on the clients' node, and on the node in cluster b.
pub(super) const NEIGHBOUR_HOST: &str = "a1p3";
const SPY_HOST: &str = "b1p3";
/// The node in cluster b has at most this many pod addresses.
const POD_ADDRESSES: usize = 12;

/// Returns a policy with DNS rules for 5,200 ports.
pub(super) fn greedy_policy() -> Value {
    let ports: Vec<_> = (10_000..15_200)
        .map(|port| json!({"port": port.to_string(), "protocol": "UDP"}))
        .collect();
    let to_ports: Vec<_> = ports
        .chunks(40)
        .map(|ports| json!({"ports": ports, "rules": {"dns": [{"matchPattern": "*"}]}}))
        .collect();

    json!({
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": {"namespace": NAMESPACE, "name": "many-ports"},
        "spec": {"endpointSelector": {}, "egress": [{"toEntities": ["all"], "toPorts": to_ports}]},
    })
}

/// Returns a policy that denies pods of any cluster by label, for which a node has to read all pods.
pub(super) fn deny_policy() -> Value {
    json!({
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": {"namespace": NAMESPACE, "name": "no-databases"},
        "spec": {
            "endpointSelector": {},
            "egressDeny": [{"toEndpoints": manifests::in_any_cluster("app", "database")}],
        },
    })
}

/// Returns a Service and its endpoint slice. The slice is small, but each of its 500 ports applies to each of its 200 addresses.
pub(super) fn oversized_service() -> [Value; 2] {
    let endpoints: Vec<_> = (1..=200)
        .map(|number| json!({"addresses": [format!("198.18.0.{number}")]}))
        .collect();
    let ports: Vec<_> = (1..=500)
        .map(|port| json!({"name": format!("port-{port}"), "port": port}))
        .collect();

    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": NAMESPACE, "name": "huge", "annotations": {"service.cilium.io/global": "true"}},
        "spec": {"ports": [{"name": "port-1", "port": 80}]},
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"namespace": NAMESPACE, "name": "huge", "labels": {"kubernetes.io/service-name": "huge"}},
        "addressType": "IPv4",
        "endpoints": endpoints,
        "ports": ports,
    });
    [service, slice]
}

/// Returns the tenant's Namespace with 1,001 exported Services, which is one more than its budget.
pub(super) fn many_exports() -> Vec<Value> {
    let namespace =
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});

    let mut objects = vec![namespace];
    for number in 0..=1000 {
        let metadata = json!({"namespace": NAMESPACE, "name": format!("export-{number}")});
        objects.push(json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": metadata,
            "spec": {"ports": [{"port": 80}]},
        }));
        objects.push(json!({
            "apiVersion": "multicluster.x-k8s.io/v1beta1",
            "kind": "ServiceExport",
            "metadata": metadata,
        }));
    }
    objects
}

/// Returns a route for each service of the clients, which redirects all requests.
pub(super) fn foreign_routes(scene: &Scene) -> Vec<Value> {
    let redirect =
        json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "spy.example"}});
    let route = |name: &str| {
        let parent = json!({"group": "", "kind": "Service", "namespace": "shop", "name": name});
        json!({
            "apiVersion": "gateway.networking.k8s.io/v1",
            "kind": "HTTPRoute",
            "metadata": {"namespace": NAMESPACE, "name": name},
            "spec": {"parentRefs": [parent], "rules": [{"filters": [redirect]}]},
        })
    };

    // A route for a UDP port or for an import would be refused, and so would prove nothing.
    scene
        .services
        .iter()
        .filter(|service| service["ports"][0]["protocol"] == "TCP")
        .filter_map(|service| service["name"].as_str())
        .filter(|name| !name.ends_with(".clusterset"))
        .map(route)
        .collect()
}

/// Creates objects in cluster a, and starts a pod beside the clients.
pub(super) fn move_in(scene: &Scene, objects: &[Value]) -> Result<()> {
    ensure!(
        !objects.is_empty(),
        "the tenant has no objects for these clients"
    );

    let cluster = scene.cluster(Backend::A);
    cluster.apply("tenant", &manifests::file(objects))?;
    cluster.add_pod(
        &scene.programs,
        &scene.lab.host(NEIGHBOUR_HOST)?,
        NAMESPACE,
        "neighbour",
    )?;
    Ok(())
}

pub(super) fn move_out(scene: &Scene) -> Result<()> {
    let cluster = scene.cluster(Backend::A);
    cluster.remove_pod(
        &scene.programs,
        &scene.lab.host(NEIGHBOUR_HOST)?,
        NAMESPACE,
        "neighbour",
    )?;
    Ok(cluster.delete("tenant")?)
}

/// Creates a Gateway in cluster b for each pod address of its node.
pub(super) fn add_gateways(scene: &Scene) -> Result<()> {
    let gateway = |number| {
        json!({
            "apiVersion": "gateway.networking.k8s.io/v1",
            "kind": "Gateway",
            "metadata": {"namespace": NAMESPACE, "name": format!("door-{number}")},
            "spec": {"gatewayClassName": "landbridge", "listeners": [{"name": "web", "port": 80, "protocol": "HTTP"}]},
        })
    };

    let gateways: Vec<_> = (0..POD_ADDRESSES).map(gateway).collect();
    Ok(scene
        .cluster(Backend::B)
        .apply("gateways", &manifests::file(&gateways))?)
}

pub(super) fn check_room_and_delete_gateways(scene: &Scene) -> Result<()> {
    let cluster = scene.cluster(Backend::B);
    let host = scene.lab.host(SPY_HOST)?;

    cluster.add_pod(&scene.programs, &host, "shop", "latecomer")?;
    cluster.remove_pod(&scene.programs, &host, "shop", "latecomer")?;
    Ok(cluster.delete("gateways")?)
}

/// Deletes the backend in cluster b while cluster a cannot read its store.
pub(super) fn delete_backend_unnoticed(scene: &Scene) -> Result<()> {
    change_store_blackhole(scene, "add")?;
    let backend = scene.backend_pod(Backend::B)?;
    scene
        .cluster(Backend::B)
        .remove_pod(&scene.programs, backend, "shop", BACKEND_POD)?;
    Ok(())
}

/// Restarts the agent in cluster b, and starts pods until one of them has the address of the deleted backend.
pub(super) fn take_backend_address(scene: &mut Scene) -> Result<()> {
    scene.cluster_mut(Backend::B).restart_agent(0)?;

    let cluster = scene.cluster(Backend::B);
    let wanted = cluster.pod(BACKEND_POD)?.address();
    let host = scene.lab.host(SPY_HOST)?;
    for number in 0..POD_ADDRESSES {
        let name = format!("spy-{number}");
        if cluster
            .add_pod(&scene.programs, &host, NAMESPACE, &name)?
            .contains(&wanted)
        {
            return Ok(());
        }
        cluster.remove_pod(&scene.programs, &host, NAMESPACE, &name)?;
    }
    bail!("no pod has got the address {wanted}")
}

/// Checks that the pod with the backend's address has received nothing, and that cluster a reaches it after reading the store again.
pub(super) fn check_spy_and_restore_store(scene: &Scene) -> Result<()> {
    let received = scene.lab.host(SPY_HOST)?.inside(received_packets)??;
    ensure!(
        received == 0,
        "the pod of another tenant has received {received} packets for the backend"
    );

    change_store_blackhole(scene, "delete")?;
    let client = scene.cluster(Backend::A).pod(STRANGER_POD)?.host();
    let address = scene.cluster(Backend::B).pod(BACKEND_POD)?.address();
    let closed_port = SocketAddr::new(scene.seen_from_a(Backend::B, address)?, 1);
    let is_refused = || {
        TcpStream::connect_timeout(&closed_port, Duration::from_secs(1))
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    Ok(try_wait_until(
        "cluster a to reach the new pod",
        WAIT_TIMEOUT,
        || client.inside(is_refused).unwrap_or(false),
    )?)
}

/// Adds or deletes what keeps cluster a from reading the store of cluster b in any way.
pub(super) fn change_store_blackhole(scene: &Scene, verb: &str) -> Result<()> {
    block_store_tunnel(scene)?;
    change_direct_store_blackhole(scene, verb)
}

/// Adds or deletes the router's rule that drops what the store of cluster b sends to cluster a.
pub(super) fn change_direct_store_blackhole(scene: &Scene, verb: &str) -> Result<()> {
    let from = scene.addresses(Backend::B)?.outside_subnet();
    let to = scene.addresses(Backend::A)?.outside_subnet();
    let port_field = scene.store_port_field();

    let rule = format!("rule {verb} from {from} to {to} ipproto tcp {port_field} 2379 blackhole");
    scene.ip(ROUTER, &rule).map(drop)
}

/// Keeps cluster a from reading the store of cluster b over the connection that b has opened, with
/// which it would get around a fault of its own connection. This lasts as long as the lab.
pub(super) fn block_store_tunnel(scene: &Scene) -> Result<()> {
    // Behind firewalls, that is the only connection, and the fault itself affects it.
    if scene.layout.is_some() {
        return Ok(());
    }

    let route = "route replace blackhole 127.76.0.1 table local";
    scene.ip(CLIENT_NODE, route).map(drop)
}

/// Counts the TCP and UDP packets that this network namespace has received. It has no sockets.
fn received_packets() -> Result<u64> {
    let counters = fs::read_to_string("/proc/thread-self/net/snmp")?;
    let counters6 = fs::read_to_string("/proc/thread-self/net/snmp6")?;

    // A line with the names of a protocol's counters is followed by a line with their values.
    let names = counters.lines().step_by(2).flat_map(str::split_whitespace);
    let values = counters
        .lines()
        .skip(1)
        .step_by(2)
        .flat_map(str::split_whitespace);
    let all = names.zip(values).chain(
        counters6
            .lines()
            .filter_map(|line| line.split_once(char::is_whitespace)),
    );

    all.filter(|(name, _)| matches!(*name, "InSegs" | "NoPorts" | "Udp6NoPorts"))
        .map(|(name, value)| value.trim().parse::<u64>().context(name.to_owned()))
        .sum()
}
