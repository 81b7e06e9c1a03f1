//! Keeps the stack frames of BPF programs small. All frames of a call chain share 512 bytes.

use core::hint::black_box;

/// Saves BPF stack space by making the compiler read a struct's fields from memory again.
///
/// Otherwise the compiler keeps a copy of each field that it has read or written. Only four BPF
/// registers survive a call, so these copies are spilled to the stack, at 8 bytes each.
#[inline(always)]
#[must_use]
pub const fn reloaded<T>(value: &T) -> &T {
    black_box(value)
}
