//! `clusterctl disconnect`: disconnects two clusters from each other.

use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use landbridge_api::admin::{DescribeClusterRequest, DrainRequest, PeerStatus, RemovePeerRequest};
use landbridge_output::{Mark, eprintln, escaped, print_line};
use tonic::Code;

use crate::client::admin::Cluster;
use crate::client::contexts::{ClusterContext, Contexts};
use crate::commands::connect::{Cilium, CiliumOptions};
use crate::terminal::completion::clusters;
use crate::terminal::reading::SUMMARY;
use crate::{PARTIAL, REFUSED, runtime};

/// Disconnect two clusters
///
/// Each cluster removes its peer and the peer's records, even if that peer is down or no longer
/// exists. If a cluster was down, run the command again once it is back.
///
/// The command refuses to proceed if clients in one cluster only have healthy backends in the other
/// cluster, or if one is the transit cluster for a connection of the other.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Disconnect {
    /// First cluster: a kubeconfig context, a configured cluster name, or an admin API address
    #[arg(value_name = "CLUSTER", add = clusters())]
    near: String,
    /// Second cluster
    #[arg(value_name = "PEER", add = clusters())]
    far: String,
    /// Disconnect even if services would lose their last healthy backends, other connections would
    /// lose their transit cluster, or Cilium cannot be reconfigured
    #[arg(long)]
    force: bool,
    /// Only check whether services or other connections depend on this one
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    contexts: Contexts,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl disconnect a b

Exit codes:
  0  both clusters are disconnected
  1  failure
  5  only one cluster responded and removed the other one
  6  refused, because services or other connections depend on this one";

impl Disconnect {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        // Continue if only one of the two clusters is configured, because the other cluster may no
        // longer exist.
        let (near, far) = match (
            self.contexts.find(&self.near),
            self.contexts.find(&self.far),
        ) {
            (Err(error), Err(_)) => return Err(error),
            contexts => contexts,
        };

        runtime()?.block_on(async {
            let (near, far) = tokio::join!(
                with_name(open(near), &self.near),
                with_name(open(far), &self.far)
            );
            self.disconnect(near, far).await
        })
    }

    /// Runs the safety checks in both clusters, then removes each cluster from the other.
    async fn disconnect(&self, near: Side, far: Side) -> anyhow::Result<ExitCode> {
        let is_safe = self.is_safe(&near, &far).await?;
        if !is_safe && !self.force {
            eprintln!("nothing has changed; remove the need for this connection, or use --force");
            return Ok(ExitCode::from(REFUSED));
        }

        for (side, peer) in [(&near, &far), (&far, &near)] {
            if !self.force
                && let Ok(Member::Cilium(cilium)) = &side.member
            {
                cilium.check_removal(&peer.name).await.context(
                    "nothing has changed; --force removes the peer from one cluster only",
                )?;
            }
        }
        if self.dry_run {
            return report_dry_run(near, far, is_safe);
        }

        let near_is_up = near.member.is_ok();
        let far_is_up = far.member.is_ok();
        let near_done = remove_peer(near.member, &far.name, far_is_up).await?;
        let far_done = remove_peer(far.member, &near.name, near_is_up).await?;
        match (near_done, far_done) {
            (true, true) => Ok(ExitCode::SUCCESS),
            (false, false) => Ok(ExitCode::FAILURE),
            _ => Ok(ExitCode::from(PARTIAL)),
        }
    }

    /// Returns true if neither cluster depends on the other for transit, or for a service's last healthy
    /// backends.
    async fn is_safe(&self, near: &Side, far: &Side) -> anyhow::Result<bool> {
        let results = [
            needs_peer(near.landbridge(), &far.name).await,
            needs_peer(far.landbridge(), &near.name).await,
            is_transit_for_absent(near, far).await,
            is_transit_for_absent(far, near).await,
        ];

        let mut is_safe = true;
        for result in results {
            // If the check whether one cluster needs the other's backends fails, `--force` assumes
            // that it does and continues instead of returning the error.
            let is_peer_needed = if self.force {
                result.unwrap_or(true)
            } else {
                result?
            };
            is_safe &= !is_peer_needed;
        }
        Ok(is_safe)
    }
}

fn report_dry_run(near: Side, far: Side, is_safe: bool) -> anyhow::Result<ExitCode> {
    let errors: Vec<_> = [near.member, far.member]
        .into_iter()
        .filter_map(Result::err)
        .collect();
    for error in &errors {
        eprintln!("{} {error:#}", Mark::Bad);
    }
    if !errors.is_empty() {
        return Ok(ExitCode::from(PARTIAL));
    }

    if is_safe {
        print_line(format_args!(
            "{} the clusters can be disconnected: services have other backends",
            Mark::Good
        ))?;
    }
    Ok(ExitCode::SUCCESS)
}

enum Member {
    Landbridge(Box<Cluster>),
    Cilium(Box<Cilium>),
}

/// One of the two clusters to disconnect.
struct Side {
    /// The connection to the cluster, or the reason why the cluster is unreachable.
    member: anyhow::Result<Member>,
    /// The cluster's name in the mesh.
    name: String,
}

impl Side {
    const fn landbridge(&self) -> Option<&Cluster> {
        if let Ok(Member::Landbridge(cluster)) = &self.member {
            Some(cluster)
        } else {
            None
        }
    }
}

async fn open(context: anyhow::Result<ClusterContext>) -> anyhow::Result<Member> {
    let context = context?;
    match Cluster::open_for_change(context.clone()).await {
        Ok(cluster) => Ok(Member::Landbridge(cluster.into())),
        Err(error) => Cilium::find(context, &CiliumOptions::default(), error)
            .await
            .map(|cilium| Member::Cilium(cilium.into())),
    }
}

/// Connects to a cluster and asks for its name in the mesh. Uses `fallback` if the cluster is down.
async fn with_name(opening: impl Future<Output = anyhow::Result<Member>>, fallback: &str) -> Side {
    let mut cluster = match opening.await {
        Ok(Member::Landbridge(cluster)) => cluster,
        Ok(Member::Cilium(cilium)) => {
            let name = cilium.name().to_owned();
            return Side {
                member: Ok(Member::Cilium(cilium)),
                name,
            };
        }
        Err(error) => {
            return Side {
                member: Err(error),
                name: fallback.to_owned(),
            };
        }
    };

    let description = cluster
        .api
        .describe_cluster(DescribeClusterRequest {})
        .await;
    match description {
        Ok(description) => Side {
            member: Ok(Member::Landbridge(cluster)),
            name: description.into_inner().name,
        },
        Err(status) => Side {
            member: Err(cluster.error(&status)),
            name: fallback.to_owned(),
        },
    }
}

/// Returns whether `cluster` depends on `peer`, and prints a warning with each reason.
pub(super) async fn needs_peer(cluster: Option<&Cluster>, peer: &str) -> anyhow::Result<bool> {
    let Some(cluster) = cluster else {
        return Ok(false);
    };

    let needs_backends = needs_backends(cluster, peer).await?;
    let needs_transit = needs_transit(cluster, peer).await?;
    Ok(needs_backends || needs_transit)
}

/// Returns whether `side` is the transit cluster for a `peer` that cannot be asked itself.
async fn is_transit_for_absent(side: &Side, peer: &Side) -> anyhow::Result<bool> {
    let (Some(cluster), Err(_)) = (side.landbridge(), &peer.member) else {
        return Ok(false);
    };

    let peers = peers_of(cluster).await?;
    let record = peers.iter().find(|record| record.name == peer.name);
    let Some(record) = record.filter(|record| !record.transit_for.is_empty()) else {
        return Ok(false);
    };

    eprintln!(
        "{} {cluster} is the transit cluster between {} and {}; end that with `clusterctl transit revoke`",
        Mark::Warning,
        escaped(&peer.name),
        escaped(&record.transit_for.join(", "))
    );
    Ok(true)
}

async fn peers_of(cluster: &Cluster) -> anyhow::Result<Vec<PeerStatus>> {
    let status = cluster.api.clone().get_status(SUMMARY).await;
    let status = status.map_err(|status| cluster.error(&status).context("nothing has changed"))?;
    Ok(status.into_inner().peers)
}

/// Returns whether `peer` is the transit cluster for any connection of `cluster`.
async fn needs_transit(cluster: &Cluster, peer: &str) -> anyhow::Result<bool> {
    let mut is_needed = false;
    for other in peers_of(cluster).await? {
        if other.transit() == Some(peer) {
            is_needed = true;
            eprintln!(
                "{} {} is the transit cluster between {cluster} and {}; that pair loses its transit until you connect it again with --via, or with --no-via",
                Mark::Warning,
                escaped(peer),
                escaped(&other.name)
            );
        }
    }
    Ok(is_needed)
}

/// Returns whether `peer` has the last healthy backends of any service that clients in `cluster` use.
async fn needs_backends(cluster: &Cluster, peer: &str) -> anyhow::Result<bool> {
    // Find the services whose last healthy backends are in the peer cluster. A dry run of draining
    // that cluster returns exactly this list.
    let request = DrainRequest {
        peer: peer.to_owned(),
        dry_run: true,
        ..DrainRequest::default()
    };
    let services = match cluster.api.clone().drain(request).await {
        Ok(response) => response.into_inner().last_backends,
        // Ignore the error if this cluster does not know the peer cluster. The later attempt to
        // remove the peer reports that.
        Err(status) if matches!(status.code(), Code::NotFound | Code::InvalidArgument) => {
            Vec::new()
        }
        Err(status) => return Err(cluster.error(&status).context("nothing has changed")),
    };

    if !services.is_empty() {
        let services = escaped(&services.join(", "));
        let peer = escaped(peer);
        eprintln!(
            "{} clients in cluster {cluster} have the last healthy backends of {services} in cluster {peer}; start backends elsewhere",
            Mark::Warning
        );
    }
    Ok(!services.is_empty())
}

async fn remove_from_cilium(cilium: &Cilium, peer: &str) -> anyhow::Result<bool> {
    let removed = cilium.remove_peer(peer).await;
    let name = escaped(cilium.name());
    let peer = escaped(peer);

    match &removed {
        Ok(true) => print_line(format_args!(
            "{} cluster {name} removed its peer {peer}; if the values of Cilium's chart have it, remove it there, too",
            Mark::Good
        ))?,
        Ok(false) => print_line(format_args!(
            "{} cluster {name} had no peer {peer}",
            Mark::Good
        ))?,
        Err(error) => eprintln!("{} cluster {name}: {error:#}", Mark::Bad),
    }
    Ok(removed.is_ok())
}

/// Removes `peer` from a cluster. Returns false and prints the reason if that failed.
///
/// If the peer is down, its name comes from the command line and may be wrong. An unknown peer then
/// counts as a failure rather than as already removed.
async fn remove_peer(
    cluster: anyhow::Result<Member>,
    peer: &str,
    peer_is_up: bool,
) -> anyhow::Result<bool> {
    let mut cluster = match cluster {
        Ok(Member::Landbridge(cluster)) => cluster,
        Ok(Member::Cilium(cilium)) => return remove_from_cilium(&cilium, peer).await,
        Err(error) => {
            eprintln!("{} {error:#}", Mark::Bad);
            return Ok(false);
        }
    };

    let request = RemovePeerRequest {
        peer: peer.to_owned(),
    };
    let removed = match cluster.api.remove_peer(request).await {
        Ok(response) => response.into_inner().removed,
        Err(status) => {
            eprintln!("{} {:#}", Mark::Bad, cluster.error(&status));
            return Ok(false);
        }
    };

    let peer = escaped(peer);
    if !removed && !peer_is_up {
        eprintln!(
            "{} cluster {cluster} has no peer {peer}, and {peer} does not respond, so its name is unknown: find the \
             name with `clusterctl status {cluster}`, and use it in the configuration",
            Mark::Bad
        );
        return Ok(false);
    }

    let outcome = if removed {
        "removed its peer"
    } else {
        "had no peer"
    };
    print_line(format_args!(
        "{} cluster {cluster} {outcome} {peer}",
        Mark::Good
    ))?;
    Ok(true)
}
