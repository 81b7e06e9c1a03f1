//! Service addresses in socket calls: the application names a service, and the kernel connects to a backend.
//! Packets need no translation.
//!
//! ```text
//!  connect, sendmsg:      service ─► backend; the translation is stored by the socket's cookie
//!  recvmsg, getpeername:  backend ─► service, if this socket has such a translation
//!  close:                 the translations are removed
//! ```
//!
//! The maps are preallocated. Socket-local storage would be allocated in each connect, and the agent could
//! read it for TCP sockets only.
//!
//! IPv6 sockets name IPv4 addresses as `::ffff:a.b.c.d`, which is also their form in the maps.

use aya_ebpf::{
    bindings::{BPF_F_NO_PREALLOC, bpf_sock_addr},
    btf_maps::HashMap,
    helpers::{bpf_get_netns_cookie, bpf_get_prandom_u32, bpf_get_socket_cookie, bpf_set_retval},
    macros::{btf_map, cgroup_sock, cgroup_sock_addr},
    programs::{SockAddrContext, SockContext},
};
use landbridge_bpf_maps::{
    Address, Direction, Reason, SOCKET_BYPASS_LEN, ServiceEntry, ServiceKey, SocketPoint,
    SocketTranslation, UdpPeerKey,
};
use landbridge_bpf_verdict::packet::protocol;

use crate::config::{has_socket_errors, is_for_host_sockets_only, namespace};
use crate::packet::events::{trace_socket, wants_arrivals};
use crate::services::ejections::{for_node, is_ejected_for_node};
use crate::services::sockets::{
    connect_translation, find_session, forget_connect, forget_sessions, forget_udp_peer,
    may_be_own, store_connect, store_udp_peer, udp_peer,
};
use crate::services::tries::{Search, count_failure};
use crate::services::{find_service, has_backend_of, select_backend};
use crate::state::metrics::count;

const ECONNREFUSED: i32 = 111;
const SOCK_DGRAM: u32 = 2;
/// The return value with which a socket program allows the system call.
pub const PROCEED: i32 = 1;
/// The return value with which a socket program makes the system call fail.
pub const REFUSE: i32 = 0;
/// An unconnected UDP socket remembers its backend for each service in a numbered record, called a
/// session. This number means that there is no such record.
const NO_SESSION: u16 = 0;
/// A hash multiplier that spreads consecutive socket cookies over all 64-bit numbers (the golden
/// ratio as a fraction of 2^64).
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

#[btf_map]
static SOCKET_BYPASS: HashMap<
    u64,
    u8,
    { SOCKET_BYPASS_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();

/// The address family of a socket call.
#[derive(Clone, Copy, PartialEq)]
pub enum Family {
    V4,
    V6,
}

#[cgroup_sock_addr(connect4)]
pub fn connect4(ctx: SockAddrContext) -> i32 {
    translate(&ctx, Family::V4, true)
}

#[cgroup_sock_addr(connect6)]
pub fn connect6(ctx: SockAddrContext) -> i32 {
    translate(&ctx, Family::V6, true)
}

#[cgroup_sock_addr(sendmsg4)]
pub fn sendmsg4(ctx: SockAddrContext) -> i32 {
    translate(&ctx, Family::V4, false)
}

#[cgroup_sock_addr(sendmsg6)]
pub fn sendmsg6(ctx: SockAddrContext) -> i32 {
    translate(&ctx, Family::V6, false)
}

#[cgroup_sock_addr(recvmsg4)]
pub fn recvmsg4(ctx: SockAddrContext) -> i32 {
    reverse_translate(&ctx, Family::V4, true)
}

#[cgroup_sock_addr(recvmsg6)]
pub fn recvmsg6(ctx: SockAddrContext) -> i32 {
    reverse_translate(&ctx, Family::V6, true)
}

#[cgroup_sock_addr(getpeername4)]
pub fn getpeername4(ctx: SockAddrContext) -> i32 {
    reverse_translate(&ctx, Family::V4, false)
}

#[cgroup_sock_addr(getpeername6)]
pub fn getpeername6(ctx: SockAddrContext) -> i32 {
    reverse_translate(&ctx, Family::V6, false)
}

#[cgroup_sock(sock_release)]
pub fn sock_release(ctx: SockContext) -> i32 {
    // SAFETY: the kernel passes a valid context, which is the helper's only argument.
    let socket = unsafe { bpf_get_socket_cookie(ctx.sock.cast()) };
    // SAFETY: the kernel passes a valid context.
    let kind = unsafe { (*ctx.sock).type_ };

    forget_connect(socket);
    if kind == SOCK_DGRAM {
        forget_sessions(socket);
    }
    PROCEED
}

/// Replaces the service address in a socket call with a backend address, and records the
/// translation so that it can be reversed. Returns [`REFUSE`] if the service has no usable backend,
/// and otherwise [`PROCEED`].
///
/// `connects` is true for `connect`, and false for `sendmsg`.
#[inline(always)]
fn translate(ctx: &SockAddrContext, family: Family, connects: bool) -> i32 {
    let destination = SocketAddress::read(ctx.sock_addr, family);
    // SAFETY: the kernel passes a valid context.
    let protocol = unsafe { (*ctx.sock_addr).protocol } as u8;
    let mut key = ServiceKey {
        address: destination.address,
        port: destination.port,
        protocol,
        scope: ServiceKey::INTERNAL,
    };

    // SAFETY: the kernel passes a valid context, which is the helper's only argument.
    let is_pod_socket = || unsafe { bpf_get_netns_cookie(ctx.sock_addr.cast()) } != namespace();

    // Step 1: look up the service at the destination address. Ignore it if the tc programs have to
    // choose the backend by rewriting this socket's packets.
    let service_entry = if is_for_host_sockets_only() && is_pod_socket() {
        None
    } else {
        find_service(&mut key)
    };
    let service_entry =
        service_entry.filter(|service| is_left_to_packets(ctx.sock_addr, *service) == 0);
    let Some(service) = service_entry else {
        forget_old_service(ctx, &destination, protocol, connects);
        return PROCEED;
    };

    // Do not translate a pod's call to a loopback address. A host port on that address is for the
    // node itself, and pods have their own loopback interface.
    if destination.is_loopback() && is_pod_socket() {
        return PROCEED;
    }

    // SAFETY: the kernel passes a valid context, which is the helper's only argument.
    let cookie = unsafe { bpf_get_socket_cookie(ctx.sock_addr.cast()) };
    // SAFETY: the helper takes no arguments.
    let random = unsafe { bpf_get_prandom_u32() };
    // SAFETY: the kernel passes a valid context, and keeps the service entry while the program
    // runs.
    let affinity_namespace = unsafe {
        if (*service).affinity_seconds > 0 {
            bpf_get_netns_cookie(ctx.sock_addr.cast())
        } else {
            0
        }
    };

    // Step 2: for an unconnected UDP socket, look up the backend that it last used for this
    // service. The socket has one numbered record, called a session, for each service.
    let mut translation = SocketTranslation {
        service: destination.address,
        service_port: destination.port,
        ..SocketTranslation::default()
    };
    let is_unconnected_udp = !connects && protocol == protocol::UDP;
    let session = if is_unconnected_udp {
        find_session(cookie, &mut translation) as u16
    } else {
        NO_SESSION
    };

    // Keep the socket's previous backend while it belongs to the service and is not ejected. With
    // session affinity, every message goes through backend selection to renew the affinity.
    // SAFETY: the kernel keeps the service's entry while the program runs.
    let may_keep_backend = is_unconnected_udp
        && unsafe { (*service).affinity_seconds } == 0
        && !translation.backend.is_none();
    let keeps_backend = may_keep_backend
        && has_backend_of(
            service,
            &translation.backend,
            u16::from_ne_bytes(translation.backend_port).into(),
        ) != 0
        && (is_pod_socket() || is_ejected_for_node(service, &translation) == 0);
    if !keeps_backend {
        // Step 3: select a backend. `sendmsg` hashes the socket cookie, so that a socket's messages
        // go to the same backend while the set of backends is unchanged.
        let selection_seed = if connects {
            random
        } else {
            (cookie.wrapping_mul(SPREAD) >> 32) as u32
        };
        let mut backend =
            select_backend(&key, service, affinity_namespace, selection_seed, !connects);

        // For the node's own sockets, replace a backend that outlier detection has ejected. For
        // pods, the packet programs do that later; see the `tries` and `ejections` modules.
        if (connects || is_unconnected_udp) && !is_pod_socket() {
            let search = Search::for_node(selection_seed, protocol == protocol::UDP);
            backend = backend.and_then(|first| for_node(service, first, search));
        }

        // An IPv4 socket cannot connect to an IPv6 backend, so such a backend counts as missing.
        let Some(backend) =
            backend.filter(|backend| family == Family::V6 || backend.address.ipv4().is_some())
        else {
            if connects && protocol == protocol::UDP && is_pod_socket() {
                // Let a UDP `connect` succeed even without a backend, because applications do not
                // retry it. The socket's packets are refused until the service has a backend.
                forget_connect(cookie);
                return PROCEED;
            }
            (translation.backend, translation.backend_port) = Default::default();
            count_failure(service);
            return refuse(ctx, cookie, protocol, &translation);
        };

        translation.backend = backend.address;
        translation.backend_port = backend.port;
        // If the backend may be the calling pod itself, leave the UDP socket connected to the
        // service address. Its packets would otherwise stay inside the pod, where no BPF program
        // could move them to another backend later.
        if connects
            && protocol == protocol::UDP
            && may_be_own(ctx.sock_addr, &translation)
            && is_pod_socket()
        {
            forget_connect(cookie);
            return PROCEED;
        }
    }

    #[cfg(feature = "trial")]
    if crate::trial::has_fault(landbridge_bpf_maps::InjectedFault::WrongReverseEntry) {
        translation.service_port = translation.backend_port;
    }

    // Step 4: record the translation, so that `recvmsg` and `getpeername` can show the service
    // address.
    let mut is_changed = true;
    if connects {
        store_connect(cookie, &translation);
    } else if is_unconnected_udp {
        let key = UdpPeerKey::backend(cookie, translation.backend, translation.backend_port);
        is_changed = store_udp_peer(&key, &translation);
        if session != NO_SESSION {
            store_udp_peer(&UdpPeerKey::session(cookie, session), &translation);
        }
    }

    if is_changed {
        trace_socket(
            ctx.sock_addr,
            cookie,
            SocketPoint::AfterForward,
            protocol,
            &translation,
        );
    }

    SocketAddress {
        address: translation.backend,
        port: translation.backend_port,
    }
    .write(ctx.sock_addr, family);
    PROCEED
}

/// Returns 1 if the service address must be translated to a backend in each packet instead of in
/// the socket call, and 0 otherwise.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_left_to_packets(
    socket: *mut bpf_sock_addr,
    service: *const ServiceEntry,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(service) = (unsafe { service.as_ref() }) else {
        return 0;
    };
    // SAFETY: the kernel passes a valid context, which is the helper's only argument.
    let cookie = unsafe { bpf_get_netns_cookie(socket.cast()) };
    if cookie == namespace() {
        return 0;
    }

    // Two kinds of services must be translated per packet: those that restrict client IPs, because
    // the socket has no source address yet, and those with L7 load balancing, because only packets
    // can be redirected to the proxy.
    let needs_packets = service.is_restricted | service.is_per_request != 0;
    u64::from(needs_packets || SOCKET_BYPASS.get_ptr(cookie).is_some())
}

/// Fails a socket call to a service that has no backends.
#[inline(always)]
fn refuse(ctx: &SockAddrContext, cookie: u64, protocol: u8, called: &SocketTranslation) -> i32 {
    count(Reason::NO_SERVICE_BACKEND, Direction::Egress, 0);
    trace_socket(
        ctx.sock_addr,
        cookie,
        SocketPoint::BeforeForward,
        protocol,
        called,
    );
    if has_socket_errors() {
        // SAFETY: the helper takes only an integer argument.
        unsafe { bpf_set_retval(-ECONNREFUSED) };
    }
    REFUSE
}

/// Removes a socket's stale service translation when the socket connects or sends to an address
/// that is not a service.
#[inline(always)]
fn forget_old_service(ctx: &SockAddrContext, called: &SocketAddress, protocol: u8, connects: bool) {
    // SAFETY: the kernel passes a valid context, which is the helper's only argument.
    let socket = unsafe { bpf_get_socket_cookie(ctx.sock_addr.cast()) };
    if connects {
        forget_connect(socket);
    } else if protocol == protocol::UDP {
        forget_udp_peer(&UdpPeerKey::backend(socket, called.address, called.port));
    }
}

/// Replaces a backend address with the service address that the socket called. `is_message` is true
/// for `recvmsg`, whose message may come from any peer, and false for `getpeername`.
#[inline(always)]
fn reverse_translate(ctx: &SockAddrContext, family: Family, is_message: bool) -> i32 {
    let peer = SocketAddress::read(ctx.sock_addr, family);
    // SAFETY: the kernel passes a valid context, which is the helper's only argument.
    let socket = unsafe { bpf_get_socket_cookie(ctx.sock_addr.cast()) };
    if is_message {
        if let Some(translation) =
            udp_peer(&UdpPeerKey::backend(socket, peer.address, peer.port)).copied()
        {
            show_service(ctx, family, socket, &translation, is_message);
            return PROCEED;
        }
    }

    let Some(translation) = connect_translation(socket) else {
        return PROCEED;
    };
    if translation.backend == peer.address && translation.backend_port == peer.port {
        show_service(ctx, family, socket, &translation, is_message);
    }
    PROCEED
}

/// Returns the service address to the application in place of the backend address. `recvmsg` calls
/// are frequent, so they emit trace events only if a listener has asked for all packets.
#[inline(always)]
fn show_service(
    ctx: &SockAddrContext,
    family: Family,
    socket: u64,
    translation: &SocketTranslation,
    is_message: bool,
) {
    if !is_message || wants_arrivals() {
        // SAFETY: the kernel passes a valid context.
        let protocol = unsafe { (*ctx.sock_addr).protocol } as u8;
        trace_socket(
            ctx.sock_addr,
            socket,
            SocketPoint::AfterReverse,
            protocol,
            translation,
        );
    }

    SocketAddress {
        address: translation.service,
        port: translation.service_port,
    }
    .write(ctx.sock_addr, family);
}

/// The IP address and port that an application passes to, or receives from, a socket system call.
pub struct SocketAddress {
    pub address: Address,
    pub port: [u8; 2],
}

impl SocketAddress {
    #[inline(always)]
    pub fn read(socket: *const bpf_sock_addr, family: Family) -> Self {
        // SAFETY: the kernel passes a valid context.
        unsafe {
            let address = match family {
                Family::V4 => Address::from_ipv4((*socket).user_ip4.to_ne_bytes()),
                Family::V6 => Address::from_words((*socket).user_ip6),
            };

            // The kernel stores the port in the first two bytes of the 32-bit `user_port` field.
            let [a, b, _, _] = (*socket).user_port.to_ne_bytes();
            Self {
                address,
                port: [a, b],
            }
        }
    }

    #[inline(always)]
    fn is_loopback(&self) -> bool {
        const LOOPBACK6: Address = Address([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        self.address.ipv4().is_some_and(|[first, ..]| first == 127) || self.address == LOOPBACK6
    }

    #[inline(always)]
    fn write(&self, socket: *mut bpf_sock_addr, family: Family) {
        let [a, b] = self.port;
        let [first, second, third, last] = self.address.words();
        // SAFETY: the kernel passes a valid context, and only the fields of the given address
        // family are written.
        unsafe {
            match family {
                Family::V4 => (*socket).user_ip4 = last,
                Family::V6 => {
                    (*socket).user_ip6[0] = first;
                    (*socket).user_ip6[1] = second;
                    (*socket).user_ip6[2] = third;
                    (*socket).user_ip6[3] = last;
                }
            }
            (*socket).user_port = u32::from_ne_bytes([a, b, 0, 0]);
        }
    }
}
