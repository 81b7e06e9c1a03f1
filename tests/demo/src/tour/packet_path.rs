//! Follows one request to a service from the pod's interface to the node's uplink, and its response back.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use landbridge_lab::{Capture, Host, Sighting, Tunnel, sightings};

use super::report;
use crate::mesh::Mesh;

/// Half of the backends are in the other cluster. The chance that all requests stay local is 1 in 16 million.
const REQUESTS: u32 = 24;
/// The captured interface, of the pod and of its node.
const INTERFACE: &str = "eth0";

/// Sends requests that only the packet path can translate, and shows one that leaves the node.
pub(super) fn show(mesh: &Mesh) -> anyhow::Result<()> {
    let (pod, node) = (mesh.a.pod("client-a1")?, mesh.lab.host("a1")?);
    let service = mesh.web_service("a")?[0];
    let (at_pod, at_node) = (PacketCapture::start(pod.host())?, PacketCapture::start(&node)?);
    let requests = mesh.send_requests_outside_cgroup(pod.host(), service, REQUESTS)?;
    let (at_pod, at_node) = (at_pod.stop()?, at_node.stop()?);
    report(format_args!("{} sends {REQUESTS} requests to {service}: {requests}", pod.name()))?;
    ensure!(requests.failed() == 0, "some requests failed");
    ensure!(requests.clusters().len() == 2, "only one cluster answered");

    let is_other = |seen: &&Sighting| seen.source != service && seen.destination != service;
    if let Some(other) = at_pod.iter().filter(is_other).find(|seen| seen.source.port() != 0) {
        bail!("the pod should see only the service, but saw {} > {}", other.source, other.destination);
    }
    if let Some(packet) = at_node.iter().find(|seen| seen.destination == service) {
        bail!("a packet from {} left the node with the service's address", packet.source);
    }
    let clients: BTreeSet<SocketAddr> =
        at_pod.iter().filter(|seen| seen.destination == service).map(|seen| seen.source).collect();
    let request = at_node.iter().find(|seen| seen.tunnel.is_some() && clients.contains(&seen.source));
    let request = request.context("no request left the node through a tunnel")?;
    let response = at_node
        .iter()
        .find(|seen| seen.destination == request.source && seen.source == request.destination)
        .context("no response came back through the tunnel")?;

    report(format_args!("the path of one request and its response:"))?;
    let (pod, node) = (pod.name(), node.name());
    show_packet(pod, request.source, service, None)?;
    show_packet(node, request.source, request.destination, request.tunnel)?;
    show_packet(node, response.source, response.destination, response.tunnel)?;
    show_packet(pod, service, request.source, None)
}

fn show_packet(
    host: &str,
    source: SocketAddr,
    destination: SocketAddr,
    tunnel: Option<Tunnel>,
) -> anyhow::Result<()> {
    match tunnel {
        None => report(format_args!("  {host:>9} {INTERFACE}  {source} > {destination}")),
        Some(Tunnel { source: from, destination: to, vni }) => report(format_args!(
            "  {host:>9} {INTERFACE}  {source} > {destination}  (VXLAN {from} > {to}, identity {vni})"
        )),
    }
}

/// A running capture on [`INTERFACE`].
struct PacketCapture {
    capture: Capture,
    file: PathBuf,
}

impl PacketCapture {
    fn start(host: &Host) -> anyhow::Result<Self> {
        let file = host.data_folder()?.join("packet-path.pcap");
        Ok(Self { capture: host.capture(INTERFACE, &file)?, file })
    }

    fn stop(self) -> anyhow::Result<Vec<Sighting>> {
        self.capture.stop()?;
        sightings(&self.file).with_context(|| format!("cannot read {}", self.file.display()))
    }
}
