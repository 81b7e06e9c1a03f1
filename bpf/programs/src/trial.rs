//! Test-only parts of the BPF programs: simulated tunnel keys, and injected bugs for tests to find.

use aya_ebpf::{Global, btf_maps::HashMap, macros::btf_map, programs::TcContext};
use landbridge_bpf_maps::{Address, InjectedFault, ServiceEntry, ServiceKey};

/// Selects the bug to inject, or 0 for none. The value is read-only after loading, so the verifier
/// removes the code of all other bugs.
#[unsafe(no_mangle)]
static INJECTED_FAULT: Global<u32> = Global::new(0);

/// The map update flag from `linux/bpf.h` that inserts an entry only if its key is absent.
const BPF_NOEXIST: u64 = 1;

/// A copy of each service from its first lookup, used to simulate a stale service map.
#[btf_map]
static STALE_SERVICES: HashMap<ServiceKey, ServiceEntry, { 1 << 10 }> = HashMap::new();

/// Whether the test has asked for the given bug to be injected.
#[inline(always)]
pub fn has_fault(fault: InjectedFault) -> bool {
    INJECTED_FAULT.load() == fault as u32
}

/// Returns the simulated tunnel metadata that a test has stored in `skb->cb`: the sender's security
/// identity and the tunnel address. Returns `None` unless the highest bit of the first word marks
/// the metadata as present.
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

/// Simulates a stale service map for tests, by always returning the service entry as it was at its
/// first lookup.
#[inline(always)]
pub fn stale(key: &ServiceKey, service: *mut ServiceEntry) -> Option<*mut ServiceEntry> {
    // SAFETY: the kernel does not free the map entry behind `service` while the program runs.
    // `BPF_NOEXIST` keeps an earlier copy of the service from being replaced.
    let _ = STALE_SERVICES.insert(key, unsafe { &*service }, BPF_NOEXIST);
    STALE_SERVICES.get_ptr_mut(key)
}
