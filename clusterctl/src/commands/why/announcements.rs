//! Checks whether the nodes attract the traffic for a service's external addresses.

use std::net::IpAddr;

use landbridge_api::admin::{DnsName, GetStatusResponse, NodeStatus};
use landbridge_api::trace::{ExternalAddress, FindRequest, Obstacle, Step};
use landbridge_kvstore_schema::IpPrefix;

use crate::client::admin::Cluster;
use crate::commands::bgp;
use crate::commands::status::dns::points_to;

/// What the nodes announce with BGP for one address.
enum BgpAnswer {
    Announced { node: String, router: String },
    NoSession,
    NoRoute,
}

/// Returns a step for each of the first DNS names of `service`, which says where clients go.
pub(super) fn dns_steps(status: &GetStatusResponse, service: &str) -> Vec<Step> {
    const MAX_NAMES: usize = 5;

    let step = |name: &DnsName| {
        let mut clusters = name.clusters.iter();
        let own = clusters.find(|other| other.cluster == status.cluster)?;
        if !own.services.iter().any(|other| other == service) {
            return None;
        }

        let mut text = format!("{} points to {}", name.name, points_to(name));
        if own.share == 0 {
            text = format!("{text}, and not to cluster {} ({})", own.cluster, own.state);
        }
        Some(Step {
            name: "DNS".to_owned(),
            text,
            obstacle: None,
        })
    };
    status
        .dns_names
        .iter()
        .filter_map(step)
        .take(MAX_NAMES)
        .collect()
}

/// Returns a step for each external address of `service` that `client` can use. There is none if
/// `port` is not one of the service's ports, because the client then means a node port.
pub(super) async fn steps(
    cluster: &Cluster,
    nodes: &[NodeStatus],
    client: IpAddr,
    service: &str,
    port: Option<u16>,
) -> anyhow::Result<Vec<Step>> {
    let request = FindRequest {
        name: service.to_owned(),
        with_external_addresses: true,
    };
    let response = cluster.trace().find(request).await;
    let service = response
        .map_err(|status| cluster.error(&status))?
        .into_inner();
    if port.is_some_and(|port| !service.service_ports.contains(&port.into())) {
        return Ok(Vec::new());
    }

    let mut steps = Vec::new();
    for external in &service.external_addresses {
        let address: IpAddr = external.address.parse()?;
        if address.is_ipv4() != client.is_ipv4() {
            continue;
        }

        let answer = if external.allows_bgp {
            Some(ask_nodes(cluster, nodes, address).await?)
        } else {
            None
        };
        steps.push(describe(external, answer));
    }
    Ok(steps)
}

/// Asks the nodes with an established session, until one of them announces `address`.
async fn ask_nodes(
    cluster: &Cluster,
    nodes: &[NodeStatus],
    address: IpAddr,
) -> anyhow::Result<BgpAnswer> {
    let covers_address = |prefix: &str| {
        let prefix = prefix.parse::<IpPrefix>();
        prefix.is_ok_and(|prefix| prefix.contains(address))
    };
    let has_session = |node: &&NodeStatus| {
        node.reporting
            && node
                .bgp_sessions
                .iter()
                .any(|session| session.is_established)
    };

    let mut answer = BgpAnswer::NoSession;
    for node in nodes.iter().filter(has_session) {
        let routes = bgp::fetch(cluster, node.name.clone()).await?;
        if let Some(route) = routes
            .into_iter()
            .find(|route| covers_address(&route.prefix))
        {
            return Ok(BgpAnswer::Announced {
                node: node.name.clone(),
                router: route.router,
            });
        }
        answer = BgpAnswer::NoRoute;
    }
    Ok(answer)
}

/// `bgp` is `None` if BGP is not meant to announce the address.
fn describe(external: &ExternalAddress, bgp: Option<BgpAnswer>) -> Step {
    let address = &external.address;
    let unannounced = || format!("no node announces {address}");

    let (text, advice) = match bgp {
        Some(BgpAnswer::Announced { node, router }) => (
            format!("{node} announces {address} to router {router}"),
            None,
        ),
        _ if external.allows_l2 => (
            format!("{address} is announced only in the nodes' own network, with ARP or NDP"),
            None,
        ),
        None => (
            format!("nodes do not announce {address}, so your network has to route it to them"),
            None,
        ),
        Some(BgpAnswer::NoSession) => (
            unannounced(),
            Some("no BGP session is established; `clusterctl status` shows the last errors"),
        ),
        Some(BgpAnswer::NoRoute) => (
            unannounced(),
            Some(
                "let a CiliumBGPAdvertisement select the service; with externalTrafficPolicy: Local, \
                 it also needs a backend on a node with a BGP session, and a global service needs a backend in any cluster",
            ),
        ),
    };

    Step {
        name: "announcement".to_owned(),
        text,
        obstacle: advice.map(|advice| Obstacle {
            advice: advice.to_owned(),
            ..Obstacle::default()
        }),
    }
}
