//! Parts of the object for tests only: simulated tunnel keys, and bugs that tests must find.

use aya_ebpf::{Global, btf_maps::HashMap, macros::btf_map, programs::TcContext};
use landbridge_bpf_maps::{Address, InjectedFault, ServiceEntry, ServiceKey};

/// The injected bug, 0 for none. Frozen, so that the verifier removes the others.
#[unsafe(no_mangle)]
static INJECTED_FAULT: Global<u32> = Global::new(0);

/// `linux/bpf.h`
const BPF_NOEXIST: u64 = 1;

/// Each service as it was at its first lookup.
#[btf_map]
static STALE_SERVICES: HashMap<ServiceKey, ServiceEntry, { 1 << 10 }> = HashMap::new();

/// Whether a bug is injected.
#[inline(always)]
pub fn has_fault(what: InjectedFault) -> bool {
    INJECTED_FAULT.load() == what as u32
}

/// Reads the tunnel key that a test has stored in the control block: the identity with its highest bit set,
/// and the address.
#[inline(always)]
pub fn read_tunnel_key(ctx: &TcContext) -> Option<(u32, Address)> {
    // SAFETY: the kernel passes a valid context.
    let [identity, a, b, c, d] = unsafe { (*ctx.skb.skb).cb };
    if identity >> 31 == 0 {
        return None;
    }
    let mut bytes = [0; 16];
    let (words, _) = bytes.as_chunks_mut::<4>();
    for (place, word) in words.iter_mut().zip([a, b, c, d]) {
        *place = word.to_ne_bytes();
    }
    Some((identity & (u32::MAX >> 1), Address(bytes)))
}

/// Returns the service as it was at its first lookup.
#[inline(always)]
pub fn stale(key: &ServiceKey, service: *mut ServiceEntry) -> Option<*mut ServiceEntry> {
    // SAFETY: the kernel keeps the entry while the program runs. An existing entry is not replaced.
    let _ = STALE_SERVICES.insert(key, unsafe { &*service }, BPF_NOEXIST);
    STALE_SERVICES.get_ptr_mut(key)
}
