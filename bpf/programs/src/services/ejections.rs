//! Avoids ejected backends for traffic without a tracked [handshake](super::tries): UDP, TCP with
//! direct server return, and the sockets of the node. This traffic gets no connection retries.
//!
//! A new flow decrements its backend's allowance, which is the number of new connections that the
//! backend may still get. If the allowance is used up, the flow goes to another backend. An
//! existing UDP flow moves when its backend is ejected.

use landbridge_bpf_maps::{
    Backend, BackendKey, Direction, Handshake, ServiceEntry, ServiceFlow, ServiceKey,
    SocketTranslation, TriedBackend,
};
use landbridge_bpf_verdict::{
    Connections, Flow,
    conntrack::to_nanoseconds,
    handshake::{Event, State, is_whole_syn},
    packet::protocol,
    selection::Services,
    service_nat::entry_of,
};

use crate::services::tries::{EXISTING, NEW, Search, find_substitute, redirect_global};
use crate::services::{Maps as ServiceMaps, service};
use crate::state::backends::{
    TAKE_ONE, allowance, client_allowance, has_allowance, is_ejected, observe,
};
use crate::state::handshakes::{is_of_external_client, new_handshake};
use crate::state::tables::Maps;

/// Returns the backend for one of the node's own sockets: the initially selected backend `first`,
/// or a substitute if outlier detection has ejected that backend.
#[inline(always)]
pub fn for_node(
    service: *const ServiceEntry,
    first: &'static Backend,
    search: Search,
) -> Option<&'static Backend> {
    let is_udp = search.is_udp().into();
    if admit_node_global(service, first, is_udp) != 0 {
        return Some(first);
    }

    let index = find_substitute(service, core::ptr::null_mut(), search)?;
    let substitute = ServiceMaps.backend(index)?;
    admit_node_global(service, substitute, is_udp);
    Some(substitute)
}

// The verifier checks each of the following global functions separately; see `state::tables`.

/// Counts a new connection of the node against the number of connections that outlier detection
/// still allows to a backend. Returns 0 if no more connections are allowed.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn admit_node_global(
    service: *const ServiceEntry,
    backend: *const Backend,
    is_udp: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(service), Some(backend)) = (unsafe { (service.as_ref(), backend.as_ref()) }) else {
        return 1;
    };
    if service.tries == 0 {
        return 1;
    }

    let mut key = BackendKey::new(
        BackendKey::NODE,
        service.service,
        backend.address,
        backend.port,
    )
    .with_udp(is_udp != 0);
    let is_admitted = allowance(&key, TAKE_ONE);
    if is_udp != 0 {
        observe(&mut key);
    }
    is_admitted.into()
}

/// Returns 1 if outlier detection has ejected the backend that one of the node's own unconnected
/// UDP sockets sends to.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_ejected_for_node(
    service: *const ServiceEntry,
    socket: *const SocketTranslation,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(service), Some(socket)) = (unsafe { (service.as_ref(), socket.as_ref()) }) else {
        return 0;
    };
    let key = BackendKey::new(
        BackendKey::NODE,
        service.service,
        socket.backend,
        socket.backend_port,
    );
    is_ejected(&key.with_udp(true)).into()
}

/// Returns 1 if outlier detection requires a pod's datagram to go to a different backend than its
/// socket has selected. Otherwise starts monitoring whether the selected backend replies. `tag`
/// identifies the pod.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn must_leave_backend(
    service: *const ServiceEntry,
    flow: *const Flow,
    tag: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(service), Some(flow)) = (unsafe { (service.as_ref(), flow.as_ref()) }) else {
        return 0;
    };

    // Keep the selected backend if the service has disabled outlier detection.
    if service.tries == 0 {
        return 0;
    }

    let mut key = BackendKey::new(
        flow.source,
        service.service,
        flow.destination,
        flow.destination_port,
    )
    .with_udp(true);

    // An ejected backend loses all its flows. A backend that is being tested for recovery keeps its
    // existing flows, but accepts only a limited number of new flows.
    if has_allowance(&key)
        && (is_ejected(&key) || (is_new_flow_global(flow, tag) != 0 && !allowance(&key, TAKE_ONE)))
    {
        return 1;
    }

    observe(&mut key);
    0
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_new_flow_global(flow: *const Flow, tag: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let connection = flow.connection(Direction::Egress, tag as u16);
    u64::from(!Maps.has_connection(&connection, to_nanoseconds(flow.time)))
}

/// Saves the service key of a new flow in per-CPU scratch memory for [`avoid_ejected`], whose stack
/// has no room for the key.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn remember_frontend(frontend: *const ServiceKey) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    if let (Some(frontend), Some(scratch)) = (unsafe { frontend.as_ref() }, new_handshake()) {
        scratch.frontend = *frontend;
    }
    0
}

/// Replaces the backend in `receiver` if the flow is new and outlier detection has ejected that
/// backend. `outcome` is the result of selecting the backend: [`NEW`] for a new flow, otherwise 0
/// or a drop reason. Returns `outcome`, or a drop reason if redirecting the flow fails. `tag`
/// identifies the client pod, and is 0 for an external client.
///
/// The search for another backend is shared with TCP connection retries, so the flow is passed to
/// it as a temporary [`Handshake`] that is never stored.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn avoid_ejected(
    flow: *const Flow,
    tag: u32,
    receiver: *mut ServiceFlow,
    outcome: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias `receiver`.
    let (Some(flow), Some(receiver)) = (unsafe { (flow.as_ref(), receiver.as_mut()) }) else {
        return outcome;
    };

    // Replace an ejected backend only for new UDP flows, and for TCP SYNs that use direct server
    // return. For other TCP connections, the code that retries failed handshakes already avoids
    // ejected backends.
    let is_udp = flow.policy_protocol == protocol::UDP;
    if outcome != NEW || !(is_udp || (receiver.has_dsr() && is_whole_syn(flow))) {
        return outcome;
    }

    let position = replace_backend_global(flow, receiver);
    let Some(scratch) = new_handshake() else {
        return NEW;
    };
    if position == KEEP {
        return NEW;
    }

    // Redirect the flow from the ejected backend to its replacement. This may require translating
    // the client's source port as well as the destination.
    match redirect_global(flow, tag, &raw const scratch.tried[0], receiver) {
        NEW | EXISTING => {
            receiver.position = position as u32;
            NEW
        }
        reason => reason,
    }
}

/// Result code for a flow that keeps its initially selected backend.
const KEEP: u64 = u64::MAX;

/// Finds another backend for a new flow if the initially selected backend, `first`, is ejected or
/// has reached its limit on new flows.
///
/// Returns [`KEEP`] if the flow stays with `first`, or else the new backend's
/// [position](ServiceFlow::position) among the service's backends. The caller can read the new
/// address from `tried[0]` in per-CPU scratch memory.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn replace_backend_global(flow: *const Flow, first: *const ServiceFlow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some(first)) = (unsafe { (flow.as_ref(), first.as_ref()) }) else {
        return KEEP;
    };
    let Some(scratch) = new_handshake() else {
        return KEEP;
    };
    // SAFETY: the kernel keeps the entry while the program runs.
    let Some(service) = service(&scratch.frontend).map(|service| unsafe { &*service }) else {
        return KEEP;
    };

    // Keep the selected backend if the service has disabled outlier detection.
    if service.tries == 0 {
        return KEEP;
    }

    // Reuse the code that finds another backend for a TCP connection retry. That code takes a
    // handshake, so describe the flow as a handshake that has skipped its first backend and has one
    // attempt.
    scratch.client = flow.origin;
    scratch.service = service.service;
    scratch.state = State::new(1).after(Event::Skipped).0;
    scratch.tried[0].address = first.address;
    scratch.tried[0].port = first.port;
    if admit_global(scratch) != 0 {
        return KEEP;
    }

    let Some(index) = find_substitute(service, scratch, Search::RANDOM) else {
        return KEEP;
    };
    let Some(substitute) = ServiceMaps.backend(index) else {
        return KEEP;
    };
    scratch.tried[0].address = substitute.address;
    scratch.tried[0].port = substitute.port;

    // Count the flow against the substitute backend's limit on new flows. Use that backend even if
    // the limit is reached, because the search found no better backend.
    admit_global(scratch);
    entry_of(service, index, substitute).position.into()
}

/// Returns 0 if outlier detection allows no more new flows to the first backend listed in
/// `handshake`. Otherwise counts the flow against that backend's limit, and starts monitoring
/// whether the backend replies.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn admit_global(handshake: *const Handshake) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(handshake) = (unsafe { handshake.as_ref() }) else {
        return 1;
    };
    let backend = &handshake.tried[0];
    let mut key = BackendKey::new(
        handshake.client,
        handshake.service,
        backend.address,
        backend.port,
    )
    .with_udp(handshake.frontend.protocol == protocol::UDP);

    let is_external = is_of_external_client(handshake);
    let is_admitted = client_allowance(&mut key, is_external, TAKE_ONE);
    if is_external {
        key.client = BackendKey::OUTSIDE;
    }
    observe(&mut key);
    is_admitted.into()
}

/// Starts counting the replies of a local UDP backend that another node has selected for direct
/// server return. Only this node sees the replies, so the other node's agent requests the counts.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn observe_for_other_node(backend: *const TriedBackend) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    if let Some(backend) = unsafe { backend.as_ref() } {
        let service = BackendKey::UNKNOWN_SERVICE;
        let key = BackendKey::new(BackendKey::OUTSIDE, service, backend.address, backend.port);
        observe(&mut key.with_udp(true));
    }
    0
}
