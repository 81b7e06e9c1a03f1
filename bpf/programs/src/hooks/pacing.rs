//! The program that [paces](landbridge_bpf_verdict::pacing) the packets of a pod. It is attached
//! before `from_pod`, and only for pods with a bandwidth limit.

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::HashMap,
    helpers::{bpf_ktime_get_ns, bpf_skb_set_tstamp},
    macros::{btf_map, classifier},
    programs::TcContext,
};
use landbridge_bpf_maps::{Address, Direction, PACING_LEN, Pacing, Reason, identity};
use landbridge_bpf_verdict::pacing::schedule;

use crate::hooks::encryption::{DESTINATION, address_global};
use crate::packet::frame::{OrDrop, PASS, finish, interface};
use crate::state::connections::compare_exchange;
use crate::state::tables::{endpoint, ipcache_entry};

/// Marks a packet timestamp as a departure time on the monotonic clock (`BPF_SKB_CLOCK_MONOTONIC`).
/// The kernel keeps only such timestamps when it forwards a packet.
const MONOTONIC: u8 = 1;
/// Other CPUs may send packets of the same pod at the same time.
const ATTEMPTS: u32 = 8;

#[btf_map]
static PACING: HashMap<u32, Pacing, { PACING_LEN as usize }, { BPF_F_NO_PREALLOC as usize }> =
    HashMap::new();

/// Hook: packets from a pod with a bandwidth limit. Packets that stay on the node do not count
/// towards the limit.
#[classifier]
pub fn pace(ctx: TcContext) -> i32 {
    let Some(pacing) = PACING.get_ptr_mut(interface(&ctx)) else {
        return PASS;
    };
    let skb = ctx.skb.skb;
    let mut to = Address::default();
    if address_global(skb, DESTINATION, &mut to) == 0
        || endpoint(&to).is_some()
        || ipcache_entry(&to).identity == identity::HOST
    {
        return PASS;
    }
    // SAFETY: the kernel passes a valid context, and keeps the entry while the program runs.
    unsafe {
        let wanted = if (*skb).tstamp_type == MONOTONIC {
            (*skb).tstamp
        } else {
            0
        };
        let now = bpf_ktime_get_ns();
        let state = &raw mut (*pacing).next_departure;
        for _ in 0..ATTEMPTS {
            let next = state.read_volatile();
            let Some(departure) = schedule((*pacing).bits_per_second, next, ctx.len(), wanted, now)
            else {
                break;
            };
            if compare_exchange(state, next, departure.next) {
                bpf_skb_set_tstamp(skb, departure.at, MONOTONIC.into());
                return PASS;
            }
        }
    }
    finish(&ctx, Err(Reason::PACING_HORIZON).or_drop(Direction::Egress))
}
