//! Translates packets between services and backends: which backend gets a packet, and which service a reply
//! comes from.

use aya_ebpf::{
    bindings::__sk_buff,
    helpers::{bpf_get_prandom_u32, bpf_ktime_get_ns},
    programs::TcContext,
};
use landbridge_bpf_maps::{
    Algorithm, Direction, Endpoint, LruMap, Reason, ServiceEntry, ServiceFlow, ServiceFlowKey,
    ServiceKey, TriedBackend,
};
use landbridge_bpf_verdict::{
    Candidates, Connections, ConntrackStatus, Flow, Fragment, Fragments, ServiceFlows,
    conntrack::{is_syn, to_nanoseconds},
    dsr::{MAX_DETOURS, continues_connection, is_outsider},
    handshake::is_whole_syn,
    packet::protocol,
    selection::{Request, Services},
    service_nat::{
        self, Candidate, Direct, connection_key, direct_reply_key, entry_of, hairpin_address,
        is_hairpin_reply, reply_key, request_key, service_key,
    },
    stack::reloaded,
};

use crate::config::is_beside_kube_proxy;
use crate::packet::answers::{CLOSED, ReadSyn, check_external_reply, count_connection_global};
use crate::packet::events::trace_translation;
use crate::packet::policy::to_status;
use crate::packet::rewrite::{End, rewrite, rewrite_sender};
use crate::services::ejections::{
    avoid_ejected, must_leave_backend, observe_for_other_node, remember_frontend,
};
use crate::services::sockets::{called_service, translation_of_datagram, translation_of_sender};
use crate::services::tries::{self, EXISTING, NEW, count_failure};
use crate::services::{
    Maps as ServiceMaps, advance_turn, find_service, has_backend_of, is_allowed_source, is_service,
    service,
};
use crate::state::connections::{track_reply, track_request_global};
use crate::state::owners::Slot;
use crate::state::service_flows::forget_service_flow_global;
use crate::state::tables::{Maps, sender_entry, to_result};

/// Identifies the client of a service: a local pod by its [endpoint tag](Endpoint::tag), or an
/// external client by the tag 0.
#[derive(Clone, Copy)]
pub struct Client(u32);

impl Client {
    pub const EXTERNAL: Self = Self((ServiceKey::EXTERNAL as u32) << 16);

    #[inline(always)]
    pub const fn pod(pod: &Endpoint) -> Self {
        Self(pod.tag() as u32)
    }

    #[inline(always)]
    const fn tag(self) -> u16 {
        self.0 as u16
    }

    #[inline(always)]
    const fn is_pod(self) -> bool {
        self.scope() == ServiceKey::INTERNAL
    }

    #[inline(always)]
    const fn scope(self) -> u8 {
        (self.0 >> 16) as u8
    }

    /// Returns the key with which to look up the service that this client's packet is addressed to.
    #[inline(always)]
    const fn service_key(self, flow_key: &ServiceFlowKey) -> ServiceKey {
        service_key(flow_key, self.scope())
    }
}

/// Whether a packet is addressed to a service, or is the reply of a pod that has reached itself
/// through a service. For a later IP fragment, also fills in the ports from the first fragment.
#[inline(always)]
pub fn is_for_service(flow: &mut Flow, client: Client) -> bool {
    is_for_service_global(flow, client.0) != 0
}

/// Whether a packet must be diverted from the backend that its socket has selected. That happens if
/// a UDP backend was removed or ejected, or if a TCP connection was retried on another backend.
/// Fills in the ports of a fragment.
#[inline(always)]
pub fn has_lost_backend(ctx: &TcContext, flow: &mut Flow, sender: &Endpoint) -> bool {
    match flow.protocol {
        protocol::TCP => {
            Maps.fill_in_ports(flow).is_ok() && tries::has_other_backend(ctx, flow, sender)
        }
        _ => {
            flow.policy_protocol == protocol::UDP
                && has_lost_backend_global(ctx.skb.skb, flow, sender.tag().into()) != 0
        }
    }
}

/// Writes the translated destination of a pod's packet to `receiver`: a service backend, the
/// sending pod itself, or the original destination with a replacement source port. Returns false if
/// the packet needs no translation, or is an ICMP error about an unknown connection.
///
/// # Errors
/// The drop reason.
#[inline(always)]
pub fn find_backend(
    ctx: &TcContext,
    flow: &mut Flow,
    sender: &Endpoint,
    receiver: &mut ServiceFlow,
) -> Result<bool, Reason> {
    let skb = ctx.skb.skb;
    let client = Client::pod(sender);
    let existing = |flow: &mut Flow, receiver: &mut ServiceFlow| {
        find_backend_global(skb, flow, client.0, receiver)
    };
    let assign = |flow: &Flow, receiver: &mut ServiceFlow| {
        let outcome = assign_backend_global(skb, flow, client.0, receiver);
        avoid_ejected(flow, client.0, receiver, outcome)
    };

    find_receiver(ctx, flow, client, receiver, (existing, assign))
}

/// Finds the service backend for an external client's packet, and writes it to `receiver`. Returns
/// false if the packet needs no translation. Both the tc and the XDP programs call this.
///
/// # Errors
/// The drop reason.
#[inline(always)]
pub fn find_external_backend(
    ctx: &impl ReadSyn,
    flow: &mut Flow,
    receiver: &mut ServiceFlow,
) -> Result<bool, Reason> {
    let existing =
        |flow: &mut Flow, receiver: &mut ServiceFlow| find_external_global(flow, receiver);
    let assign = |flow: &Flow, receiver: &mut ServiceFlow| {
        let outcome = assign_external_global(flow, receiver);
        let outcome = avoid_ejected(flow, Client::EXTERNAL.tag().into(), receiver, outcome);
        take_over_global(flow, receiver, outcome);
        check_dsr_global(flow, receiver, outcome)
    };

    find_receiver(ctx, flow, Client::EXTERNAL, receiver, (existing, assign))
}

/// Finds the translated destination of a packet, and stores the NAT entries of a new connection.
/// `existing` looks up a known connection, and `assign` selects the backend of a new connection.
#[inline(always)]
fn find_receiver(
    ctx: &impl ReadSyn,
    flow: &mut Flow,
    client: Client,
    receiver: &mut ServiceFlow,
    (existing, assign): (
        impl Fn(&mut Flow, &mut ServiceFlow) -> u64,
        impl Fn(&Flow, &mut ServiceFlow) -> u64,
    ),
) -> Result<bool, Reason> {
    // The outcome is `NEW`, `EXISTING`, a drop reason, or 0 if the packet is not for a service.
    let mut outcome = 0;

    // A SYN is redirected, which overrides the normal backend selection, if it retries a failed
    // connection attempt, or if the selected backend is ejected or at its connection limit.
    let mut is_redirected = tries::is_redirected(ctx, flow);
    if !is_redirected {
        outcome = existing(flow, receiver);
        if outcome == NEW {
            outcome = assign(flow, receiver);
            is_redirected = outcome == NEW && tries::begin(ctx, flow, client.scope(), receiver);
            if outcome == NEW && !is_redirected {
                trace_translation(flow, receiver);
            }
        } else if outcome == 0 && client.is_pod() {
            // The pod is not calling a service. Its source port may still have to be replaced, if
            // the connection would have the same 5-tuple as a service connection after DNAT.
            outcome = find_alias_global(flow, client.0, receiver);
        }
    }

    if is_redirected {
        outcome = tries::redirect(ctx, flow, client.tag(), receiver);
        if outcome == NEW {
            trace_translation(flow, receiver);
        }
    }

    store_if_new(outcome, flow, client, receiver)
}

/// Sets up NAT for the backend that another node has selected for an external client, and writes
/// the NAT entry to `receiver`. Returns false for an ICMP error about an unknown connection.
///
/// # Errors
/// The drop reason.
#[inline(always)]
pub fn accept_backend(
    flow: &Flow,
    backend: &TriedBackend,
    receiver: &mut ServiceFlow,
) -> Result<bool, Reason> {
    match tries::redirect_global(flow, Client::EXTERNAL.tag().into(), backend, receiver) {
        NEW if flow.is_error() => Ok(false),
        outcome => {
            if outcome == NEW && flow.protocol == protocol::UDP {
                observe_for_other_node(backend);
            }
            store_if_new(outcome, flow, Client::EXTERNAL, receiver)
        }
    }
}

/// Stores the NAT entries of a connection if `outcome` is [`NEW`], and returns whether the packet
/// must be translated. `outcome` may also be [`EXISTING`], 0 for no translation, or a drop reason.
#[inline(always)]
fn store_if_new(
    mut outcome: u64,
    flow: &Flow,
    client: Client,
    receiver: &ServiceFlow,
) -> Result<bool, Reason> {
    if outcome == NEW {
        let is_stored = own_service_flow_global(flow, client.0, receiver) != 0
            && store_service_flow_global(flow, client.0, receiver) != 0;
        outcome = if is_stored {
            EXISTING
        } else {
            u64::from(Reason::CONNECTION_NOT_TRACKED.0)
        };
    }

    match outcome {
        EXISTING => Ok(true),
        reason => to_result(reason).map(|()| false),
    }
}

/// Tracks a packet of an external client after DNAT. `backend` is the identity of its new destination. See
/// [`service_nat::track_request`].
///
/// # Errors
/// The drop reason.
#[inline(always)]
pub fn track_request(flow: &Flow, backend: u32, has_dsr: bool) -> Result<ConntrackStatus, Reason> {
    let status = to_status(track_request_global(flow, backend, has_dsr.into()))?;
    if !has_dsr && status.contains(ConntrackStatus::ENDED) {
        count_connection_global(flow, 0, CLOSED);
    }
    Ok(status)
}

/// Whether the service that an external packet is addressed to has any backends, including those on
/// other nodes that only clients in the mesh may use.
#[inline(always)]
pub fn has_backends_elsewhere(flow: &Flow) -> bool {
    has_backends_elsewhere_global(flow) != 0
}

/// Rewrites a packet's destination to the backend in `receiver`, and its source port if the
/// connection uses a replacement port.
///
/// # Errors
/// [`Reason::WRITE_FAILED`] if the packet cannot be changed.
#[inline(always)]
pub fn dnat_to(ctx: &TcContext, flow: &mut Flow, receiver: &mut ServiceFlow) -> Result<(), Reason> {
    // If this is a first IP fragment, save its ports for the later fragments, which carry none. Do
    // so before NAT, because they look the ports up by their untranslated addresses.
    Maps.remember_ports(flow);
    rewrite(
        ctx,
        flow,
        End::Destination,
        &receiver.address,
        receiver.port,
    )?;
    rewrite_client_port(ctx, flow, End::Source, receiver)
}

/// Rewrites the client's port if the connection uses a replacement port to avoid a collision.
/// Overwrites the address in `entry`, because the stack has no room for a copy.
#[inline(always)]
fn rewrite_client_port(
    ctx: &TcContext,
    flow: &mut Flow,
    client: End,
    entry: &mut ServiceFlow,
) -> Result<(), Reason> {
    if entry.client_port == ServiceFlow::SAME_PORT {
        return Ok(());
    }

    entry.address = if client == End::Source {
        flow.origin
    } else {
        flow.destination
    };
    rewrite(ctx, flow, client, &entry.address, entry.client_port)
}

/// Rewrites the source of a backend's reply to the service address that the client pod called.
///
/// # Errors
/// The drop reason.
#[inline(always)]
pub fn reverse_dnat(ctx: &TcContext, flow: &mut Flow, receiver: &Endpoint) -> Result<(), Reason> {
    let mut service = ServiceFlow::default();
    to_result(reverse_dnat_global(
        flow,
        Client::pod(receiver).0,
        &mut service,
    ))?;
    rewrite(ctx, flow, End::Source, &service.address, service.port)?;
    rewrite_client_port(ctx, flow, End::Destination, &mut service)
}

/// Replaces the source of a reply to an external client with the service address. Returns the
/// connection tracking status of the reply, or `None` if the client did not call a service.
///
/// # Errors
/// [`Reason::WRITE_FAILED`] if the packet cannot be changed; [`Reason::TRIED_ELSEWHERE`].
#[inline(always)]
pub fn reverse_dnat_external(
    ctx: &TcContext,
    flow: &mut Flow,
) -> Result<Option<ConntrackStatus>, Reason> {
    let mut service = ServiceFlow::default();
    if Maps.fill_in_ports(flow).is_err()
        || reverse_dnat_global(flow, Client::EXTERNAL.0, &mut service) != 0
    {
        return Ok(None);
    }

    // If this is a first IP fragment, save its ports for the later fragments, which carry none. Do
    // so before NAT, because they look the ports up by their untranslated addresses.
    Maps.remember_ports(flow);
    let status = track_reply(flow);
    check_external_reply(ctx, flow, status)?;

    rewrite_sender(ctx, flow, &service.address, service.port)?;
    rewrite_client_port(ctx, flow, End::Destination, &mut service)?;
    Ok(Some(status))
}

/// Deletes the reverse NAT entry of an external client that used to reach this node through a
/// service and now connects directly, so that replies no longer get the service address.
///
/// Later fragments are ignored, because they carry no ports and the first fragment has already
/// deleted the entry.
#[inline(always)]
pub fn forget_external_flow(flow: &Flow) {
    if flow.fragment == Fragment::LATER {
        return;
    }

    let reply_flow_key = direct_reply_key(flow, Client::EXTERNAL.tag());

    // Look the entry up before deleting it. A lookup takes no lock, whereas a deletion locks even
    // if the entry does not exist.
    if Maps.service_flow(&reply_flow_key).is_some() {
        Maps.remove_service_flow(&reply_flow_key);
    }
}

/// Replaces the source of a packet that a pod sends to itself, because network stacks drop packets from their
/// own address.
///
/// # Errors
/// [`Reason::WRITE_FAILED`] if the packet cannot be changed.
#[inline(always)]
pub fn hairpin_snat(ctx: &TcContext, flow: &mut Flow) -> Result<(), Reason> {
    let hairpin_source = hairpin_address(&flow.source);
    let port = flow.source_port;
    rewrite(ctx, flow, End::Source, &hairpin_source, port)
}

// The following functions are global BPF functions, so that the verifier checks each of them
// separately from its callers; see `state::tables`.

/// Returns 1 if a packet needs service NAT: it is addressed to a service, or is the reply of a pod
/// that has reached itself through a service (hairpin). `client` is a packed [`Client`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_for_service_global(flow: *mut Flow, client: u32) -> u64 {
    let client = Client(client);
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let Some(flow) = (unsafe { flow.as_mut() }) else {
        return 0;
    };

    // Only the first IP fragment carries the ports. If it has not been seen, the datagram's other
    // fragments cannot be matched to a service.
    if Maps.fill_in_ports(flow).is_err() {
        return 0;
    }

    if client.is_pod() && is_hairpin_reply(flow) {
        return u64::from(
            Maps.service_flow(&reply_key(flow, flow.source, client.tag()))
                .is_some(),
        );
    }

    let key = request_key(flow, client.tag());
    if !may_belong_to_kube_proxy(flow, client) {
        return is_service(&mut client.service_key(&key));
    }

    // A connection stays with the implementation that handled its SYN, kube-proxy or this datapath,
    // even when the node is switched between the two.
    let is_known = Maps.service_flow(&key).is_some();
    if !is_syn(flow) {
        return is_known.into();
    }

    // A SYN starts a new connection. If it is left to kube-proxy, delete the NAT entry of any
    // earlier connection with the same ports.
    let service_match = is_service(&mut client.service_key(&key));
    if service_match == 0 && is_known {
        Maps.remove_service_flow(&key);
    }
    service_match
}

#[inline(always)]
fn may_belong_to_kube_proxy(flow: &Flow, client: Client) -> bool {
    is_beside_kube_proxy() && !client.is_pod() && flow.protocol == protocol::TCP
}

/// Returns 1 if a pod's UDP datagram must not go to the backend that its socket has selected,
/// because the backend was removed or ejected, or the flow has already moved to another backend.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn has_lost_backend_global(skb: *mut __sk_buff, flow: *mut Flow, tag: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let Some(flow) = (unsafe { flow.as_mut() }) else {
        return 0;
    };
    if Maps.fill_in_ports(flow).is_err() {
        return 0;
    }

    let mut key = ServiceKey::default();
    if key_of_socket_global(skb, flow, &mut key) == 0 {
        return 0;
    }
    let Some(service) = find_service(&mut key) else {
        // The service that led to this backend has been deleted. Refuse the datagram only if its
        // socket was connected to the service address. Any other socket has addressed the backend
        // directly, and may continue.
        return is_sender_connected_global(skb, flow);
    };

    let has_moved = || {
        Maps.service_flow(&request_key(reloaded(flow), tag as u16))
            .is_some()
    };
    let backend_port = u16::from_ne_bytes(flow.destination_port);
    if has_backend_of(service, &flow.destination, backend_port.into()) == 0 || has_moved() {
        return 1;
    }
    must_leave_backend(service, flow, tag)
}

/// Returns 1 if a packet goes to the backend that was selected when its socket connected to a
/// service.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_sender_connected_global(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let flow = unsafe { flow.as_ref() };
    flow.is_some_and(|flow| translation_of_sender(skb, flow).is_some())
        .into()
}

/// Looks up the service for `key`. If there is no such service, falls back to the service that the
/// pod's sending UDP socket originally called.
#[inline(always)]
fn find_called_service(
    skb: Option<*mut __sk_buff>,
    flow: &Flow,
    key: &mut ServiceKey,
) -> Option<*mut ServiceEntry> {
    find_service(key).or_else(|| {
        if find_key_of_socket(skb, flow, key) {
            find_service(key)
        } else {
            None
        }
    })
}

/// Whether a packet is a UDP datagram that socket-level load balancing has already directed to a
/// backend. If so, writes the key of the original service to `key`.
#[inline(always)]
fn find_key_of_socket(skb: Option<*mut __sk_buff>, flow: &Flow, key: &mut ServiceKey) -> bool {
    flow.policy_protocol == protocol::UDP
        && skb.is_some_and(|skb| key_of_socket_global(skb, flow, key) != 0)
}

/// Finds the service that a datagram was addressed to before socket-level load balancing, and
/// writes its map key to `key`. Returns 0 if the socket did not address a service.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn key_of_socket_global(
    skb: *mut __sk_buff,
    flow: *const Flow,
    key: *mut ServiceKey,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the key exclusively.
    let (Some(flow), Some(key)) = (unsafe { flow.as_ref() }, unsafe { key.as_mut() }) else {
        return 0;
    };
    let Some(socket) = translation_of_datagram(skb, flow) else {
        return 0;
    };
    *key = called_service(&socket, protocol::UDP);
    1
}

/// Looks up the backend of a pod's existing service connection. See [`find_existing`] for the
/// result.
///
/// Each packet is checked against the service's allowed source ranges, so that changing the ranges
/// also ends established connections.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_backend_global(
    skb: *mut __sk_buff,
    flow: *mut Flow,
    client: u32,
    receiver: *mut ServiceFlow,
) -> u64 {
    find_existing(Some(skb), flow, Client((client as u16).into()), receiver)
}

/// Looks up the backend of an existing connection of an external client, which has no socket on
/// this node.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_external_global(flow: *mut Flow, receiver: *mut ServiceFlow) -> u64 {
    find_existing(None, flow, Client::EXTERNAL, receiver)
}

/// Writes the backend of a known connection to `receiver` and returns [`EXISTING`]. Otherwise
/// returns [`NEW`] if a backend has to be selected, 0 if the packet needs no translation, or a drop
/// reason.
#[inline(always)]
fn find_existing(
    skb: Option<*mut __sk_buff>,
    flow: *mut Flow,
    client: Client,
    receiver: *mut ServiceFlow,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let (Some(flow), Some(receiver)) = (unsafe { flow.as_mut() }, unsafe { receiver.as_mut() })
    else {
        return 0;
    };
    if Maps.fill_in_ports(flow).is_err() {
        return 0;
    }

    // A pod that has reached itself through a service sees a placeholder (hairpin) address as the
    // client. Deliver its reply to that address back to the pod itself.
    if client.is_pod() && is_hairpin_reply(flow) {
        *receiver = ServiceFlow {
            address: flow.source,
            port: flow.destination_port,
            ..ServiceFlow::default()
        };
        return EXISTING;
    }

    // Pass the key through an optimization barrier to save BPF stack space. Otherwise the compiler
    // would copy the key's fields onto the stack a second time.
    let flow_key = request_key(flow, client.tag());
    let flow_key = reloaded(&flow_key);
    let mut key = client.service_key(flow_key);
    let Some(service) = find_called_service(skb, flow, &mut key) else {
        // A connection that this datapath has translated keeps its backend after kube-proxy has
        // taken over the service.
        if may_belong_to_kube_proxy(flow, client)
            && !is_syn(flow)
            && let Some(known_entry) = Maps.service_flow(flow_key)
        {
            *receiver = known_entry;
            return EXISTING;
        }

        // Refuse the datagram if its socket is still connected to a backend of a deleted service,
        // because another pod may have that address by now.
        if find_key_of_socket(skb, flow, &mut key) {
            return u64::from(Reason::NO_SERVICE_BACKEND.0);
        }
        return 0;
    };

    // SAFETY: the kernel keeps the entry while the program runs.
    let service_id = unsafe { (*service).service };
    // SAFETY: the kernel keeps the entry while the program runs.
    let is_restricted = unsafe { (*service).is_restricted };

    // Enforce `loadBalancerSourceRanges`.
    if is_restricted != 0 && is_allowed_source(service_id, &flow_key.client) == 0 {
        return u64::from(Reason::FORBIDDEN_SOURCE.0);
    }

    // SAFETY: the helper only reads the clock.
    let now = unsafe { bpf_ktime_get_ns() };
    let backends = ServiceBackends {
        service,
        key: &key,
        flow_key,
    };
    if service_nat::existing_backend(&Maps, &backends, flow, flow_key, now, receiver) {
        EXISTING
    } else if flow.is_error() && client.is_pod() {
        // A pod's ICMP error about an unknown connection must not select a backend.
        0
    } else {
        NEW
    }
}

/// Selects the backend for a pod's new service connection. See [`assign`] for the result.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn assign_backend_global(
    skb: *mut __sk_buff,
    flow: *const Flow,
    client: u32,
    receiver: *mut ServiceFlow,
) -> u64 {
    assign(Some(skb), flow, Client((client as u16).into()), receiver)
}

/// Selects the backend for a new connection of an external client.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn assign_external_global(flow: *const Flow, receiver: *mut ServiceFlow) -> u64 {
    assign(None, flow, Client::EXTERNAL, receiver)
}

/// Selects the backend of a new connection and writes it to `receiver`. Returns [`NEW`], 0 if the
/// packet needs no translation, or a drop reason.
#[inline(always)]
fn assign(
    skb: Option<*mut __sk_buff>,
    flow: *const Flow,
    client: Client,
    receiver: *mut ServiceFlow,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the receiver exclusively.
    let (Some(flow), Some(receiver)) = (unsafe { flow.as_ref() }, unsafe { receiver.as_mut() })
    else {
        return 0;
    };

    let flow_key = request_key(flow, client.tag());
    let flow_key = reloaded(&flow_key);
    let mut key = client.service_key(flow_key);
    let Some(service) = find_called_service(skb, flow, &mut key) else {
        return 0;
    };

    // Routers may send an ICMP error to a node that does not know the connection. That node can
    // find the connection's backend only if the service selects backends by hashing, so otherwise
    // leave the error untranslated. The algorithms numbered `Maglev` and higher all use hashing.
    // SAFETY: the kernel keeps the entry while the program runs.
    if !client.is_pod()
        && flow.is_error()
        && unsafe { (*service).algorithm } < Algorithm::Maglev as u8
    {
        return 0;
    }

    // SAFETY: the helper only reads the clock.
    let now = unsafe { bpf_ktime_get_ns() };
    let backends = ServiceBackends {
        service,
        key: &key,
        flow_key,
    };
    match service_nat::assign_backend(&Maps, &backends, flow_key, now, receiver) {
        Ok(is_new) => {
            // A backend that comes from session affinity does not advance the round robin counter.
            // SAFETY: the kernel keeps the entry while the program runs.
            if is_new && unsafe { (*service).algorithm } == Algorithm::RoundRobin as u8 {
                advance_turn(service);
            }

            // Save the service key for the next step, which checks whether outlier detection has
            // ejected the selected backend.
            remember_frontend(&raw const key);
            NEW
        }
        Err(reason) => {
            if is_whole_syn(flow) && client.is_pod() {
                count_failure(service);
            }
            u64::from(reason.0)
        }
    }
}

/// Replaces the backend that [`assign_external_global`] has selected with the second choice, if the
/// packet continues a connection and the backend is on this node. That backend would be known if it
/// had the connection. Always returns 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn take_over_global(
    flow: *const Flow,
    receiver: *mut ServiceFlow,
    outcome: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the receiver exclusively.
    let (Some(flow), Some(receiver)) = (unsafe { (flow.as_ref(), receiver.as_mut()) }) else {
        return 0;
    };

    if outcome == NEW
        && continues_connection(flow)
        && !receiver.has_dsr()
        && is_outsider(sender_entry(&flow.origin))
    {
        let flow_key = request_key(flow, 0);
        select_in(ServiceKey::SECOND_CHOICE, reloaded(&flow_key), receiver);
    }
    0
}

/// Returns 1 if a packet that another node has sent here with direct server return belongs to a
/// connection that no backend on this node has, and writes the backend to try next to `receiver`.
/// `detours` says how often the packet has been passed on already.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_detour_global(
    flow: *const Flow,
    detours: u32,
    receiver: *mut ServiceFlow,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the receiver exclusively.
    let (Some(flow), Some(receiver)) = (unsafe { (flow.as_ref(), receiver.as_mut()) }) else {
        return 0;
    };
    if !continues_connection(flow) || detours >= MAX_DETOURS.into() {
        return 0;
    }

    let flow_key = request_key(flow, 0);
    let flow_key = reloaded(&flow_key);
    if let Some(known) = Maps.service_flow(flow_key) {
        *receiver = known;
        if !known.has_dsr() {
            return 0;
        }
        // The router used to send the connection to this node, which therefore knows its backend.
        // After a detour, however, the packet may have come from there.
        if detours == 0 {
            return 1;
        }
    }

    if detours == 1 && select_in(ServiceKey::THIRD_CHOICE, flow_key, receiver) {
        return receiver.has_dsr().into();
    }

    // If no other choice has the connection either, return to the first one.
    let scope = if detours == 0 {
        ServiceKey::SECOND_CHOICE
    } else {
        ServiceKey::EXTERNAL
    };
    u64::from(select_in(scope, flow_key, receiver) && receiver.has_dsr())
}

/// Writes the backend that consistent hashing selects for a connection in the frontend's `scope` to
/// `receiver`. Returns false, and leaves `receiver` unchanged, if there is none.
#[inline(always)]
fn select_in(scope: u8, flow_key: &ServiceFlowKey, receiver: &mut ServiceFlow) -> bool {
    let key = service_key(flow_key, scope);
    let Some(service) = service(&key) else {
        return false;
    };
    let position = consistent_position_global(service, &raw const key, flow_key, 0);
    if position == NONE {
        return false;
    }

    // SAFETY: the kernel keeps the entry while the program runs, and user space replaces entries whole.
    let service = unsafe { &*service };
    let index = service.first_backend.wrapping_add(position as u32);
    let Some(backend) = ServiceMaps.backend(index) else {
        return false;
    };
    *receiver = entry_of(service, index, backend);
    true
}

/// Adjusts the `outcome` of the backend selection in [`assign_external_global`], and returns it.
/// Only clients outside all clusters keep direct server return. An ICMP error is translated only
/// with direct server return, and never creates NAT entries.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn check_dsr_global(
    flow: *const Flow,
    receiver: *mut ServiceFlow,
    outcome: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the receiver exclusively.
    let (Some(flow), Some(receiver)) = (unsafe { flow.as_ref() }, unsafe { receiver.as_mut() })
    else {
        return 0;
    };

    if receiver.has_dsr() && !is_outsider(sender_entry(&flow.origin)) {
        receiver.position &= !ServiceFlow::DSR;
    }

    match flow.is_error() {
        false => outcome,
        true if outcome == NEW && receiver.has_dsr() => EXISTING,
        true => 0,
    }
}

/// Returns 1 if the service that a packet is addressed to has backends for clients inside the mesh.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn has_backends_elsewhere_global(flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let service = find_service(&mut service_key(
        &request_key(flow, 0),
        ServiceKey::INTERNAL,
    ));
    // SAFETY: the kernel keeps the entry while the program runs.
    u64::from(service.is_some_and(|service| unsafe { (*service).backend_count } > 0))
}

/// Finds a replacement source port (an alias) for a pod's direct connection that would collide with
/// a service connection to the same backend.
///
/// Writes the NAT entry to `receiver`. Returns [`EXISTING`], [`NEW`], 0 if no alias is needed, or a
/// drop reason.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_alias_global(
    flow: *const Flow,
    client: u32,
    receiver: *mut ServiceFlow,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the receiver exclusively.
    let (Some(flow), Some(receiver)) = (unsafe { flow.as_ref() }, unsafe { receiver.as_mut() })
    else {
        return 0;
    };

    let tag = Client(client).tag();
    let now = to_nanoseconds(flow.time);
    if flow.is_error() || !Maps.needs_alias(&flow.connection(Direction::Egress, tag), now) {
        return 0;
    }

    let flow_key = request_key(reloaded(flow), tag);
    let flow_key = reloaded(&flow_key);
    if service_nat::existing_backend(&Maps, &Direct(flow_key), flow, flow_key, now, receiver) {
        return EXISTING;
    }

    // Build a NAT entry that keeps the destination and only replaces the colliding source port.
    receiver.address = flow_key.server;
    receiver.port = flow_key.server_port;
    receiver.position = 0;
    service_nat::assign_client_port(&Maps, flow_key, now, receiver)
        .map_or_else(|reason| reason.0.into(), |()| NEW)
}

/// Supplies the candidate backends of a service for one connection, from the BPF maps.
struct ServiceBackends<'a> {
    service: *mut ServiceEntry,
    key: &'a ServiceKey,
    flow_key: &'a ServiceFlowKey,
}

impl Candidates for ServiceBackends<'_> {
    #[inline(always)]
    fn candidate(&self, attempt: u32) -> Option<Candidate> {
        // Compute the consistent hash and select the backend in two consecutive calls, because the
        // BPF stack has no room for both functions at once.
        let position = consistent_position_global(self.service, self.key, self.flow_key, attempt);
        let packed_candidate =
            candidate_global(self.service, self.key, self.flow_key, attempt, position);
        if packed_candidate == NONE {
            return None;
        }
        let index = packed_candidate as u32;
        // SAFETY: the kernel keeps the entry while the program runs, and user space replaces entries whole.
        let entry = entry_of(
            unsafe { &*self.service },
            index,
            ServiceMaps.backend(index)?,
        );
        Some(Candidate {
            entry,
            is_new: packed_candidate & NEWLY_SELECTED != 0,
        })
    }

    #[inline(always)]
    fn has(&self, entry: &ServiceFlow) -> bool {
        has_backend_global(self.service, entry) != 0
    }
}

/// The sentinel value that backend selection returns instead of an index if it finds no backend.
const NONE: u64 = u64::MAX;
/// A flag that is combined with a 32-bit backend index if the load balancing algorithm chose the
/// backend, rather than session affinity.
const NEWLY_SELECTED: u64 = 1 << 32;

/// Returns the position in the service's backend list that consistent hashing selects for a
/// connection, or [`NONE`] if the service does not use consistent hashing.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn consistent_position_global(
    service: *const ServiceEntry,
    key: *const ServiceKey,
    flow_key: *const ServiceFlowKey,
    attempt: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(service), Some(key), Some(flow_key)) =
        (unsafe { (service.as_ref(), key.as_ref(), flow_key.as_ref()) })
    else {
        return NONE;
    };
    service_nat::consistent_position(&ServiceMaps, service, key, flow_key, attempt)
        .map_or(NONE, u64::from)
}

/// Selects a candidate backend for a connection with the service's load balancing algorithm.
/// `position` is the index within the service that hashing has already selected, or [`NONE`].
///
/// Returns the index in `BACKENDS`, possibly with the [`NEWLY_SELECTED`] flag, or [`NONE`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn candidate_global(
    service: *const ServiceEntry,
    key: *const ServiceKey,
    flow_key: *const ServiceFlowKey,
    attempt: u32,
    position: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(service), Some(key), Some(flow_key)) =
        (unsafe { (service.as_ref(), key.as_ref(), flow_key.as_ref()) })
    else {
        return NONE;
    };

    // SAFETY: the helper takes no arguments.
    let number = unsafe { bpf_get_prandom_u32() };
    // SAFETY: the helper only reads the clock.
    let now = unsafe { bpf_ktime_get_ns() };
    let request = Request {
        number,
        turn: service.round_robin,
        position: u32::try_from(position).ok(),
        now,
    };

    match service_nat::select_candidate(&ServiceMaps, service, key, flow_key, &request, attempt) {
        Some(selected) if selected.is_new => u64::from(selected.index) | NEWLY_SELECTED,
        Some(selected) => u64::from(selected.index),
        None => NONE,
    }
}

/// Returns 1 if the backend of a NAT entry still belongs to the service, and 0 if it was removed.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn has_backend_global(
    service: *const ServiceEntry,
    entry: *const ServiceFlow,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(service), Some(entry)) = (unsafe { service.as_ref() }, unsafe { entry.as_ref() })
    else {
        return 0;
    };
    u64::from(service_nat::has_backend(&ServiceMaps, service, entry))
}

/// Makes room for the NAT entries of a new service connection. Returns 0 if no room can be made.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn own_service_flow_global(
    flow: *const Flow,
    client: u32,
    entry: *const ServiceFlow,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some(entry)) = (unsafe { flow.as_ref() }, unsafe { entry.as_ref() }) else {
        return 0;
    };

    let connection = || {
        connection_key(
            &request_key(reloaded(flow), Client(client).tag()),
            reloaded(entry),
        )
    };
    if forget_service_flow_global(&connection()) != 0 {
        // An earlier connection with the same ports had already reserved room in the NAT map, so
        // reuse that reservation.
        return 1;
    }

    // Reserve a slot in the NAT map for the new connection, and delete the unused NAT entries of
    // the connection that held the slot before.
    let Some(slot) = Slot::find(LruMap::ServiceFlows, flow.time) else {
        return 0;
    };
    forget_service_flow_global(slot.connection());
    slot.take(connection(), flow.time);
    1
}

/// Stores the NAT entries for the requests and replies of a new service connection. Returns 0 if
/// the map is full.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn store_service_flow_global(
    flow: *const Flow,
    client: u32,
    entry: *const ServiceFlow,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some(entry)) = (unsafe { flow.as_ref() }, unsafe { entry.as_ref() }) else {
        return 0;
    };
    let flow_key = request_key(flow, Client(client).tag());
    u64::from(service_nat::store_service_flow(
        &Maps,
        reloaded(&flow_key),
        entry,
    ))
}

/// Looks up the service address that a backend's reply must appear to come from, and writes it to
/// `service`. Returns 0 on success, or a drop reason if the NAT entry has expired.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn reverse_dnat_global(
    flow: *const Flow,
    client: u32,
    service: *mut ServiceFlow,
) -> u64 {
    let expired_reason = u64::from(Reason::SERVICE_FLOW_EXPIRED.0);
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the service exclusively.
    let (Some(flow), Some(result)) = (unsafe { flow.as_ref() }, unsafe { service.as_mut() }) else {
        return expired_reason;
    };

    match Maps.service_flow(&reply_key(flow, flow.destination, Client(client).tag())) {
        Some(service) => *result = service,
        None => return expired_reason,
    }
    #[cfg(feature = "trial")]
    if crate::trial::has_fault(landbridge_bpf_maps::InjectedFault::WrongReverseEntry) {
        result.port[1] ^= 1;
    }
    0
}
