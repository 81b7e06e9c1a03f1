//! `clusterctl drill stop`: ends the faults of running drills, whoever has started them.

use std::collections::BTreeSet;
use std::process::ExitCode;

use clap::Args;
use landbridge_api::faults::faults_client::FaultsClient;
use landbridge_api::faults::{ListRequest, RemoveRequest};
use landbridge_output::{Mark, eprintln, escaped, print_line};

use crate::client::admin::{CALL_TIMEOUT, Cluster};
use crate::client::mesh::Mesh;
use crate::terminal::reading::Asking;
use crate::{PARTIAL, runtime};

/// Remove the faults of all running drills, including other users' drills
///
/// Each drill stops the next time it contacts a cluster, and then writes its report.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  clusterctl drill stop")]
pub(super) struct Stop {
    #[command(flatten)]
    asking: Asking,
}

impl Stop {
    /// Removes all injected faults from every reachable cluster, and prints their IDs.
    pub(super) fn run(&self) -> anyhow::Result<ExitCode> {
        runtime()?.block_on(async {
            let mut mesh = Mesh::of(
                self.asking.contexts()?,
                self.asking.timeout().max(CALL_TIMEOUT),
            )
            .await;
            let mut stopped_ids = BTreeSet::new();
            for member in &mesh.members {
                match stop(&member.cluster).await {
                    Ok(ids) => stopped_ids.extend(ids),
                    Err(status) => mesh.unreachable.push(member.cluster.error(&status)),
                }
            }

            for id in &stopped_ids {
                print_line(format_args!(
                    "{} stopped the fault {}",
                    Mark::Good,
                    escaped(id)
                ))?;
            }
            for error in &mesh.unreachable {
                eprintln!("{} {error:#}", Mark::Bad);
            }
            if stopped_ids.is_empty() && mesh.unreachable.is_empty() {
                print_line("no drill is injecting a fault")?;
            }

            Ok(if mesh.unreachable.is_empty() {
                ExitCode::SUCCESS
            } else {
                ExitCode::from(PARTIAL)
            })
        })
    }
}

/// Stops all faults in a cluster, and returns their IDs.
async fn stop(cluster: &Cluster) -> Result<Vec<String>, tonic::Status> {
    let mut client = FaultsClient::new(cluster.channel.clone());
    let faults = client.list(ListRequest {}).await?.into_inner().faults;
    let ids: Vec<String> = faults
        .into_iter()
        .filter_map(|active| Some(active.fault?.id))
        .collect();

    for id in &ids {
        client
            .remove(RemoveRequest {
                id: id.clone(),
                stop: true,
            })
            .await?;
    }
    Ok(ids)
}
