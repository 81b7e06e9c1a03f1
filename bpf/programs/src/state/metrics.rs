//! Counters of packets by reason and direction, and of entries that found no room in a map.

use aya_ebpf::{btf_maps::PerCpuArray, macros::btf_map};
use landbridge_bpf_maps::{
    Direction, LruMap, METRICS_LEN, Reason, TrafficCount, UNWRITTEN_LEN, metrics_index,
};

#[btf_map]
static METRICS: PerCpuArray<TrafficCount, { METRICS_LEN as usize }> = PerCpuArray::new();
#[btf_map]
static UNWRITTEN: PerCpuArray<u64, { UNWRITTEN_LEN as usize }> = PerCpuArray::new();

/// Counts one packet of `len` bytes.
#[inline(always)]
pub fn count(reason: Reason, direction: Direction, len: u32) {
    if let Some(count) = METRICS.get_ptr_mut(metrics_index(reason, direction)) {
        // SAFETY: a per-CPU value. Packet programs do not interrupt each other on a CPU. Socket programs may
        // be interrupted; they count refused connections only, and may miss one of two simultaneous ones.
        unsafe {
            (*count).packets += 1;
            (*count).bytes += u64::from(len);
        }
    }
}

/// Returns whether an entry was written; counts a failure.
#[inline(always)]
pub fn is_written(map: LruMap, outcome: Result<(), i32>) -> bool {
    if outcome.is_err() {
        count_no_room(map);
    }
    outcome.is_ok()
}

/// Counts an entry that a map had no room for: a new one, or an evicted one that was in use.
#[inline(always)]
pub fn count_no_room(map: LruMap) {
    if let Some(count) = UNWRITTEN.get_ptr_mut(map as u32) {
        // SAFETY: the counter is a per-CPU value, so no other CPU writes it.
        unsafe { *count += 1 };
    }
}
