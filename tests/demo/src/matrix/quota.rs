//! A hostile tenant exhausts its quota of connections in the proxy of the clients' node.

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
pub(super) fn exhaust(scene: &mut Scene) -> Result<()> {
    let target = start_server(scene)?;
    let pod = scene.lab.host(NEIGHBOUR_HOST)?;

    tenant::move_in(scene, &[egress_policy(target.port())])?;
    let check_denial = || -> Result<()> {
        let response = layer7::Client::connect(&pod, target)?.ask("DELETE /")?;
        ensure!(response.status() == 403, "the response is {response:?}");
        Ok(())
    };
    try_wait_until("the tenant to use the proxy", WAIT_TIMEOUT, check_denial)?;

    limit_proxy_descriptors(scene, Some(PROXY_DESCRIPTORS))?;
    let flood = scene.start_probe(&pod, "flood", &Role::Flood { target })?;
    wait_for_output(&flood, REFUSED)?;
    scene.tenant_processes.push(flood);
    Ok(())
}

/// Closes the tenant's connections, restores the proxy's limit, and removes the tenant.
pub(super) fn release(scene: &mut Scene) -> Result<()> {
    scene.tenant_processes.clear();
    limit_proxy_descriptors(scene, None)?;
    tenant::move_out(scene)
}

/// Starts an HTTP server in a pod without policies, because the backends do not admit the tenant. Returns the server address.
fn start_server(scene: &mut Scene) -> Result<SocketAddr> {
    let pod = scene.cluster(Backend::A).pod(STRANGER_POD)?;
    let http_port = Client::named("egress-rule").map_err(Error::msg)?.port();
    let address = SocketAddr::new(pod.address(), http_port);

    let role = Role::Backend {
        backend: Backend::A,
        certificate: scene.certificate.clone(),
    };
    let server = scene.start_probe(pod.host(), "flooded", &role)?;
    wait_for_output(&server, LISTENING)?;
    scene.tenant_processes.push(server);
    Ok(address)
}

/// Returns an L7 policy, which sends the tenant's connections to this port through the proxy.
fn egress_policy(port: u16) -> Value {
    let to_ports = json!([{
        "ports": [{"port": port.to_string(), "protocol": "TCP"}],
        "rules": {"http": [{"method": "GET"}]},
    }]);

    json!({
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": {"namespace": NAMESPACE, "name": "only-get"},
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
