//! The maps that record which service each socket has called, and which backend was selected for
//! the socket.
//!
//! A UDP socket keeps its backend as long as the service has it and it is not ejected, like a flow whose packets are translated:
//!
//! | socket | when its backend is removed | when its backend is ejected |
//! |---|---|---|
//! | not connected, on the node | its next message gets another backend | the same |
//! | not connected, in a pod | its next message gets another backend | its packets are translated, because a socket program does not know the pod |
//! | connected, in a pod | it stays connected to the old backend, and its packets are translated from then on | the same |
//! | connected, on the node | the agent closes it, because no program translates the node's packets | the same |

use aya_ebpf::{
    bindings::{__sk_buff, bpf_sock_addr, bpf_sock_tuple},
    btf_maps::{Array, LruHashMap},
    helpers::{bpf_get_socket_cookie, bpf_sk_lookup_udp, bpf_sk_release},
    macros::btf_map,
};
use landbridge_bpf_maps::{
    CONNECTED_LEN, ConnectedSocket, LruMap, ServiceKey, SocketTranslation, UdpPeerKey,
};
use landbridge_bpf_verdict::{Flow, memory_order::Barrier, socket_slot, stack::reloaded};

use crate::atomic::{add_u32, compare_exchange, memory_barrier};
use crate::state::metrics::is_written;
use crate::state::tables::endpoint;

#[btf_map]
static CONNECTED: Array<ConnectedSocket, { CONNECTED_LEN as usize }> = Array::new();

// The size of this map is a placeholder, which the loader overrides.
#[btf_map]
static SOCKET_SERVICE: LruHashMap<u64, SocketTranslation, { 1 << 17 }> = LruHashMap::new();
#[btf_map]
static UDP_PEERS: LruHashMap<UdpPeerKey, SocketTranslation, { 1 << 16 }> = LruHashMap::new();

/// An entry of the `CONNECTED` array. The kernel keeps the entry while the program runs.
struct Slot(*mut ConnectedSocket);

impl Slot {
    /// Returns the entry that a socket cookie maps to. It may belong to another socket.
    #[inline(always)]
    fn of(socket: u64) -> Option<Self> {
        CONNECTED
            .get_ptr_mut(ConnectedSocket::index(socket))
            .map(Self)
    }

    /// Whether a socket that maps to this entry may be stored in `SOCKET_SERVICE`.
    #[inline(always)]
    fn has_overflowed(&self) -> bool {
        // SAFETY: the pointer refers to a map value.
        unsafe { (&raw const (*self.0).overflow).read_volatile() > 0 }
    }

    #[inline(always)]
    fn count_overflow(&self, change: i64) {
        // SAFETY: the pointer refers to a map value, whose fields are aligned.
        unsafe { add_u32(&raw mut (*self.0).overflow, change) }
    }
}

impl Barrier for Slot {
    #[inline(always)]
    fn barrier(&self) {
        memory_barrier();
    }
}

impl socket_slot::Slot for Slot {
    #[inline(always)]
    fn owner(&self) -> u64 {
        // SAFETY: the pointer refers to a map value, and all CPUs write the cookie as a whole word.
        unsafe { (&raw const (*self.0).socket_cookie).read_volatile() }
    }

    #[inline(always)]
    fn set_owner(&self, owner: u64) {
        // SAFETY: the pointer refers to a map value, and all CPUs write the cookie as a whole word.
        unsafe { (&raw mut (*self.0).socket_cookie).write_volatile(owner) }
    }

    #[inline(always)]
    fn compare_exchange(&self, old: u64, new: u64) -> bool {
        // SAFETY: the pointer refers to a map value, whose fields are aligned.
        unsafe { compare_exchange(&raw mut (*self.0).socket_cookie, old, new) }
    }

    #[inline(always)]
    fn translation(&self) -> SocketTranslation {
        // SAFETY: the pointer refers to a map value, and any bytes are a valid translation. The
        // caller discards the copy if another CPU has written it meanwhile.
        unsafe { (*self.0).translation }
    }

    #[inline(always)]
    fn set_translation(&self, translation: &SocketTranslation) {
        // SAFETY: the pointer refers to a map value, which this CPU has marked as being written.
        unsafe { (*self.0).translation = *translation }
    }
}

/// Stores the service and backend of a `connect` call. If the maps are full, `getpeername` returns
/// the backend address instead of the service address.
#[inline(always)]
pub fn store_connect(socket: u64, translation: &SocketTranslation) {
    let Some(slot) = Slot::of(socket) else {
        return;
    };
    if socket_slot::store(&slot, socket, translation) {
        return;
    }

    slot.count_overflow(1);
    is_written(
        LruMap::Sockets,
        SOCKET_SERVICE.insert(socket, translation, 0),
    );
}

/// Deletes the service and backend recorded for a connected socket. Most sockets have no such
/// record, and cost only one array lookup.
#[inline(always)]
pub fn forget_connect(socket: u64) {
    let Some(slot) = Slot::of(socket) else {
        return;
    };

    socket_slot::release(&slot, socket);
    if slot.has_overflowed() && SOCKET_SERVICE.remove(socket).is_ok() {
        slot.count_overflow(-1);
    }
}

/// Returns the service that a connected socket has called, and the backend selected for it.
#[inline(always)]
pub fn connect_translation(socket: u64) -> Option<SocketTranslation> {
    socket_slot::read(&Slot::of(socket)?, socket).or_else(|| overflowed_translation(socket))
}

/// Returns the translation of a socket that has found its entry of `CONNECTED` occupied.
#[inline(always)]
fn overflowed_translation(socket: u64) -> Option<SocketTranslation> {
    // SAFETY: hash map values are only replaced as a whole, and this value is copied immediately
    // after the lookup.
    unsafe { SOCKET_SERVICE.get(socket) }.copied()
}

/// Returns the service and backend recorded for the connected socket that sent a packet, if the
/// packet is addressed to that backend.
#[inline(always)]
pub fn translation_of_sender(skb: *mut __sk_buff, flow: &Flow) -> Option<SocketTranslation> {
    // SAFETY: the kernel passes a valid context, which is the helper's only argument. A packet
    // keeps its socket on the way through a veth pair.
    let socket = unsafe { bpf_get_socket_cookie(skb.cast()) };
    if socket == 0 {
        return None;
    }

    // Most packets have no translation, so avoid the hash map unless it may have one.
    let slot = Slot::of(socket)?;
    let translation = match socket_slot::read(&slot, socket) {
        Some(translation) => translation,
        None if slot.has_overflowed() => overflowed_translation(socket)?,
        None => return None,
    };
    (translation.backend == flow.destination && translation.backend_port == flow.destination_port)
        .then_some(translation)
}

/// Returns the service and backend recorded for the UDP socket, connected or not, that sent a
/// datagram to a backend.
#[inline(always)]
pub fn translation_of_datagram(skb: *mut __sk_buff, flow: &Flow) -> Option<SocketTranslation> {
    translation_of_sender(skb, flow).or_else(|| {
        // SAFETY: the kernel passes a valid context, which is the helper's only argument.
        let socket = unsafe { bpf_get_socket_cookie(skb.cast()) };
        let key = UdpPeerKey::backend(socket, flow.destination, flow.destination_port);
        udp_peer(&key).copied()
    })
}

/// Whether the selected backend may be the calling pod itself. This is the case if the backend is
/// on this node, and the calling pod has a UDP socket on the backend's port.
#[inline(always)]
pub fn may_be_own(caller: *mut bpf_sock_addr, translation: &SocketTranslation) -> bool {
    const CURRENT_NAMESPACE: u64 = u64::MAX;

    if endpoint(&translation.backend).is_none() {
        return false;
    }

    // The calling pod may itself be the backend if its network namespace has a socket on the
    // backend's address and port.
    let words @ [.., last] = translation.backend.words();
    let port = u16::from_ne_bytes(translation.backend_port);
    // SAFETY: the lookup tuple contains only integers, and is large enough for IPv4 and IPv6. The
    // socket reference that the lookup returns is released.
    unsafe {
        let mut tuple: bpf_sock_tuple = core::mem::zeroed();
        let tuple_union = &mut tuple.__bindgen_anon_1;
        let size = if translation.backend.is_ipv4() {
            tuple_union.ipv4.daddr = last;
            tuple_union.ipv4.dport = port;
            size_of_val(&tuple_union.ipv4)
        } else {
            tuple_union.ipv6.daddr = words;
            tuple_union.ipv6.dport = port;
            size_of_val(&tuple_union.ipv6)
        };

        let socket =
            bpf_sk_lookup_udp(caller.cast(), &mut tuple, size as u32, CURRENT_NAMESPACE, 0);
        if socket.is_null() {
            return false;
        }
        bpf_sk_release(socket.cast());
    }
    true
}

/// Returns the key with which to look up the service that a socket originally addressed.
#[inline(always)]
pub const fn called_service(translation: &SocketTranslation, protocol: u8) -> ServiceKey {
    let SocketTranslation {
        service: address,
        service_port: port,
        ..
    } = *translation;
    ServiceKey {
        address,
        port,
        protocol,
        scope: ServiceKey::INTERNAL,
    }
}

#[inline(always)]
pub fn udp_peer(key: &UdpPeerKey) -> Option<&'static SocketTranslation> {
    // SAFETY: the kernel keeps the entry while the program runs, and entries are replaced as a whole.
    UDP_PEERS.get_ptr(key).map(|entry| unsafe { &*entry })
}

/// Stores the service and backend of a UDP socket, and returns whether the entry is new. If the map
/// is full, the application sees replies from the backend address.
#[inline(always)]
pub fn store_udp_peer(key: &UdpPeerKey, translation: &SocketTranslation) -> bool {
    // For most datagrams, the map already holds the same service and backend. Check for that first,
    // because a lookup takes no lock, unlike an update.
    let is_new = udp_peer(key).is_none_or(|known| known != reloaded(translation));
    if is_new {
        is_written(LruMap::UdpPeers, UDP_PEERS.insert(key, translation, 0));
    }
    is_new
}

#[inline(always)]
pub fn forget_udp_peer(key: &UdpPeerKey) {
    // Look the entry up before deleting it. A lookup takes no lock, whereas a deletion locks even
    // if the entry does not exist.
    if udp_peer(key).is_some() {
        let _ = UDP_PEERS.remove(key);
    }
}

/// Looks up the backend that an unconnected UDP socket last used for the service in `translation`,
/// and stores that backend in `translation`. The socket has one record, called a session, for each
/// service that it uses. Its sessions are numbered from 1.
///
/// Returns the session number, the next free number if there is no such session, or 0 if the socket
/// has too many sessions.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_session(socket: u64, translation: *mut SocketTranslation) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias `translation`.
    let Some(translation) = (unsafe { translation.as_mut() }) else {
        return 0;
    };

    let mut number = 1;
    while number <= UdpPeerKey::SESSIONS {
        let Some(session) = udp_peer(&UdpPeerKey::session(socket, number)) else {
            return number.into();
        };
        if session.service == reloaded(translation).service
            && session.service_port == translation.service_port
        {
            *translation = *session;
            return number.into();
        }
        number += 1;
    }
    0
}

/// Deletes the backend records (sessions) of a closed UDP socket, so that they do not evict the
/// records of idle sockets from the LRU map.
#[inline(always)]
pub fn forget_sessions(socket: u64) {
    let mut number = 1;
    while number <= UdpPeerKey::SESSIONS {
        let key = UdpPeerKey::session(socket, number);
        let Some(session) = udp_peer(&key) else {
            return;
        };
        let _ = UDP_PEERS.remove(UdpPeerKey::backend(
            socket,
            session.backend,
            session.backend_port,
        ));
        let _ = UDP_PEERS.remove(key);
        number += 1;
    }
}
