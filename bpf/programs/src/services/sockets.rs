//! The maps with the services that sockets have called, and their backends.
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
use landbridge_bpf_verdict::{Flow, stack::reloaded};

use crate::state::metrics::is_written;
use crate::state::tables::endpoint;

#[btf_map]
static CONNECTED: Array<ConnectedSocket, { CONNECTED_LEN as usize }> = Array::new();
// The loader sets the size.
#[btf_map]
static SOCKET_SERVICE: LruHashMap<u64, SocketTranslation, { 1 << 17 }> = LruHashMap::new();
#[btf_map]
static UDP_PEERS: LruHashMap<UdpPeerKey, SocketTranslation, { 1 << 16 }> = LruHashMap::new();

/// Stores the service and backend of a `connect` call. If the maps are full, `getpeername` returns
/// the backend address instead of the service address.
#[inline(always)]
pub fn store_connect(socket: u64, translation: &SocketTranslation) {
    if !store_in_slot(socket, translation) {
        is_written(
            LruMap::Sockets,
            SOCKET_SERVICE.insert(socket, translation, 0),
        );
    }
}

/// Stores the translation of a connect in the socket's slot. Returns false if another socket has the slot.
///
/// If two sockets take a slot at once, one loses its translation: getpeername then shows the backend.
#[inline(always)]
fn store_in_slot(socket: u64, service: &SocketTranslation) -> bool {
    let Some(slot) = CONNECTED.get_ptr_mut(ConnectedSocket::index(socket)) else {
        return false;
    };
    // SAFETY: the kernel keeps the memory. Readers compare the cookie, which is written last.
    unsafe {
        let holder = &raw mut (*slot).socket_cookie;
        let before = holder.read_volatile();
        if before != 0 && before != socket {
            (*slot).overflow += 1;
            return false;
        }
        holder.write_volatile(0);
        (&raw mut (*slot).translation).write_volatile(*service);
        holder.write_volatile(socket);
    }
    true
}

/// Removes the translation of a connect. For most sockets there is none, and one array lookup is enough.
#[inline(always)]
pub fn forget_connect(socket: u64) {
    let Some(slot) = CONNECTED.get_ptr_mut(ConnectedSocket::index(socket)) else {
        return;
    };
    // SAFETY: `slot` points to a map value, which the kernel keeps while the program runs. If two
    // CPUs change the counter at once, an entry may stay in the hash map until it is evicted; its
    // cookie is never used again.
    unsafe {
        let holder = &raw mut (*slot).socket_cookie;
        if holder.read_volatile() == socket {
            holder.write_volatile(0);
        }
        if (*slot).overflow > 0 && SOCKET_SERVICE.remove(socket).is_ok() {
            (*slot).overflow -= 1;
        }
    }
}

/// Returns the translation of a connected socket.
#[inline(always)]
pub fn connect_translation(socket: u64) -> Option<SocketTranslation> {
    match CONNECTED.get(ConnectedSocket::index(socket)) {
        Some(slot) if slot.socket_cookie == socket => Some(slot.translation),
        // SAFETY: entries are replaced as a whole, and copied at once.
        _ => unsafe { SOCKET_SERVICE.get(socket) }.copied(),
    }
}

/// Returns the translation of the connected socket that has sent a packet to its backend.
#[inline(always)]
pub fn translation_of_sender(
    skb: *mut __sk_buff,
    flow: &Flow,
) -> Option<&'static SocketTranslation> {
    // SAFETY: the kernel passes a valid context, which is the helper's only argument. A packet
    // keeps its socket on the way through a veth pair.
    let socket = unsafe { bpf_get_socket_cookie(skb.cast()) };
    let slot = CONNECTED
        .get(ConnectedSocket::index(socket))
        .filter(|_| socket != 0)?;
    let found = match slot.socket_cookie == socket {
        true => &slot.translation,
        // SAFETY: the kernel keeps the entry while the program runs.
        false if slot.overflow > 0 => unsafe { &*SOCKET_SERVICE.get_ptr(socket)? },
        false => return None,
    };
    (found.backend == flow.destination && found.backend_port == flow.destination_port)
        .then_some(found)
}

/// Returns the translation of the UDP socket, connected or not, that has sent a datagram to its backend.
#[inline(always)]
pub fn translation_of_datagram(
    skb: *mut __sk_buff,
    flow: &Flow,
) -> Option<&'static SocketTranslation> {
    translation_of_sender(skb, flow).or_else(|| {
        // SAFETY: the kernel passes a valid context, which is the helper's only argument.
        let socket = unsafe { bpf_get_socket_cookie(skb.cast()) };
        udp_peer(&UdpPeerKey::backend(
            socket,
            flow.destination,
            flow.destination_port,
        ))
    })
}

/// Whether the backend may be the calling pod itself: it is on this node, and the caller has a UDP socket at its port.
#[inline(always)]
pub fn may_be_own(caller: *mut bpf_sock_addr, translation: &SocketTranslation) -> bool {
    const CURRENT_NAMESPACE: u64 = u64::MAX;
    if endpoint(&translation.backend).is_none() {
        return false;
    }
    let words @ [.., last] = translation.backend.words();
    let port = u16::from_ne_bytes(translation.backend_port);
    // SAFETY: the tuple has only integers, and is valid for both sizes. A socket that is found has to be released.
    unsafe {
        let mut tuple: bpf_sock_tuple = core::mem::zeroed();
        let both = &mut tuple.__bindgen_anon_1;
        let size = if translation.backend.is_ipv4() {
            both.ipv4.daddr = last;
            both.ipv4.dport = port;
            size_of_val(&both.ipv4)
        } else {
            both.ipv6.daddr = words;
            both.ipv6.dport = port;
            size_of_val(&both.ipv6)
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

/// The key of the service that a socket has called.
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
    // Most messages would store an identical entry, so look it up first. Unlike an update, a lookup
    // takes no lock.
    let is_new = udp_peer(key).is_none_or(|known| known != reloaded(translation));
    if is_new {
        is_written(LruMap::UdpPeers, UDP_PEERS.insert(key, translation, 0));
    }
    is_new
}

#[inline(always)]
pub fn forget_udp_peer(key: &UdpPeerKey) {
    // The lookup comes first, because it takes no lock. A removal does, even if there is no entry.
    if udp_peer(key).is_some() {
        let _ = UDP_PEERS.remove(key);
    }
}

/// Finds the session of a socket with the service in `translation`, and writes the session's
/// backend there. Returns the session number, the next free number if there is no such session, or
/// 0 if the socket has too many sessions.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_session(socket: u64, translation: *mut SocketTranslation) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the translation exclusively.
    let Some(wanted) = (unsafe { translation.as_mut() }) else {
        return 0;
    };
    let mut number = 1;
    while number <= UdpPeerKey::SESSIONS {
        let Some(found) = udp_peer(&UdpPeerKey::session(socket, number)) else {
            return number.into();
        };
        if found.service == reloaded(wanted).service && found.service_port == wanted.service_port {
            *wanted = *found;
            return number.into();
        }
        number += 1;
    }
    0
}

/// Deletes the sessions of a closed socket, so that they do not evict the sessions of idle sockets.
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
