//! The kernel side of the datapath: eBPF programs. `bpf/README.md` explains hooks, steps and maps.
//!
//! ```text
//!  hooks       sockets, binds (cgroup)  ·  pod  ·  overlay  ·  uplink
//!  fast path   flow_cache
//!  services    services (backends)  ·  service_nat  ·  pod_services  ·  external_services
//!  the rest    tables (addresses, policy)  ·  connections  ·  masquerade  ·  routing  ·  icmp_error  ·  ndp
//!  packets     frame (parse, deliver)  ·  rewrite (addresses, checksums)  ·  tunnel  ·  tail_calls
//!  reports     metrics  ·  events
//!  drills      faults
//! ```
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
//! - Older kernels have more rules, see `tables`. `cargo xtask test programs_load` asks their verifiers.
#![no_std]
#![no_main]
// The compiler has no function for compare-and-swap on this target.
#![feature(asm_experimental_arch)]

mod binds;
mod config;
mod connections;
mod events;
mod external_services;
mod faults;
mod flow_cache;
mod frame;
mod icmp_error;
mod masquerade;
mod metrics;
mod ndp;
mod overlay;
mod pod;
mod pod_services;
mod rewrite;
mod routing;
mod service_nat;
mod services;
mod sockets;
mod tables;
mod tail_calls;
#[cfg(feature = "trial")]
mod trial;
mod tunnel;
mod uplink;

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // Unreachable: the verifier refuses a program that could panic.
    loop {}
}

/// The kernel allows some helpers only for GPL-compatible programs.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 7] = *b"GPL v2\0";
