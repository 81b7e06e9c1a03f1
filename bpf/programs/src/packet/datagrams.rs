//! Counts samples of the UDP traffic between clients and the backends of services, for outlier detection.
//!
//! | client | its datagrams pass | replies and ICMP errors pass |
//! |---|---|---|
//! | a pod, or the DNS proxy on its behalf | `pod_slow`, `pod_to_backend` | the pod's ingress check |
//! | the node | `to_overlay`, `uplink_out_slow`, `to_pod` | `overlay_slow`, `uplink_to_node`, `pod_slow` |
//! | an external client | `external_policy`, `external_dnat` with direct server return, XDP | the translation of the reply |
//!
//! - Traffic is counted only after backend selection has added the client and the backend to the
//!   `OBSERVED` map.
//! - The samples are the packets that create or refresh a connection's entry, and up to eight more a second in each direction.
//!   Packets in the flow cache are never samples, so the fast path does not change.
//! - Every ICMP error that reports the backend as unreachable is counted.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use landbridge_bpf_maps::{Address, BackendKey, ConnectResult, ServiceFlowKey, identity};
use landbridge_bpf_verdict::{
    ConntrackStatus, Flow, Fragment, Packet, ServiceFlows, handshake::is_unreachable,
    packet::protocol, service_nat::direct_reply_key,
};

use crate::packet::frame::{Frame, interface};
use crate::state::backends::{Counts, is_ejected, observed};
use crate::state::proxy::proxy_interface;
use crate::state::tables::Maps;

/// The kind of client that sends a datagram or gets a reply.
#[repr(u32)]
#[derive(Clone, Copy)]
pub enum Client {
    Pod = 0,
    Node = 1,
    External = 2,
}

/// Samples a packet for outlier detection if it is a UDP datagram to a service backend.
#[inline(always)]
pub fn observe_request(flow: &Flow, client: Client, status: ConntrackStatus) {
    if flow.protocol == protocol::UDP {
        observe_request_global(flow, client as u32, status.0.into());
    }
}

/// Samples a packet for outlier detection if it is a UDP backend's reply, or an ICMP error about a
/// datagram to that backend.
#[inline(always)]
pub fn observe_reply(ctx: &TcContext, flow: &Flow, client: Client, status: ConntrackStatus) {
    if flow.protocol == protocol::UDP {
        observe_reply_global(ctx.skb.skb, flow, client as u32, status.0.into());
    }
}

/// Lets the next datagram of a UDP service flow select another backend, if outlier detection has
/// ejected the current backend. The destination of `flow` is the backend. `tag` identifies the
/// client pod, or is 0 for an external client.
///
/// The check runs only when the connection tracking entry is refreshed, which is once a second.
#[inline(always)]
pub fn leave_if_ejected(flow: &Flow, tag: u32, status: ConntrackStatus) {
    if status.contains(ConntrackStatus::UPDATED) && has_ejected_backend_global(flow, tag) != 0 {
        forget_backend_global(flow, tag);
    }
}

/// Builds the `OBSERVED` map key for the UDP traffic between a client and a backend. `kind` is a
/// [`Client`] value, and `client` is the client's IP address.
#[inline(always)]
fn observed_key(kind: u32, client: &Address, backend: &Address, port: [u8; 2]) -> BackendKey {
    let mut key =
        BackendKey::new(*client, BackendKey::UNKNOWN_SERVICE, *backend, port).with_udp(true);
    if kind == Client::Node as u32 {
        key.client = BackendKey::NODE;
    } else if kind == Client::External as u32 {
        key.client = BackendKey::OUTSIDE;
    }
    key
}

/// Decides whether to count a datagram for outlier detection. `sampled_at` is the time of the last
/// counted datagram in the same direction, and is updated if this datagram is counted.
#[inline(always)]
fn take_sample(sampled_at: &mut u32, flow: &Flow, status: u32) -> bool {
    let is_updated = ConntrackStatus(status as u8).contains(ConntrackStatus::UPDATED);
    if *sampled_at == flow.time && !is_updated {
        return false;
    }
    *sampled_at = flow.time;
    true
}

/// Returns the outlier detection counters for the client and backend in `key`, whose service ID
/// must be set. Each external client is counted under its own address.
#[inline(always)]
fn counts_of(key: &mut BackendKey, kind: u32, client: &Address) -> Option<Counts> {
    let is_external = kind == Client::External as u32;
    if is_external {
        key.client = *client;
    }
    Counts::of_client(key, is_external)
}

#[inline(always)]
fn is_udp(flow: *const Flow) -> bool {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    unsafe { flow.as_ref() }.is_some_and(|flow| flow.protocol == protocol::UDP)
}

// The verifier checks each of the following global functions separately; see `state::tables`.

/// Samples an allowed UDP packet from a pod for outlier detection. `peer` is the identity of the
/// destination. The lowest byte of `status` is a [`ConntrackStatus`], and any higher bit means that
/// the packet goes to the proxy.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn observe_from_pod(
    skb: *mut __sk_buff,
    flow: *const Flow,
    peer: u32,
    status: u32,
) -> u64 {
    if !is_udp(flow) {
        return 0;
    }

    let is_for_proxy = status > u32::from(u8::MAX);
    if ConntrackStatus(status as u8).contains(ConntrackStatus::REPLY) {
        if peer == identity::HOST {
            observe_reply_global(skb, flow, Client::Node as u32, status);
        }
    } else if !is_for_proxy {
        // Do not count a DNS query as sent to the backend while it is on its way to the DNS proxy,
        // which may deny it. An allowed query is counted when the proxy forwards it.
        observe_request_global(flow, Client::Pod as u32, status);
    }
    0
}

/// Samples a UDP packet to a pod for outlier detection. `peer` is the identity of the sender.
/// `checked` is the result of the policy check: a drop reason, or a [`ConntrackStatus`] in the
/// second byte.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn observe_to_pod(
    skb: *mut __sk_buff,
    flow: *const Flow,
    peer: u32,
    checked: u64,
) -> u64 {
    if !is_udp(flow) {
        return 0;
    }

    let status = ConntrackStatus((checked >> 8) as u8);
    if !status.contains(ConntrackStatus::REPLY) {
        if peer == identity::HOST {
            observe_request_global(flow, Client::Node as u32, status.0.into());
        }
    } else if interface(&TcContext::new(skb)) != proxy_interface() {
        // Replies from the proxy are not counted. They were either generated by the proxy, or
        // already counted on their way to the proxy.
        observe_reply_global(skb, flow, Client::Pod as u32, status.0.into());
    }
    0
}

/// Records for outlier detection that a sampled datagram was sent to a UDP backend and has no reply
/// yet. Replies are counted separately. `kind` is a [`Client`] value.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn observe_request_global(flow: *const Flow, kind: u32, status: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    if flow.is_error() || flow.fragment == Fragment::LATER {
        return 0;
    }

    let mut key = observed_key(kind, &flow.source, &flow.destination, flow.destination_port);
    let Some(backend) = observed(&key) else {
        return 0;
    };
    if !take_sample(&mut backend.request_at, flow, status) {
        return 0;
    }

    key.service = backend.service;
    if let Some(counts) = counts_of(&mut key, kind, &flow.source) {
        counts.add(ConnectResult::Unanswered, 1);
    }
    0
}

/// Counts a sampled reply of a monitored UDP backend as a response, or an ICMP unreachable error as
/// a refusal. `kind` is a [`Client`] value.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn observe_reply_global(
    skb: *mut __sk_buff,
    flow: *const Flow,
    kind: u32,
    status: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    if flow.fragment == Fragment::LATER || flow.is_error() && is_refusal_global(skb, flow) == 0 {
        return 0;
    }

    let mut key = observed_key(kind, &flow.destination, &flow.origin, flow.source_port);
    let Some(backend) = observed(&key) else {
        return 0;
    };
    if !flow.is_error() && !take_sample(&mut backend.reply_at, flow, status) {
        return 0;
    }

    key.service = backend.service;
    if let Some(counts) = counts_of(&mut key, kind, &flow.destination) {
        let is_error = i64::from(flow.is_error());
        counts.add(ConnectResult::Refused, is_error);
        counts.add(ConnectResult::Responded, 1 - is_error);
    }
    0
}

/// Whether an ICMP error says that its destination [is unreachable](is_unreachable).
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_refusal_global(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let header = Frame(&TcContext::new(skb)).words(flow.transport.into());
    header
        .is_some_and(|[header]: [u32; 1]| is_unreachable(flow.version, header))
        .into()
}

/// Returns 1 if outlier detection has ejected the destination backend of a UDP flow for the flow's
/// client. `tag` identifies the client pod, or is 0 for an external client.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn has_ejected_backend_global(flow: *const Flow, tag: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    let kind = if tag == 0 {
        Client::External
    } else {
        Client::Pod
    };
    let mut key = observed_key(
        kind as u32,
        &flow.source,
        &flow.destination,
        flow.destination_port,
    );
    let Some(backend) = observed(&key) else {
        return 0;
    };

    key.service = backend.service;
    if is_ejected(&key) {
        return 1;
    }

    // Also check the client's own address, because a backend can be ejected for an individual
    // external client.
    key.client = flow.source;
    is_ejected(&key).into()
}

/// Deletes the NAT entry that sends a UDP flow to its backend, so that the next datagram selects a
/// backend again. The reverse entry stays, so that late replies still arrive.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn forget_backend_global(flow: *const Flow, tag: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    let mut key = direct_reply_key(flow, tag as u16);
    let Some(service) = Maps.service_flow(&key) else {
        return 0;
    };

    key.server = service.address;
    key.server_port = service.port;
    key.client_port = service.client_port_or(key.client_port);
    key.direction = ServiceFlowKey::TO_SERVICE;
    Maps.remove_service_flow(&key);
    0
}
