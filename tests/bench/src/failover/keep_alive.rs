//! Clients that never open a second connection, at a service that is balanced per request.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use landbridge_demo::layer7::Client;
use landbridge_demo::{Mesh, Outage};
use landbridge_lab::{WAIT_TIMEOUT, try_wait_until};

use super::CLIENTS;

const SERVICE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 96, 200, 2)), 8080);
/// For each client. With the pause, all of them send about 200 requests a second.
const CONNECTIONS: usize = 4;
const PAUSE: Duration = Duration::from_millis(40);
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the failed requests while cluster b is drained, and after it has died. Each lasts for `length`.
pub(super) fn failures(mesh: &Mesh, length: Duration) -> Result<[u32; 2]> {
    let service = format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: balanced, namespace: shop, annotations: {{service.cilium.io/global: 'true', \
         service.cilium.io/lb-l7: enabled}}}}, spec: {{clusterIP: {}, selector: {{app: web}}, ports: [{{port: {}}}]}}}}",
        SERVICE.ip(),
        SERVICE.port()
    );
    for cluster in [&mesh.a, &mesh.b] {
        cluster.apply("balanced.yaml", &service)?;
    }
    let clients = CLIENTS
        .repeat(CONNECTIONS)
        .into_iter()
        .map(|pod| connect(mesh, pod))
        .collect::<Result<Vec<_>>>()?;
    let (is_done, failed, from_b) = (AtomicBool::new(false), AtomicU32::new(0), AtomicU32::new(0));
    let run = |command: &[&str]| {
        let output = mesh.clusterctl(command)?.output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    };
    let cases = || {
        run(&["drain", "b", "--force"])?;
        thread::sleep(length);
        run(&["undrain", "b"])?;
        from_b.store(0, Relaxed);
        try_wait_until("cluster b to answer again", WAIT_TIMEOUT, || {
            from_b.load(Relaxed) >= 500
        })?;
        let in_drain = failed.swap(0, Relaxed);
        Outage::DeadCluster.begin(mesh)?;
        thread::sleep(length + TIMEOUT);
        Ok([in_drain, failed.load(Relaxed)])
    };
    thread::scope(|scope| {
        for mut client in clients {
            let (is_done, failed, from_b) = (&is_done, &failed, &from_b);
            scope.spawn(move || {
                while !is_done.load(Relaxed) {
                    match client.ask("GET /") {
                        Ok(response) if response.status() == 200 => {
                            from_b.fetch_add(response.body.contains("web-b").into(), Relaxed)
                        }
                        _ => failed.fetch_add(1, Relaxed),
                    };
                    thread::sleep(PAUSE);
                }
            });
        }
        let counts = cases();
        is_done.store(true, Relaxed);
        counts
    })
}

/// Connects until one connection has answers of both clusters.
fn connect(mesh: &Mesh, pod: &str) -> Result<Client> {
    let host = mesh.a.pod(pod)?.host();
    let client = try_wait_until("both clusters to answer", WAIT_TIMEOUT, || {
        let mut client = Client::connect(host, SERVICE).ok()?;
        let answers: String = (0..8)
            .map_while(|_| Some(client.ask("GET /").ok()?.body))
            .collect();
        (answers.contains("web-a") && answers.contains("web-b")).then_some(client)
    })?;
    client.0.get_ref().set_read_timeout(Some(TIMEOUT))?;
    Ok(client)
}
