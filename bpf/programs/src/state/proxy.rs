//! The maps that the node's proxy writes, and the checks for DNS policies and L7 policies.
//!
//! A DNS name selector is a name or pattern in a DNS policy. Each selector has its own identity.
//!
//! - The selectors that match an address apply only if no other rule matches, so that deny rules
//!   take precedence.
//! - A tracked connection stores the selector that allowed it. The connection outlives the DNS TTL
//!   of its address, but not the removal of the rule.

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::{Array, HashMap},
    macros::btf_map,
};
use landbridge_bpf_maps::{
    Direction, Endpoint, KeyForms, NAMED_ADDRESSES_LEN, NameEntry, NameKey, PROXY_BUDGETS_LEN,
    PolicyEntry, PolicySet, Proxy, ProxyBudget, identity,
};
use landbridge_bpf_verdict::{
    ConntrackStatus, Decision, Flow, Fragments, PolicyQuery,
    conntrack::is_syn,
    packet::protocol,
    policy::{lacks_authentication, takes_proxy},
};

use crate::config::cluster_shift;
use crate::state::connections::{peer_of_connection, set_proxied};
use crate::state::tables::{Maps, matching_global};

#[btf_map]
static PROXY: Array<Proxy, 1> = Array::new();
#[btf_map]
static PROXY_BUDGETS: Array<ProxyBudget, { PROXY_BUDGETS_LEN as usize }> = Array::new();
#[btf_map]
static HELD_BUDGETS: Array<ProxyBudget, { PROXY_BUDGETS_LEN as usize }> = Array::new();
#[btf_map]
static NAMED_ADDRESSES: HashMap<
    NameKey,
    NameEntry,
    { NAMED_ADDRESSES_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();

const EGRESS: u32 = Direction::Egress as u32;

/// Returns the index of the network interface that leads to the proxy, or 0 if there is no proxy.
#[inline(always)]
pub fn proxy_interface() -> u32 {
    PROXY.get(0).map_or(0, |proxy| proxy.interface)
}

#[inline(always)]
pub fn is_proxy_alive(flow: &Flow) -> bool {
    PROXY
        .get(0)
        .is_some_and(|proxy| flow.time < proxy.alive_until)
}

/// Counts a datagram from a pod to the proxy. Returns false if the pod exceeds its rate limit.
#[inline(always)]
pub fn take_from_budget(sender: &Endpoint, flow: &Flow) -> bool {
    let budget = PROXY_BUDGETS.get_ptr_mut(u32::from(sender.id) & (PROXY_BUDGETS_LEN - 1));
    take(budget, ProxyBudget::DATAGRAMS, flow)
}

/// Applies the per-client rate limit on packets that the proxy buffers. Counts one packet in the
/// client's counter at `index`, and returns false if the client exceeds the limit.
#[inline(always)]
pub fn take_from_held_budget(index: u32, flow: &Flow) -> bool {
    take(
        HELD_BUDGETS.get_ptr_mut(index),
        ProxyBudget::HELD_PACKETS,
        flow,
    )
}

/// Counts a packet in a rate limiter, and returns whether the current time interval has seen at
/// most `limit` packets. The update is not atomic, so two simultaneous packets may count as one.
#[inline(always)]
fn take(budget: Option<*mut ProxyBudget>, limit: u32, flow: &Flow) -> bool {
    let Some(budget) = budget else {
        return true;
    };
    // SAFETY: the kernel keeps the entry while the program runs.
    let budget = unsafe { &mut *budget };

    if budget.time < flow.time {
        *budget = ProxyBudget {
            time: flow.time,
            datagrams: 0,
        };
    }
    budget.datagrams += 1;
    budget.datagrams <= limit
}

/// Returns the peer identity to use in the egress policy check of a pod's packet.
///
/// If only a DNS policy allows the packet, this is the identity of the matching DNS name selector.
/// Otherwise it is `peer`, the identity of the destination address.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn named_peer(sender: *const Endpoint, flow: *mut Flow, peer: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the flow exclusively.
    let (Some(sender), Some(flow)) = (unsafe { (sender.as_ref(), flow.as_mut()) }) else {
        return peer.into();
    };

    let has_dns_rules = sender.egress != PolicySet::NOT_ENFORCED
        && !sender.egress_unused_forms.has(KeyForms::NAMES);
    let is_external = peer == identity::WORLD || peer >= identity::FIRST_LOCAL;
    if !has_dns_rules
        || !is_external
        || Maps.fill_in_ports(flow).is_err()
        || verdicts_of(sender, flow, peer, EGRESS) != 0
    {
        return peer.into();
    }

    match allowing_selector(sender, flow) {
        0 => peer.into(),
        selector => selector,
    }
}

/// Looks up a packet in a pod's policy, and returns the combined flags of all matching rules, such
/// as whether they allow the packet or require mTLS. `direction` is a [`Direction`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn verdicts_of(
    pod: *const Endpoint,
    flow: *const Flow,
    peer: u32,
    direction: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(pod), Some(flow)) = (unsafe { (pod.as_ref(), flow.as_ref()) }) else {
        return 0;
    };

    let (set, unused_forms) = rules_of(pod, direction);
    let mut query = PolicyQuery {
        set,
        peer,
        shift: cluster_shift(),
        protocol: flow.policy_protocol,
        port: flow.policy_port,
        port_prefixes: pod.port_prefixes,
        unused_forms,
    };
    matching_global(&raw mut query, flow, direction)
}

#[inline(always)]
fn rules_of(pod: &Endpoint, direction: u32) -> (PolicySet, KeyForms) {
    if direction == EGRESS {
        (pod.egress, pod.egress_unused_forms)
    } else {
        (pod.ingress, pod.ingress_unused_forms)
    }
}

/// Whether a pod has L7 policy rules in the given direction.
#[inline(always)]
pub fn has_proxy_rules(pod: &Endpoint, direction: u32) -> bool {
    let (set, unused_forms) = rules_of(pod, direction);
    !unused_forms.has(KeyForms::PROXY) && set != PolicySet::NOT_ENFORCED
}

/// Whether `selector` is the identity of a DNS name selector whose rules allow a packet.
#[inline(always)]
fn allows(sender: &Endpoint, flow: &Flow, selector: u32) -> bool {
    selector >= identity::FIRST_NAME
        && Decision::of(verdicts_of(sender, flow, selector, EGRESS) as u8) == Decision::Allow
}

/// Returns the identity of the DNS name selector that allows a pod's packet to an external address,
/// or 0 if no DNS policy allows the packet.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn allowing_selector(sender: *const Endpoint, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(sender), Some(flow)) = (unsafe { (sender.as_ref(), flow.as_ref()) }) else {
        return 0;
    };

    // The proxy records each address that the pod has resolved, with the selectors that matched the
    // DNS name. Using an address extends the lifetime of its record.
    let key = NameKey {
        address: flow.destination,
        endpoint_tag: sender.tag().into(),
    };
    // SAFETY: the kernel keeps the map entry valid while the program runs. Other CPUs only extend its
    // expiry time.
    let entry = NAMED_ADDRESSES
        .get_ptr_mut(key)
        .map(|entry| unsafe { &mut *entry });
    if let Some(entry) = entry.filter(|entry| flow.time <= entry.expires_at) {
        for selector in &entry.selectors {
            if allows(sender, flow, *selector) {
                entry.expires_at = entry.expires_at.max(flow.time + NameEntry::GRACE);
                return (*selector).into();
            }
        }
    }

    // The DNS record may have expired, so fall back to the DNS name selector that allowed the
    // connection when it was opened. A SYN opens a new connection and has no such fallback.
    let selector = if is_syn(flow) {
        0
    } else {
        peer_of_connection(flow, sender.tag().into())
    };
    if allows(sender, flow, selector as u32) {
        selector
    } else {
        0
    }
}

/// Decides whether a pod's policy requires a packet to go through the proxy.
///
/// `check_result` is the result of the pod's policy check: a drop reason in the first byte, or a
/// [`ConntrackStatus`] in the second byte. Returns that result, with [`ConntrackStatus::PROXIED`]
/// added if the proxy is needed.
///
/// A proxied TCP connection stays with the proxy even if the rules change. A connection that has
/// bypassed the proxy so far is reset by the proxy.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn apply_proxy_rules(
    pod: *const Endpoint,
    flow: *const Flow,
    peer: u32,
    direction: u32,
    check_result: u64,
) -> u64 {
    const DROP_REASON_MASK: u64 = 0xff;
    const STATUS_SHIFT: u32 = 8;
    /// The bits of a policy check's result that make the proxy rules irrelevant: the packet is
    /// dropped, is a reply, or is already proxied.
    const DECIDED: u64 = DROP_REASON_MASK
        | ((ConntrackStatus::REPLY.union(ConntrackStatus::PROXIED).0 as u64) << STATUS_SHIFT);

    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(pod), Some(flow)) = (unsafe { (pod.as_ref(), flow.as_ref()) }) else {
        return check_result;
    };

    // Never redirect ICMP errors to the proxy, nor packets that a pod sends to itself through a
    // service.
    if !has_proxy_rules(pod, direction)
        || check_result & DECIDED != 0
        || flow.is_error()
        || flow.is_hairpin()
    {
        return check_result;
    }
    // The node may always reach its own pods, so its packets bypass the proxy.
    if direction != EGRESS && peer == identity::HOST {
        return check_result;
    }

    let mut verdicts = verdicts_of(pod, flow, peer, direction) as u8;
    // If the policy requires mTLS but the connection cannot use it, the packet has already been
    // dropped, except in audit mode. In audit mode, ignore the mTLS requirement.
    if lacks_authentication(
        verdicts,
        flow,
        if direction == EGRESS {
            Direction::Egress
        } else {
            Direction::Ingress
        },
        peer,
    ) {
        verdicts &= !PolicyEntry::AUTHENTICATION;
    }

    // If the proxy would only observe the traffic, as in audit mode, it must not break connections.
    // In that case, redirect packets only while the proxy is running, and TCP connections only from
    // their SYN on.
    let is_tcp = flow.protocol == protocol::TCP;
    if !takes_proxy(
        verdicts,
        pod.flags & Endpoint::AUDIT != 0,
        (!is_tcp || is_syn(flow)) && is_proxy_alive(flow),
    ) {
        return check_result;
    }

    // Mark the tracked connection, so that its later packets go to the proxy, too.
    if is_tcp {
        set_proxied(flow, pod.tag().into(), direction);
    }
    check_result | (u64::from(ConntrackStatus::PROXIED.0) << STATUS_SHIFT)
}
