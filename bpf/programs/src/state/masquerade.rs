//! The map of masqueraded connections: the node's address and port for outgoing packets, and the pod for
//! replies.

use aya_ebpf::{
    btf_maps::LruHashMap,
    helpers::{bpf_get_prandom_u32, bpf_ktime_get_ns},
    macros::btf_map,
};
use landbridge_bpf_maps::{
    Address, ConnectionKey, Direction, LruMap, MasqueradeEntry, MasqueradeKey, Reason,
};
use landbridge_bpf_verdict::{
    Flow, Fragment, Fragments, MasqueradeMappings,
    conntrack::to_nanoseconds,
    masquerade::{self, PortSearch},
};

use crate::config::{self, masquerade_address, masquerade_ports, router_of, uplink_number};
use crate::state::metrics::is_written;
use crate::state::owners::Slot;
use crate::state::tables::Maps;

const BPF_ANY: u64 = 0;
const BPF_NOEXIST: u64 = 1;
const EEXIST: i32 = -17;

// The size of this map is a placeholder, which the loader overrides.
#[btf_map]
static MASQUERADE: LruHashMap<MasqueradeKey, MasqueradeEntry, { 1 << 17 }> = LruHashMap::new();

impl MasqueradeMappings for Maps {
    #[inline(always)]
    fn mapping(&self, key: &MasqueradeKey) -> Option<MasqueradeEntry> {
        // SAFETY: map entries are only replaced as a whole, and the value is copied immediately.
        unsafe { MASQUERADE.get(key) }.copied()
    }

    #[inline(always)]
    fn claim_mapping(&self, key: &MasqueradeKey, entry: &MasqueradeEntry) -> bool {
        match MASQUERADE.insert(key, entry, BPF_NOEXIST) {
            // Another CPU claimed the port first. This race is expected, so it is left out of the
            // count of failed map writes.
            Err(EEXIST) => false,
            outcome => is_written(LruMap::Masquerade, outcome),
        }
    }

    #[inline(always)]
    fn replace_mapping(&self, key: &MasqueradeKey, entry: &MasqueradeEntry) -> bool {
        is_written(LruMap::Masquerade, MASQUERADE.insert(key, entry, BPF_ANY))
    }

    #[inline(always)]
    fn remove_mapping(&self, key: &MasqueradeKey) {
        let _ = MASQUERADE.remove(key);
    }

    #[inline(always)]
    fn take_port(&self, flow: &Flow, source: &MasqueradeEntry, now: u64, replaces: bool) -> bool {
        take_port_global(flow, source, now, u32::from(replaces)) != 0
    }

    #[inline(always)]
    fn store_mapping(&self, flow: &Flow, source: &MasqueradeEntry) -> bool {
        store_mapping_global(flow, source) != 0
    }
}

/// The result of a masquerading lookup: the new address and port for a packet's source or
/// destination, if any.
pub enum Translation {
    None,
    To(MasqueradeEntry),
}

/// Result code for a packet that is masqueraded. It is larger than any drop reason.
const TRANSLATED: u64 = 256;
/// The result code for a new connection, which has not been assigned a masqueraded source port yet.
const NEW: u64 = 257;

/// Identifies a client whose source address is replaced with an address of this node. The lower 16
/// bits hold the tag that identifies a local pod, or 0 for an external client. The higher bits hold
/// the number of the outgoing uplink interface.
#[derive(Clone, Copy)]
pub struct MasqueradeClient(u32);

impl MasqueradeClient {
    /// A client outside the cluster whose service request is forwarded to a pod on another node.
    /// Its source address is replaced with this node's pod gateway (router) address, which other
    /// nodes recognize.
    pub const EXTERNAL_TO_POD: Self = Self(1 << 31);

    /// Returns the value for an external client whose masqueraded packets leave through the given
    /// uplink interface.
    #[inline(always)]
    pub fn external(uplink_interface: u32) -> Self {
        Self::pod(0, uplink_interface)
    }

    #[inline(always)]
    pub fn pod(tag: u16, uplink_interface: u32) -> Self {
        Self(u32::from(tag) | uplink_number(uplink_interface) << 16)
    }

    #[inline(always)]
    const fn tag(self) -> u16 {
        self.0 as u16
    }

    /// Returns the node address that replaces this client's source address, for an IP version.
    #[inline(always)]
    pub fn address(self, version: u8) -> Address {
        let is_to_pod = self.0 == Self::EXTERNAL_TO_POD.0;
        if is_to_pod {
            router_of(version)
        } else {
            masquerade_address(self.0 >> 16, version)
        }
    }
}

/// Returns the node address and port to which an outgoing packet is masqueraded, and allocates a
/// port for a new connection.
///
/// # Errors
/// The drop reason.
#[inline(always)]
pub fn masquerade_source(flow: &mut Flow, client: MasqueradeClient) -> Result<Translation, Reason> {
    let mut source = MasqueradeEntry::default();
    let mut outcome = find_mapping_global(flow, client.0, &mut source);
    if outcome == NEW {
        outcome = match own_mapping_global(flow, client.0) {
            0 => create_mapping_global(flow, client.0, &mut source),
            reason => reason,
        };
    }

    match outcome {
        0 => Ok(Translation::None),
        TRANSLATED => Ok(Translation::To(source)),
        reason => Err(Reason(reason as u8)),
    }
}

/// Whether a packet's destination is an address that this node uses as the source of masqueraded
/// connections.
#[inline(always)]
fn is_masquerade_address(flow: &Flow) -> bool {
    flow.destination == router_of(flow.version)
        || config::is_masquerade_address(&flow.destination, flow.version)
}

/// Whether a tunneled packet for this node may be a reply to a masqueraded external client, or a
/// request to a `NodePort`. This cheap test lets all other packets skip the handling of external
/// traffic.
#[inline(always)]
pub fn may_be_external(flow: &Flow) -> bool {
    flow.fragment == Fragment::LATER
        || is_masquerade_port(flow.destination_port)
        || flow.is_for_node_port(config::node_ports())
}

/// Whether a packet is sent to an address and port that a masqueraded connection may use.
#[inline(always)]
pub fn may_be_masquerade_reply(flow: &Flow) -> bool {
    is_masquerade_port(flow.destination_port) && is_masquerade_address(flow)
}

/// Whether a port is in the range for masqueraded connections.
#[inline(always)]
fn is_masquerade_port(port: [u8; 2]) -> bool {
    let [first, last] = masquerade_ports();
    (first..=last).contains(&u16::from_be_bytes(port))
}

/// Returns the original address and port of the pod or external client whose masqueraded connection
/// a reply belongs to.
#[inline(always)]
pub fn reverse_masquerade(flow: &mut Flow) -> Translation {
    let mut owner = MasqueradeEntry::default();
    match reverse_masquerade_global(flow, &mut owner) {
        TRANSLATED => Translation::To(owner),
        _ => Translation::None,
    }
}

// The verifier checks each of the following global functions separately; see `state::tables`.

/// Looks up the masqueraded source address and port of a connection for [`masquerade_source`].
/// Returns [`TRANSLATED`] if they were written to `result`, [`NEW`] if a port still has to be
/// allocated, 0 if the packet keeps its source, or a drop reason.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_mapping_global(
    flow: *mut Flow,
    client: u32,
    result: *mut MasqueradeEntry,
) -> u64 {
    let client = MasqueradeClient(client);
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let (Some(flow), Some(result)) = (unsafe { flow.as_mut() }, unsafe { result.as_mut() }) else {
        return 0;
    };

    // Without a node address of this IP version, the packet cannot be masqueraded.
    let node_address = client.address(flow.version);
    if node_address.is_none() {
        return 0;
    }
    if let Err(reason) = Maps.fill_in_ports(flow) {
        return u64::from(reason.0);
    }

    match masquerade::existing_mapping(&Maps, flow, client.tag(), &node_address) {
        Some(source) => {
            *result = source;
            TRANSLATED
        }
        None if masquerade::keeps_source(&Maps, flow, client.tag(), to_nanoseconds(flow.time)) => 0,
        None => NEW,
    }
}

/// Reserves a slot in the masquerading map for a new connection, and evicts any older connection
/// that held the slot. Returns 0, or a drop reason.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn own_mapping_global(flow: *const Flow, client: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let Some(slot) = Slot::find(LruMap::Masquerade, flow.time) else {
        return u64::from(Reason::CONNECTION_NOT_TRACKED.0);
    };

    forget_mapping_global(slot.connection());
    slot.take(
        flow.connection(Direction::Egress, MasqueradeClient(client).tag()),
        flow.time,
    );
    0
}

/// Deletes the masquerading entries of a connection, unless another connection has taken them over.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn forget_mapping_global(connection: *const ConnectionKey) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    if let Some(connection) = unsafe { connection.as_ref() } {
        masquerade::forget_mapping(&Maps, connection);
    }
    0
}

/// Allocates a local port for a new masqueraded connection, and writes the new source address and
/// port to `result`. Returns [`TRANSLATED`] or a drop reason.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn create_mapping_global(
    flow: *const Flow,
    client: u32,
    result: *mut MasqueradeEntry,
) -> u64 {
    let client = MasqueradeClient(client);
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the result exclusively.
    let (Some(flow), Some(result)) = (unsafe { flow.as_ref() }, unsafe { result.as_mut() }) else {
        return 0;
    };

    result.address = client.address(flow.version);
    result.endpoint_tag = client.tag();

    // SAFETY: the helper takes no arguments.
    let choice = unsafe { bpf_get_prandom_u32() };
    // SAFETY: the helper only reads the clock.
    let now = unsafe { bpf_ktime_get_ns() };
    let search = PortSearch {
        ports: masquerade_ports(),
        choice,
    };
    match masquerade::create_mapping(&Maps, flow, result, search, now) {
        Ok(()) => TRANSLATED,
        Err(reason) => u64::from(reason.0),
    }
}

/// Claims the port in `source` for a masqueraded connection. Returns 0 if the port is in use. See
/// [`masquerade::take_port`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn take_port_global(
    flow: *const Flow,
    source: *const MasqueradeEntry,
    now: u64,
    replaces: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some(source)) = (unsafe { flow.as_ref() }, unsafe { source.as_ref() }) else {
        return 0;
    };
    u64::from(masquerade::take_port(
        &Maps,
        flow,
        source,
        now,
        replaces != 0,
    ))
}

/// Stores the masqueraded source for the outgoing packets of a connection. Returns 0 if the map is
/// full.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn store_mapping_global(flow: *const Flow, source: *const MasqueradeEntry) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some(&source)) = (unsafe { flow.as_ref() }, unsafe { source.as_ref() }) else {
        return 0;
    };
    u64::from(masquerade::store_mapping(&Maps, flow, &source))
}

/// Writes the original client of a reply on a masqueraded connection to `result`, and returns
/// [`TRANSLATED`]. Returns 0 for all other packets.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn reverse_masquerade_global(flow: *mut Flow, result: *mut MasqueradeEntry) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let (Some(flow), Some(result)) = (unsafe { flow.as_mut() }, unsafe { result.as_mut() }) else {
        return 0;
    };
    if !is_masquerade_address(flow) {
        return 0;
    }

    // A fragment whose ports are unknown cannot be matched to a masqueraded connection. Leave it to
    // the kernel, because it may belong to the node's own traffic.
    if Maps.fill_in_ports(flow).is_err() {
        return 0;
    }

    let Some(owner) = masquerade::reverse_mapping(&Maps, flow, to_nanoseconds(flow.time)) else {
        return 0;
    };

    // If this is the first fragment of a datagram, store its ports for the later fragments. Do so
    // before the NAT rewrite, because they will look up the ports by the untranslated addresses.
    Maps.remember_ports(flow);
    *result = owner;
    TRANSLATED
}
