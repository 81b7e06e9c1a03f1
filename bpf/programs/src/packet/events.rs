//! Events for `landbridge-agent monitor`: dropped packets, traces, policy verdicts, and sockets that call
//! services.
//!
//! While no monitor is listening, an event costs one array lookup. Only dropped packets and packets
//! that change their connection tracking entry pay that cost.

use aya_ebpf::{
    bindings::{
        __sk_buff, BPF_RB_AVAIL_DATA, BPF_RB_FORCE_WAKEUP, BPF_RB_NO_WAKEUP, BPF_RB_RING_SIZE,
        bpf_sock_addr, xdp_md,
    },
    btf_maps::{Array, PerCpuArray},
    helpers::{
        bpf_get_current_cgroup_id, bpf_get_netns_cookie, bpf_ktime_get_ns, bpf_xdp_get_buff_len,
    },
    macros::{btf_map, map},
    maps::{RingBuf, ring_buf::RingBufEntry},
    programs::TcContext,
};
use landbridge_bpf_maps::{
    Address, Direction, Event, EventBudget, EventControl, EventKind, Reason, ServiceFlow,
    SocketEvent, SocketPoint, SocketTranslation, TracePoint, identity,
};
use landbridge_bpf_verdict::{ConntrackStatus, Flow, budget, packet::tcp};

use crate::packet::frame::read_packet_global;
use crate::packet::tunnel::tunnel_identity;
use crate::state::tables::{identity_of, ipcache_entry, local_identity};

#[map]
static EVENTS: RingBuf = RingBuf::with_byte_size(1 << 22, 0);
#[btf_map]
static EVENT_CONTROL: Array<EventControl, 1> = Array::new();
#[btf_map]
static EVENT_BUDGET: PerCpuArray<EventBudget, 1> = PerCpuArray::new();

/// Size of a record in the ring buffer, with the kernel's header.
const RECORD: u64 = 8 + size_of::<Event>() as u64;
/// When the ring buffer becomes a quarter full, this many consecutive events each wake up the
/// monitor. Other events do not, because a wakeup takes ten times as long as writing an event.
const WAKEUPS: u64 = 8;

/// Packs an event's kind, subtype, direction and flags into one integer, because a BPF function can
/// take at most five arguments.
#[inline(always)]
fn describe(kind: EventKind, sub_type: u8, direction: Direction, flags: u8) -> u64 {
    u64::from(u32::from_le_bytes([
        kind as u8,
        sub_type,
        direction as u8,
        flags,
    ]))
}

/// Packs the security identities of a packet's source (lower half) and destination (upper half)
/// into one integer.
#[inline(always)]
const fn pack_identities(source: u32, destination: u32) -> u64 {
    (destination as u64) << 32 | source as u64
}

/// Whether a monitor has subscribed to events of this kind. This is a cheap first check without a
/// helper call, so it does not notice that the subscription has expired.
#[inline(always)]
fn is_wanted(kind: EventKind) -> bool {
    EVENT_CONTROL
        .get(0)
        .is_some_and(|control| control.kinds >> kind as u8 & 1 != 0)
}

/// Whether a listener wants trace events for all incoming packets.
#[inline(always)]
pub fn wants_arrivals() -> bool {
    EVENT_CONTROL
        .get(0)
        .is_some_and(|control| control.kinds & EventControl::ARRIVALS != 0)
}

/// Returns how many tokens an event takes from the token bucket that limits the event rate, or
/// `None` if no monitor in user space currently subscribes to this kind of event.
#[inline(always)]
fn event_cost(kind: u8, now: u64) -> Option<u32> {
    let control = EVENT_CONTROL.get(0)?;
    let listened_to = control.kinds >> (kind & 31) & 1 != 0;
    if listened_to && now < control.expires_at {
        Some(control.tokens_per_event)
    } else {
        None
    }
}

/// Reserves space for an event in the ring buffer, if a listener exists and this CPU is within its
/// event rate limit.
#[inline(always)]
fn reserve<T>(kind: u8, time: u64) -> Option<RingBufEntry<T>> {
    let cost = event_cost(kind, time)?;
    let budget = EVENT_BUDGET.get_ptr_mut(0)?;
    // SAFETY: the value belongs to this CPU, and packet programs do not interrupt each other. A
    // packet may interrupt a socket program here; at worst, one event too many is emitted.
    let budget = unsafe { &mut *budget };
    if !budget::spend(budget, time, cost) {
        return None;
    }
    let record = EVENTS.reserve(0);
    if record.is_none() {
        budget.overflowed += 1;
    }
    record
}

/// Submits an event to the ring buffer, and wakes up the monitor if the buffer has just become a
/// quarter full.
#[inline(always)]
fn submit<T>(record: RingBufEntry<T>) {
    let wakeup_threshold = EVENTS.query(BPF_RB_RING_SIZE as u64) / 4;
    let bytes_above_threshold = EVENTS
        .query(BPF_RB_AVAIL_DATA as u64)
        .wrapping_sub(wakeup_threshold);
    record.submit(if bytes_above_threshold < WAKEUPS * RECORD {
        BPF_RB_FORCE_WAKEUP
    } else {
        BPF_RB_NO_WAKEUP
    } as u64);
}

/// Reports a packet to user space through the event ring buffer, if a monitor is listening.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn emit_packet_event(
    skb: *mut __sk_buff,
    flow: *const Flow,
    identities: u64,
    description: u64,
) -> u64 {
    // SAFETY: the kernel passes a valid context.
    write_packet_event(
        || unsafe { ((*skb).len, (*skb).ifindex) },
        flow,
        identities,
        description,
    )
}

/// Emits a packet event from an XDP program.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn emit_xdp_event(
    ctx: *mut xdp_md,
    flow: *const Flow,
    identities: u64,
    description: u64,
) -> u64 {
    // SAFETY: the kernel passes a valid context.
    let len_and_interface =
        || unsafe { (bpf_xdp_get_buff_len(ctx) as u32, (*ctx).ingress_ifindex) };
    write_packet_event(len_and_interface, flow, identities, description)
}

/// Writes an event about a packet to the ring buffer, if a monitor is listening and the rate limit
/// allows it. Always returns 0.
///
/// `len_and_interface` returns the frame length and the interface index. `identities` is packed by
/// [`pack_identities`], and `description` by [`describe`].
#[inline(always)]
fn write_packet_event(
    len_and_interface: impl Fn() -> (u32, u32),
    flow: *const Flow,
    identities: u64,
    description: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    let [kind, sub_type, direction, flags, ..] = description.to_le_bytes();
    // SAFETY: the helper only reads the clock.
    let time = unsafe { bpf_ktime_get_ns() };
    let Some(mut record) = reserve::<Event>(kind, time) else {
        return 0;
    };

    let (len, interface) = len_and_interface();
    let closes_connection = flow.tcp_flags & (tcp::FIN | tcp::RST) != 0;

    // Policies match ICMP packets by type instead of by port, so `policy_port` holds the ICMP type.
    // Report that type in place of the destination port.
    let is_icmp = flow.policy_port != flow.destination_port;
    record.write(Event {
        time,
        source: flow.source,
        destination: flow.destination,
        source_identity: identities as u32,
        destination_identity: (identities >> 32) as u32,
        interface,
        source_port: flow.source_port,
        destination_port: if is_icmp {
            flow.policy_port
        } else {
            flow.destination_port
        },
        len: len.min(u16::MAX as u32) as u16,
        kind,
        sub_type,
        protocol: flow.policy_protocol,
        tcp_flags: flow.tcp_flags,
        direction,
        flags: if closes_connection {
            flags | Event::CLOSES
        } else {
            flags
        },
    });
    submit(record);
    0
}

/// Emits an event about a socket that calls a service.
#[inline(always)]
pub fn trace_socket(
    socket: *mut bpf_sock_addr,
    cookie: u64,
    point: SocketPoint,
    protocol: u8,
    translation: &SocketTranslation,
) {
    if is_wanted(EventKind::Socket) {
        emit_socket_event(
            socket,
            translation,
            cookie,
            u32::from(point as u8) | u32::from(protocol) << 8,
        );
    }
}

/// Writes an event about a socket's service translation to the ring buffer. `description` holds the
/// [`SocketPoint`] in its first byte and the IP protocol in its second. Always returns 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn emit_socket_event(
    socket: *mut bpf_sock_addr,
    translation: *const SocketTranslation,
    cookie: u64,
    description: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(translation) = (unsafe { translation.as_ref() }) else {
        return 0;
    };

    let [point, protocol, ..] = description.to_le_bytes();
    // SAFETY: the helper only reads the clock.
    let time = unsafe { bpf_ktime_get_ns() };
    // SAFETY: the kernel passes a valid context, which is the helper's only argument.
    let namespace = unsafe { bpf_get_netns_cookie(socket.cast()) };
    // SAFETY: the helper takes no arguments.
    let cgroup = unsafe { bpf_get_current_cgroup_id() };

    let Some(mut record) = reserve::<SocketEvent>(EventKind::Socket as u8, time) else {
        return 0;
    };
    record.write(SocketEvent {
        time,
        socket: cookie,
        namespace,
        cgroup,
        translation: *translation,
        point,
        protocol,
        client_port: [0; 2],
        client: Address::default(),
    });
    submit(record);
    0
}

/// Emits an event that reports which backend was selected for a packet to a service.
#[inline(always)]
pub fn trace_translation(flow: &Flow, backend: &ServiceFlow) {
    if is_wanted(EventKind::Socket) {
        emit_translation_event(flow, backend);
    }
}

/// Writes the service and the selected backend of a packet to the ring buffer, in the format of a
/// socket event. Always returns 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn emit_translation_event(flow: *const Flow, backend: *const ServiceFlow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some(backend)) = (unsafe { flow.as_ref() }, unsafe { backend.as_ref() })
    else {
        return 0;
    };

    // SAFETY: the helper only reads the clock.
    let time = unsafe { bpf_ktime_get_ns() };
    let Some(mut record) = reserve::<SocketEvent>(EventKind::Socket as u8, time) else {
        return 0;
    };

    record.write(SocketEvent {
        time,
        translation: SocketTranslation {
            service: flow.destination,
            backend: backend.address,
            service_port: flow.destination_port,
            backend_port: backend.port,
        },
        point: SocketPoint::AfterForward as u8,
        protocol: flow.protocol,
        client_port: flow.source_port,
        client: flow.source,
        ..SocketEvent::default()
    });
    submit(record);
    0
}

#[inline(always)]
fn flags_of(status: ConntrackStatus) -> u8 {
    let mut flags = Event::TRACKED;
    if status.contains(ConntrackStatus::NEW) {
        flags |= Event::OPENS;
    }
    if status.contains(ConntrackStatus::REPLY) {
        flags |= Event::REPLY;
    }
    if status.contains(ConntrackStatus::AUDITED) {
        flags |= Event::AUDITED;
    }
    flags
}

/// Emits a trace event if the packet changed its connection tracking entry. `source` and
/// `destination` are security identities.
#[inline(always)]
pub fn trace(
    ctx: &TcContext,
    flow: &Flow,
    point: TracePoint,
    direction: Direction,
    (source, destination): (u32, u32),
    status: ConntrackStatus,
) {
    if status.contains(ConntrackStatus::UPDATED) && is_wanted(EventKind::Trace) {
        let description = describe(EventKind::Trace, point as u8, direction, flags_of(status));
        emit_packet_event(
            ctx.skb.skb,
            flow,
            pack_identities(source, destination),
            description,
        );
    }
}

/// Emits a trace event for an incoming packet, if a monitor has asked for all arriving packets.
#[inline(always)]
pub fn trace_arrival(
    ctx: &TcContext,
    flow: &Flow,
    point: TracePoint,
    direction: Direction,
    (source, destination): (u32, u32),
) {
    if wants_arrivals() {
        let description = describe(EventKind::Trace, point as u8, direction, 0);
        emit_packet_event(
            ctx.skb.skb,
            flow,
            pack_identities(source, destination),
            description,
        );
    }
}

/// Emits a trace event for a packet without a tracked connection: if it opens or closes a TCP connection, or
/// if the listener wants all packets.
#[inline(always)]
pub fn trace_untracked(
    ctx: &TcContext,
    flow: &Flow,
    point: TracePoint,
    direction: Direction,
    (source, destination): (u32, u32),
) {
    const OPEN_OR_CLOSE_FLAGS: u8 = tcp::SYN | tcp::FIN | tcp::RST;

    let Some(control) = EVENT_CONTROL.get(0) else {
        return;
    };

    let required_subscription = if flow.tcp_flags & OPEN_OR_CLOSE_FLAGS != 0 {
        EventKind::Trace.bit()
    } else {
        EventControl::ARRIVALS
    };
    if control.kinds & required_subscription != 0 {
        let event_flags = if flow.tcp_flags & (tcp::SYN | tcp::ACK) == tcp::SYN {
            Event::OPENS
        } else {
            0
        };
        let description = describe(EventKind::Trace, point as u8, direction, event_flags);
        emit_packet_event(
            ctx.skb.skb,
            flow,
            pack_identities(source, destination),
            description,
        );
    }
}

/// Emits a policy verdict event for a new connection or a denied packet, and periodically for a
/// connection that only audit mode allows. `endpoint` and `peer` are security identities.
#[inline(always)]
pub fn policy_verdict(
    skb: *mut __sk_buff,
    flow: &Flow,
    direction: Direction,
    (endpoint, peer): (u32, u32),
    outcome: Result<ConntrackStatus, Reason>,
) {
    if !is_wanted(EventKind::PolicyVerdict) {
        return;
    }

    let (reason, flags) = match outcome {
        Ok(status)
            if status.contains(ConntrackStatus::NEW)
                || status.contains(ConntrackStatus::AUDITED.union(ConntrackStatus::UPDATED)) =>
        {
            (Reason::FORWARDED, flags_of(status))
        }
        Ok(_) => return,
        Err(reason @ (Reason::POLICY_DENIED | Reason::POLICY_DENIED_BY_DENYLIST)) => (reason, 0),
        Err(_) => return,
    };

    let identities = match direction {
        Direction::Ingress => pack_identities(peer, endpoint),
        Direction::Egress => pack_identities(endpoint, peer),
    };
    emit_packet_event(
        skb,
        flow,
        identities,
        describe(EventKind::PolicyVerdict, reason.0, direction, flags),
    );
}

/// Scratch space for the parsed headers of a dropped packet, which do not fit on the BPF stack.
#[btf_map]
static DROPPED: PerCpuArray<Flow, 1> = PerCpuArray::new();

/// Writes an event about a dropped packet to the ring buffer. The packet is parsed again here, so
/// that programs need not keep the parsed headers in case of a drop.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn emit_drop_event(skb: *mut __sk_buff, description: u64) -> u64 {
    if !is_wanted(EventKind::Drop) {
        return 0;
    }
    // SAFETY: the helper only reads the clock.
    if event_cost(EventKind::Drop as u8, unsafe { bpf_ktime_get_ns() }).is_none() {
        return 0;
    }

    let Some(slot) = DROPPED.get_ptr_mut(0) else {
        return 0;
    };
    // SAFETY: the value belongs to this CPU, and packet programs do not interrupt each other.
    let flow = unsafe { &mut *slot };
    *flow = Flow::default();
    read_packet_global(skb, flow);

    // Take the sender's security identity from the tunnel header. Look it up by source IP if there
    // is no such header, or if the header's identity field only marks the packet as direct server
    // return.
    let source = match tunnel_identity(&TcContext::new(skb)) {
        Ok(claimed) if claimed != identity::DSR => local_identity(&flow.source, claimed),
        _ => identity_of(&flow.source),
    };
    emit_packet_event(
        skb,
        flow,
        pack_identities(source, identity_of(&flow.destination)),
        description,
    )
}

/// Emits an event about a dropped packet.
#[inline(always)]
pub fn report_drop(ctx: &TcContext, reason: Reason, direction: Direction) {
    emit_drop_event(
        ctx.skb.skb,
        describe(EventKind::Drop, reason.0, direction, 0),
    );
}

/// Emits a trace event for a packet that XDP forwards, if the packet changed its connection
/// tracking entry.
#[inline(always)]
pub fn trace_xdp(
    ctx: *mut xdp_md,
    flow: &Flow,
    point: TracePoint,
    (source, destination): (u32, u32),
    status: ConntrackStatus,
) {
    if status.contains(ConntrackStatus::UPDATED) && is_wanted(EventKind::Trace) {
        let description = describe(
            EventKind::Trace,
            point as u8,
            Direction::Egress,
            flags_of(status),
        );
        emit_xdp_event(ctx, flow, pack_identities(source, destination), description);
    }
}

/// Reports an external packet that XDP drops. This is the XDP counterpart of [`report_drop`].
#[inline(always)]
pub fn report_xdp_drop(ctx: *mut xdp_md, flow: &Flow, reason: Reason) {
    if is_wanted(EventKind::Drop) {
        let identities =
            pack_identities(identity::WORLD, ipcache_entry(&flow.destination).identity);
        emit_xdp_event(
            ctx,
            flow,
            identities,
            describe(EventKind::Drop, reason.0, Direction::Ingress, 0),
        );
    }
}
