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

use crate::atomic::compare_exchange;
use crate::hooks::encryption::{DESTINATION, address_global};
use crate::packet::frame::{OrDrop, PASS, finish, interface};
use crate::state::tables::{endpoint, ipcache_entry};

/// Marks a packet timestamp as a departure time on the monotonic clock (`BPF_SKB_CLOCK_MONOTONIC`).
/// The kernel keeps only such timestamps when it forwards a packet.
const MONOTONIC: u8 = 1;
/// The maximum number of attempts to update the time at which a rate-limited pod may send next. An
/// attempt fails if another CPU sends a packet of the same pod at the same time.
const ATTEMPTS: u32 = 8;

#[btf_map]
static PACING: HashMap<u32, Pacing, { PACING_LEN as usize }, { BPF_F_NO_PREALLOC as usize }> =
    HashMap::new();

/// Enforces a pod's egress bandwidth limit by assigning a departure time to each packet. Packets
/// that stay on the node do not count towards the limit.
#[classifier]
pub fn pace(ctx: TcContext) -> i32 {
    let Some(pacing) = PACING.get_ptr_mut(interface(&ctx)) else {
        return PASS;
    };

    let skb = ctx.skb.skb;
    let mut destination = Address::default();
    if address_global(skb, DESTINATION, &mut destination) == 0
        || endpoint(&destination).is_some()
        || ipcache_entry(&destination).identity == identity::HOST
    {
        return PASS;
    }

    // SAFETY: the kernel passes a valid context, and does not free the pod's pacing map entry while
    // the program runs.
    unsafe {
        // A socket that paces its own packets has already set the earliest time to send this one.
        let requested_departure = if (*skb).tstamp_type == MONOTONIC {
            (*skb).tstamp
        } else {
            0
        };
        let now = bpf_ktime_get_ns();

        // Reserve the packet's transmission time atomically, and retry if another CPU was faster.
        let next_departure_ptr = &raw mut (*pacing).next_departure;
        for _ in 0..ATTEMPTS {
            let next_departure = next_departure_ptr.read_volatile();
            let Some(departure) = schedule(
                (*pacing).bits_per_second,
                next_departure,
                ctx.len(),
                requested_departure,
                now,
            ) else {
                break;
            };
            if compare_exchange(next_departure_ptr, next_departure, departure.next) {
                bpf_skb_set_tstamp(skb, departure.at, MONOTONIC.into());
                return PASS;
            }
        }
    }

    // Drop the packet, because the bandwidth limit would delay it too long, or because other CPUs
    // won every race to reserve a departure time.
    finish(&ctx, Err(Reason::PACING_HORIZON).or_drop(Direction::Egress))
}
