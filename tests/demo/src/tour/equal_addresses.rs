//! The part of the tour about clusters that have the same addresses.

use std::net::SocketAddr;

use anyhow::ensure;
use landbridge_lab::{LabName, Programs};

use super::{heading, report, run_clusterctl, service_has_backends_in_both_clusters};
use crate::mesh::{Mesh, WEB_PORT};

pub(super) fn show() -> anyhow::Result<()> {
    heading("Two more clusters, which have the same ID, pod CIDRs and node IPs")?;
    let name = LabName::unique("twins")?;
    let mesh =
        Mesh::start_with_equal_addresses(name, Programs::beside_this()?, Default::default())?;
    mesh.wait_until_healthy()?;

    let connect = ["connect", "a", "b"];
    run_clusterctl(mesh.clusterctl(&connect)?, &connect)?;
    service_has_backends_in_both_clusters(&mesh)?;

    heading("Pods keep their identity: the vault still admits the clients of cluster a")?;
    let client = mesh.a.pod("client-a2")?;
    let vault = mesh.b.pod("vault")?;
    let alias = SocketAddr::new(mesh.alias_in("a", vault.address())?, WEB_PORT);
    let requests = mesh.send_requests(client.host(), alias, 5)?;
    report(format_args!(
        "client-a2 ({}) sends 5 requests to the vault ({}) at {alias}: {requests}",
        client.address(),
        vault.address()
    ))?;
    ensure!(requests.failed() == 0, "the policy should allow client-a2");

    let why = ["why", "a/shop/client-a2", &alias.to_string()];
    run_clusterctl(mesh.clusterctl(&why)?, &why)?;
    mesh.remove()
}
