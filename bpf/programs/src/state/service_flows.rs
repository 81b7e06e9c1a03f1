//! The `SERVICE_FLOWS` map, which stores the NAT entries of connections to services.

use aya_ebpf::{btf_maps::LruHashMap, macros::btf_map};
use landbridge_bpf_maps::{Address, ConnectionKey, Endpoint, LruMap, ServiceFlow, ServiceFlowKey};
use landbridge_bpf_verdict::{ServiceFlows, service_nat};

use crate::state::metrics::is_written;
use crate::state::tables::{Maps, endpoint};

// The size given here is a placeholder. The loader sets the real map size.
#[btf_map]
static SERVICE_FLOWS: LruHashMap<ServiceFlowKey, ServiceFlow, { 1 << 16 }> = LruHashMap::new();

impl ServiceFlows for Maps {
    #[inline(always)]
    fn service_flow(&self, key: &ServiceFlowKey) -> Option<ServiceFlow> {
        // SAFETY: map entries are only replaced as a whole, and the value is copied immediately.
        unsafe { SERVICE_FLOWS.get(key) }.copied()
    }

    #[inline(always)]
    fn insert_service_flow(&self, key: &ServiceFlowKey, entry: &ServiceFlow) -> bool {
        is_written(LruMap::ServiceFlows, SERVICE_FLOWS.insert(key, entry, 0))
    }

    #[inline(always)]
    fn remove_service_flow(&self, key: &ServiceFlowKey) {
        let _ = SERVICE_FLOWS.remove(key);
    }

    #[inline(always)]
    fn endpoint_tag(&self, address: &Address) -> Option<u16> {
        endpoint(address).map(Endpoint::tag)
    }

    #[inline(always)]
    fn has_alias(&self, connection: &ConnectionKey) -> bool {
        has_alias_global(connection) != 0
    }

    #[inline(always)]
    fn alias(&self, flow_key: &ServiceFlowKey, attempt: u32) -> [u8; 2] {
        (alias_global(flow_key, attempt) as u16).to_ne_bytes()
    }

    #[inline(always)]
    fn is_reply_entry_free(&self, flow_key: &ServiceFlowKey, entry: &ServiceFlow) -> bool {
        is_reply_entry_free_global(flow_key, entry) != 0
    }

    #[inline(always)]
    fn is_backend_free(&self, flow_key: &ServiceFlowKey, entry: &ServiceFlow, now: u64) -> bool {
        is_backend_free_global(flow_key, entry, now) != 0
    }

    #[inline(always)]
    fn has_reply_entry(&self, flow_key: &ServiceFlowKey, known: &ServiceFlow) -> bool {
        has_reply_entry_global(flow_key, known) != 0
    }
}

// The following functions are global, so that the BPF verifier checks each of them once instead of
// at every call. See `state::tables`.

/// Returns 1 if a connection that a pod opened directly to a server has a NAT entry, for example
/// because its source port was replaced, otherwise 0. See [`ServiceFlows::has_alias`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn has_alias_global(connection: *const ConnectionKey) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(connection) = (unsafe { connection.as_ref() }) else {
        return 0;
    };
    u64::from(service_nat::has_alias(&Maps, connection))
}

/// Returns a replacement source port for a connection that collides with another connection. See
/// [`ServiceFlows::alias`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn alias_global(flow_key: *const ServiceFlowKey, attempt: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow_key) = (unsafe { flow_key.as_ref() }) else {
        return 0;
    };
    u16::from_ne_bytes(service_nat::alias(flow_key, attempt)).into()
}

/// Returns 1 if no other connection owns the NAT entry for a backend's replies, otherwise 0. See
/// [`ServiceFlows::is_reply_entry_free`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_reply_entry_free_global(
    flow_key: *const ServiceFlowKey,
    entry: *const ServiceFlow,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow_key), Some(entry)) = (unsafe { flow_key.as_ref() }, unsafe { entry.as_ref() })
    else {
        return 0;
    };
    u64::from(service_nat::is_reply_entry_free(&Maps, flow_key, entry))
}

/// Returns 1 if a connection can use a backend without colliding with another connection,
/// otherwise 0. See [`ServiceFlows::is_backend_free`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_backend_free_global(
    flow_key: *const ServiceFlowKey,
    entry: *const ServiceFlow,
    now: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow_key), Some(entry)) = (unsafe { flow_key.as_ref() }, unsafe { entry.as_ref() })
    else {
        return 0;
    };
    u64::from(service_nat::is_backend_free(&Maps, flow_key, entry, now))
}

/// Returns 1 if a service connection still has the NAT entry that translates its backend's replies,
/// otherwise 0. See [`ServiceFlows::has_reply_entry`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn has_reply_entry_global(
    flow_key: *const ServiceFlowKey,
    known: *const ServiceFlow,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow_key), Some(known)) = (unsafe { flow_key.as_ref() }, unsafe { known.as_ref() })
    else {
        return 0;
    };
    u64::from(service_nat::has_reply_entry(&Maps, flow_key, known))
}

/// Deletes the service NAT entries of a connection, and returns 1 if there were any. See
/// [`service_nat::forget_service_flow`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn forget_service_flow_global(connection: *const ConnectionKey) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(connection) = (unsafe { connection.as_ref() }) else {
        return 0;
    };
    u64::from(service_nat::forget_service_flow(&Maps, connection))
}
