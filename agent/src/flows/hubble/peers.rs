//! Hubble's service `peer.Peer`: tells Hubble Relay the nodes of this cluster.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt};
use landbridge_agent_mesh::MeshNode;
use landbridge_api::certificates::hubble_server_name;
use landbridge_api::hubble::peer::peer_server::Peer;
use landbridge_api::hubble::peer::{
    ChangeNotification, ChangeNotificationType, NotifyRequest, Tls,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::datapath::view::NodeView;
use crate::flows::clients::ClientLimit;

/// The minimum delay before an unchanged node list is checked again.
const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct PeerService {
    pub(crate) view: NodeView,
    /// The port of the Hubble Observer service, which is the same on all nodes.
    pub(crate) port: u16,
    pub(crate) has_tls: bool,
    pub(crate) clients: ClientLimit,
    pub(crate) stop: CancellationToken,
}

/// The Hubble peer notification for each node of the cluster, by node name.
type Peers = BTreeMap<String, ChangeNotification>;

/// The state of one Hubble client's node watch: the nodes that the client knows about, and the
/// changes that it has yet to receive.
struct Subscription {
    view: NodeView,
    port: u16,
    has_tls: bool,
    known: Peers,
    changes: VecDeque<ChangeNotification>,
}

#[tonic::async_trait]
impl Peer for PeerService {
    type NotifyStream = Pin<Box<dyn Stream<Item = Result<ChangeNotification, Status>> + Send>>;

    async fn notify(
        &self,
        _: Request<NotifyRequest>,
    ) -> Result<Response<Self::NotifyStream>, Status> {
        let client = self.clients.admit()?;
        let subscription = Subscription {
            view: self.view.clone(),
            port: self.port,
            has_tls: self.has_tls,
            known: Peers::new(),
            changes: VecDeque::new(),
        };
        let changes = stream::unfold(
            (subscription, client),
            |(mut subscription, client)| async move {
                let change = subscription.next().await?;
                Some((Ok(change), (subscription, client)))
            },
        );
        Ok(Response::new(Box::pin(
            changes.take_until(self.stop.clone().cancelled_owned()),
        )))
    }
}

impl Subscription {
    /// Waits for the next change to the cluster's node list. Returns `None` if the agent stops.
    async fn next(&mut self) -> Option<ChangeNotification> {
        loop {
            if let Some(change) = self.changes.pop_front() {
                return Some(change);
            }

            let nodes = self.view.cluster_nodes().await.ok()?;
            let nodes: Peers = nodes
                .iter()
                .map(|node| (node.name.to_string(), self.notification(node)))
                .collect();
            self.changes = changes(&self.known, &nodes).into();
            self.known = nodes;

            if self.changes.is_empty() {
                sleep(INTERVAL).await;
                self.view.status_changed().await;
            }
        }
    }

    fn notification(&self, node: &MeshNode) -> ChangeNotification {
        let server_name = hubble_server_name(node.name.node.as_str(), node.name.cluster.as_str());
        ChangeNotification {
            name: node.name.to_string(),
            address: SocketAddr::new(node.node_ip, self.port).to_string(),
            r#type: ChangeNotificationType::PeerAdded.into(),
            tls: self.has_tls.then_some(Tls { server_name }),
        }
    }
}

/// Returns the add, update and delete notifications that bring a client's list of Hubble peers from
/// `known` to `nodes`.
fn changes(known: &Peers, nodes: &Peers) -> Vec<ChangeNotification> {
    let notification =
        |kind: ChangeNotificationType, peer: &ChangeNotification| ChangeNotification {
            r#type: kind.into(),
            ..peer.clone()
        };
    let deleted = known.iter().filter(|(name, _)| !nodes.contains_key(*name));
    let deleted = deleted.map(|(_, peer)| notification(ChangeNotificationType::PeerDeleted, peer));
    let changed = nodes
        .iter()
        .filter_map(|(name, peer)| match known.get(name) {
            None => Some(notification(ChangeNotificationType::PeerAdded, peer)),
            Some(known_peer) if known_peer != peer => {
                Some(notification(ChangeNotificationType::PeerUpdated, peer))
            }
            Some(_) => None,
        });
    deleted.chain(changed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_the_nodes_and_then_changes() {
        let peers = |nodes: &[(&str, &str)]| {
            let peer = |(name, address): &(&str, &str)| {
                let (name, address) = ((*name).to_owned(), (*address).to_owned());
                (
                    name.clone(),
                    ChangeNotification {
                        name,
                        address,
                        r#type: 1,
                        tls: None,
                    },
                )
            };
            nodes.iter().map(peer).collect::<Peers>()
        };
        let before = peers(&[
            ("a/a1", "10.0.0.1:4244"),
            ("a/a2", "10.0.0.2:4244"),
            ("a/a3", "10.0.0.3:4244"),
        ]);
        let after = peers(&[
            ("a/a1", "10.0.0.1:4244"),
            ("a/a2", "10.0.0.9:4244"),
            ("a/a4", "10.0.0.4:4244"),
        ]);
        let found = |known: &Peers, nodes: &Peers| {
            let changes = changes(known, nodes).into_iter();
            changes
                .map(|change| (change.name.clone(), change.r#type()))
                .collect::<Vec<_>>()
        };
        let change = |name: &str, kind| (name.to_owned(), kind);
        let [added, deleted, updated] = [
            ChangeNotificationType::PeerAdded,
            ChangeNotificationType::PeerDeleted,
            ChangeNotificationType::PeerUpdated,
        ];
        assert_eq!(
            found(&Peers::new(), &before),
            ["a/a1", "a/a2", "a/a3"].map(|name| change(name, added))
        );
        let expected = [
            change("a/a3", deleted),
            change("a/a2", updated),
            change("a/a4", added),
        ];
        assert_eq!(found(&before, &after), expected);
        assert!(found(&after, &after).is_empty());
    }
}
