//! Finds the pod or the node that a socket belongs to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_bpf_maps::identity;
use tokio::task::block_in_place;

use crate::datapath::endpoints::record::Attachment;
use crate::datapath::view::EndpointStatus;
use crate::host::network_namespace;

/// The pod or node that owns a socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SocketOwner {
    /// The IPs of the pod that owns the socket, or the node's router IPs if the node owns it.
    pub(super) addresses: Vec<IpAddr>,
    /// The security identity of the pod or node that owns the socket.
    pub(super) identity: u32,
}

impl SocketOwner {
    /// Returns the owner's address in the IP family of `destination`. Falls back to the owner's
    /// first address, so that a call in an unsupported family is still attributed to its client.
    pub(super) fn source_for(&self, destination: IpAddr) -> Option<IpAddr> {
        self.addresses
            .iter()
            .find(|address| address.is_ipv4() == destination.is_ipv4())
            .or(self.addresses.first())
            .copied()
    }
}

/// Caches the kernel's IDs (cookies) of the node's and the pods' network namespaces. Reading a
/// cookie is expensive, because a thread has to enter the namespace.
#[derive(Debug, Default)]
pub(super) struct SocketOwners {
    node: Option<u64>,
    /// The network namespace cookie of each pod, or `None` for a pod whose namespace cannot be
    /// entered.
    pods: BTreeMap<Attachment, Option<u64>>,
}

impl SocketOwners {
    /// Returns the owners of sockets by the cookie of their network namespace.
    pub(super) fn find(
        &mut self,
        cookies: &BTreeSet<u64>,
        endpoints: &[EndpointStatus],
        routers: &[IpAddr],
    ) -> BTreeMap<u64, SocketOwner> {
        self.update(endpoints);

        let node = SocketOwner {
            addresses: routers.to_vec(),
            identity: identity::HOST,
        };
        let node = self.node.map(|cookie| (cookie, node));
        let pods = endpoints.iter().filter_map(|endpoint| {
            let cookie = (*self.pods.get(&endpoint.record.attachment)?)?;
            Some((
                cookie,
                SocketOwner {
                    addresses: endpoint.addresses.clone(),
                    identity: endpoint.identity?,
                },
            ))
        });

        node.into_iter()
            .chain(pods)
            .filter(|(cookie, _)| cookies.contains(cookie))
            .collect()
    }

    /// Caches the network namespace cookies of new pods, and drops the cookies of deleted pods.
    fn update(&mut self, endpoints: &[EndpointStatus]) {
        let activated = endpoints.iter().filter_map(|endpoint| {
            let activation = endpoint.record.activation.as_ref()?;
            Some((
                &endpoint.record.attachment,
                activation.network_namespace.as_str(),
            ))
        });
        let activated: BTreeMap<_, _> = activated.collect();
        self.pods
            .retain(|attachment, _| activated.contains_key(attachment));

        let new_endpoints = activated
            .into_iter()
            .filter(|(attachment, _)| !self.pods.contains_key(attachment));
        let (attachments, paths): (Vec<_>, Vec<_>) = new_endpoints
            .map(|(attachment, path)| (attachment.clone(), path.into()))
            .unzip();
        if self.node.is_none() || !paths.is_empty() {
            let cookies = block_in_place(|| network_namespace::cookies(&paths));
            self.node = cookies.node;
            self.pods.extend(attachments.into_iter().zip(cookies.pods));
        }
    }
}
