//! Atomic operations on map values. They use assembly, because the compiler has no atomic
//! operations for the BPF target.

use core::arch::asm;

/// Atomically replaces a word with `new` if it equals `old`. Returns whether it was replaced.
///
/// A successful exchange is a full memory barrier on all architectures.
///
/// # Safety
/// `word` must be valid and aligned.
#[inline(always)]
pub unsafe fn compare_exchange(word: *mut u64, old: u64, new: u64) -> bool {
    let previous_value: u64;
    // SAFETY: the caller guarantees that `word` is valid and aligned.
    unsafe {
        asm!(
            "r0 = cmpxchg_64({word} + 0, r0, {new})",
            word = in(reg) word,
            new = in(reg) new,
            inout("r0") old => previous_value,
            options(nostack),
        );
    }
    previous_value == old
}

/// Atomically adds `amount` to a word, and returns the previous value.
///
/// The addition is a full memory barrier on all architectures.
///
/// # Safety
/// `word` must be valid and aligned.
#[inline(always)]
pub unsafe fn fetch_add(word: *mut u64, amount: u64) -> u64 {
    let previous_value: u64;
    // SAFETY: the caller guarantees that `word` is valid and aligned.
    unsafe {
        asm!(
            "{value} = atomic_fetch_add((u64 *)({word} + 0), {value})",
            word = in(reg) word,
            value = inout(reg) amount => previous_value,
            options(nostack),
        );
    }
    previous_value
}

/// Atomically adds `amount` to a 64-bit counter. The addition is not a memory barrier.
///
/// # Safety
/// `counter` must be valid and aligned.
#[inline(always)]
pub unsafe fn add(counter: *mut i64, amount: i64) {
    // SAFETY: the caller guarantees that `counter` is valid and aligned.
    unsafe {
        asm!(
            "lock *(u64 *)({counter} + 0) += {amount}",
            counter = in(reg) counter,
            amount = in(reg) amount,
            options(nostack),
        );
    }
}
