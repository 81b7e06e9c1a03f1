//! Limits the calls that the relay serves at the same time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use landbridge_kvstore_schema::ClusterName;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::access::Client;

/// Maximum number of this cluster's clients that read flows concurrently.
const MAX_CLIENTS: usize = 64;
/// Maximum number of concurrent calls per connected cluster.
const MAX_CALLS_OF_PEER: usize = 8;
/// Maximum number of concurrent calls to the flow relay from all connected clusters together. Each
/// agent has capacity for this many calls on top of those from this cluster's clients.
const MAX_CALLS_OF_PEERS: usize = 32;
/// Maximum number of flow streams from agents and peer relays, over all clients. If no client
/// reads, these streams buffer 256 MiB in total. Half of them are enough for a peer to read from
/// all nodes of the largest cluster.
const MAX_STREAMS: usize = 16_384;
/// Maximum number of flow streams that the relay opens to local agents on behalf of all connected
/// clusters together.
const MAX_STREAMS_OF_PEERS: usize = MAX_STREAMS / 2;

pub(super) struct Limits {
    clients: Arc<Semaphore>,
    each_peer: Mutex<BTreeMap<ClusterName, Arc<Semaphore>>>,
    peers: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    streams_of_peers: Arc<Semaphore>,
}

/// The semaphore permits that a call to the flow relay holds. Dropping them frees its capacity.
pub(super) type Permits = Vec<OwnedSemaphorePermit>;

impl Limits {
    pub(super) fn new() -> Self {
        Self {
            clients: limit(MAX_CLIENTS),
            each_peer: Mutex::default(),
            peers: limit(MAX_CALLS_OF_PEERS),
            streams: limit(MAX_STREAMS),
            streams_of_peers: limit(MAX_STREAMS_OF_PEERS),
        }
    }

    /// Reserves capacity for a client call that streams flows from the given number of agents and
    /// peer relays.
    pub(super) fn admit(&self, client: &Client, servers: usize) -> Result<Permits, Status> {
        let streams = |limit| {
            take(
                limit,
                servers,
                "clients are already reading from too many nodes",
            )
        };
        let mut permits = match client {
            Client::Own => {
                vec![take(
                    &self.clients,
                    1,
                    &format!("{MAX_CLIENTS} clients read flows already"),
                )?]
            }
            Client::Peer(peer) => {
                let reason = format!(
                    "{MAX_CALLS_OF_PEER} clients of cluster {peer} are already reading flows"
                );
                vec![
                    take(&self.of_peer(peer), 1, &reason)?,
                    take(
                        &self.peers,
                        1,
                        "too many clients of connected clusters are already reading flows",
                    )?,
                    streams(&self.streams_of_peers)?,
                ]
            }
        };
        permits.push(streams(&self.streams)?);
        Ok(permits)
    }

    /// Admits a unary call. This cluster's clients are always admitted, so that `hubble status` works
    /// when the relay is at its limit.
    pub(super) fn admit_short(&self, client: &Client) -> Result<Permits, Status> {
        if *client == Client::Own {
            Ok(Permits::new())
        } else {
            self.admit(client, 0)
        }
    }

    fn of_peer(&self, peer: &ClusterName) -> Arc<Semaphore> {
        let mut limits = self
            .each_peer
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        // Remove unused semaphores. Each outstanding permit holds a reference to its semaphore.
        limits.retain(|_, limit| Arc::strong_count(limit) > 1);
        Arc::clone(
            limits
                .entry(peer.clone())
                .or_insert_with(|| limit(MAX_CALLS_OF_PEER)),
        )
    }
}

fn limit(permits: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(permits))
}

fn take(
    limit: &Arc<Semaphore>,
    permits: usize,
    reason: &str,
) -> Result<OwnedSemaphorePermit, Status> {
    let taken =
        Arc::clone(limit).try_acquire_many_owned(u32::try_from(permits).unwrap_or(u32::MAX));
    taken.map_err(|_| {
        Status::resource_exhausted(format!("{reason}: close some, or try again later"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_cannot_take_the_places_of_others() {
        let limits = Limits::new();
        let [lyon, rome] =
            ["lyon", "rome"].map(|name| Client::Peer(ClusterName::new(name).unwrap()));
        let fill = |client, servers| {
            std::iter::from_fn(|| limits.admit(client, servers).ok()).collect::<Vec<_>>()
        };
        let calls = fill(&lyon, 3);
        assert_eq!(calls.len(), MAX_CALLS_OF_PEER);
        assert!(
            limits
                .admit_short(&lyon)
                .unwrap_err()
                .message()
                .contains("8 clients of cluster lyon")
        );
        assert!(limits.admit(&rome, 3).is_ok());
        drop(calls);

        let large_calls = fill(&lyon, 5000);
        assert_eq!(fill(&Client::Own, 5000).len(), 2);
        assert_eq!(large_calls.len(), 1);

        let _clients = fill(&Client::Own, 1);
        assert!(limits.admit_short(&Client::Own).is_ok());
    }
}
