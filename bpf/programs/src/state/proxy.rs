//! The maps that the proxy writes, and what they mean for the egress rules of a pod.
//!
//! - The selectors of an address count only if no other rule matches, so that rules that deny win.
//! - A connection remembers its selector. It outlives the TTL of its address, but not the rule.

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::{Array, HashMap},
    macros::btf_map,
};
use landbridge_bpf_maps::{
    Direction, Endpoint, KeyForms, NAMED_ADDRESSES_LEN, NameEntry, NameKey, PROXY_BUDGETS_LEN, PolicyEntry,
    PolicySet, PolicyVerdict, Proxy, ProxyBudget, identity,
};
use landbridge_bpf_verdict::{ConntrackStatus, Flow, Fragments, PolicyQuery, conntrack::is_syn};

use crate::config::cluster_shift;
use crate::state::connections::peer_of_connection;
use crate::state::tables::{Maps, matching_global};

#[btf_map]
static PROXY: Array<Proxy, 1> = Array::new();
#[btf_map]
static PROXY_BUDGETS: Array<ProxyBudget, { PROXY_BUDGETS_LEN as usize }> = Array::new();
#[btf_map]
static NAMED_ADDRESSES: HashMap<
    NameKey,
    NameEntry,
    { NAMED_ADDRESSES_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();

const ALLOW: u64 = PolicyVerdict::Allow as u64;
const DENY: u64 = PolicyVerdict::Deny as u64;
const TO_PROXY: u64 = PolicyEntry::PROXY as u64;

/// Returns the index of the interface to the proxy, or 0.
#[inline(always)]
pub fn proxy_interface() -> u32 {
    PROXY.get(0).map_or(0, |proxy| proxy.interface)
}

#[inline(always)]
pub fn is_proxy_alive(flow: &Flow) -> bool {
    PROXY.get(0).is_some_and(|proxy| flow.time < proxy.alive_until)
}

/// Counts a datagram of a pod for the proxy. Returns false if it is one too many. Two CPUs at once may count only one.
#[inline(always)]
pub fn take_from_budget(sender: &Endpoint, flow: &Flow) -> bool {
    let Some(budget) = PROXY_BUDGETS.get_ptr_mut(u32::from(sender.id) & (PROXY_BUDGETS_LEN - 1)) else {
        return true;
    };
    // SAFETY: the kernel keeps the entry while the program runs.
    let budget = unsafe { &mut *budget };
    if budget.time < flow.time {
        *budget = ProxyBudget { time: flow.time, datagrams: 0 };
    }
    budget.datagrams += 1;
    budget.datagrams <= ProxyBudget::DATAGRAMS
}

/// What the rules for DNS and for names say about a packet that a pod sends.
pub struct Inspection {
    /// The peer for the policy check: its identity, or the selector that allows the packet.
    pub peer: u32,
    /// The mark for the proxy; 0 if the packet does not go there.
    pub mark: u32,
}

/// `peer` is the identity of the destination.
#[inline(always)]
pub fn inspect(sender: &Endpoint, flow: &mut Flow, peer: u32) -> Inspection {
    let number = inspect_global(sender, flow, peer);
    Inspection { peer: number as u32, mark: (number >> 32) as u32 }
}

/// See [`inspect`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn inspect_global(sender: *const Endpoint, flow: *mut Flow, peer: u32) -> u64 {
    const FORMS: u16 = KeyForms::NAMES.0 | KeyForms::PROXY.0;
    // SAFETY: null or valid (see `tables`), and the caller lends the flow.
    let (Some(sender), Some(flow)) = (unsafe { (sender.as_ref(), flow.as_mut()) }) else {
        return peer.into();
    };
    let has_rules = sender.egress != PolicySet::NOT_ENFORCED && sender.egress_unused_forms.0 & FORMS != FORMS;
    if !has_rules || Maps.fill_in_ports(flow).is_err() {
        return peer.into();
    }
    let verdicts = egress_verdicts(sender, flow, peer, Direction::Egress as u32);
    if verdicts == 0 && (peer == identity::WORLD || peer >= identity::FIRST_LOCAL) {
        let selector = allowing_selector(sender, flow);
        return if selector == 0 { peer.into() } else { selector };
    }
    let may_bypass = verdicts & ALLOW != 0 || sender.flags & Endpoint::AUDIT != 0;
    let is_proxied = verdicts & (TO_PROXY | DENY) == TO_PROXY && (!may_bypass || is_proxy_alive(flow));
    if is_proxied { verdicts << 32 | u64::from(peer) } else { peer.into() }
}

/// Returns the verdicts of a pod's egress rules for a packet that it sends, or for the request to a reply that it gets.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn egress_verdicts(pod: *const Endpoint, flow: *const Flow, peer: u32, direction: u32) -> u64 {
    // SAFETY: null or valid, see `tables`.
    let (Some(pod), Some(flow)) = (unsafe { (pod.as_ref(), flow.as_ref()) }) else { return 0 };
    let mut query = PolicyQuery {
        set: pod.egress,
        peer,
        shift: cluster_shift(),
        protocol: flow.policy_protocol,
        port: if direction == Direction::Egress as u32 { flow.policy_port } else { flow.source_port },
        port_prefixes: pod.port_prefixes,
        unused_forms: pod.egress_unused_forms,
    };
    matching_global(&raw mut query, flow, direction)
}

/// Whether a number is that of a selector whose rules allow a packet.
#[inline(always)]
fn allows(sender: &Endpoint, flow: &Flow, selector: u32) -> bool {
    selector >= identity::FIRST_NAME
        && egress_verdicts(sender, flow, selector, Direction::Egress as u32) == ALLOW
}

/// Returns the selector that allows a packet to an address outside, or 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn allowing_selector(sender: *const Endpoint, flow: *const Flow) -> u64 {
    // SAFETY: null or valid, see `tables`.
    let (Some(sender), Some(flow)) = (unsafe { (sender.as_ref(), flow.as_ref()) }) else { return 0 };
    let key = NameKey { address: flow.destination, endpoint_tag: sender.tag().into() };
    // SAFETY: the kernel keeps the entry while the program runs. Other CPUs only extend its time.
    let entry = NAMED_ADDRESSES.get_ptr_mut(key).map(|entry| unsafe { &mut *entry });
    if let Some(entry) = entry.filter(|entry| flow.time <= entry.expires_at) {
        for selector in &entry.selectors {
            if allows(sender, flow, *selector) {
                entry.expires_at = entry.expires_at.max(flow.time + NameEntry::GRACE);
                return (*selector).into();
            }
        }
    }
    let selector = if is_syn(flow) { 0 } else { peer_of_connection(flow, sender.tag().into()) };
    if allows(sender, flow, selector as u32) { selector } else { 0 }
}

/// Adds [`ConntrackStatus::PROXIED`] to the result of the check of a packet to a pod, if it is a reply to the proxy. `checked` has
/// the status in its second byte.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn mark_reply_to_proxy(
    receiver: *const Endpoint,
    flow: *const Flow,
    peer: u32,
    checked: u64,
) -> u64 {
    // SAFETY: null or valid, see `tables`.
    let (Some(receiver), Some(flow)) = (unsafe { (receiver.as_ref(), flow.as_ref()) }) else {
        return checked;
    };
    let is_for_proxy = !receiver.egress_unused_forms.has(KeyForms::PROXY)
        && ConntrackStatus((checked >> 8) as u8).contains(ConntrackStatus::REPLY)
        && u16::from_be_bytes(flow.destination_port) >= Proxy::FIRST_PORT
        && egress_verdicts(receiver, flow, peer, Direction::Ingress as u32) & TO_PROXY != 0
        && is_proxy_alive(flow);
    if is_for_proxy { checked | u64::from(ConntrackStatus::PROXIED.0) << 8 } else { checked }
}
