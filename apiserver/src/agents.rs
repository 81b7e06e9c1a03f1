//! gRPC connections to the agents of this cluster.
//!
//! ```text
//! AgentConnections::channel(node) ─► record of the node: addresses ─┬─► port 4244 of its agent
//!                                    certificate for admin-… ───────┘   (mutual TLS)
//! ```
//!
//! - There is at most one connection for each node, which all callers share.
//! - A channel reconnects automatically, with the current certificate. The channel is replaced when
//!   the node's IPs change, so request the channel before each call instead of keeping it.

mod credentials;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use landbridge_api::certificates::hubble_server_name;
use landbridge_kvstore_schema::{AddressType, ClusterName, Node, NodeAddress, ObjectName};
use landbridge_pki::Pki;
use tonic::transport::Channel;

use self::credentials::AgentCredentials;
use crate::mutual_tls;
use crate::store::RecordView;

/// The port on which agents accept gRPC calls from Hubble Relay and from apiservers.
pub const AGENT_PORT: u16 = 4244;

/// A pool of gRPC connections to the agents of this cluster. Clones share the same pool.
#[derive(Clone, Debug)]
pub struct AgentConnections(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    cluster: ClusterName,
    nodes: RecordView<ObjectName, Node>,
    port: u16,
    credentials: Arc<AgentCredentials>,
    channels: Mutex<BTreeMap<ObjectName, AgentChannel>>,
}

#[derive(Debug)]
struct AgentChannel {
    addresses: Vec<SocketAddr>,
    channel: Channel,
}

impl AgentConnections {
    /// Creates an empty connection pool. `port` is the agents' port, normally [`AGENT_PORT`].
    pub fn new(
        cluster: ClusterName,
        nodes: RecordView<ObjectName, Node>,
        pki: Arc<Pki>,
        port: u16,
    ) -> Self {
        let credentials = Arc::new(AgentCredentials::new(pki));
        Self(Arc::new(Inner {
            cluster,
            nodes,
            port,
            credentials,
            channels: Mutex::default(),
        }))
    }

    /// Returns the names of all nodes.
    ///
    /// # Errors
    /// [`AgentError::Starting`] until the cluster's objects are read.
    pub fn nodes(&self) -> Result<Vec<ObjectName>, AgentError> {
        let nodes = self.0.nodes.borrow();
        Ok(nodes
            .as_ref()
            .ok_or(AgentError::Starting)?
            .records
            .keys()
            .cloned()
            .collect())
    }

    /// Returns where the agent of a node listens.
    pub fn address(&self, node: &ObjectName) -> Option<SocketAddr> {
        let nodes = self.0.nodes.borrow().clone()?;
        addresses(nodes.records.get(node)?, self.0.port)
            .first()
            .copied()
    }

    /// Returns the gRPC channel to a node's agent, which connects on first use. The channel is
    /// cached until the node's IPs change.
    ///
    /// # Errors
    /// [`AgentError`] if the node is unknown or has no IP, or if the apiserver is still starting.
    pub fn channel(&self, node: &ObjectName) -> Result<Channel, AgentError> {
        let inner = &self.0;
        let nodes = inner.nodes.borrow().clone().ok_or(AgentError::Starting)?;
        let mut channels = inner
            .channels
            .lock()
            .unwrap_or_else(PoisonError::into_inner);

        // Drop the channels of deleted nodes, so that the cache does not grow without bound.
        if channels.len() > nodes.records.len() {
            channels.retain(|name, _| nodes.records.contains_key(name));
        }

        let unknown_node_error = || AgentError::NoNode {
            node: node.clone(),
            cluster: inner.cluster.clone(),
        };
        let addresses = addresses(
            nodes.records.get(node).ok_or_else(unknown_node_error)?,
            inner.port,
        );
        if addresses.is_empty() {
            return Err(AgentError::NoAddress { node: node.clone() });
        }

        if let Some(entry) = channels
            .get(node)
            .filter(|entry| entry.addresses == addresses)
        {
            return Ok(entry.channel.clone());
        }

        let channel = inner.open(node, addresses.clone());
        channels.insert(
            node.clone(),
            AgentChannel {
                addresses,
                channel: channel.clone(),
            },
        );
        Ok(channel)
    }
}

impl Inner {
    fn open(&self, node: &ObjectName, addresses: Vec<SocketAddr>) -> Channel {
        let name = hubble_server_name(node.as_str(), self.cluster.as_str());
        let credentials = Arc::clone(&self.credentials);
        mutual_tls::channel(move || {
            let addresses = addresses.clone();
            let name = name.clone();
            let config = credentials.config(SystemTime::now());
            async move { mutual_tls::connect(&addresses, &name, config?).await }
        })
    }
}

/// Returns the addresses of a node's agent: the internal node IPs or, failing that, the external IPs.
fn addresses(node: &Node, port: u16) -> Vec<SocketAddr> {
    let addresses_of_type = |address_type: AddressType| {
        let node_addresses = node
            .addresses
            .iter()
            .filter(move |address| address.address_type == address_type);
        node_addresses
            .map(|NodeAddress { ip, .. }| SocketAddr::new(*ip, port))
            .collect::<Vec<_>>()
    };
    let internal = addresses_of_type(AddressType::InternalIp);
    if internal.is_empty() {
        addresses_of_type(AddressType::ExternalIp)
    } else {
        internal
    }
}

/// The reason why a gRPC channel to a node's agent cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("the apiserver is starting and has not read its store yet; try again in a moment")]
    Starting,
    #[error("cluster {cluster} has no node {node}")]
    NoNode {
        node: ObjectName,
        cluster: ClusterName,
    },
    #[error("node {node} has no address")]
    NoAddress { node: ObjectName },
}

pub mod certificates;
pub mod relay;
#[cfg(test)]
mod tests;
pub(crate) mod token_review;
