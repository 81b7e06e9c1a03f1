//! The maps about the health of backends: results of connections, and allowances for new ones.

use core::arch::asm;

use aya_ebpf::{
    bindings::{BPF_F_NO_PREALLOC, BPF_NOEXIST},
    btf_maps::HashMap,
    helpers::bpf_ktime_get_coarse_ns,
    macros::btf_map,
};
use landbridge_bpf_maps::{Allowance, BACKEND_KEYS_LEN, BackendKey, ConnectResult, ConnectStats};

type ByBackend<V> =
    HashMap<BackendKey, V, { BACKEND_KEYS_LEN as usize }, { BPF_F_NO_PREALLOC as usize }>;

#[btf_map]
static CONNECT_STATS: ByBackend<ConnectStats> = HashMap::new();
#[btf_map]
static ALLOWANCES: ByBackend<Allowance> = HashMap::new();

/// Not on the stack, which has no room for it.
static NO_STATS: ConnectStats = ConnectStats([0; 7]);

/// Adds to a word atomically.
///
/// # Safety
/// `word` has to be valid and aligned.
#[inline(always)]
unsafe fn add(word: *mut i64, amount: i64) {
    // SAFETY: see above. Assembly, because the compiler has no atomic operations for this target.
    unsafe {
        asm!("lock *(u64 *)({word} + 0) += {amount}", word = in(reg) word, amount = in(reg) amount, options(nostack));
    }
}

/// Adds to a count. Nothing is counted while the map is full, which the agent empties twice a second.
#[inline(always)]
pub fn count_result(key: &BackendKey, result: ConnectResult, amount: i64) {
    if amount == 0 {
        return;
    }
    let stats = CONNECT_STATS.get_ptr_mut(key).or_else(|| {
        let _ = CONNECT_STATS.insert(key, &NO_STATS, BPF_NOEXIST.into());
        CONNECT_STATS.get_ptr_mut(key)
    });
    if let Some(stats) = stats {
        // SAFETY: the kernel keeps the entry while the program runs, and each result has a word.
        unsafe { add(stats.cast::<i64>().add(result as usize), amount) };
    }
}

/// Returns whether a backend may get a new connection, and adds `change` to its allowance: -1 takes one if there is any.
///
/// If two CPUs take the last one at once, both get it.
#[inline(always)]
pub fn allowance(key: &BackendKey, change: i64) -> bool {
    let Some(entry) = ALLOWANCES.get_ptr_mut(key) else {
        return true;
    };
    // SAFETY: the kernel keeps the entry while the program runs. The helper only reads a clock.
    unsafe {
        let connections = &raw mut (*entry).connections;
        let is_allowed =
            connections.read_volatile() > 0 || (*entry).expires_at < bpf_ktime_get_coarse_ns();
        if change > 0 || change < 0 && is_allowed {
            add(connections, change);
        }
        is_allowed
    }
}
