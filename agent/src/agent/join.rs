//! Joins the cluster: obtains the agent's client certificate and the node's pod network.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use landbridge_agent_mesh::{LocalNode, OtherCni};
use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, KvClient};
use landbridge_kvstore_schema::{Keyspace, Node, NodeEpochs, Origin, RecordName};
use tokio::time::sleep;
use tracing::warn;

use crate::config::Config;
use crate::datapath::endpoints::address_history::AddressHistory;
use crate::datapath::state_dir::StateDir;
use crate::host::node_network::{Uplink, Uplinks};
use crate::host::pod_cidr::PodCidr;
use crate::host::pod_network::PodNetwork;
use crate::store::apiservers;

/// How long the agent of a new node waits for the node's record to appear in the store.
const NODE_RECORD_TIMEOUT: Duration = Duration::from_mins(2);
const NODE_RECORD_INTERVAL: Duration = Duration::from_millis(500);
/// How often the agent logs that it is still waiting for its node record.
const NODE_RECORD_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the network of this node's pods. Only a new node has to wait for the store.
///
/// # Errors
/// If a new node gets no certificate or no pod CIDR in time, or if the node cannot use CNI chaining.
pub(super) async fn join_cluster(
    config: &Config,
    store: &KvClient,
    uplinks: &Uplinks,
    state: &StateDir,
) -> anyhow::Result<PodNetwork> {
    let joining = async {
        if let Some(source) = &config.store.certificate_source {
            source.obtain(store).await?;
        }

        if config.node.other_cni == OtherCni::Chained {
            chained_network(uplinks, state)
        } else {
            pod_cidr(&config.node.local, store, state)
                .await
                .map(PodNetwork::Cidr)
        }
    };

    // Keep the apiserver addresses up to date, because apiservers may start or move while this node
    // waits to join the cluster.
    tokio::select! {
        pods = joining => pods,
        never = apiservers::follow(config.store.apiservers_file.as_deref(), store) => never,
    }
}

/// Returns the pod network of a node in CNI chaining mode, where another CNI assigns the pod IPs.
fn chained_network(uplinks: &Uplinks, state: &StateDir) -> anyhow::Result<PodNetwork> {
    if state.pod_cidr()?.is_some() {
        bail!(
            "--chained: Landbridge was the CNI of this node; drain it, and run landbridge-agent cleanup first"
        );
    }
    if let Some(vpn) = uplinks.vpn() {
        bail!(
            "--chained: the programs for the VPN interface {} would bypass the other CNI's programs; set --uplink to an Ethernet interface",
            vpn.name
        );
    }

    let mut addresses = uplinks.iter().take(1).flat_map(Uplink::addresses);
    let first = addresses
        .next()
        .with_context(|| format!("--chained: the uplink {uplinks} has no address"))?;
    Ok(PodNetwork::Chained {
        first,
        second: addresses.next(),
    })
}

/// Returns the node's pod CIDR from the state directory. If none is saved, polls the store until
/// the node's record has a pod CIDR, and saves it. Gives up after [`NODE_RECORD_TIMEOUT`].
async fn pod_cidr(
    local: &LocalNode,
    client: &KvClient,
    state: &StateDir,
) -> anyhow::Result<PodCidr> {
    if let Some(cidr) = state.pod_cidr()? {
        return Ok(cidr);
    }

    let keyspace = Keyspace::state(local.cluster.clone());
    let key = keyspace.key(&RecordName::Node(local.node.clone()));
    // Each agent writes this store key for its node, so if the key exists, an agent has run under
    // this node name before.
    let epochs_key = NodeEpochs::key(&local.node).to_string();
    let origin = Origin {
        keyspace,
        cluster_id: local.id,
    };

    let started_at = Instant::now();
    let mut next_log = started_at;
    loop {
        let reason = match tokio::try_join!(client.get(&key), client.get(&epochs_key)) {
            Ok((Some(entry), earlier_agent_record)) => {
                let node = Node::decode(&origin, &local.node, &entry.value)?;
                let v4 = node.ipv4_pod_cidrs.first().copied();
                match PodCidr::new(v4, node.ipv6_pod_cidrs.first().copied())? {
                    Some(cidr) => {
                        // An agent ran here before, but no pod CIDR is saved, so the node was
                        // reinstalled or has a new CIDR. Record that any pod IP may have belonged
                        // to an earlier pod.
                        if earlier_agent_record.is_some() {
                            state.save_address_history(&AddressHistory::lost())?;
                        }
                        state.save_pod_cidr(cidr)?;
                        return Ok(cidr);
                    }
                    None => format!("record {key} has no PodCIDR"),
                }
            }
            Ok((None, _)) => format!(
                "no record {key}: check that the Node object {} exists",
                local.node
            ),
            Err(ClientError::PermissionDenied { .. }) => format!(
                "the store does not admit agent-{0} yet: check that the Node object {0} exists",
                local.node
            ),
            Err(error) => chain(&error),
        };

        if started_at.elapsed() >= NODE_RECORD_TIMEOUT {
            bail!("no PodCIDR for this node after {NODE_RECORD_TIMEOUT:?}: {reason}");
        }
        if Instant::now() >= next_log {
            warn!(reason, "waiting for the PodCIDR of this node");
            next_log = Instant::now() + NODE_RECORD_LOG_INTERVAL;
        }
        sleep(NODE_RECORD_INTERVAL).await;
    }
}
