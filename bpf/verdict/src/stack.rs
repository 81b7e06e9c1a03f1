//! Keeps the stack frames of BPF programs small. All frames of a call chain share 512 bytes.

use core::hint::black_box;

/// Makes the compiler read a value from memory again.
///
/// Otherwise it remembers each field that it has read or written. BPF has four registers that survive a call, so the
/// fields end up on the stack a second time, with 8 bytes for each.
#[inline(always)]
#[must_use]
pub const fn reloaded<T>(value: &T) -> &T {
    black_box(value)
}
