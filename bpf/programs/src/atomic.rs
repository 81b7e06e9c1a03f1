//! Atomic operations on map values, and the memory barrier. They use assembly, because the compiler
//! has no atomic operations for the BPF target.

use core::{arch::asm, mem::MaybeUninit};

use crate::config::has_weak_memory_order;

/// Implements [`Barrier::barrier`](landbridge_bpf_verdict::memory_order::Barrier::barrier).
///
/// BPF has no barrier instruction, and acquire and release instructions only since Linux 6.15. An
/// atomic operation that returns a value is fully ordered, though ("Ordering" in the kernel's
/// `Documentation/atomic_t.txt`). Its operand is on the stack, so that CPUs do not contend for it.
///
/// On x86-64, the verifier removes the operation, and only the compiler is restricted.
#[inline(always)]
pub fn memory_barrier() {
    let mut word = MaybeUninit::<u64>::uninit();

    // The condition is part of the assembly, because a branch that the compiler can see makes it
    // keep more values on the stack.
    // SAFETY: the assembly writes only to a local variable.
    unsafe {
        asm!(
            "if {is_needed} == 0 goto +2",
            "*(u64 *)({word} + 0) = {is_needed}",
            "{is_needed} = atomic_fetch_add((u64 *)({word} + 0), {is_needed})",
            word = in(reg) word.as_mut_ptr(),
            is_needed = inout(reg) u64::from(has_weak_memory_order()) => _,
            options(nostack),
        );
    }
}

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

/// Atomically adds `amount` to a 32-bit counter. The addition is not a memory barrier.
///
/// # Safety
/// `counter` must be valid and aligned.
#[inline(always)]
pub unsafe fn add_u32(counter: *mut u32, amount: i64) {
    // SAFETY: the caller guarantees that `counter` is valid and aligned.
    unsafe {
        asm!(
            "lock *(u32 *)({counter} + 0) += {amount}",
            counter = in(reg) counter,
            amount = in(reg) amount,
            options(nostack),
        );
    }
}
