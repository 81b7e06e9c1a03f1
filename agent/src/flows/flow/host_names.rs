//! Remembers the DNS names that pods have resolved to external addresses. This module does no I/O.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_agent_mesh::AddressName;
use landbridge_proxy_contract::dns::DnsEvent;

use super::{Flow, FlowDetails, FlowEndpoint};

/// The capacity of each of the two maps in the DNS name cache. When the recent map is full, it
/// replaces the older map, which evicts the addresses that no flow has used in the meantime.
const GENERATION_LEN: usize = 8192;

/// DNS names by pod IP and external IP. A pod's lookups therefore only affect its own flows.
type Generation = HashMap<(IpAddr, IpAddr), Arc<AddressName>>;

#[derive(Debug, Default)]
pub(super) struct HostNames {
    recent: Generation,
    older: Generation,
}

impl HostNames {
    /// Remembers the name that a pod has resolved to the addresses in a DNS response, so that its
    /// later flows can show the name. `addresses_of` maps a pod IP to all IPs of the pod.
    pub(super) fn learn<I: Iterator<Item = IpAddr>>(
        &mut self,
        event: &DnsEvent,
        addresses_of: impl Fn(IpAddr) -> I,
    ) {
        let Some(answer) = event
            .answer
            .as_ref()
            .filter(|answer| !answer.addresses.is_empty())
        else {
            return;
        };

        let name = Arc::new(AddressName::Host(event.question.name.clone()));
        for pod in addresses_of(event.client.ip()) {
            for address in answer
                .addresses
                .iter()
                .filter(|address| address.is_ipv4() == pod.is_ipv4())
            {
                self.insert((pod, *address), Arc::clone(&name));
            }
        }
    }

    /// Adds the DNS name to the external endpoint of a flow.
    pub(super) fn apply(&mut self, flow: &mut Flow) {
        let (FlowDetails::Packet(_) | FlowDetails::Request(_), Some(source), Some(destination)) =
            (&flow.details, &mut flow.source, &mut flow.destination)
        else {
            return;
        };
        self.name(source.address, destination);
        self.name(destination.address, source);
    }

    /// Gives an external endpoint the DNS name that `pod` has resolved to its address.
    pub(super) fn name(&mut self, pod: IpAddr, end: &mut FlowEndpoint) {
        if end
            .name
            .as_deref()
            .is_some_and(|name| !matches!(name, AddressName::Range(_)))
        {
            return;
        }

        let key = (pod, end.address);
        if let Some(name) = self.older.remove(&key) {
            self.insert(key, name);
        }
        if let Some(name) = self.recent.get(&key) {
            end.name = Some(Arc::clone(name));
        }
    }

    fn insert(&mut self, key: (IpAddr, IpAddr), name: Arc<AddressName>) {
        if self.recent.len() >= GENERATION_LEN {
            self.older = std::mem::take(&mut self.recent);
        }
        self.older.remove(&key);
        self.recent.insert(key, name);
    }
}
