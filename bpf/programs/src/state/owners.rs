//! The arrays that record which connection owns each NAT translation. See [`owners`].

use aya_ebpf::{Global, btf_maps::Array, helpers::bpf_get_prandom_u32, macros::btf_map};
use landbridge_bpf_maps::{ConnectionKey, LruMap, Owner};
use landbridge_bpf_verdict::{conntrack::to_nanoseconds, owners};

use crate::atomic::fetch_add;
use crate::state::connections::remaining_lifetime;
use crate::state::metrics::count_no_room;

// The sizes of these arrays are placeholders, which the loader overrides.
#[btf_map]
static MASQUERADE_OWNERS: Array<Owner, 2> = Array::new();
#[btf_map]
static FLOW_OWNERS: Array<Owner, 2> = Array::new();

/// How many NAT translations `MASQUERADE_OWNERS` and `FLOW_OWNERS` can track. Each array has one
/// more element at its end, which counts the translations created so far.
#[unsafe(no_mangle)]
static MASQUERADE_SLOTS: Global<u32> = Global::new(1);
#[unsafe(no_mangle)]
static FLOW_SLOTS: Global<u32> = Global::new(1);

const MASQUERADE: u32 = LruMap::Masquerade as u32;
const NONE: u64 = u64::MAX;

/// An array element that reserves room for one NAT translation, and records the connection that
/// owns the translation.
pub struct Slot(*mut Owner);

impl Slot {
    /// Finds room for a new NAT translation in `map`, which is `MASQUERADE` or `SERVICE_FLOWS`. If
    /// there is none, counts a failed insertion and returns `None`. `time` is the current packet's
    /// timestamp, from its [`Flow`](landbridge_bpf_verdict::Flow).
    #[inline(always)]
    pub fn find(map: LruMap, time: u32) -> Option<Self> {
        match owner_slot_global(map as u32, time) {
            NONE => {
                count_no_room(map);
                None
            }
            slot => owner(map as u32, slot as u32).map(Self),
        }
    }

    /// Returns the connection whose NAT translation last occupied this array element. The caller
    /// must delete that connection's NAT entries when it reuses the element.
    #[inline(always)]
    pub fn connection(&self) -> *const ConnectionKey {
        // SAFETY: the pointer refers to an element of an array map, which the kernel keeps.
        unsafe { &raw const (*self.0).connection }
    }

    /// Assigns this NAT reservation to `connection`. If two CPUs take a reservation at once, one
    /// translation is left without an owner, and the LRU map eventually evicts that translation.
    #[inline(always)]
    pub fn take(self, connection: ConnectionKey, time: u32) {
        // SAFETY: the pointer refers to an element of an array map, which the kernel keeps.
        unsafe {
            *self.0 = Owner {
                connection,
                created_at: time,
                reserved: 0,
            }
        };
    }
}

#[inline(always)]
fn owner(map: u32, slot: u32) -> Option<*mut Owner> {
    if map == MASQUERADE {
        MASQUERADE_OWNERS.get_ptr_mut(slot)
    } else {
        FLOW_OWNERS.get_ptr_mut(slot)
    }
}

/// Returns a free index in the array that records which connection owns each NAT translation, or
/// [`NONE`] if all probed elements are in use. See [`owners::slot_to_reuse`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn owner_slot_global(map: u32, time: u32) -> u64 {
    let slots = if map == MASQUERADE {
        MASQUERADE_SLOTS.load()
    } else {
        FLOW_SLOTS.load()
    };

    let turn = next_turn_global(map, slots) as u32;
    // SAFETY: the helper takes no arguments.
    let random = unsafe { bpf_get_prandom_u32() };
    let remaining = |slot| owner_lifetime_global(map, slot, time) as u32;
    owners::slot_to_reuse(slots, turn, random, remaining).map_or(NONE, u64::from)
}

/// Atomically increments the count of NAT translations created so far, and returns the previous
/// count.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn next_turn_global(map: u32, slots: u32) -> u64 {
    let Some(counter) = owner(map, slots) else {
        return 0;
    };

    // SAFETY: the array element begins with an aligned 64-bit word.
    unsafe { fetch_add(counter.cast(), 1) }
}

/// Returns how long the NAT translation at array index `slot` stays reserved if its connection has
/// no further packets. See [`owners::remaining_lifetime`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn owner_lifetime_global(map: u32, slot: u32, time: u32) -> u64 {
    let Some(owner) = owner(map, slot) else {
        return u32::MAX.into();
    };

    // SAFETY: the kernel keeps the array element. A record that another CPU is writing matches no
    // connection, so a torn read is harmless.
    let owner = unsafe { &*owner };
    let now = to_nanoseconds(time);
    owners::remaining_lifetime(owner, now, || remaining_lifetime(&owner.connection, now)).into()
}
