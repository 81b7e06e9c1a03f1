//! Follows one request to a service from the pod's interface to the router between the clusters, and its response back.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use landbridge_lab::{Capture, Host, Sighting, Tunnel, frames};

use super::report;
use crate::mesh::Mesh;

/// Half of the backends are in the other cluster. The chance that all requests stay local is 1 in 16 million.
const REQUESTS: u32 = 24;
/// The interface of the pod, and the uplink of its node.
const ETHERNET: &str = "eth0";
const WIREGUARD: &str = "lb_wg";
const WIREGUARD_PORT: u16 = 51_871;
/// A part of each request.
const PAYLOAD: &[u8] = b"HTTP/1.";

/// Sends requests that only the packet path can translate, and shows one that leaves the node.
pub(super) fn show(mesh: &Mesh) -> anyhow::Result<()> {
    let (pod, node) = (mesh.a.pod("client-a1")?, mesh.lab.host("a1")?);
    let service = mesh.web_service("a")?[0];
    let (at_pod, at_node) = (
        PacketCapture::start(pod.host(), ETHERNET)?,
        PacketCapture::start(&node, WIREGUARD)?,
    );
    let at_router = PacketCapture::start(&mesh.lab.host("wan")?, "b")?;
    let requests = mesh.send_requests_outside_cgroup(pod.host(), service, REQUESTS)?;
    let ((at_pod, _), (at_node, readable), (at_router, revealed)) =
        (at_pod.stop()?, at_node.stop()?, at_router.stop()?);
    report(format_args!(
        "{} sends {REQUESTS} requests to {service}: {requests}",
        pod.name()
    ))?;
    ensure!(requests.failed() == 0, "some requests failed");
    ensure!(requests.clusters().len() == 2, "only one cluster answered");

    let is_other = |seen: &&Sighting| seen.source != service && seen.destination != service;
    if let Some(other) = at_pod
        .iter()
        .filter(is_other)
        .find(|seen| seen.source.port() != 0)
    {
        bail!(
            "the pod should see only the service, but saw {} > {}",
            other.source,
            other.destination
        );
    }
    if let Some(packet) = at_node.iter().find(|seen| seen.destination == service) {
        bail!(
            "a packet from {} left the node with the service's address",
            packet.source
        );
    }
    let clients: BTreeSet<SocketAddr> = at_pod
        .iter()
        .filter(|seen| seen.destination == service)
        .map(|seen| seen.source)
        .collect();
    let request = at_node
        .iter()
        .find(|seen| seen.tunnel.is_some() && clients.contains(&seen.source));
    let request = request.context("no request left the node through a tunnel")?;
    let response = at_node
        .iter()
        .find(|seen| seen.destination == request.source && seen.source == request.destination)
        .context("no response came back through the tunnel")?;

    let to_node = request
        .tunnel
        .map(|tunnel| SocketAddr::new(tunnel.destination, WIREGUARD_PORT));
    let on_wire = at_router
        .iter()
        .find(|seen| Some(seen.destination) == to_node && Some(seen.source.ip()) == node.address());
    let on_wire = on_wire.context("no packet of WireGuard passed the router")?;
    ensure!(
        readable > 0 && revealed == 0,
        "{readable} packets were readable in the node, and {revealed} at the router"
    );

    report(format_args!("the path of one request and its response:"))?;
    let (pod, node) = (pod.name(), node.name());
    let show = |host: &str,
                interface: &str,
                (source, destination): (SocketAddr, SocketAddr),
                note: &str| {
        report(format_args!(
            "{}",
            format!("  {host:>9} {interface:5}  {source} > {destination}  {note}").trim_end()
        ))
    };
    let in_tunnel = |seen: &Sighting| {
        let note =
            |Tunnel {
                 source,
                 destination,
                 vni,
             }| format!("(VXLAN {source} > {destination}, identity {vni})");
        show(
            node,
            WIREGUARD,
            (seen.source, seen.destination),
            &seen.tunnel.map_or_default(note),
        )
    };
    show(pod, ETHERNET, (request.source, service), "")?;
    in_tunnel(request)?;
    show(
        "router",
        "",
        (on_wire.source, on_wire.destination),
        "(WireGuard)",
    )?;
    in_tunnel(response)?;
    show(pod, ETHERNET, (service, request.source), "")?;
    report(format_args!(
        "packets with readable HTTP: {readable} in node {node}, {revealed} at the router between the clusters"
    ))
}

struct PacketCapture {
    capture: Capture,
    file: PathBuf,
}

impl PacketCapture {
    fn start(host: &Host, interface: &str) -> anyhow::Result<Self> {
        let file = host.data_folder()?.join("packet-path.pcap");
        Ok(Self {
            capture: host.capture(interface, &file)?,
            file,
        })
    }

    /// Returns the packets, and how many have the [`PAYLOAD`].
    fn stop(self) -> anyhow::Result<(Vec<Sighting>, usize)> {
        self.capture.stop()?;
        let frames =
            frames(&self.file).with_context(|| format!("cannot read {}", self.file.display()))?;
        let readable = frames
            .iter()
            .filter(|frame| frame.windows(PAYLOAD.len()).any(|part| part == PAYLOAD));
        Ok((
            frames
                .iter()
                .filter_map(|frame| Sighting::of(frame))
                .collect(),
            readable.count(),
        ))
    }
}
