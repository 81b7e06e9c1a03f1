//! Reads and writes tunnel keys: the packet metadata that holds the remote node's address and the
//! sender's security identity.

use core::mem::offset_of;

use aya_ebpf::{
    bindings::{__sk_buff, bpf_tunnel_key},
    helpers::{bpf_skb_get_tunnel_key, bpf_skb_set_tunnel_key},
    programs::TcContext,
};
use landbridge_bpf_maps::{Address, NodeNumber, Reason};
use landbridge_bpf_verdict::{Flow, Ipcache, icmp_error, xdp::TUNNEL_TTL};

use crate::config::overlay_mtu;
use crate::state::tables::Maps;

/// The packet mark which says that [`from_pod`](crate::hooks::pod::from_pod) has already set the
/// tunnel key. If another process on the node uses this mark, its packets get no tunnel key, and
/// the tunnel interface drops them.
pub const TUNNEL_KEY_SET: u32 = 0x4c42_0001;

/// The helper flag for a tunnel key with IPv6 addresses.
const BPF_F_TUNINFO_IPV6: u64 = 1;
const BPF_F_ZERO_CSUM_TX: u64 = 2;
const BPF_F_DONT_FRAGMENT: u64 = 4;
/// The number of bytes of a [`bpf_tunnel_key`] that the programs use, which covers all fields
/// before the local address.
///
/// The struct got that address in Linux 6.0 (commit 26101f5ab6bd). Older kernels refuse its full size with `EINVAL`, and
/// newer ones accept both sizes.
const KEY_SIZE: u32 = offset_of!(bpf_tunnel_key, __bindgen_anon_3) as u32;
const _: () = assert!(KEY_SIZE == 28);

/// Returns the underlay address of a node.
///
/// # Errors
/// [`Reason::NO_TUNNEL_ENDPOINT`] if no node has this number.
#[inline(always)]
pub fn node_underlay(node: NodeNumber) -> Result<Address, Reason> {
    match Maps.node(node) {
        Some(node) if !node.underlay.is_none() => Ok(node.underlay),
        _ => Err(Reason::NO_TUNNEL_ENDPOINT),
    }
}

/// Returns the MTU of the tunnel to a node for the IP version of `flow`, or 0 for no limit.
#[inline(always)]
pub fn tunnel_mtu(node: NodeNumber, flow: &Flow) -> u32 {
    tunnel_mtu_global(node.0, flow.version.into()) as u32
}

/// Returns the MTU of the tunnel to a node for packets of an IP version, or 0 for no limit.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn tunnel_mtu_global(node: u32, version: u32) -> u64 {
    Maps.node(NodeNumber(node)).map_or(0, |node| {
        icmp_error::tunnel_mtu(&node, overlay_mtu(), version as u8).into()
    })
}

/// Sets the remote node and the identity for a packet to the tunnel interface.
#[inline(always)]
pub fn set_tunnel_key(ctx: &TcContext, underlay: &Address, identity: u32) -> Result<(), Reason> {
    set_tunnel_key_with(ctx, underlay, identity, true)
}

/// Sets the remote node and the sender identity for a packet to the tunnel interface. If
/// `may_fragment` is false, routers drop a tunnel packet that exceeds the path MTU.
#[inline(always)]
pub fn set_tunnel_key_with(
    ctx: &TcContext,
    underlay: &Address,
    identity: u32,
    may_fragment: bool,
) -> Result<(), Reason> {
    let flags = if may_fragment { 0 } else { BPF_F_DONT_FRAGMENT };
    match set_tunnel_key_global(ctx.skb.skb, underlay, identity, flags) {
        0 => Ok(()),
        _ => Err(Reason::WRITE_FAILED),
    }
}

/// Sets a packet's tunnel key. This is a global function, so the verifier checks it only once.
/// Returns 0 on success.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn set_tunnel_key_global(
    skb: *mut __sk_buff,
    underlay: *const Address,
    identity: u32,
    flags: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(underlay) = (unsafe { underlay.as_ref() }) else {
        return 1;
    };
    u64::from(!write_key(skb, underlay, identity, flags))
}

/// Sets a packet's tunnel key inline, which saves the fast path a function call. Returns false if
/// the kernel rejects the key.
#[inline(always)]
pub fn write_key(skb: *mut __sk_buff, underlay: &Address, identity: u32, flags: u64) -> bool {
    let mut key = empty_tunnel_key();
    key.tunnel_id = identity;
    key.tunnel_ttl = TUNNEL_TTL;
    let flags = if let Some(underlay) = underlay.ipv4() {
        // Unlike other addresses, the IPv4 address of a tunnel key is in host byte order.
        key.__bindgen_anon_1.remote_ipv4 = u32::from_be_bytes(underlay);
        flags | BPF_F_ZERO_CSUM_TX
    } else {
        key.__bindgen_anon_1.remote_ipv6 = underlay.words();
        // Keep the UDP checksum, because IPv6 has no header checksum. RFC 6935 makes the UDP
        // checksum optional, but receivers may require it.
        BPF_F_TUNINFO_IPV6
    };
    // SAFETY: the kernel passes a valid context, and `key` has at least `KEY_SIZE` bytes.
    unsafe { bpf_skb_set_tunnel_key(skb, &mut key, KEY_SIZE, flags) == 0 }
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct TunnelKey {
    /// The remote node's underlay address.
    pub source: Address,
    /// The sender's identity, from the VNI. It has the real ID of the sender's cluster, and is not
    /// authenticated, see
    /// [`check_sender`](crate::state::tables::check_sender).
    pub identity: u32,
}

/// Reads the tunnel key of a packet into `tunnel`.
///
/// # Errors
/// [`Reason::INVALID_TUNNEL_KEY`] if the packet did not come from a tunnel.
#[inline(always)]
pub fn read_tunnel_key(ctx: &TcContext, tunnel: &mut TunnelKey) -> Result<(), Reason> {
    match read_tunnel_key_global(ctx.skb.skb, tunnel) {
        0 => Ok(()),
        _ => Err(Reason::INVALID_TUNNEL_KEY),
    }
}

/// Returns the identity in the tunnel key of a packet.
///
/// # Errors
/// Returns the errors of [`read_tunnel_key`].
#[inline(always)]
pub fn tunnel_identity(ctx: &TcContext) -> Result<u32, Reason> {
    let mut tunnel = TunnelKey::default();
    read_tunnel_key(ctx, &mut tunnel).map(|()| tunnel.identity)
}

/// Writes a packet's tunnel key to `result`. Returns 0 on success, and 1 if the packet has no
/// tunnel key.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn read_tunnel_key_global(skb: *mut __sk_buff, result: *mut TunnelKey) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let Some(result) = (unsafe { result.as_mut() }) else {
        return 1;
    };
    match read_key(skb) {
        Some(tunnel) => {
            *result = tunnel;
            0
        }
        None => 1,
    }
}

/// Returns a packet's tunnel key, if it has one. This function is inlined to save the fast path a
/// function call.
#[inline(always)]
pub fn read_key(skb: *mut __sk_buff) -> Option<TunnelKey> {
    let mut key = empty_tunnel_key();
    // SAFETY: the kernel passes a valid context, and `key` has room for `KEY_SIZE` bytes.
    if unsafe { bpf_skb_get_tunnel_key(skb, &mut key, KEY_SIZE, 0) } == 0 {
        // SAFETY: the union was zeroed, and the kernel wrote an IPv4 address.
        let remote = unsafe { key.__bindgen_anon_1.remote_ipv4 };
        return Some(TunnelKey {
            source: Address::from_ipv4(remote.to_be_bytes()),
            identity: key.tunnel_id,
        });
    }

    // Try again for a tunnel over IPv6, whose key the kernel returns only with
    // `BPF_F_TUNINFO_IPV6`.
    // SAFETY: the kernel passes a valid context, and `key` has room for `KEY_SIZE` bytes.
    if unsafe { bpf_skb_get_tunnel_key(skb, &mut key, KEY_SIZE, BPF_F_TUNINFO_IPV6) } != 0 {
        #[cfg(feature = "trial")]
        if let Some((identity, source)) = crate::trial::read_tunnel_key(&TcContext::new(skb)) {
            return Some(TunnelKey { source, identity });
        }
        return None;
    }

    // SAFETY: the union was zeroed, and the kernel wrote an IPv6 address.
    let remote = unsafe { key.__bindgen_anon_1.remote_ipv6 };
    Some(TunnelKey {
        source: Address::from_words(remote),
        identity: key.tunnel_id,
    })
}

#[inline(always)]
fn empty_tunnel_key() -> bpf_tunnel_key {
    // SAFETY: `bpf_tunnel_key` contains only integers, so all zeros is a valid value.
    unsafe { core::mem::zeroed() }
}
