//! Handles the kernel's events for TCP sockets that connect to a service. It shortens the SYN
//! timeout of pods so that another backend is tried sooner, and records whether backends respond.
//!
//! ```text
//!  connect:  a pod repeats its SYN sooner, so that a retry comes in time; it gives up no sooner
//!  end:      has the backend responded?
//! ```
//!
//! This module counts successful and failed handshakes for the node's own sockets. The handshakes
//! of pods are counted by the programs that see their packets.

use aya_ebpf::{
    bindings::{
        __sk_buff, BPF_SOCK_OPS_STATE_CB, BPF_SOCK_OPS_STATE_CB_FLAG, BPF_SOCK_OPS_TIMEOUT_INIT,
        BPF_TCP_CLOSE, BPF_TCP_ESTABLISHED, BPF_TCP_SYN_SENT, bpf_sock_ops,
    },
    btf_maps::Array,
    helpers::{bpf_get_netns_cookie, bpf_get_socket_cookie, bpf_getsockopt, bpf_setsockopt},
    macros::{btf_map, sock_ops},
    programs::SockOpsContext,
};
use landbridge_bpf_maps::{
    Address, BackendKey, CALLS_LEN, Call, ConnectResult, ServiceEntry, ServiceFlowKey, ServiceKey,
    ServiceSettings,
};
use landbridge_bpf_verdict::{Flow, ServiceFlows, handshake::MIN_PATIENCE, packet::protocol::TCP};

use crate::config::{is_for_host_sockets_only, namespace, ticks_per_second};
use crate::hooks::sockets::PROCEED;
use crate::services::find_service;
use crate::services::sockets::{called_service, connect_translation};
use crate::state::backends::count_result;
use crate::state::handshakes::now;
use crate::state::tables::{Maps, endpoint};

const AF_INET: u32 = 2;
const SOL_TCP: i32 = 6;
/// The socket option that sets how often a SYN is retransmitted before `connect` fails.
const TCP_SYNCNT: i32 = 7;
/// The number of bytes that a FIN adds to a socket's `bytes_received` counter.
const FIN_LEN: u64 = 1;

#[btf_map]
static CALLS: Array<Call, { CALLS_LEN as usize }> = Array::new();

/// Reads a field of the `bpf_sock_ops` context. The read is volatile so that the compiler neither
/// computes offsets nor widens the read, which the verifier would reject.
macro_rules! field {
    ($ops:expr, $($field:tt)+) => {
        // SAFETY: the kernel passes a valid context.
        unsafe { (&raw const (*$ops).$($field)+).read_volatile() }
    };
}

/// The local and remote addresses and ports of a TCP socket.
struct Ends {
    local: Address,
    remote: Address,
    local_port: [u8; 2],
    remote_port: [u8; 2],
}

impl Ends {
    #[inline(always)]
    fn of(ops: *mut bpf_sock_ops) -> Self {
        let mut ends = Self {
            local: Address::from_words([0, 1, 2, 3].map(|word| field!(ops, local_ip6[word]))),
            remote: Address::from_words([0, 1, 2, 3].map(|word| field!(ops, remote_ip6[word]))),
            // The kernel stores both ports in 32 bits: the local port in host byte order, and the
            // remote port in network byte order.
            local_port: (field!(ops, local_port) as u16).to_be_bytes(),
            remote_port: (u32::from_be(field!(ops, remote_port)) as u16).to_be_bytes(),
        };

        // Use the IPv4 fields for an IPv6 socket with an IPv4 peer too, because the kernel sets
        // that socket's local IPv6 address only after the SYN.
        if field!(ops, family) == AF_INET || ends.remote.is_ipv4() {
            ends.local = Address::from_ipv4(field!(ops, local_ip4).to_ne_bytes());
            ends.remote = Address::from_ipv4(field!(ops, remote_ip4).to_ne_bytes());
        }
        ends
    }
}

#[sock_ops]
pub fn tcp_events(ctx: SockOpsContext) -> u32 {
    match ctx.op() {
        // The kernel asks for the initial retransmission timeout of both outgoing and incoming
        // connections. Handle only outgoing connections, for which `is_fullsock` is set.
        BPF_SOCK_OPS_TIMEOUT_INIT if field!(ctx.ops, is_fullsock) != 0 => on_connect(&ctx),
        BPF_SOCK_OPS_STATE_CB => on_state(&ctx),
        _ => {}
    }
    PROCEED as u32
}

/// Returns a socket's cookie, and the entry of the `CALLS` array that records which service the
/// socket connects to. Several cookies map to the same entry, so it may describe another socket.
#[inline(always)]
fn cookie_and_call(ctx: &SockOpsContext) -> Option<(u64, &'static mut Call)> {
    // SAFETY: the kernel passes a valid context, which is the helper's only argument. Two sockets
    // may map to the same array entry and overwrite each other, but that only leaves one of them
    // out of the connection statistics.
    unsafe {
        let cookie = bpf_get_socket_cookie(ctx.ops.cast());
        Some((
            cookie,
            &mut *CALLS.get_ptr_mut(cookie as u32 & (CALLS_LEN - 1))?,
        ))
    }
}

#[inline(always)]
fn is_of_pod(ctx: &SockOpsContext) -> bool {
    // SAFETY: the kernel passes a valid context, which is the helper's only argument.
    unsafe { bpf_get_netns_cookie(ctx.ops.cast()) != namespace() }
}

/// Records that a socket connects to a service, and shortens a pod's SYN timeout if the connection
/// can be retried on another backend.
#[inline(always)]
fn on_connect(ctx: &SockOpsContext) {
    let Some((cookie, call)) = cookie_and_call(ctx) else {
        return;
    };

    // Detect a socket that connects again after a failure, so that its SYN retransmission limit is
    // not raised twice.
    let is_reconnect = call.socket_cookie == cookie;

    // Track the socket only if it connects to a service that collects connection statistics, as
    // indicated by a nonzero `tries`. If it does not, forget any earlier connection of this socket.
    let Some(service) = called(ctx, cookie).filter(|service| service.tries > 0) else {
        if is_reconnect {
            call.socket_cookie = 0;
        }
        return;
    };

    *call = Call {
        socket_cookie: cookie,
        service: service.service,
        started_at: now(),
    };
    // Ask the kernel to report the socket's TCP state changes to `on_state`. An error is ignored,
    // because it only leaves a gap in the connection statistics.
    let _ = ctx.set_cb_flags((ctx.cb_flags() | BPF_SOCK_OPS_STATE_CB_FLAG) as i32);

    // Shorten the one-second SYN timeout, so that the next backend is tried sooner. Each halving of
    // the timeout needs one extra retransmission, or `connect` would also give up sooner.
    let shift = service
        .timeout_shift
        .min(ServiceSettings::MAX_TIMEOUT_SHIFT);
    let can_retry = service.tries > 1 && service.all_backends() > 1 && is_of_pod(ctx);
    if can_retry && shift > 0 && (is_reconnect || add_retransmissions(ctx, shift)) {
        // The kernel reads the new timeout, in ticks, from the `reply` field.
        // SAFETY: the kernel passes a valid context.
        unsafe { (*ctx.ops).__bindgen_anon_1.reply = ticks_per_second() >> shift };
    }
}

/// Returns the service that a socket connects to.
#[inline(always)]
fn called(ctx: &SockOpsContext, cookie: u64) -> Option<&'static ServiceEntry> {
    let mut key = match connect_translation(cookie) {
        Some(translation) => called_service(&translation, TCP),
        None if is_for_host_sockets_only() => {
            let Ends {
                remote: address,
                remote_port: port,
                ..
            } = Ends::of(ctx.ops);
            ServiceKey {
                address,
                port,
                protocol: TCP,
                scope: ServiceKey::INTERNAL,
            }
        }
        None => return None,
    };
    // SAFETY: the kernel keeps the service's map entry valid while the program runs.
    find_service(&mut key).map(|service| unsafe { &*service })
}

/// Raises a socket's SYN retransmission limit by `more`, and returns whether that succeeded. The
/// timeout doubles with each retransmission, so one extra retransmission makes up for halving the
/// initial SYN timeout.
#[inline(always)]
fn add_retransmissions(ctx: &SockOpsContext, more: u8) -> bool {
    let mut count = 0i32;
    let len = size_of::<i32>() as i32;
    // SAFETY: both socket option helpers receive the kernel's context, and a valid pointer to an
    // integer together with that integer's size.
    unsafe {
        if bpf_getsockopt(
            ctx.ops.cast(),
            SOL_TCP,
            TCP_SYNCNT,
            (&raw mut count).cast(),
            len,
        ) != 0
        {
            return false;
        }

        count += i32::from(more);
        bpf_setsockopt(
            ctx.ops.cast(),
            SOL_TCP,
            TCP_SYNCNT,
            (&raw mut count).cast(),
            len,
        ) == 0
    }
}

/// Handles a TCP state change. When a connection to a service is established or closed, records its
/// success or failure in the backend's statistics.
#[inline(always)]
fn on_state(ctx: &SockOpsContext) {
    let old_state = field!(ctx.ops, __bindgen_anon_1.args[0]);
    let new_state = field!(ctx.ops, __bindgen_anon_1.args[1]);
    if new_state != BPF_TCP_CLOSE && new_state != BPF_TCP_ESTABLISHED {
        return;
    }

    // Ignore sockets for which `on_connect` has recorded no service.
    let Some((cookie, call)) =
        cookie_and_call(ctx).filter(|(cookie, call)| call.socket_cookie == *cookie)
    else {
        return;
    };

    let is_of_pod = is_of_pod(ctx);
    let ends = Ends::of(ctx.ops);
    // Skip a pod's handshake, because the programs that see its packets already count it in the
    // backend's statistics. The exception is a pod that connects to itself, since those packets
    // pass no BPF program.
    if old_state == BPF_TCP_SYN_SENT && is_of_pod && ends.local != ends.remote {
        return;
    }

    // A missing response counts against the backend only if the client waited for at least
    // `MIN_PATIENCE` before it closed the socket.
    let has_waited = now().wrapping_sub(call.started_at) >= MIN_PATIENCE;
    let client = if is_of_pod {
        ends.local
    } else {
        BackendKey::NODE
    };
    let mut key = BackendKey::new(client, call.service, ends.remote, ends.remote_port);

    if new_state == BPF_TCP_ESTABLISHED {
        count_result(&key, ConnectResult::Accepted);
    } else if old_state == BPF_TCP_SYN_SENT {
        // The socket closed during the handshake.
        if has_waited {
            count_result(&key, ConnectResult::Unanswered);
        } else if connect_translation(cookie).is_some() {
            // The handshake was aborted although the client application has not closed the socket,
            // so the backend must have refused the connection.
            count_result(&key, ConnectResult::Refused);
        } else {
            // The client application gave up before the backend had enough time to answer, so do
            // not count a failure against the backend.
            return;
        }
        count_result(&key, ConnectResult::Failed);
    } else if field!(ctx.ops, data_segs_in) > 0 {
        // An established connection closed after the backend had sent data.
        follow_translation(&ends, &mut key);
        count_result(&key, ConnectResult::Responded);
    } else if has_waited
        && field!(ctx.ops, data_segs_out) > 0
        && field!(ctx.ops, bytes_received) <= FIN_LEN
    {
        // Count the connection as stalled: the client sent data and waited, but the backend sent no
        // data back.
        follow_translation(&ends, &mut key);
        count_result(&key, ConnectResult::Stalled);
    }
}

/// Counts a refused connection when fault injection rejects the SYN of a host-network socket. The
/// TCP state callback cannot count it, because the injected ICMP error arrives while `connect` is
/// still running, and so does not close the socket.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn count_refusal(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    // SAFETY: the kernel passes a valid context, which is the helper's only argument.
    let cookie = unsafe { bpf_get_socket_cookie(skb.cast()) };
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let flow = unsafe { flow.as_ref() };
    // SAFETY: the pointer refers to an element of an array map, which the kernel keeps while the
    // program runs.
    let call = CALLS
        .get_ptr_mut(cookie as u32 & (CALLS_LEN - 1))
        .map(|call| unsafe { &mut *call });

    if let (Some(flow), Some(call)) = (
        flow,
        call.filter(|call| cookie != 0 && call.socket_cookie == cookie),
    ) {
        let key = BackendKey::new(
            BackendKey::NODE,
            call.service,
            flow.destination,
            flow.destination_port,
        );
        count_result(&key, ConnectResult::Refused);
        count_result(&key, ConnectResult::Failed);
        call.socket_cookie = 0;
    }
    0
}

/// Updates the statistics key `key` to name the backend that a pod's connection actually reached.
/// That differs from the socket's remote address if DNAT was applied to the packets.
#[inline(always)]
fn follow_translation(ends: &Ends, key: &mut BackendKey) {
    let Some(pod) = endpoint(&ends.local) else {
        return;
    };

    let flow_key = ServiceFlowKey {
        client: ends.local,
        server: ends.remote,
        client_port: ends.local_port,
        server_port: ends.remote_port,
        protocol: TCP,
        direction: ServiceFlowKey::TO_SERVICE,
        endpoint_tag: pod.tag(),
    };
    if let Some(backend) = Maps.service_flow(&flow_key) {
        key.address = backend.address;
        key.port = backend.port;
    }
}
