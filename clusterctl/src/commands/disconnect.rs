//! `clusterctl disconnect`: ends the connection of two clusters.

use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use landbridge_api::admin::{DescribeClusterRequest, DrainRequest, RemovePeerRequest};
use landbridge_output::{Mark, eprintln, escaped, print_line};
use tonic::Code;

use crate::client::admin::Cluster;
use crate::client::contexts::{ClusterContext, Contexts};
use crate::commands::connect::{Cilium, CiliumOptions};
use crate::terminal::completion::clusters;
use crate::{PARTIAL, REFUSED, runtime};

/// Disconnect two clusters
///
/// Each cluster removes the other one and its records. If one cluster is down or no longer exists, the other
/// one still removes it. Run the command again when the cluster is back.
///
/// If the clients of one cluster have healthy backends only in the other one, the command refuses.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Disconnect {
    /// First cluster: a context of the kubeconfig, a name in the configuration, or the address of an admin API
    #[arg(value_name = "CLUSTER", add = clusters())]
    near: String,
    /// Second cluster
    #[arg(value_name = "PEER", add = clusters())]
    far: String,
    /// Disconnect also if services lose their last healthy backends, or if Cilium cannot be changed
    #[arg(long)]
    force: bool,
    /// Only check whether services would lose their last healthy backends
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
  6  refused, because services have no healthy backend elsewhere";

impl Disconnect {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        // One of them may be unknown, because it no longer exists.
        let (near, far) = match (
            self.contexts.find(&self.near),
            self.contexts.find(&self.far),
        ) {
            (Err(error), Err(_)) => return Err(error),
            found => found,
        };
        runtime()?.block_on(async {
            let (near, far) = tokio::join!(
                with_name(open(near), &self.near),
                with_name(open(far), &self.far)
            );
            let (near_is_up, far_is_up) = (near.0.is_ok(), far.0.is_ok());
            let needs = [
                needs_peer(near.0.as_ref().ok().and_then(Member::landbridge), &far.1).await,
                needs_peer(far.0.as_ref().ok().and_then(Member::landbridge), &near.1).await,
            ];
            // With --force, a cluster that cannot answer is no reason to stop.
            let needs = needs.into_iter().map(|needs| {
                if self.force {
                    Ok(needs.unwrap_or(true))
                } else {
                    needs
                }
            });
            let is_safe = !needs.collect::<anyhow::Result<Vec<_>>>()?.contains(&true);
            if !is_safe && !self.force {
                eprintln!("nothing has changed; start backends elsewhere, or use --force");
                return Ok(ExitCode::from(REFUSED));
            }
            for (member, peer) in [(&near.0, &far.1), (&far.0, &near.1)] {
                if let (Ok(Member::Cilium(cilium)), false) = (member, self.force) {
                    let checked = cilium.check_removal(peer).await;
                    checked.context(
                        "nothing has changed; --force removes the peer from one cluster only",
                    )?;
                }
            }
            if self.dry_run {
                let errors: Vec<_> = [near.0, far.0]
                    .into_iter()
                    .filter_map(Result::err)
                    .collect();
                for error in &errors {
                    eprintln!("{} {error:#}", Mark::Bad);
                }
                if is_safe && errors.is_empty() {
                    print_line(format_args!(
                        "{} the clusters can be disconnected: services have other backends",
                        Mark::Good
                    ))?;
                }
                return Ok(if errors.is_empty() {
                    ExitCode::SUCCESS
                } else {
                    ExitCode::from(PARTIAL)
                });
            }
            let near_done = remove_peer(near.0, &far.1, far_is_up).await?;
            let far_done = remove_peer(far.0, &near.1, near_is_up).await?;
            match (near_done, far_done) {
                (true, true) => Ok(ExitCode::SUCCESS),
                (false, false) => Ok(ExitCode::FAILURE),
                _ => Ok(ExitCode::from(PARTIAL)),
            }
        })
    }
}

enum Member {
    Landbridge(Box<Cluster>),
    Cilium(Box<Cilium>),
}

impl Member {
    const fn landbridge(&self) -> Option<&Cluster> {
        if let Self::Landbridge(cluster) = self {
            Some(cluster)
        } else {
            None
        }
    }
}

async fn open(context: anyhow::Result<ClusterContext>) -> anyhow::Result<Member> {
    let context = context?;
    match Cluster::open(context.clone()).await {
        Ok(cluster) => Ok(Member::Landbridge(cluster.into())),
        Err(error) => Cilium::find(context, &CiliumOptions::default(), error)
            .await
            .map(|cilium| Member::Cilium(cilium.into())),
    }
}

/// Returns the cluster and its own name. The name of a cluster that is down is `fallback`.
async fn with_name(
    opening: impl Future<Output = anyhow::Result<Member>>,
    fallback: &str,
) -> (anyhow::Result<Member>, String) {
    let mut cluster = match opening.await {
        Ok(Member::Landbridge(cluster)) => cluster,
        Ok(Member::Cilium(cilium)) => {
            let name = cilium.name().to_owned();
            return (Ok(Member::Cilium(cilium)), name);
        }
        Err(error) => return (Err(error), fallback.to_owned()),
    };
    let description = cluster
        .api
        .describe_cluster(DescribeClusterRequest {})
        .await;
    match description {
        Ok(description) => (
            Ok(Member::Landbridge(cluster)),
            description.into_inner().name,
        ),
        Err(status) => (Err(cluster.error(&status)), fallback.to_owned()),
    }
}

/// Returns whether the clients of a cluster have their last healthy backends in `peer`, and names the services.
pub(super) async fn needs_peer(cluster: Option<&Cluster>, peer: &str) -> anyhow::Result<bool> {
    let Some(cluster) = cluster else {
        return Ok(false);
    };
    // The same question as before a drain.
    let request = DrainRequest {
        peer: peer.to_owned(),
        dry_run: true,
        ..DrainRequest::default()
    };
    let services = match cluster.api.clone().drain(request).await {
        Ok(response) => response.into_inner().last_backends,
        // It has no such peer. The removal says so.
        Err(status) if matches!(status.code(), Code::NotFound | Code::InvalidArgument) => {
            Vec::new()
        }
        Err(status) => return Err(cluster.error(&status).context("nothing has changed")),
    };
    if !services.is_empty() {
        let (services, peer) = (escaped(&services.join(", ")), escaped(peer));
        eprintln!(
            "{} clients in cluster {cluster} have the last healthy backends of {services} in cluster {peer}",
            Mark::Warning
        );
    }
    Ok(!services.is_empty())
}

async fn remove_from_cilium(cilium: &Cilium, peer: &str) -> anyhow::Result<bool> {
    let (removed, name, peer) = (
        cilium.remove_peer(peer).await,
        escaped(cilium.name()),
        escaped(peer),
    );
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
/// If the peer is down, its name comes from the command line and may be wrong.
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
    match cluster
        .api
        .remove_peer(RemovePeerRequest {
            peer: peer.to_owned(),
        })
        .await
    {
        Ok(response) => {
            let (removed, peer) = (response.into_inner().removed, escaped(peer));
            if !removed && !peer_is_up {
                eprintln!(
                    "{} cluster {cluster} has no peer {peer}, and {peer} does not respond to tell its own name: find the \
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
        Err(status) => {
            eprintln!("{} {:#}", Mark::Bad, cluster.error(&status));
            Ok(false)
        }
    }
}
