//! The kernel side of the datapath: eBPF programs. `bpf/README.md` explains hooks, steps and maps.
//!
//! Decisions are in `landbridge-bpf-verdict`, which also runs in tests on the host. This crate has the maps
//! and changes packets. A program is a function that returns an action or a drop reason; its entry point
//! counts the drop.
//!
//! Rules for the verifier, which enforces them late and with long messages:
//! - No panics: use `get`, not an index.
//! - A bounds check that the compiler can prove is removed, although the verifier needs it. Put
//!   `core::hint::black_box` around the value before the check.
//! - The frames of a call chain share 512 bytes of stack. Call functions one after the other instead of one
//!   inside the other, and let them write large results to a reference. The test in `loader/src/stack.rs` names
//!   the chain that is too large.
//! - Older kernels have more rules, see `state::tables`. `cargo xtask test programs_load` asks their verifiers.
#![no_std]
#![no_main]
// Inline assembly is needed because the compiler has no compare-and-swap function for the BPF
// target.
#![feature(asm_experimental_arch)]

// The modules are listed from the highest layer to the lowest. Each may use only lower layers,
// which `cargo xtask check` enforces.

mod hooks;

mod services;

mod packet;

mod state;

mod atomic;

mod config;
#[cfg(feature = "trial")]
mod trial;

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // Unreachable: the verifier refuses a program that could panic.
    loop {}
}

/// The license that the programs declare to the kernel, which allows some BPF helpers only for
/// GPL-compatible programs.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 7] = *b"GPL v2\0";
