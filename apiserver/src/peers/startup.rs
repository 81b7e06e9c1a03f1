//! Defines the command-line flags for connected clusters, and starts the tasks that watch them.

use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_daemon::Tasks;
use tokio::sync::watch;

use super::key_files::KeyFiles;
use super::shared_keys::SharedKeys;
use super::{PeerStates, PeersContext};
use crate::cluster::{ClusterContext, PublisherRole};

/// The flags for connected clusters.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Connected clusters")]
pub struct PeerArgs {
    /// Give agents the credentials for the stores of connected clusters, so that agents with
    /// --direct-peers can watch those stores directly
    #[arg(long)]
    pub direct_peers: bool,
}

/// The client keys with which this apiserver connects to peer clusters, and the state of each
/// connection.
pub(crate) struct RunningPeers {
    pub(crate) keys: SharedKeys,
    pub(crate) states: PeerStates,
}

/// Starts copying the records of all peers to the local store.
pub(crate) fn start(
    cluster: &ClusterContext<'_>,
    args: &PeerArgs,
    role: &PublisherRole,
    tasks: &mut Tasks,
) -> anyhow::Result<RunningPeers> {
    let keys = SharedKeys {
        files: KeyFiles::open(cluster.data_dir.join("peers"))?,
        store: cluster.store.client().clone(),
        pki: Arc::clone(&cluster.pki),
    };
    let context = PeersContext {
        local_store: role.store.clone(),
        origin: cluster.settings.origin.clone(),
        cidrs: cluster.settings.cidrs.clone(),
        objects: cluster.objects.clone(),
        records: cluster.records.clone(),
        keys: keys.clone(),
        has_direct_peers: args.direct_peers,
        is_publisher: role.is_publisher.clone(),
    };

    let cilium_confirmer = super::epochs::cilium::CiliumConfirmer {
        cluster: context.origin.keyspace.cluster.clone(),
        store: cluster.store.client().clone(),
        peers: cluster.records.peers.clone(),
        watching_users: cluster.store.watching_users(),
    };
    tasks.spawn_cancellable("epochs of Cilium peers", cilium_confirmer.run());

    let (states_sender, states) = watch::channel(BTreeMap::new());
    tasks.spawn_cancellable("epochs", super::epochs::run(context.clone()));
    tasks.spawn_cancellable("peer watchers", super::run(context, states_sender));

    Ok(RunningPeers { keys, states })
}
