//! The matrix behind firewalls, and the faults of border nodes and direct paths.

use anyhow::{Context as _, Result, ensure};
use landbridge_lab::{Impairment, WAIT_TIMEOUT, try_wait_until};

use super::Addresses;
use super::clients::Backend::{A, B};
use super::scene::{Scene, Setup, items};
use crate::Site;
use crate::layer7::Client;

/// Where an agent serves its metrics.
const METRICS_ADDRESS: &str = "127.0.0.1:9962";

/// The clusters of a matrix behind firewalls.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    /// In the order of the backends.
    pub(super) sites: [Site; 3],
    /// The cluster with the open store.
    pub(super) transit: &'static str,
}

const FIREWALLED: Layout = Layout {
    sites: [
        Site {
            nodes: 2,
            borders: &[2],
            has_open_store: true,
        },
        Site::closed(1),
        Site::closed(1),
    ],
    transit: "a",
};

/// Cluster a reaches the backend in b through two border nodes without pods, or else through cluster c.
const DETOUR: Layout = Layout {
    sites: [
        Site::closed(2),
        Site {
            nodes: 3,
            borders: &[2, 3],
            has_open_store: false,
        },
        Site {
            nodes: 1,
            borders: &[1],
            has_open_store: true,
        },
    ],
    transit: "c",
};
const DETOUR_BORDERS: [&str; 2] = ["b2", "b3"];

impl Layout {
    /// Returns `None` if the clusters have no firewalls.
    pub(super) fn of(setup: Setup, addresses: Addresses) -> Option<Self> {
        match (setup, addresses) {
            (Setup::Detour, _) => Some(DETOUR),
            (_, Addresses::Firewalled) => Some(FIREWALLED),
            (_, Addresses::Distinct | Addresses::Equal) => None,
        }
    }
}

/// Unplugs the border node of cluster b that has carried the most traffic from cluster a.
pub(super) fn unplug_busiest_border(scene: &Scene) -> Result<()> {
    let mut loads = Vec::new();
    for border in DETOUR_BORDERS {
        loads.push((forwarded_bytes(scene, border)?, border));
    }

    let (_, busiest) = loads.into_iter().max().context("there is no border")?;
    scene.lab.link(busiest)?.set_both(Impairment::CUT)?;
    Ok(())
}

pub(super) fn plug_in_borders(scene: &Scene) -> Result<()> {
    for border in DETOUR_BORDERS {
        scene.lab.link(border)?.clear()?;
    }
    Ok(())
}

fn forwarded_bytes(scene: &Scene, node: &str) -> Result<u64> {
    const SAMPLE: &str =
        r#"landbridge_agent_forwarded_bytes_total{from_cluster="a",to_cluster="b"} "#;

    let mut client = Client::connect(&scene.lab.host(node)?, METRICS_ADDRESS.parse()?)?;
    let metrics = client.ask("GET /metrics")?.body;
    let value = metrics.lines().find_map(|line| line.strip_prefix(SAMPLE));
    Ok(value.unwrap_or("0").parse()?)
}

pub(super) fn cut_direct_path(scene: &Scene) -> Result<()> {
    let firewall = scene.firewall.as_ref().context("there is no firewall")?;
    Ok(firewall.cut([scene.addresses(A)?, scene.addresses(B)?])?)
}

/// Ends the cut, and waits until the traffic has left the transit cluster.
pub(super) fn mend_direct_path(scene: &Scene) -> Result<()> {
    let firewall = scene.firewall.as_ref().context("there is no firewall")?;
    firewall.mend()?;

    let what = "the traffic to return to the direct path";
    Ok(try_wait_until(what, WAIT_TIMEOUT, || -> Result<()> {
        let status = scene.status()?;
        let links = items(&status["clusters"][0]["links"]);
        let link = links.iter().find(|link| link["cluster"] == B.cluster());
        let path = &link.context("cluster a has no link with b")?["forwarding"];

        ensure!(path["transitPaths"] == 0, "the path is {path}");
        Ok(())
    })?)
}
