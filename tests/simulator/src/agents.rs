//! Simulated agents: clients that watch what an agent watches, and only count the bytes.
//!
//! They write no reports, and have no leases. Each selects a few pods of every peer, as a real agent
//! with some traffic and a policy does. A store without selections sends them all pods.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::{Stream, StreamExt as _, stream};
use landbridge_kvstore_schema::{ANY_CLUSTER, RecordSelection, Topic};
use landbridge_pki::Pki;
use landbridge_pki::user::User;
use prost::Message as _;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::Streaming;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};

use crate::etcd::etcdserverpb::watch_client::WatchClient;
use crate::etcd::etcdserverpb::watch_request::RequestUnion;
use crate::etcd::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use crate::records::NAMESPACE;
use crate::shape::{NodeId, OWN_CLUSTER, PodId, Shape, cluster_name, identity};

/// The prefix of the records that an agent selects.
const CACHE_PREFIX: &str = "cilium/cache";

/// The prefixes that an agent watches (`agent/src/store/feeds.rs`), without their final slash.
const PREFIXES: [&str; 6] = [
    "cilium/cluster-config",
    "cilium/synced",
    "cilium/state",
    CACHE_PREFIX,
    "landbridge/local",
    "landbridge/shared",
];

/// How often an agent asks an idle watch for a progress notification.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// The number of pods in the mesh with which each agent's node exchanges traffic.
const CALLED_POD_COUNT: usize = 200;

/// The agents of the simulated nodes in the real node's cluster. Each has its own certificate and
/// connection. They disconnect when this is dropped.
pub struct SimulatedAgents {
    watches: JoinSet<Result<()>>,
    received_bytes: Arc<AtomicU64>,
}

impl SimulatedAgents {
    /// Connects the agents of the first `count` nodes to the store at `url`, and waits until all their
    /// watches are open. `pki_folder` has the cluster's CA. The agents do not list the existing records.
    ///
    /// # Errors
    /// If the CA cannot be read, or the store refuses an agent.
    pub async fn connect(
        url: &str,
        pki_folder: &Path,
        count: u32,
        peer_ids: RangeInclusive<u8>,
        peers: Shape,
    ) -> Result<Self> {
        let pki = Pki::load(pki_folder, &cluster_name(OWN_CLUSTER), SystemTime::now())?;
        let mut agents = Self {
            watches: JoinSet::new(),
            received_bytes: Arc::default(),
        };

        for index in 0..count {
            let node = NodeId {
                cluster: OWN_CLUSTER,
                index,
            };
            let channel = connect_as(node, url, &pki).await;
            let channel =
                channel.with_context(|| format!("the agent of {} cannot connect", node.name()))?;

            let selection = selection_of(index, peer_ids.clone(), peers);
            for prefix in PREFIXES {
                let responses = open_watch(channel.clone(), prefix, &selection).await?;
                let received_bytes = Arc::clone(&agents.received_bytes);
                agents.watches.spawn(count_bytes(responses, received_bytes));
            }
        }
        Ok(agents)
    }

    /// Returns the size of all changes that the watches have delivered, without the overhead of gRPC and TLS.
    ///
    /// # Errors
    /// If a watch has ended, because the figure would then be too low.
    pub fn received_bytes(&mut self) -> Result<u64> {
        if let Some(outcome) = self.watches.try_join_next() {
            outcome??;
        }
        Ok(self.received_bytes.load(Relaxed))
    }
}

async fn connect_as(node: NodeId, url: &str, pki: &Pki) -> Result<Channel> {
    let credentials = pki.issue_client(&User::Agent(node.name()), SystemTime::now())?;
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(credentials.ca))
        .identity(Identity::from_pem(credentials.certificate, credentials.key));

    let endpoint = Channel::from_shared(url.to_owned())?.tls_config(tls)?;
    Ok(endpoint.connect().await?)
}

/// Returns the records that an agent needs: the services, some pods that its node calls, and one
/// workload in all peers that its policies select. Each agent needs other pods.
fn selection_of(agent: u32, peer_ids: RangeInclusive<u8>, peers: Shape) -> RecordSelection {
    let mut selection = RecordSelection::of(ANY_CLUSTER, Topic::IdentitiesIn(NAMESPACE.into()));
    selection.insert(ANY_CLUSTER, Topic::ServicesIn(NAMESPACE.into()));

    for cluster in peer_ids.clone() {
        let workload = identity(cluster, agent % peers.identities);
        selection.insert(cluster_name(cluster).as_str(), Topic::PodsWith(workload.0));
    }

    if peers.pods == 0 {
        return selection;
    }

    let mut rng = fastrand::Rng::with_seed(agent.into());
    for cluster in peer_ids.cycle().take(CALLED_POD_COUNT) {
        let index = rng.u32(..peers.pods);
        let address = peers.address_of(PodId { cluster, index });
        selection.insert(cluster_name(cluster).as_str(), Topic::PodAt(address.into()));
    }
    selection
}

async fn open_watch(
    channel: Channel,
    prefix: &str,
    selection: &RecordSelection,
) -> Result<Streaming<WatchResponse>> {
    let record_selection = if prefix == CACHE_PREFIX {
        selection.encode()
    } else {
        Vec::new()
    };

    // The character `0` follows the slash in ASCII.
    let create = WatchCreateRequest {
        key: format!("{prefix}/").into(),
        range_end: format!("{prefix}0").into(),
        record_selection,
        value_deltas: true,
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };

    let requests = stream::iter([request]).chain(progress_requests());
    let mut responses = WatchClient::new(channel)
        .watch(requests)
        .await?
        .into_inner();
    let created = responses
        .message()
        .await?
        .context("the store has ended the stream")?;

    ensure!(
        created.created && !created.canceled,
        "the store refuses to watch {prefix}: {}",
        created.cancel_reason
    );
    Ok(responses)
}

fn progress_requests() -> impl Stream<Item = WatchRequest> {
    stream::repeat(()).then(async |()| {
        sleep(PROGRESS_INTERVAL).await;
        WatchRequest {
            request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
        }
    })
}

/// Runs until the watch ends, which is always an error.
async fn count_bytes(
    mut responses: Streaming<WatchResponse>,
    received_bytes: Arc<AtomicU64>,
) -> Result<()> {
    while let Some(response) = responses.message().await? {
        ensure!(
            !response.canceled,
            "the store has canceled a watch: {}",
            response.cancel_reason
        );
        if !response.events.is_empty() {
            received_bytes.fetch_add(response.encoded_len() as u64, Relaxed);
        }
    }
    bail!("the store has ended a watch")
}
