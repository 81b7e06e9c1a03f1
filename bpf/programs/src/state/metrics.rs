//! Counters of packets by reason and direction, and of entries that found no room in a map.

use aya_ebpf::{btf_maps::PerCpuArray, macros::btf_map};
use landbridge_bpf_maps::{
    Direction, LruMap, METRICS_LEN, Reason, TrafficCount, UNWRITTEN_LEN, metrics_index,
};

#[btf_map]
static METRICS: PerCpuArray<TrafficCount, { METRICS_LEN as usize }> = PerCpuArray::new();
#[btf_map]
static UNWRITTEN: PerCpuArray<u64, { UNWRITTEN_LEN as usize }> = PerCpuArray::new();

/// Adds one packet of `len` bytes to the traffic metrics for a reason and direction.
#[inline(always)]
pub fn count(reason: Reason, direction: Direction, len: u32) {
    if let Some(count) = METRICS.get_ptr_mut(metrics_index(reason, direction)) {
        // SAFETY: the counters are per CPU, and packet programs do not interrupt each other. Socket
        // programs can be interrupted, but they count only refused connections, and at worst miss
        // one of two simultaneous refusals.
        unsafe {
            (*count).packets += 1;
            (*count).bytes += u64::from(len);
        }
    }
}

/// Returns whether a map insertion succeeded, and counts a failed insertion in the metrics.
#[inline(always)]
pub fn is_written(map: LruMap, outcome: Result<(), i32>) -> bool {
    if outcome.is_err() {
        count_no_room(map);
    }
    outcome.is_ok()
}

/// Counts a map overflow: either a new entry did not fit, or an entry that was still in use was
/// evicted.
#[inline(always)]
pub fn count_no_room(map: LruMap) {
    if let Some(count) = UNWRITTEN.get_ptr_mut(map as u32) {
        // SAFETY: the counter is a per-CPU value, so no other CPU writes it.
        unsafe { *count += 1 };
    }
}
