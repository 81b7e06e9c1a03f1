//! A hostile tenant exhausts its quota of connections or memory in the proxy of the clients' node.

use std::net::SocketAddr;

use anyhow::{Error, Result, ensure};
use landbridge_lab::{WAIT_TIMEOUT, try_wait_until};
use rustix::process::{Resource, getrlimit, prlimit};
use serde_json::{Value, json};

use super::clients::{Backend, Client};
use super::probe::{LISTENING, REFUSED, Role};
use super::scene::{CLIENT_NODE, PROXY, STRANGER_POD, Scene, wait_for_output};
use super::tenant::{self, NAMESPACE, NEIGHBOUR_HOST};
use crate::layer7;

/// The proxy's limit of file descriptors during the fault. Without a quota, the tenant would take all of them within seconds.
const PROXY_DESCRIPTORS: u64 = 4096;

/// Lets a pod of the tenant open connections through the proxy, and waits until one is refused.
pub(super) fn exhaust_connections(scene: &mut Scene) -> Result<()> {
    let target = server_address(scene)?;
    let server = Role::Backend {
        backend: Backend::A,
        certificate: scene.certificate.clone(),
    };
    start_tenant(scene, &server)?;

    limit_proxy_descriptors(scene, Some(PROXY_DESCRIPTORS))?;
    flood_until_refused(scene, &Role::Flood { target })
}

/// Lets a pod of the tenant park uploads in the proxy, and waits until one is refused.
pub(super) fn exhaust_memory(scene: &mut Scene) -> Result<()> {
    let address = server_address(scene)?;
    start_tenant(scene, &Role::StalledServer { address })?;

    flood_until_refused(scene, &Role::Uploads { target: address })
}

/// Closes the tenant's connections, restores the proxy's limit, and removes the tenant.
pub(super) fn release(scene: &mut Scene) -> Result<()> {
    scene.tenant_processes.clear();
    limit_proxy_descriptors(scene, None)?;
    tenant::move_out(scene)
}

/// Returns the address of the tenant's server. It runs in a pod without policies, because the backends do not admit the tenant.
fn server_address(scene: &Scene) -> Result<SocketAddr> {
    let pod = scene.cluster(Backend::A).pod(STRANGER_POD)?;
    let http_port = Client::named("egress-rule").map_err(Error::msg)?.port();
    Ok(SocketAddr::new(pod.address(), http_port))
}

/// Starts the tenant's server and pod, and waits until the connections between them pass through the proxy.
fn start_tenant(scene: &mut Scene, server_role: &Role) -> Result<()> {
    let server_pod = scene.cluster(Backend::A).pod(STRANGER_POD)?;
    let server = scene.start_probe(server_pod.host(), "flooded", server_role)?;
    wait_for_output(&server, LISTENING)?;
    scene.tenant_processes.push(server);

    let target = server_address(scene)?;
    tenant::move_in(scene, &[egress_policy(target.port())])?;

    let pod = scene.lab.host(NEIGHBOUR_HOST)?;
    let what = "the tenant to use the proxy";
    Ok(try_wait_until(what, WAIT_TIMEOUT, || -> Result<()> {
        let response = layer7::Client::connect(&pod, target)?.ask("DELETE /")?;
        ensure!(response.status() == 403, "the response is {response:?}");
        Ok(())
    })?)
}

fn flood_until_refused(scene: &mut Scene, role: &Role) -> Result<()> {
    let pod = scene.lab.host(NEIGHBOUR_HOST)?;
    let flood = scene.start_probe(&pod, "flood", role)?;
    wait_for_output(&flood, REFUSED)?;

    scene.tenant_processes.push(flood);
    Ok(())
}

/// Returns an L7 policy, which sends the tenant's connections to this port through the proxy.
fn egress_policy(port: u16) -> Value {
    let to_ports = json!([{
        "ports": [{"port": port.to_string(), "protocol": "TCP"}],
        "rules": {"http": [{"method": "GET|POST"}]},
    }]);

    json!({
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": {"namespace": NAMESPACE, "name": "get-and-post"},
        "spec": {"endpointSelector": {}, "egress": [{"toEntities": ["all"], "toPorts": to_ports}]},
    })
}

/// Sets the proxy's soft limit. `None` restores the default, which is the hard limit that the proxy has inherited from this process.
fn limit_proxy_descriptors(scene: &Scene, descriptors: Option<u64>) -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = descriptors.or(limit.maximum);

    for pid in scene.process_ids(CLIENT_NODE, PROXY)? {
        prlimit(Some(pid), Resource::Nofile, limit)?;
    }
    Ok(())
}
