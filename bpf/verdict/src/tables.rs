//! Test doubles for the datapath: ordinary collections stand in for BPF maps, and byte slices for
//! packets.

use core::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use landbridge_bpf_maps::{
    Address, BlockEntry, CidrKey, ConnectionEntry, ConnectionKey, Direction, FragmentKey,
    FragmentPorts, IpcacheEntry, MasqueradeEntry, MasqueradeKey, NodeEntry, NodeNumber,
    PolicyEntry, PolicyKey, PolicySet, RuleMatches, ServiceFlow, ServiceFlowKey,
};

use crate::conntrack::{Lifetimes, is_alive, new_entry, update_entry, visible_flags};
use crate::{
    Connections, ConntrackStatus, Flow, Fragments, Ipcache, MasqueradeMappings, Packet, Rules,
    ServiceFlows, service_nat,
};

#[derive(Clone, Debug, Default)]
pub struct Tables {
    pub addresses: BTreeMap<Address, IpcacheEntry>,
    pub prefixes: BTreeMap<CidrKey, IpcacheEntry>,
    pub blocks: BTreeMap<PolicySet, BTreeMap<CidrKey, BlockEntry>>,
    pub routers: BTreeMap<Address, Address>,
    pub nodes: BTreeMap<NodeNumber, NodeEntry>,
    pub rules: BTreeMap<PolicyKey, PolicyEntry>,
    pub connections: RefCell<BTreeMap<ConnectionKey, ConnectionEntry>>,
    pub fragments: RefCell<BTreeMap<FragmentKey, FragmentPorts>>,
    pub masquerades: RefCell<BTreeMap<MasqueradeKey, MasqueradeEntry>>,
    pub service_flows: RefCell<BTreeMap<ServiceFlowKey, ServiceFlow>>,
    /// The number that identifies each local pod in conntrack and NAT entries, by pod IP.
    pub endpoint_tags: BTreeMap<Address, u16>,
    /// Simulates full maps, which have no room for new connections.
    pub full: Cell<bool>,
}

pub const fn v4(bytes: [u8; 4]) -> Address {
    Address::from_ipv4(bytes)
}

impl Packet for [u8] {
    fn words<const N: usize>(&self, offset: usize) -> Option<[u32; N]> {
        let bytes = self.get(offset..offset.checked_add(4 * N)?)?;
        let (words, _) = bytes.as_chunks::<4>();
        words
            .try_into()
            .ok()
            .map(|words: [[u8; 4]; N]| words.map(u32::from_ne_bytes))
    }
}

impl Ipcache for Tables {
    fn exact_entry(&self, address: &Address) -> Option<IpcacheEntry> {
        self.addresses.get(address).copied()
    }

    fn prefix_entry(&self, address: &Address) -> Option<IpcacheEntry> {
        longest_match(&self.prefixes, address)
    }

    fn node(&self, number: NodeNumber) -> Option<NodeEntry> {
        self.nodes.get(&number).copied()
    }

    fn block_around_peer(&self, set: PolicySet, flow: &Flow, direction: Direction) -> BlockEntry {
        let address = flow.peer_address(direction);
        let address = self.routers.get(address).unwrap_or(address);
        self.blocks
            .get(&set)
            .and_then(|blocks| longest_match(blocks, address))
            .unwrap_or_default()
    }
}

fn longest_match<V: Copy>(cidrs: &BTreeMap<CidrKey, V>, address: &Address) -> Option<V> {
    let bits = u128::from_be_bytes(address.0);
    let covers = |key: &CidrKey| {
        let behind = 128 - key.prefix_len.min(128);
        (bits ^ u128::from_be_bytes(key.address.0))
            .checked_shr(behind)
            .unwrap_or_default()
            == 0
    };
    let covering = cidrs.iter().filter(|(key, _)| covers(key));
    covering
        .max_by_key(|(key, _)| key.prefix_len)
        .map(|(_, entry)| *entry)
}

impl Rules for Tables {
    fn verdict(&self, key: &PolicyKey) -> RuleMatches {
        self.rules.get(key).copied().unwrap_or_default().into()
    }
}

impl Connections for Tables {
    fn connection_flags(&self, key: &ConnectionKey, now: u64) -> Option<u32> {
        let connections = self.connections.borrow();
        let entry = connections.get(key).filter(|entry| is_alive(entry, now))?;
        Some(visible_flags(entry, now))
    }

    fn update_connection_as(
        &self,
        key: &ConnectionKey,
        protocol: u8,
        flags: u32,
        now: u64,
    ) -> Option<ConntrackStatus> {
        let mut connections = self.connections.borrow_mut();
        let entry = connections.get_mut(key)?;
        let updated = update_entry(entry, Lifetimes::of(protocol), flags, now)?;
        if updated.is_changed {
            *entry = updated.entry;
        }
        Some(updated.status())
    }

    fn needs_alias(&self, key: &ConnectionKey, now: u64) -> bool {
        service_nat::needs_alias(self, key, now)
    }

    fn create_connection(&self, key: &ConnectionKey, peer: u32, flags: u32, now: u64) -> bool {
        let mut connections = self.connections.borrow_mut();
        if self.full.get() && !connections.contains_key(key) {
            return false;
        }
        connections.insert(*key, new_entry(key.protocol, peer, flags, now));
        true
    }
}

impl Fragments for Tables {
    fn fragment_ports(&self, key: &FragmentKey) -> Option<FragmentPorts> {
        self.fragments.borrow().get(key).copied()
    }

    fn insert_fragment_ports(&self, key: &FragmentKey, ports: &FragmentPorts) {
        self.fragments.borrow_mut().insert(*key, *ports);
    }
}

impl MasqueradeMappings for Tables {
    fn mapping(&self, key: &MasqueradeKey) -> Option<MasqueradeEntry> {
        self.masquerades.borrow().get(key).copied()
    }

    fn claim_mapping(&self, key: &MasqueradeKey, entry: &MasqueradeEntry) -> bool {
        !self.masquerades.borrow().contains_key(key) && self.replace_mapping(key, entry)
    }

    fn replace_mapping(&self, key: &MasqueradeKey, entry: &MasqueradeEntry) -> bool {
        self.masquerades.borrow_mut().insert(*key, *entry);
        true
    }

    fn remove_mapping(&self, key: &MasqueradeKey) {
        self.masquerades.borrow_mut().remove(key);
    }
}

impl ServiceFlows for Tables {
    fn service_flow(&self, key: &ServiceFlowKey) -> Option<ServiceFlow> {
        self.service_flows.borrow().get(key).copied()
    }

    fn insert_service_flow(&self, key: &ServiceFlowKey, entry: &ServiceFlow) -> bool {
        let mut flows = self.service_flows.borrow_mut();
        if self.full.get() && !flows.contains_key(key) {
            return false;
        }
        flows.insert(*key, *entry);
        true
    }

    fn remove_service_flow(&self, key: &ServiceFlowKey) {
        self.service_flows.borrow_mut().remove(key);
    }

    fn endpoint_tag(&self, address: &Address) -> Option<u16> {
        self.endpoint_tags.get(address).copied()
    }
}
