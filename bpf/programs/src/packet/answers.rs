//! Tracks how backends answer TCP [handshakes](landbridge_bpf_verdict::handshake), so that a failed
//! connection can be retried on another backend. Also counts each connection against its backend's
//! connection limit, from the SYN-ACK until the connection ends.

use aya_ebpf::{
    bindings::{__sk_buff, xdp_md},
    programs::{TcContext, XdpContext},
};
use landbridge_bpf_maps::{
    BackendKey, Handshake, MAX_TRIES, Proxy, Reason, ServiceFlow, ServiceFlowKey,
};
use landbridge_bpf_verdict::{
    ConntrackStatus, Flow, Packet, ServiceFlows,
    handshake::{Event, has_data, is_control_packet, is_whole_syn, syn_sequence},
    packet::{protocol, tcp},
    progress::SequenceNumbers,
};

use crate::packet::datagrams::{self, Client};
use crate::packet::frame::{Frame, XdpFrame};
use crate::state::backends::{CHECK_ONLY, adjust_limit, allowance};
use crate::state::handshakes::{apply, handshake, remove_handshake, state_of, tried};
use crate::state::tables::{Maps, to_result};

/// The change to a backend's free connections when the backend accepts a connection.
const OPENED: i64 = -1;
/// The change to a backend's free connections when a connection ends.
pub const CLOSED: i64 = 1;

/// What a packet from a server means for its client's handshake.
enum Effect {
    None,
    /// The packet is the first SYN-ACK that reaches the client.
    OpensConnection,
    /// The packet must not reach the client, because its backend does not get the connection.
    Withheld,
}

/// Returns the sequence number of the SYN that a packet carries or answers. See [`syn_sequence`].
#[inline(always)]
fn sequence(skb: *mut __sk_buff, flow: &Flow) -> Option<u32> {
    u32::try_from(syn_sequence_global(skb, flow)).ok()
}

/// Returns the sequence number of the SYN that a packet carries or answers, or `u64::MAX` if there
/// is no such SYN.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn syn_sequence_global(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let flow = unsafe { flow.as_ref() };
    flow.and_then(|flow| syn_sequence(&Frame(&TcContext::new(skb)), flow))
        .map_or(u64::MAX, u64::from)
}

/// A summary of a SYN: the sequence number in the lower half, and a flag for payload in bit 32. It
/// is a single word so that global functions can take it instead of a tc or XDP context.
#[derive(Clone, Copy)]
pub struct Syn(pub u64);

impl Syn {
    /// A sentinel that takes the place of the sequence number if the packet is not a SYN.
    const NONE: Self = Self(u64::MAX);

    #[inline(always)]
    fn read(packet: &impl Packet, flow: *const Flow) -> Self {
        // SAFETY: the verifier guarantees that pointer arguments are null or valid.
        let Some(flow) = unsafe { flow.as_ref() }.filter(|flow| is_whole_syn(flow)) else {
            return Self::NONE;
        };
        let with_data =
            |sequence| Self(u64::from(sequence) | u64::from(has_data(packet, flow)) << 32);
        syn_sequence(packet, flow).map_or(Self::NONE, with_data)
    }

    #[inline(always)]
    pub fn sequence(self) -> Option<u32> {
        (self.0 != Self::NONE.0).then_some(self.0 as u32)
    }

    #[inline(always)]
    pub const fn has_data(self) -> bool {
        self.0 >> 32 != 0
    }

    #[inline(always)]
    pub fn handshake(self, flow: &Flow) -> Option<&'static mut Handshake> {
        handshake(&flow.source, self.sequence()?)
    }
}

/// Reads TCP sequence numbers from either a tc or an XDP context.
pub trait ReadSyn {
    fn syn(&self, flow: &Flow) -> Syn;

    /// Returns the sequence numbers of a TCP segment.
    fn sequence_numbers(&self, flow: &Flow) -> SequenceNumbers;
}

impl ReadSyn for TcContext {
    #[inline(always)]
    fn syn(&self, flow: &Flow) -> Syn {
        Syn(syn_global(self.skb.skb, flow))
    }

    #[inline(always)]
    fn sequence_numbers(&self, flow: &Flow) -> SequenceNumbers {
        SequenceNumbers(sequence_numbers_global(self.skb.skb, flow))
    }
}

impl ReadSyn for XdpContext {
    #[inline(always)]
    fn syn(&self, flow: &Flow) -> Syn {
        Syn(xdp_syn_global(self.ctx, flow))
    }

    #[inline(always)]
    fn sequence_numbers(&self, flow: &Flow) -> SequenceNumbers {
        SequenceNumbers(xdp_sequence_numbers_global(self.ctx, flow))
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn sequence_numbers_global(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let flow = unsafe { flow.as_ref() };
    flow.map_or(0, |flow| {
        SequenceNumbers::read(&Frame(&TcContext::new(skb)), flow).0
    })
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn xdp_sequence_numbers_global(ctx: *mut xdp_md, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let flow = unsafe { flow.as_ref() };
    flow.map_or(0, |flow| {
        SequenceNumbers::read(&XdpFrame(&XdpContext::new(ctx)), flow).0
    })
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn syn_global(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    Syn::read(&Frame(&TcContext::new(skb)), flow).0
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn xdp_syn_global(ctx: *mut xdp_md, flow: *const Flow) -> u64 {
    Syn::read(&XdpFrame(&XdpContext::new(ctx)), flow).0
}

/// Tracks the opening and closing of a pod's TCP connections, in order to retry failed handshakes
/// and enforce backend connection limits. `checked` is the result of the packet's policy check: a
/// drop reason, or [`ConntrackStatus`] flags in the second byte. Returns `checked`, or a drop
/// reason if a backend's reply must be hidden because another backend takes the connection.
#[inline(always)]
pub fn after_check(ctx: &TcContext, flow: &Flow, tag: u16, is_ingress: bool, checked: u64) -> u64 {
    if is_control_packet(flow) {
        after_check_global(ctx.skb.skb, flow, tag.into(), is_ingress.into(), checked)
    } else {
        checked
    }
}

/// Records a backend's reply to an external client for connection retries and outlier detection.
/// Call this before the reply's source is rewritten.
///
/// # Errors
/// Returns [`Reason::TRIED_ELSEWHERE`] if the reply must be dropped because the connection is
/// retried on another backend.
#[inline(always)]
pub fn check_external_reply(
    ctx: &TcContext,
    flow: &Flow,
    status: ConntrackStatus,
) -> Result<(), Reason> {
    if flow.protocol == protocol::UDP {
        datagrams::observe_reply(ctx, flow, Client::External, status);
        return Ok(());
    }

    let status = status
        .union(ConntrackStatus::REPLY)
        .union(ConntrackStatus::TRANSLATED);
    to_result(after_check(ctx, flow, 0, true, u64::from(status.0) << 8) & 0xff)
}

/// Records a packet that opens, refuses or closes a TCP connection, in order to retry failed
/// handshakes and enforce backend connection limits. Runs after the packet's policy check.
///
/// `checked` holds the check's drop reason in its first byte and the [`ConntrackStatus`] in its
/// second. It is returned unchanged, unless a backend's reply must be withheld from the client.
/// `tag` identifies the pod, and `ingress` is nonzero for a packet to that pod.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn after_check_global(
    skb: *mut __sk_buff,
    flow: *const Flow,
    tag: u32,
    ingress: u32,
    checked: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return checked;
    };

    let reason = Reason(checked as u8);
    let status = ConntrackStatus((checked >> 8) as u8);
    if reason != Reason::FORWARDED {
        // The policy check has dropped the packet. If it is a denied SYN, record the denial in the
        // handshake state, which decides whether the connection is retried on another backend.
        let is_denied = matches!(
            reason,
            Reason::POLICY_DENIED | Reason::POLICY_DENIED_BY_DENYLIST
        );
        if is_denied && let Some(handshake) = handshake_of_syn(skb, flow) {
            apply(handshake, Event::Denied);
        }
        return checked;
    }

    // Connection retries and backend connection limits are tracked at the client pod, so skip the
    // packet if this pod is the server.
    if status.contains(ConntrackStatus::REPLY) != (ingress != 0) {
        return checked;
    }

    let effect = if ingress != 0 {
        record_answer(skb, flow, tag, status)
    } else {
        Effect::None
    };

    // The proxy's own connections do not count towards the connection limit. All other connections
    // count, even if they bypass the service, because the agent's recount includes them.
    let client_port = u16::from_be_bytes(if ingress != 0 {
        flow.destination_port
    } else {
        flow.source_port
    });
    let is_proxy_connection =
        status.contains(ConntrackStatus::PROXIED) && client_port >= Proxy::FIRST_PORT;

    let change = match effect {
        Effect::Withheld => return Reason::TRIED_ELSEWHERE.0.into(),
        Effect::OpensConnection => OPENED,
        Effect::None if status.contains(ConntrackStatus::ENDED) => CLOSED,
        Effect::None => return checked,
    };
    if !is_proxy_connection {
        count_connection_global(flow, ingress, change);
    }
    checked
}

/// Returns the tracked handshake that a SYN belongs to, or `None` for other packets.
#[inline(always)]
fn handshake_of_syn(skb: *mut __sk_buff, flow: &Flow) -> Option<&'static mut Handshake> {
    if is_whole_syn(flow) {
        handshake(&flow.source, sequence(skb, flow)?)
    } else {
        None
    }
}

/// Records that a SYN was refused before it left the node. Returns whether the connection can still
/// be retried on another backend.
#[inline(always)]
pub fn is_tried_again(ctx: &TcContext, flow: &Flow) -> bool {
    handshake_of_syn(ctx.skb.skb, flow).is_some_and(|handshake| {
        let refusal = Event::Refused(state_of(handshake).present());
        !apply(handshake, refusal).passes(refusal)
    })
}

/// Records a backend's SYN-ACK or refusal in the connection's retry state, if there is any.
#[inline(always)]
fn record_answer(skb: *mut __sk_buff, flow: &Flow, tag: u32, status: ConntrackStatus) -> Effect {
    let effect_without_handshake = || {
        if flow.tcp_flags & tcp::SYN != 0 && status.contains(ConntrackStatus::FIRST_REPLY) {
            Effect::OpensConnection
        } else {
            Effect::None
        }
    };
    let Some(sequence) = sequence(skb, flow) else {
        return Effect::None;
    };
    let Some(handshake) = handshake(&flow.destination, sequence) else {
        return effect_without_handshake();
    };

    // Find the connection attempt that went to the replying backend.
    let attempt = try_of_global(handshake, flow) as u32;
    if attempt >= MAX_TRIES.into() {
        return effect_without_handshake();
    }

    let previous_state = state_of(handshake);
    let answer = if flow.tcp_flags & tcp::SYN == 0 {
        Event::Refused(attempt)
    } else if previous_state.needs_limit_check() && is_below_limit_global(flow) == 0 {
        Event::OverLimit(attempt)
    } else {
        Event::Accepted(attempt)
    };
    let state = apply(handshake, answer);

    // If a backend that was tried earlier is the first to accept the connection, send the client's
    // packets to that backend again.
    if state.present() < previous_state.present() {
        return_to_backend_global(
            handshake,
            flow,
            tag,
            status.contains(ConntrackStatus::TRANSLATED).into(),
        );
    }

    if !state.passes(answer) {
        return Effect::Withheld;
    }

    // Stop tracking the handshake once a backend's reply reaches the client. If the connection was
    // retried on another backend, keep tracking it, so that late replies to the other attempts can
    // be dropped.
    if !state.is_redirected() {
        remove_handshake(&flow.destination, sequence);
    }

    if state.is_accepted() && !previous_state.is_accepted() {
        Effect::OpensConnection
    } else {
        Effect::None
    }
}

/// Returns the index of the connection attempt that went to the backend that sent this reply, or
/// [`MAX_TRIES`] if there is no such attempt.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn try_of_global(handshake: *mut Handshake, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(handshake), Some(flow)) = (unsafe { (handshake.as_mut(), flow.as_ref()) }) else {
        return MAX_TRIES.into();
    };

    let is_sender = |attempt: &u32| {
        tried(handshake, *attempt).is_some_and(|backend| {
            backend.address == flow.origin && backend.port == flow.source_port
        })
    };
    (0..MAX_TRIES.into())
        .find(is_sender)
        .unwrap_or(MAX_TRIES.into())
        .into()
}

/// Updates a connection's NAT entry so that the client's next packets go to the backend of an
/// earlier attempt, which has answered first. `answer` is that backend's reply, and `is_translated`
/// is nonzero if the attempt used DNAT.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn return_to_backend_global(
    handshake: *const Handshake,
    answer: *const Flow,
    tag: u32,
    is_translated: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(handshake), Some(answer)) = (unsafe { (handshake.as_ref(), answer.as_ref()) }) else {
        return 0;
    };

    let key = ServiceFlowKey {
        client: answer.destination,
        server: handshake.called,
        client_port: handshake.client_port,
        server_port: handshake.called_port,
        protocol: protocol::TCP,
        direction: ServiceFlowKey::TO_SERVICE,
        endpoint_tag: tag as u16,
    };
    if is_translated == 0 {
        // The client's socket is connected to this backend directly, so no NAT entry is needed.
        Maps.remove_service_flow(&key);
        return 0;
    }

    // If NAT changed the client's source port for this backend, keep using the changed port.
    let has_alias = answer.destination_port != handshake.client_port;
    let client_port = if has_alias {
        answer.destination_port
    } else {
        ServiceFlow::SAME_PORT
    };
    let address = answer.origin;
    let port = answer.source_port;
    let position = ServiceFlow::REDIRECTED;
    Maps.insert_service_flow(
        &key,
        &ServiceFlow {
            address,
            port,
            client_port,
            position,
        },
    )
    .into()
}

/// Returns 1 if the backend that has sent `reply` may get another connection.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_below_limit_global(reply: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(reply) = (unsafe { reply.as_ref() }) else {
        return 1;
    };
    let key = BackendKey::limit(reply.origin, reply.source_port);
    allowance(&key, CHECK_ONLY).into()
}

/// Counts a connection against the connection limit of its backend, or stops counting it. `change`
/// is [`OPENED`] or [`CLOSED`]. Always returns 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn count_connection_global(flow: *const Flow, is_reply: u32, change: i64) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let key = match is_reply {
        0 => BackendKey::limit(flow.destination, flow.destination_port),
        _ => BackendKey::limit(flow.origin, flow.source_port),
    };
    adjust_limit(&key, change);
    0
}
