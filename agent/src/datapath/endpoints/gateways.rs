//! Gateway endpoints. They work like pod endpoints, but the agent creates their interfaces itself,
//! in the proxy's network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use anyhow::Context as _;
use landbridge_agent_mesh::Mesh;
use landbridge_kvstore_schema::{LocalPod, NamespacedName};
use tokio::task::block_in_place;

use super::record::{Activation, Attachment, EndpointRecord};
use super::{Endpoints, NewEndpoint};
use crate::datapath::writer::DatapathWriter;
use crate::host::proxy_namespace::GatewayInterface;

/// The interface and network name that marks a Gateway endpoint. Real names cannot contain `/`.
const MARK: &str = "landbridge/gateway";

/// The Gateways of one namespace may use `1 / ADDRESS_SHARE` of a node's pod addresses, rounded up. Kubernetes' scheduler does not count
/// these addresses, so it would keep sending pods to a node that has none left.
const ADDRESS_SHARE: usize = 4;

impl EndpointRecord {
    /// Returns the Gateway that this endpoint belongs to, if any.
    fn gateway(&self) -> Option<NamespacedName> {
        if self.attachment.interface != MARK {
            return None;
        }
        self.attachment.container_id.parse().ok()
    }

    fn gateway_interface<'a>(&'a self, addresses: &'a [IpAddr]) -> GatewayInterface<'a> {
        GatewayInterface {
            endpoint: self.id,
            addresses,
            host_interface: &self.host_interface,
            host_mac: self.attachment.host_mac(),
        }
    }
}

impl Endpoints {
    /// Returns the IP addresses of each Gateway whose endpoint is in this node's BPF maps.
    pub(crate) fn gateways(
        &self,
        datapath: &DatapathWriter,
    ) -> BTreeMap<NamespacedName, Vec<IpAddr>> {
        let gateways = self
            .iter()
            .filter_map(|record| Some((record.gateway()?, record)));
        let working = gateways
            .filter(|(_, record)| self.is_in_maps(&record.attachment, datapath) == Some(true));
        working
            .map(|(name, record)| (name, record.addresses(self.network())))
            .collect()
    }

    /// Deletes the endpoints of all Gateways for which `is_kept` returns false.
    ///
    /// # Errors
    /// Fails if a Gateway's interface or endpoint cannot be removed.
    pub(crate) async fn retain_gateways(
        &mut self,
        is_kept: impl Fn(&NamespacedName) -> bool,
        namespace: Option<&OwnedFd>,
        datapath: &mut DatapathWriter,
    ) -> anyhow::Result<()> {
        let unwanted = self
            .iter()
            .filter(|record| record.gateway().is_some_and(|name| !is_kept(&name)));
        for record in unwanted.cloned().collect::<Vec<_>>() {
            if let Some(namespace) = namespace {
                block_in_place(|| {
                    record
                        .gateway_interface(&record.addresses(self.network()))
                        .remove_from(namespace)
                })?;
            }
            self.delete(&record.attachment, datapath).await?;
        }
        Ok(())
    }

    /// Creates an endpoint on this node for each Gateway that has a security identity. Deletes the
    /// endpoints of removed Gateways, except for the Gateways in `closing`, whose connections the
    /// proxy may still be resetting. `namespace` is the proxy's network namespace.
    ///
    /// Returns a problem message for each Gateway whose Kubernetes namespace has exhausted its
    /// quota of pod IPs.
    ///
    /// # Errors
    /// Fails if an interface cannot be created or removed, or if no pod IP is free.
    pub(crate) async fn follow_gateways(
        &mut self,
        mesh: &Mesh,
        closing: &BTreeSet<NamespacedName>,
        namespace: &OwnedFd,
        datapath: &mut DatapathWriter,
    ) -> anyhow::Result<Vec<String>> {
        // Gateways need IPs from the node's pod CIDR. While that CIDR is changing, all Gateway
        // endpoints are deleted, so that they do not block the switch.
        let can_serve = self.network().cidr().is_some() && self.next_cidr.is_none();
        let is_kept = |name: &NamespacedName| {
            can_serve && (mesh.routing().gateways.contains_key(name) || closing.contains(name))
        };
        self.retain_gateways(is_kept, Some(namespace), datapath)
            .await?;

        if !can_serve {
            return Ok(Vec::new());
        }

        let mut refusals = Vec::new();
        for (name, pod) in mesh.gateway_pods() {
            let attachment = Attachment {
                container_id: name.to_string(),
                interface: MARK.to_owned(),
            };
            if self.interfaces.contains_key(&attachment) {
                continue;
            }
            let Some(published) = mesh.pod(&pod) else {
                continue;
            };
            if let Some(refusal) = self.exceeded_share(name) {
                refusals.push(refusal);
                continue;
            }

            let endpoint = NewEndpoint {
                attachment,
                pod,
                uid: String::new(),
                chained: None,
            };
            self.create_gateway(name, endpoint, published, namespace, datapath)
                .await?;
        }
        Ok(refusals)
    }

    /// Allocates IPs for a Gateway, creates its interface in the proxy's network namespace, and
    /// activates its endpoint.
    async fn create_gateway(
        &mut self,
        name: &NamespacedName,
        endpoint: NewEndpoint,
        published: &LocalPod,
        namespace: &OwnedFd,
        datapath: &mut DatapathWriter,
    ) -> anyhow::Result<()> {
        let error_context = || format!("Gateway {name} has no endpoint on this node");
        let attachment = endpoint.attachment.clone();
        let allocation = self
            .allocate(endpoint, published, datapath)
            .with_context(error_context)?;

        let interface = self
            .table
            .get(&attachment)
            .with_context(error_context)?
            .gateway_interface(&allocation.addresses);
        let activation = Activation {
            pod_mac: interface
                .create(&self.netlink, namespace, allocation.mtu)
                .await
                .with_context(error_context)?,
            host_mac: interface.host_mac,
            network_namespace: String::new(),
            is_rate_limited: false,
            network: MARK.to_owned(),
        };
        self.activate(&attachment, activation, datapath)
            .await
            .with_context(error_context)
    }

    /// Returns a problem message if the other Gateways in the same namespace have exhausted the
    /// namespace's quota of pod IPs on this node.
    fn exceeded_share(&self, gateway: &NamespacedName) -> Option<String> {
        let cidr = self.network().cidr()?;
        let others = self
            .iter()
            .filter_map(EndpointRecord::gateway)
            .filter(|other| other.namespace == gateway.namespace && other != gateway)
            .count();

        let has_room = cidr.pod_addresses().nth(others * ADDRESS_SHARE).is_some();
        (!has_room).then(|| format!(
            "Gateway {gateway} gets no address, because the Gateways of its namespace have used their budget of {others} in the \
             PodCIDR {}; use fewer Gateways, or give the node a larger range",
            cidr.first()
        ))
    }
}
