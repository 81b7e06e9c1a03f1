//! The part of the tour in which a client outside of the mesh survives the death of a cluster.

use std::time::Instant;

use anyhow::ensure;
use landbridge_lab::try_wait_until;

use super::{SETTLE_TIMEOUT, heading, report};
use crate::global_dns::{
    ExternalClient, NAME, NAME_SERVERS, SITE_ADDRESSES, site, time_to_recover,
};
use crate::mesh::Mesh;
use crate::names::resolve;
use crate::outage::Outage;

/// One second of requests.
const STABLE_REQUESTS: usize = 20;

/// Leaves cluster b dead.
pub(super) fn show(mesh: &Mesh) -> anyhow::Result<()> {
    heading(
        "A client outside of the mesh survives the death of cluster b, because DNS follows health",
    )?;
    let [in_a, in_b] = SITE_ADDRESSES;
    let [name_server, _] = NAME_SERVERS;
    let outside = mesh.lab.host("wan")?;

    // Earlier steps have left a lossy link, and a policy that admits only pods.
    mesh.lab.link("b")?.clear()?;
    mesh.b.delete("requests.yaml")?;

    mesh.a.apply("site.yaml", &site(in_a).to_string())?;
    mesh.b.apply("site.yaml", &site(in_b).to_string())?;

    try_wait_until("both clusters in the answer", SETTLE_TIMEOUT, || {
        let addresses = outside.inside(|| resolve(name_server, NAME, false))??;
        ensure!(addresses.len() == 2, "the answer is {addresses:?}");
        Ok(())
    })?;
    let client = ExternalClient::start(&outside, name_server);
    client.wait_until_stable(Instant::now(), &SITE_ADDRESSES, STABLE_REQUESTS)?;
    report(format_args!(
        "{NAME} points to {in_a} in cluster a and {in_b} in cluster b"
    ))?;

    let start = Instant::now();
    Outage::DeadCluster.begin(mesh)?;
    let visits = client.wait_until_stable(start, &[in_a], STABLE_REQUESTS)?;
    report(format_args!(
        "{:.2} s after cluster b died, all requests go to {in_a}; behind a resolver, the TTL adds up to 5 s",
        time_to_recover(&visits, start).as_secs_f64()
    ))
}
