//! Chooses the path between two clusters, and moves a connected pair to another path.
//!
//! ```text
//! direct      each node sends to each node
//! forwarded   through the border nodes that either cluster has,
//!             and through a transit cluster if there is no other way
//! ```
//!
//! A new pair is forwarded if either cluster has border nodes, or if it has a transit cluster. A
//! connected pair keeps its path when labels change, and moves only on request.

use anyhow::{Context as _, bail, ensure};
use landbridge_api::admin::{
    DescribeClusterResponse, Forwarding, GetStatusResponse, PeerStatus, SetForwardingRequest,
    SetTransitRequest,
};
use landbridge_kvstore_schema::BORDER_LABEL;
use landbridge_output::{Mark, eprintln, escaped};

use super::{Encryption, Options, Side, reachability, until_interrupted};
use crate::client::contexts::{Contexts, UnknownCluster};

/// A cluster that the user has named as the transit cluster.
pub(super) struct Transit {
    pub(super) name: String,
    /// `None` if the user has no credentials for it. Its administrator then has to allow the pair.
    side: Option<Side>,
}

impl Transit {
    /// Connects to the cluster `name`, unless `clusterctl` does not know it.
    pub(super) async fn open(contexts: &Contexts, name: &str) -> anyhow::Result<Self> {
        match contexts.find(name) {
            Ok(context) => Ok(Self::of(&Side::open(context).await?)),
            Err(error) if error.is::<UnknownCluster>() => Ok(Self::named(name)),
            Err(error) => Err(error),
        }
    }

    pub(super) fn of(side: &Side) -> Self {
        Self {
            name: side.description.name.clone(),
            side: Some(side.clone()),
        }
    }

    pub(super) fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            side: None,
        }
    }
}

/// What the user wants for the path of a pair.
#[derive(Clone, Copy)]
pub(super) enum Via<'a> {
    Unchanged,
    /// Use the border nodes even if the pair is connected without them.
    Borders,
    /// Stop using the transit cluster.
    Removed,
    Cluster(&'a Transit),
}

impl<'a> Via<'a> {
    /// Returns the request for one pair of a group. The transit cluster itself is reached at its border nodes.
    pub(super) fn for_pair(self, sides: [&Side; 2]) -> Self {
        let is_in_pair = |name| sides.iter().any(|side| side.description.name == name);
        match self.transit() {
            Some(transit) if is_in_pair(transit.name.as_str()) => Self::Borders,
            _ => self,
        }
    }

    pub(super) const fn transit(self) -> Option<&'a Transit> {
        match self {
            Self::Cluster(transit) => Some(transit),
            Self::Unchanged | Self::Borders | Self::Removed => None,
        }
    }
}

/// The path that a pair of clusters gets.
pub(super) struct Path<'a> {
    /// The present setting of each of the two clusters.
    previous: [Option<Forwarding>; 2],
    /// The setting for both clusters. `None` is the direct path.
    pub(super) forwarding: Option<Forwarding>,
    /// Why the pair does not use the border nodes that one of the clusters has.
    obstacle: Option<String>,
    transit: Option<&'a Transit>,
    /// Whether both clusters have made their present setting permanent.
    pub(super) is_confirmed: bool,
}

impl<'a> Path<'a> {
    /// Chooses the path and checks that it can work, without changing anything. `is_connected` tells
    /// whether the pair has a valid connection.
    pub(super) async fn plan(
        sides: [&Side; 2],
        via: Via<'a>,
        encryption: Option<Encryption>,
        is_connected: bool,
    ) -> anyhow::Result<Self> {
        let [near, far] = sides;
        let (near_status, far_status) = tokio::try_join!(near.status(), far.status())?;
        let statuses = [&*near_status, &*far_status];
        let descriptions = [&near.description, &far.description];

        let peers = [
            find_peer(statuses[0], &far.description.name),
            find_peer(statuses[1], &near.description.name),
        ];
        let previous = peers.map(|peer| peer?.forwarding.clone());
        let is_encrypted = match encryption {
            Some(requested) => requested == Encryption::On,
            None => peers.iter().flatten().any(|peer| peer.encryption == "on"),
        };

        let present = previous.iter().flatten().next();
        if !is_connected
            && matches!(via, Via::Unchanged)
            && let Some(old_via) = present.and_then(Forwarding::transit)
        {
            bail!(
                "the old connection of {near} and {far} has the transit cluster {old_via}: add --via {old_via}, or --no-via"
            );
        }

        let kept = if is_connected { present } else { None };
        let has_cilium = near.is_cilium() || far.is_cilium();

        // Renewing a connection has to work with any version.
        let is_renewal = kept.is_some() && is_encrypted && matches!(via, Via::Unchanged);
        let obstacle = if is_renewal {
            None
        } else {
            find_obstacle(descriptions, has_cilium, is_encrypted)
        };
        if let Some(obstacle) = &obstacle {
            let requires_borders = far.api.is_invite() && !far.description.border_nodes.is_empty();
            ensure!(
                !requires_borders,
                "an invited cluster has to use the border nodes of {far}, which is impossible if {obstacle}"
            );
        }

        let present = Present {
            is_connected,
            forwarding: kept,
        };
        let forwarding = choose(descriptions, present, via, obstacle.as_deref())?;

        let path = Self {
            obstacle: if has_borders(descriptions) {
                obstacle
            } else {
                None
            },
            transit: via.transit(),
            is_confirmed: is_connected && peers.iter().flatten().all(|peer| peer.confirmed),
            previous: previous.clone(),
            forwarding,
        };
        if let Some(transit) = path.transit {
            ensure!(
                descriptions
                    .iter()
                    .all(|cluster| cluster.name != transit.name),
                "{} is one of the two clusters; --via needs a third cluster",
                escaped(&transit.name)
            );

            path.request_transit(sides, TransitRequest::Check).await?;
            for status in statuses {
                check_leg(status, &transit.name)?;
            }
            if is_connected && kept.is_none() && !has_borders(descriptions) {
                check_direct_path_is_broken(statuses, &transit.name)?;
            }
        }
        if is_connected && path.loses_transit() {
            check_transit_is_unused(statuses)?;
        }
        Ok(path)
    }

    /// Returns the name of the pair's transit cluster.
    pub(super) fn via(&self) -> Option<&str> {
        self.forwarding.as_ref()?.transit()
    }

    fn previous_via(&self) -> Option<&str> {
        self.previous.iter().flatten().find_map(Forwarding::transit)
    }

    /// Returns the transit cluster that the pair stops using.
    fn abandoned_transit(&self) -> Option<&str> {
        self.previous_via().filter(|old| Some(*old) != self.via())
    }

    /// Whether this command gives the pair a transit cluster, which then has to work.
    pub(super) const fn sets_transit(&self) -> bool {
        self.transit.is_some()
    }

    pub(super) fn loses_transit(&self) -> bool {
        self.previous_via().is_some() && self.via().is_none()
    }

    /// Prints the path as a part of the preflight.
    pub(super) fn print(&self, [near, far]: [&Side; 2], options: Options) -> anyhow::Result<()> {
        let progress = options.progress;
        if let Some(obstacle) = &self.obstacle {
            progress.result(format_args!(
                "  {} the nodes of {near} and {far} have to reach each other without the border nodes, because {}",
                Mark::Warning,
                escaped(obstacle)
            ))?;
        }
        if self.forwarding.is_none() {
            return Ok(());
        }

        for side in [near, far] {
            let borders = &side.description.border_nodes;
            if !borders.is_empty() {
                let borders = borders.join(", ");
                progress.success(format_args!("{side} has the border nodes {borders}"))?;
            }
        }
        if let Some(via) = self.via() {
            progress.success(format_args!("{via} is the transit cluster"))?;
        }
        if let Some(Transit { name, side: None }) = self.transit {
            progress.result(format_args!(
                "  {} without credentials for {via}, its consent cannot be checked; its administrator has to run \
                 `clusterctl transit allow {via} {near} {far}` first",
                Mark::Warning,
                via = escaped(name)
            ))?;
        }
        if let Some(old_via) = self.abandoned_transit() {
            progress.result(format_args!(
                "  {} the traffic leaves {} at once, and pauses if the new path does not work",
                Mark::Warning,
                escaped(old_via)
            ))?;
        }
        if !options.use_tunnel_addresses {
            progress.result(format_args!(
                "  {} traffic between the node IPs of the two clusters is not forwarded; pods and services are not affected",
                Mark::Warning
            ))?;
        }
        Ok(())
    }

    /// Lets the transit cluster allow the pair. Returns whether that is a change.
    pub(super) async fn allow_transit(&self, sides: [&Side; 2]) -> anyhow::Result<bool> {
        self.request_transit(sides, TransitRequest::Allow).await
    }

    /// Undoes [`Self::allow_transit`].
    pub(super) async fn revoke_transit(&self, sides: [&Side; 2]) {
        if let Err(error) = self.request_transit(sides, TransitRequest::Revoke).await {
            eprintln!("the transit cluster still allows this pair: {error:#}");
        }
    }

    async fn request_transit(
        &self,
        [near, far]: [&Side; 2],
        request: TransitRequest,
    ) -> anyhow::Result<bool> {
        let Some(transit) = self.transit.and_then(|transit| transit.side.as_ref()) else {
            return Ok(false);
        };
        ensure!(
            transit.description.can_forward,
            "cluster {transit} is too old to be a transit cluster: upgrade it"
        );

        let request = SetTransitRequest {
            peer: near.description.name.clone(),
            other_peer: far.description.name.clone(),
            allow: request != TransitRequest::Revoke,
            dry_run: request == TransitRequest::Check,
        };
        let changed = transit.api.set_transit(request).await;
        changed.map_err(|status| transit.api.error(&status))
    }

    /// Moves a connected pair to this path, and back if that fails. Open connections survive. A node
    /// keeps sending directly until its forwarder has a path.
    pub(super) async fn switch(&self, sides: [&Side; 2], options: Options) -> anyhow::Result<()> {
        let is_transit_new = self.allow_transit(sides).await?;
        let wanted = [self.forwarding.clone(), self.forwarding.clone()];
        if self.previous == wanted {
            return Ok(());
        }

        options.progress.step("Path")?;
        let outcome = until_interrupted(set_and_verify(sides, wanted, options)).await;

        let [near, far] = sides;
        if let Err(error) = outcome {
            match set(sides, self.previous.clone()).await {
                Ok(()) => eprintln!("{near} and {far} use their previous path again"),
                Err(error) => eprintln!(
                    "the traffic may be interrupted until you run this command again: {error:#}"
                ),
            }
            if is_transit_new {
                self.revoke_transit(sides).await;
            }
            return Err(error);
        }

        options
            .progress
            .success(format_args!("all nodes use the new path"))?;
        match self.abandoned_transit() {
            Some(via) => options.progress.result(format_args!(
                "  - {via} still allows transit for this pair; end that with `clusterctl transit revoke {via} {near} {far}`",
                via = escaped(via)
            )),
            None => Ok(()),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TransitRequest {
    Check,
    Allow,
    Revoke,
}

fn find_peer<'a>(status: &'a GetStatusResponse, name: &str) -> Option<&'a PeerStatus> {
    status.peers.iter().find(|peer| peer.name == name)
}

fn has_borders(clusters: [&DescribeClusterResponse; 2]) -> bool {
    clusters
        .iter()
        .any(|cluster| !cluster.border_nodes.is_empty())
}

/// Returns why the traffic between two clusters cannot be forwarded, if there is a reason.
fn find_obstacle(
    clusters: [&DescribeClusterResponse; 2],
    has_cilium: bool,
    is_encrypted: bool,
) -> Option<String> {
    if has_cilium {
        return Some("one of the clusters runs Cilium".to_owned());
    }
    if let Some(old) = clusters.iter().find(|cluster| !cluster.can_forward) {
        return Some(format!(
            "the apiserver or an agent of cluster {} is too old",
            old.name
        ));
    }
    (!is_encrypted).then(|| "the traffic is not encrypted".to_owned())
}

/// The connection that a pair has before the command.
#[derive(Clone, Copy)]
struct Present<'a> {
    is_connected: bool,
    forwarding: Option<&'a Forwarding>,
}

/// Returns the forwarding setting for a pair.
fn choose(
    clusters: [&DescribeClusterResponse; 2],
    present: Present<'_>,
    request: Via<'_>,
    obstacle: Option<&str>,
) -> anyhow::Result<Option<Forwarding>> {
    let [near, far] = clusters.map(|cluster| &cluster.name);
    let wants_borders = matches!(request, Via::Borders);
    ensure!(
        !wants_borders || has_borders(clusters),
        "neither {near} nor {far} has a border node: label nodes with {BORDER_LABEL}=true"
    );

    let via = match request {
        Via::Unchanged | Via::Borders => present.forwarding.and_then(Forwarding::transit),
        Via::Removed => None,
        Via::Cluster(transit) => Some(transit.name.as_str()),
    };
    let must_forward = present.forwarding.is_some() || via.is_some() || wants_borders;

    if let Some(obstacle) = obstacle {
        ensure!(
            !must_forward,
            "{near} and {far} cannot use border nodes or a transit cluster if {obstacle}"
        );
        return Ok(None);
    }

    let is_forwarded = must_forward || (!present.is_connected && has_borders(clusters));
    Ok(is_forwarded.then(|| Forwarding {
        via: via.unwrap_or_default().to_owned(),
    }))
}

/// Refuses a transit cluster that would replace a working direct path instead of backing it up.
fn check_direct_path_is_broken(
    [near, far]: [&GetStatusResponse; 2],
    transit: &str,
) -> anyhow::Result<()> {
    let link = near.links.iter().find(|link| link.cluster == far.cluster);
    ensure!(
        link.is_none_or(|link| link.unreachable > 0),
        "without border nodes, all traffic between {} and {} would pass through {transit}, although their direct path works: \
         label nodes in one of them with {BORDER_LABEL}=true, or disconnect them first",
        near.cluster,
        far.cluster
    );
    Ok(())
}

/// Checks that the cluster of `status` has a connection to `transit` that can carry transit traffic.
fn check_leg(status: &GetStatusResponse, transit: &str) -> anyhow::Result<()> {
    let cluster = &status.cluster;
    let peer = find_peer(status, transit).filter(|peer| peer.confirmed);
    let peer = peer.with_context(|| {
        let peers: Vec<_> = status.peers.iter().map(|peer| escaped(&peer.name)).collect();
        let peers = if peers.is_empty() {
            "it has no peers".to_owned()
        } else {
            format!("its peers are {}", peers.join(", "))
        };
        format!(
            "cluster {cluster} is not connected to {transit} ({peers}): check the name, or run `clusterctl connect {cluster} {transit}` first"
        )
    })?;

    let link = status.links.iter().find(|link| link.cluster == transit);
    let forwarding = link.and_then(|link| link.forwarding.as_ref());
    ensure!(
        forwarding.is_some_and(|forwarding| !forwarding.peer_borders.is_empty()),
        "cluster {cluster} uses no border node of {transit}: label nodes there with {BORDER_LABEL}=true, and run \
         `clusterctl connect {cluster} {transit} --via-borders`"
    );
    ensure!(
        !peer.is_tunneled,
        "cluster {cluster} cannot connect to the store of {transit}, but both clusters have to reach the store of their transit \
         cluster: open its TCP port, or choose another transit cluster"
    );
    Ok(())
}

/// Refuses to remove a transit cluster while the direct path is known not to work.
fn check_transit_is_unused([near, far]: [&GetStatusResponse; 2]) -> anyhow::Result<()> {
    let link = near.links.iter().find(|link| link.cluster == far.cluster);
    let Some(forwarding) = link.and_then(|link| link.forwarding.as_ref()) else {
        return Ok(());
    };

    // Without any border node, the clusters do not try the direct path at all.
    let tries_direct_path =
        !forwarding.own_borders.is_empty() || !forwarding.peer_borders.is_empty();
    ensure!(
        !tries_direct_path || forwarding.transit_paths == 0,
        "the direct path between {} and {} does not work, so they need the transit cluster {}; nothing was changed",
        near.cluster,
        far.cluster,
        forwarding.via
    );
    Ok(())
}

async fn set_and_verify(
    sides: [&Side; 2],
    settings: [Option<Forwarding>; 2],
    options: Options,
) -> anyhow::Result<()> {
    set(sides, settings).await?;

    let verified = reachability::wait_for_paths(sides, options).await;
    verified.map(drop).with_context(|| {
        format!(
            "cannot change the path between {} and {}",
            sides[0], sides[1]
        )
    })
}

/// Changes both clusters concurrently. Both calls complete even if one fails.
async fn set([near, far]: [&Side; 2], settings: [Option<Forwarding>; 2]) -> anyhow::Result<()> {
    let set = async |side: &Side, peer: &Side, forwarding| {
        let request = SetForwardingRequest {
            peer: peer.description.name.clone(),
            forwarding,
        };
        let outcome = side.api.set_forwarding(request).await;
        outcome.map_err(|status| side.api.error(&status))
    };

    let [near_setting, far_setting] = settings;
    let (near_outcome, far_outcome) =
        tokio::join!(set(near, far, near_setting), set(far, near, far_setting));
    near_outcome.and(far_outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(name: &str, borders: &[&str]) -> DescribeClusterResponse {
        DescribeClusterResponse {
            name: name.to_owned(),
            border_nodes: borders.iter().map(|&node| node.to_owned()).collect(),
            can_forward: true,
            ..DescribeClusterResponse::default()
        }
    }

    /// Returns the chosen path as "direct", "forwarded", "via NAME" or "refused".
    fn chosen(
        borders: &[&str],
        kept: Option<&str>,
        via: Via<'_>,
        obstacle: Option<&str>,
    ) -> String {
        let settings = kept.filter(|path| *path != "direct").map(|via| Forwarding {
            via: via.to_owned(),
        });
        let present = Present {
            is_connected: kept.is_some(),
            forwarding: settings.as_ref(),
        };
        let clusters = [&cluster("home", &[]), &cluster("shop", borders)];

        match choose(clusters, present, via, obstacle) {
            Ok(None) => "direct".to_owned(),
            Ok(Some(settings)) if settings.via.is_empty() => "forwarded".to_owned(),
            Ok(Some(settings)) => format!("via {}", settings.via),
            Err(_) => "refused".to_owned(),
        }
    }

    #[test]
    fn the_path_depends_on_border_nodes_on_the_request_and_on_the_present_path() {
        let cloud = Transit::named("cloud");
        let via_cloud = Via::Cluster(&cloud);
        let plain = Some("the traffic is not encrypted");

        for (borders, kept, via, obstacle, expected) in [
            (&[][..], None, Via::Unchanged, None, "direct"),
            (&[], None, Via::Removed, None, "direct"),
            (&["s1"], None, Via::Unchanged, None, "forwarded"),
            (&["s1"], Some("direct"), Via::Unchanged, None, "direct"),
            (&["s1"], Some("direct"), Via::Borders, None, "forwarded"),
            (&["s1"], Some("direct"), Via::Borders, plain, "refused"),
            (&[], Some("direct"), Via::Borders, None, "refused"),
            (&[], None, via_cloud, None, "via cloud"),
            (&[], Some(""), Via::Unchanged, None, "forwarded"),
            (&[], Some("edge"), Via::Unchanged, None, "via edge"),
            (&[], Some("edge"), via_cloud, None, "via cloud"),
            (&[], Some("edge"), Via::Removed, None, "forwarded"),
            (&["s1"], None, Via::Unchanged, plain, "direct"),
            (&["s1"], Some(""), Via::Unchanged, plain, "refused"),
            (&[], None, via_cloud, plain, "refused"),
        ] {
            let path = chosen(borders, kept, via, obstacle);
            assert_eq!(path, expected, "{borders:?}, {kept:?}, {obstacle:?}");
        }
    }
}
