//! Access to packets: parsing, link-layer addresses and TTL, delivery to pods.

use core::mem::{MaybeUninit, offset_of};

use aya_ebpf::{
    bindings::{__sk_buff, TC_ACT_SHOT, TC_ACT_UNSPEC, xdp_md},
    helpers::{
        bpf_csum_update, bpf_ktime_get_coarse_ns, bpf_redirect, bpf_redirect_peer,
        bpf_xdp_load_bytes,
    },
    programs::{TcContext, XdpContext},
};
#[cfg(feature = "trial")]
use landbridge_bpf_maps::InjectedFault;
use landbridge_bpf_maps::{Direction, Endpoint, Reason};
use landbridge_bpf_verdict::{
    Flow, Packet, Scope,
    conntrack::coarse_time,
    packet::{HOP_LIMIT_OFFSET, TTL_OFFSET, decrement_ttl},
    parse,
    xdp::PacketMut,
};

use crate::packet::events;
use crate::state::metrics::count;
use crate::state::tables::opaque_zero;

/// Packet type "for this host" (`linux/if_packet.h`).
const PACKET_HOST: u32 = 0;
/// A flag for `bpf_skb_store_bytes` that also updates the kernel's checksum of the whole packet.
const BPF_F_RECOMPUTE_CSUM: u64 = 1;

/// The tc action that passes a packet to the next program, and finally to the network stack.
pub const PASS: i32 = TC_ACT_UNSPEC;

/// The tc action that drops a packet. Returning it directly bypasses the drop metrics.
pub const DROP: i32 = TC_ACT_SHOT as i32;

/// Why a packet is dropped, and whether the metrics count the drop as ingress or egress.
pub struct Dropped {
    pub reason: Reason,
    pub direction: Direction,
}

/// The action for a packet (`TC_ACT_*`), or the reason to drop it.
pub type Outcome = Result<i32, Dropped>;

/// Converts a drop reason into a [`Dropped`] error by adding the traffic direction for the drop
/// metrics.
pub trait OrDrop<T> {
    fn or_drop(self, direction: Direction) -> Result<T, Dropped>;
}

impl<T> OrDrop<T> for Result<T, Reason> {
    #[inline(always)]
    fn or_drop(self, direction: Direction) -> Result<T, Dropped> {
        match self {
            Ok(value) => Ok(value),
            Err(reason) => Err(Dropped { reason, direction }),
        }
    }
}

/// Converts a program's outcome into its tc action. A dropped packet is counted and reported to the
/// monitor.
#[inline(always)]
pub fn finish(ctx: &TcContext, outcome: Outcome) -> i32 {
    match outcome {
        Ok(action) => action,
        Err(Dropped { reason, direction }) => {
            drop_packet_global(
                ctx.skb.skb,
                u32::from(reason.0),
                u32::from(matches!(direction, Direction::Ingress)),
            );
            DROP
        }
    }
}

/// Counts a dropped packet in the metrics, and reports it to the monitor.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn drop_packet_global(skb: *mut __sk_buff, reason: u32, ingress: u32) -> u64 {
    let ctx = TcContext::new(skb);
    let direction = if ingress != 0 {
        Direction::Ingress
    } else {
        Direction::Egress
    };
    let reason = Reason(reason as u8);
    count(reason, direction, ctx.len());
    events::report_drop(&ctx, reason, direction);
    0
}

/// Reads a tc packet at any offset, including data outside the linear part of its buffer.
pub struct Frame<'a>(pub &'a TcContext);

/// The linear (contiguous) part of a packet buffer, which almost always contains the headers. It
/// can be accessed without a helper call.
pub struct Linear {
    begin: usize,
    end: usize,
}

impl Linear {
    #[inline(always)]
    pub fn of(ctx: &TcContext) -> Self {
        Self {
            begin: ctx.data(),
            end: ctx.data_end(),
        }
    }

    #[inline(always)]
    pub fn of_xdp(ctx: &XdpContext) -> Self {
        Self {
            begin: ctx.data(),
            end: ctx.data_end(),
        }
    }

    /// Changes a 32-bit word of the packet. Returns false if the word lies beyond the linear part
    /// of the packet buffer.
    ///
    /// If a program contains such a direct write, the kernel copies every cloned packet buffer
    /// before it runs the program.
    #[inline(always)]
    pub fn replace(&self, offset: usize, change: impl Fn(u32) -> u32) -> bool {
        let word_ptr = self.begin + offset;
        if word_ptr + 4 > self.end {
            return false;
        }
        let word_ptr = word_ptr as *mut u32;
        // SAFETY: the bounds check keeps the word within the packet, and the program has its own
        // copy of the packet data.
        unsafe { word_ptr.write_volatile(change(word_ptr.read_volatile())) };
        true
    }
}

impl Packet for Linear {
    #[inline(always)]
    fn words<const N: usize>(&self, offset: usize) -> Option<[u32; N]> {
        let begin = self.begin + offset;
        if begin + 4 * N > self.end {
            return None;
        }

        let mut words = [0; N];
        let mut word_ptr: *const u32 = begin as *const u32;
        for word in &mut words {
            // SAFETY: the bounds check keeps all `N` words within the packet. The kernel accepts
            // unaligned reads only where the processor supports them.
            unsafe {
                *word = word_ptr.read_volatile();
                word_ptr = word_ptr.add(1);
            }
        }
        Some(words)
    }
}

impl PacketMut for Linear {
    #[inline(always)]
    fn set_words<const N: usize>(&mut self, offset: usize, words: [u32; N]) -> Option<()> {
        let begin = self.begin + offset;
        if begin + 4 * N > self.end {
            return None;
        }

        let mut word_ptr = begin as *mut u32;
        for word in words {
            // SAFETY: the bounds check keeps all `N` words within the packet, and the program has
            // its own copy of the packet data.
            unsafe {
                word_ptr.write_volatile(word);
                word_ptr = word_ptr.add(1);
            }
        }
        Some(())
    }
}

/// Reads an XDP frame through `bpf_xdp_load_bytes`, which accepts offsets computed at run time.
pub struct XdpFrame<'a>(pub &'a XdpContext);

impl Packet for XdpFrame<'_> {
    #[inline(always)]
    fn words<const N: usize>(&self, offset: usize) -> Option<[u32; N]> {
        let mut words = MaybeUninit::<[u32; N]>::uninit();
        // SAFETY: the helper writes all bytes if it succeeds.
        unsafe {
            let failed = bpf_xdp_load_bytes(
                self.0.ctx,
                offset as u32,
                words.as_mut_ptr().cast(),
                4 * N as u32,
            );
            (failed == 0).then(|| words.assume_init())
        }
    }

    #[inline(always)]
    fn first_words<const N: usize>(&self, offset: usize) -> Option<[u32; N]> {
        Linear::of_xdp(self.0).words(offset)
    }

    #[inline(always)]
    fn zero(&self) -> u32 {
        opaque_zero()
    }
}

impl Packet for Frame<'_> {
    #[inline(always)]
    fn words<const N: usize>(&self, offset: usize) -> Option<[u32; N]> {
        self.0.load(offset).ok()
    }

    #[inline(always)]
    fn first_words<const N: usize>(&self, offset: usize) -> Option<[u32; N]> {
        match Linear::of(self.0).words(offset) {
            Some(words) => Some(words),
            None => self.words(offset),
        }
    }

    #[inline(always)]
    fn zero(&self) -> u32 {
        opaque_zero()
    }
}

/// Parses a tc packet into `flow`. Returns 0 for an IP packet, [`LINK_LOCAL`] for ARP and neighbour
/// discovery, or a drop reason.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn read_packet_global(skb: *mut __sk_buff, flow: *mut Flow) -> u64 {
    read_frame(&Frame(&TcContext::new(skb)), flow)
}

/// Parses the packet of an XDP program into `flow`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn read_xdp_packet(ctx: *mut xdp_md, flow: *mut Flow) -> u64 {
    read_frame(&XdpFrame(&XdpContext::new(ctx)), flow)
}

#[inline(always)]
fn read_frame(frame: &impl Packet, flow: *mut Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let Some(flow) = (unsafe { flow.as_mut() }) else {
        return u64::from(Reason::INVALID_PACKET.0);
    };
    // Timestamp the packet once, for use at both the sending and the receiving pod. The coarse
    // clock lags by a few milliseconds, but is cheap to read.
    //
    // SAFETY: the helper only reads a clock.
    flow.time = coarse_time(unsafe { bpf_ktime_get_coarse_ns() });
    match parse(frame, flow) {
        Ok(Scope::Network) => 0,
        Ok(Scope::Link) => LINK_LOCAL,
        Err(reason) => u64::from(reason.0),
    }
}

/// The parser's result code for ARP and neighbour discovery packets. It is larger than any drop
/// reason.
pub const LINK_LOCAL: u64 = 256;

/// Parses a packet, see [`parse`], and sets its arrival time.
#[inline(always)]
pub fn read_packet(ctx: &TcContext, flow: &mut Flow) -> Result<Scope, Reason> {
    match read_packet_global(ctx.skb.skb, flow) {
        0 => Ok(Scope::Network),
        LINK_LOCAL => Ok(Scope::Link),
        reason => Err(Reason(reason as u8)),
    }
}

/// Index of the interface that the program is attached to.
#[inline(always)]
pub fn interface(ctx: &TcContext) -> u32 {
    // SAFETY: the kernel passes a valid context.
    unsafe { (*ctx.skb.skb).ifindex }
}

/// Index of the interface where the packet arrived; 0 for packets of this node.
#[inline(always)]
pub fn arrival_interface(ctx: &TcContext) -> u32 {
    // SAFETY: the kernel passes a valid context.
    unsafe { (*ctx.skb.skb).ingress_ifindex }
}

#[inline(always)]
pub fn mark(ctx: &TcContext) -> u32 {
    // SAFETY: the kernel passes a valid context.
    unsafe { (*ctx.skb.skb).mark }
}

/// Marks the packet as one for this host, whatever its link-layer address.
#[inline(always)]
pub fn set_host_packet(ctx: &TcContext) -> Result<(), Reason> {
    ctx.change_type(PACKET_HOST)
        .map_err(|_| Reason::WRITE_FAILED)
}

/// Whether the packet's TTL or hop limit is too low for it to be forwarded.
#[inline(always)]
pub fn is_ttl_expired(flow: &Flow) -> bool {
    flow.ttl <= 1
}

/// Redirects a packet to the pod's side of its interface, bypassing the node's stack.
///
/// This is the only place on the packet's path that decrements the TTL. Check [`is_ttl_expired`]
/// first.
#[inline(always)]
pub fn deliver(ctx: &TcContext, flow: &Flow, endpoint: &Endpoint) -> Result<i32, Reason> {
    apply_hop(ctx, flow.version, mac_addresses_of(endpoint))?;
    Ok(redirect_to_endpoint(ctx.skb.skb, endpoint.interface, endpoint.flags) as i32)
}

/// Redirects a packet to a pod: through its queueing discipline if it is [limited](Endpoint::RATE_LIMITED).
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn redirect_to_endpoint(skb: *mut __sk_buff, interface: u32, flags: u32) -> u64 {
    if flags & Endpoint::RATE_LIMITED == 0 {
        return redirect_to_pod(interface) as u64;
    }

    // The queueing discipline is on the node's end of the veth pair, so the packet passes `to_pod`
    // first. Mark the packet so that `to_pod` does not check it again.
    TcContext::new(skb).set_mark(DELIVERED);
    // SAFETY: the helper takes only integer arguments.
    unsafe { bpf_redirect(interface, 0) as u64 }
}

/// The packet mark that tells `to_pod` to let a packet pass, because policy was enforced before
/// [`deliver`] sent it.
pub const DELIVERED: u32 = 0x4c42_0002;

/// The pod's and the node's MAC address, as the first 12 bytes of a frame to the pod.
#[inline(always)]
pub fn mac_addresses_of(endpoint: &Endpoint) -> &[u32; 3] {
    const _: () = assert!(offset_of!(Endpoint, host_mac) == offset_of!(Endpoint, mac) + 6);
    const _: () = assert!(offset_of!(Endpoint, mac).is_multiple_of(4));
    // SAFETY: the assertions prove that the two MAC address fields are adjacent and aligned to 4
    // bytes.
    unsafe {
        &*core::ptr::from_ref(endpoint)
            .byte_add(offset_of!(Endpoint, mac))
            .cast()
    }
}

/// Sets the link-layer addresses and decrements the TTL, as a router does.
///
/// # Errors
/// [`Reason::WRITE_FAILED`] if the packet cannot be changed.
#[inline(always)]
pub fn apply_hop(ctx: &TcContext, version: u8, mac_addresses: &[u32; 3]) -> Result<(), Reason> {
    match apply_hop_global(ctx.skb.skb, u32::from(version), mac_addresses) {
        0 => Ok(()),
        _ => Err(Reason::WRITE_FAILED),
    }
}

/// Sets a packet's MAC addresses and decrements its TTL, with direct packet access if possible.
/// Returns 0 on success.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn apply_hop_global(
    skb: *mut __sk_buff,
    version: u32,
    mac_addresses: *const [u32; 3],
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(mac_addresses) = (unsafe { mac_addresses.as_ref() }) else {
        return 1;
    };

    let ctx = TcContext::new(skb);
    #[cfg(not(feature = "trial"))]
    let has_bug = false;
    #[cfg(feature = "trial")]
    let has_bug = crate::trial::has_fault(InjectedFault::RefusedWrite)
        || crate::trial::has_fault(InjectedFault::ChecksumOffByOne);

    if !has_bug && write_hop_direct(&ctx, version, mac_addresses) {
        return 0;
    }
    u64::from(set_host_packet(&ctx).is_err() || write_hop(&ctx, version, mac_addresses).is_err())
}

/// Sets a packet's MAC addresses and decrements its TTL with direct packet access, which needs no
/// helper call for IPv4. Returns false if the headers are not in the linear part of the buffer.
#[inline(always)]
pub fn write_hop_direct(ctx: &TcContext, version: u32, mac_addresses: &[u32; 3]) -> bool {
    // SAFETY: the kernel passes a valid context.
    if unsafe { (*ctx.skb.skb).pkt_type } != PACKET_HOST && set_host_packet(ctx).is_err() {
        return false;
    }

    let packet = Linear::of(ctx);
    let is_ttl_decremented = if version == 4 {
        packet.replace(TTL_OFFSET, decrement_ttl)
    } else {
        packet.replace(HOP_LIMIT_OFFSET - 1, |word| {
            let [next_header, hop_limit, a, b] = word.to_ne_bytes();
            u32::from_ne_bytes([next_header, hop_limit.wrapping_sub(1), a, b])
        })
    };

    // The two MAC addresses are the first three words of the frame.
    let [a, b, c] = *mac_addresses;
    if !(is_ttl_decremented
        && packet.replace(0, |_| a)
        && packet.replace(4, |_| b)
        && packet.replace(8, |_| c))
    {
        return false;
    }

    if version != 4 {
        // IPv6 has no header checksum that would cancel out the lower hop limit, so adjust the
        // kernel's checksum of the whole packet.
        // SAFETY: the helper takes the context and a number. It fails if the packet has no such checksum.
        unsafe { bpf_csum_update(ctx.skb.skb, u32::from((u16::MAX - 1).to_be())) };
    }
    true
}

/// Sets a packet's MAC addresses and decrements its TTL with helper calls, which also reach headers
/// outside the linear part of the buffer.
#[inline(always)]
fn write_hop(ctx: &TcContext, version: u32, mac_addresses: &[u32; 3]) -> Result<(), i64> {
    if version == 4 {
        let ttl_offset = TTL_OFFSET;
        let ttl_word = decrement_ttl(ctx.load(ttl_offset)?);
        #[cfg(feature = "trial")]
        let ttl_offset = if crate::trial::has_fault(InjectedFault::RefusedWrite) {
            usize::MAX
        } else {
            ttl_offset
        };
        #[cfg(feature = "trial")]
        let ttl_word = if crate::trial::has_fault(InjectedFault::ChecksumOffByOne) {
            ttl_word ^ 1 << 16
        } else {
            ttl_word
        };
        ctx.store(ttl_offset, &ttl_word, 0)?;
    } else {
        let hop_limit: u8 = ctx.load(HOP_LIMIT_OFFSET)?;
        ctx.store(
            HOP_LIMIT_OFFSET,
            &hop_limit.wrapping_sub(1),
            BPF_F_RECOMPUTE_CSUM,
        )?;
    }
    ctx.store(0, mac_addresses, 0)
}

/// Redirects a packet to the pod's side of an interface, unchanged.
#[inline(always)]
pub fn redirect_to_pod(interface: u32) -> i32 {
    // SAFETY: the helper takes only integer arguments.
    unsafe { bpf_redirect_peer(interface, 0) as i32 }
}

/// Whether the packet has a VLAN tag, and therefore belongs to another interface. A tag with the ID 0 carries only a priority.
///
/// Linux 6.1 leaves the ID in `vlan_tci` when it removes the tag for a VLAN interface, so the ID alone proves nothing. See
/// `findings/vlan-tci-outlives-its-tag-on-linux-6-1.sh`.
#[inline(always)]
pub fn belongs_to_vlan(ctx: &TcContext) -> bool {
    const VLAN_ID_MASK: u32 = 0xfff;

    // SAFETY: the kernel passes a valid context.
    let vlan_id = unsafe { (*ctx.skb.skb).vlan_tci } & VLAN_ID_MASK;
    // SAFETY: the kernel passes a valid context.
    let tag_count = unsafe { (*ctx.skb.skb).vlan_present };

    // This means `vlan_id != 0 && tag_count != 0`, as the tag count is 0 or 1. Multiplying saves a
    // branch, which would make the verifier check the rest of the program twice.
    vlan_id.wrapping_mul(tag_count) != 0
}
