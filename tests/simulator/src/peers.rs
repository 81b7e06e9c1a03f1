//! Simulated peers: stores that speak the read-only part of etcd's API, and compute their records.
//!
//! A store keeps its keys, but no values. It computes the keys of pods only when they are first read.
//! It has no history for listings, so a change during a listing is both listed and watched.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use landbridge_kvstore_schema::Kind;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status, Streaming};

use crate::access::Credentials;
use crate::etcd::etcdserverpb::kv_server::{Kv, KvServer};
use crate::etcd::etcdserverpb::watch_request::RequestUnion;
use crate::etcd::etcdserverpb::watch_server::{Watch, WatchServer};
use crate::etcd::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, WatchRequest, WatchResponse,
};
use crate::etcd::mvccpb::{Event, KeyValue};
use crate::records::{Record, Records};
use crate::shape::{NodeId, Shape};

/// The revision of the records that a store has from the start.
const FIRST_REVISION: i64 = 1;
/// The watch ID of a progress notification that applies to all watches of a stream.
const ALL_WATCHES: i64 = -1;
const WATCH_QUEUE_LEN: usize = 16;

/// The stores of all simulated peers. They stop listening when this is dropped.
pub struct SimulatedPeers {
    peers: Vec<Peer>,
    shape: Shape,
    /// The number of changes so far, which selects the peer for the next change.
    change_count: usize,
    _servers: JoinSet<Result<(), tonic::transport::Error>>,
}

struct Peer {
    store: Store,
    address: SocketAddr,
    node_count: u32,
    identity_count: u32,
    changed_pod_count: u32,
}

impl SimulatedPeers {
    /// Starts a store for each of `ids`, at a port of its own on `ip`. The stores accept any client.
    ///
    /// # Errors
    /// If a port cannot be opened, or the certificate is invalid.
    pub async fn start(
        ids: RangeInclusive<u8>,
        shape: Shape,
        ip: IpAddr,
        credentials: &Credentials,
    ) -> Result<Self> {
        let identity = Identity::from_pem(&credentials.certificate, &credentials.key);
        let tls = ServerTlsConfig::new().identity(identity);
        let mut servers = JoinSet::new();
        let mut peers = Vec::new();

        for cluster in ids {
            let store = Store::new(cluster, shape);
            let listener = TcpListener::bind((ip, 0)).await?;
            let address = listener.local_addr()?;

            let server = Server::builder()
                .tls_config(tls.clone())?
                .add_service(KvServer::new(store.clone()))
                .add_service(WatchServer::new(store.clone()));
            let connections = TcpIncoming::from(listener).with_nodelay(Some(true));
            servers.spawn(server.serve_with_incoming(connections));

            peers.push(Peer {
                store,
                address,
                node_count: shape.nodes,
                identity_count: shape.identities,
                changed_pod_count: 0,
            });
        }

        Ok(Self {
            peers,
            shape,
            change_count: 0,
            _servers: servers,
        })
    }

    /// Returns the ID of each peer, and the URL of its store.
    pub fn urls(&self) -> impl Iterator<Item = (u8, String)> {
        let peers = self.peers.iter();
        peers.map(|peer| (peer.store.0.cluster, format!("https://{}", peer.address)))
    }

    /// Adds a node to the next peer. The peers take turns in all kinds of changes.
    pub fn add_node(&mut self) {
        let peer = self.next_peer();
        peer.store.put(Record::Node(peer.node_count));
        peer.node_count += 1;
    }

    pub fn add_identity(&mut self) {
        let peer = self.next_peer();
        peer.store.put(Record::Identity(peer.identity_count));
        peer.identity_count += 1;
    }

    /// Gives a pod another identity. The backends of services are changed last.
    pub fn change_pod(&mut self) {
        let pod_count = self.shape.pods;
        let peer = self.next_peer();

        peer.store.put(Record::Pod {
            index: peer.changed_pod_count % pod_count,
            version: 1 + peer.changed_pod_count / pod_count,
        });
        peer.changed_pod_count += 1;
    }

    /// Makes the peer of `stalled_node` confirm all present and future epochs of the real cluster,
    /// except that this node stays at `stalled_epoch`. Until then, a peer sends no confirmations.
    pub fn confirm_all_epochs_but(&self, stalled_node: NodeId, stalled_epoch: u64) {
        let mut stores = self.peers.iter().map(|peer| &peer.store);
        if let Some(store) = stores.find(|store| store.0.cluster == stalled_node.cluster) {
            store.put(Record::Confirmations {
                stalled_node: stalled_node.index,
                stalled_epoch,
            });
        }
    }

    fn next_peer(&mut self) -> &mut Peer {
        let position = self.change_count % self.peers.len();
        self.change_count += 1;
        &mut self.peers[position]
    }
}

/// The store of one peer. Clones share their state.
#[derive(Clone)]
struct Store(Arc<Shared>);

struct Shared {
    cluster: u8,
    records: Records,
    state: Mutex<State>,
    /// Wakes the watches after a change.
    changes: watch::Sender<()>,
}

struct State {
    entries: BTreeMap<Vec<u8>, Entry>,
    has_pods: bool,
    /// All changes, oldest first. Each has the next revision.
    history: Vec<KeyValue>,
}

#[derive(Clone, Copy)]
struct Entry {
    record: Record,
    revision: i64,
}

/// The keys from `start` up to, but not including, `end`.
struct KeyRange {
    start: Vec<u8>,
    end: Vec<u8>,
}

/// The only watch of a stream.
struct OpenWatch {
    range: KeyRange,
    next_revision: i64,
}

impl KeyRange {
    /// An empty `range_end` selects only `key`, as in etcd's API.
    fn new(key: Vec<u8>, range_end: Vec<u8>) -> Self {
        let end = if range_end.is_empty() {
            [&key[..], &[0]].concat()
        } else {
            range_end
        };
        Self { start: key, end }
    }

    fn contains(&self, key: &[u8]) -> bool {
        (&self.start[..]..&self.end[..]).contains(&key)
    }
}

impl State {
    fn revision(&self) -> i64 {
        self.history
            .last()
            .map_or(FIRST_REVISION, |change| change.mod_revision)
    }

    /// Adds records that the store has had from the start, unless they have been changed since.
    fn load(&mut self, records: &Records, initial: impl Iterator<Item = Record>) {
        for record in initial {
            let entry = Entry {
                record,
                revision: FIRST_REVISION,
            };
            self.entries
                .entry(records.key(record).into())
                .or_insert(entry);
        }
    }
}

impl Store {
    fn new(cluster: u8, shape: Shape) -> Self {
        let records = Records::new(cluster, shape);
        let mut state = State {
            entries: BTreeMap::new(),
            has_pods: false,
            history: Vec::new(),
        };
        state.load(&records, records.all_but_pods());

        Self(Arc::new(Shared {
            cluster,
            records,
            state: Mutex::new(state),
            changes: watch::Sender::default(),
        }))
    }

    fn put(&self, record: Record) {
        let key = self.0.records.key(record).into_bytes();
        let mut state = self.state();
        let entry = Entry {
            record,
            revision: state.revision() + 1,
        };

        state.history.push(self.key_value(&key, entry));
        state.entries.insert(key, entry);
        self.0.changes.send_replace(());
    }

    fn list(&self, request: RangeRequest) -> RangeResponse {
        let range = KeyRange::new(request.key, request.range_end);
        let records = &self.0.records;
        let mut state = self.state();

        let pods = records.keyspace().watch_prefix(Kind::Ips);
        let needs_pods =
            range.start < pods.range_end() && pods.as_str().as_bytes() < &range.end[..];
        if needs_pods && !state.has_pods {
            state.load(records, records.pods());
            state.has_pods = true;
        }

        let limit = match usize::try_from(request.limit) {
            Ok(limit @ 1..) => limit,
            _ => usize::MAX,
        };
        let mut entries = state.entries.range(range.start..range.end);
        let mut response = RangeResponse {
            header: Some(self.header(state.revision())),
            count: entries.clone().count().try_into().unwrap_or(i64::MAX),
            ..RangeResponse::default()
        };

        if !request.count_only {
            let page = entries.by_ref().take(limit);
            response.kvs = page
                .map(|(key, entry)| self.key_value(key, *entry))
                .collect();
            response.more = entries.next().is_some();
        }
        response
    }

    /// Serves a watch stream until its client is gone.
    async fn serve_watch(
        self,
        mut requests: Streaming<WatchRequest>,
        responses: mpsc::Sender<Result<WatchResponse, Status>>,
    ) -> Option<()> {
        let mut changes = self.0.changes.subscribe();
        let RequestUnion::CreateRequest(create) = next_request(&mut requests).await? else {
            return None;
        };

        let revision = self.state().revision();
        let mut watch = OpenWatch {
            range: KeyRange::new(create.key, create.range_end),
            next_revision: match create.start_revision {
                0 => revision + 1,
                start => start,
            },
        };
        let created = WatchResponse {
            header: Some(self.header(revision)),
            created: true,
            ..WatchResponse::default()
        };
        responses.send(Ok(created)).await.ok()?;

        let mut wants_progress = false;
        loop {
            let events = self.new_events(&mut watch);
            let progress = WatchResponse {
                header: events.header,
                watch_id: ALL_WATCHES,
                ..WatchResponse::default()
            };

            if !events.events.is_empty() {
                responses.send(Ok(events)).await.ok()?;
            }
            if wants_progress {
                responses.send(Ok(progress)).await.ok()?;
            }

            wants_progress = tokio::select! {
                Ok(()) = changes.changed() => false,
                request = next_request(&mut requests) => match request? {
                    RequestUnion::ProgressRequest(_) => true,
                    RequestUnion::CreateRequest(_) | RequestUnion::CancelRequest(_) => return None,
                },
            };
        }
    }

    /// Returns the changes that `watch` has not delivered yet, and advances it.
    fn new_events(&self, watch: &mut OpenWatch) -> WatchResponse {
        let state = self.state();
        let delivered_count = state
            .history
            .partition_point(|change| change.mod_revision < watch.next_revision);
        watch.next_revision = state.revision() + 1;

        let changes = state.history[delivered_count..].iter();
        let events = changes
            .filter(|change| watch.range.contains(&change.key))
            .map(|change| Event {
                kv: Some(change.clone()),
                ..Event::default()
            });
        WatchResponse {
            header: Some(self.header(state.revision())),
            events: events.collect(),
            ..WatchResponse::default()
        }
    }

    fn key_value(&self, key: &[u8], entry: Entry) -> KeyValue {
        KeyValue {
            key: key.to_vec(),
            value: self.0.records.value(entry.record),
            create_revision: entry.revision,
            mod_revision: entry.revision,
            version: 1,
            lease: 0,
        }
    }

    fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.0.cluster.into(),
            member_id: 1,
            revision,
            raft_term: 1,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns `None` if the stream has ended or failed.
async fn next_request(requests: &mut Streaming<WatchRequest>) -> Option<RequestUnion> {
    match requests.message().await {
        Ok(Some(request)) => request.request_union,
        Ok(None) | Err(_) => None,
    }
}

#[tonic::async_trait]
impl Kv for Store {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        Ok(Response::new(self.list(request.into_inner())))
    }
}

#[tonic::async_trait]
impl Watch for Store {
    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<BoxStream<WatchResponse>>, Status> {
        let (responses, queue) = mpsc::channel(WATCH_QUEUE_LEN);

        // The task ends together with the client's stream.
        tokio::spawn(self.clone().serve_watch(request.into_inner(), responses));
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHAPE: Shape = Shape {
        pods: 30,
        identities: 2,
        ..Shape::of_nodes(3)
    };

    fn list(store: &Store, start: &[u8], end: &str) -> RangeResponse {
        store.list(RangeRequest {
            key: start.to_vec(),
            range_end: end.into(),
            limit: 20,
            ..RangeRequest::default()
        })
    }

    #[test]
    fn pods_are_computed_only_for_a_listing_that_includes_them() {
        let store = Store::new(2, SHAPE);
        store.put(Record::Pod {
            index: 0,
            version: 1,
        });

        let nodes = list(&store, b"cilium/state/nodes/", "cilium/state/nodes0");
        assert_eq!(nodes.kvs.len(), 3);
        assert!(!store.state().has_pods);

        let first_page = list(&store, b"cilium/state/", "cilium/state0");
        assert_eq!((first_page.count, first_page.more), (35, true));
        let changed = first_page
            .kvs
            .iter()
            .filter(|record| record.mod_revision == 2);
        assert_eq!(changed.count(), 1, "the changed pod keeps its version");

        let next_key = [&first_page.kvs[19].key[..], &[0]].concat();
        let last_page = list(&store, &next_key, "cilium/state0");
        assert_eq!((last_page.kvs.len(), last_page.more), (15, false));
    }
}
