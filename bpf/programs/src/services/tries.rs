//! Handles the SYNs of connections to services: records the first attempt, and selects another
//! backend for a connection retry. See [`handshake`](landbridge_bpf_verdict::handshake) for the
//! rules, and [`answers`](crate::packet::answers) for the replies.

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_get_prandom_u32, programs::TcContext};
use landbridge_bpf_maps::{
    Backend, BackendKey, ConnectResult, Endpoint, Handshake, MAX_TRIES, Reason, ServiceEntry,
    ServiceFlow, TriedBackend,
};
use landbridge_bpf_verdict::{
    Flow, ServiceFlows,
    conntrack::to_nanoseconds,
    dsr::continues_connection,
    handshake::{Event, MIN_TIMEOUT, Rank, State, is_whole_syn},
    hash::Hash,
    packet::protocol,
    selection::{SUBSTITUTE_STEPS, Services, substitute},
    service_nat::{self, Redirected, request_key, service_key},
    stack::reloaded,
};

use crate::atomic::memory_barrier;
use crate::config::cluster_shift;
use crate::packet::answers::{ReadSyn, Syn};
use crate::services::sockets::{called_service, translation_of_sender};
use crate::services::{Maps as ServiceMaps, find_service, service};
use crate::state::backends::{CHECK_ONLY, TAKE_ONE, allowance, client_allowance, count_result};
use crate::state::handshakes::{
    apply, insert_handshake, is_of_external_client, new_handshake, now, remove_handshake, state_of,
    tried,
};
use crate::state::tables::{Maps, ipcache_entry};

/// Result code for a connection whose NAT entries are already stored. It is larger than any drop
/// reason, so that one return value can hold either kind of code.
pub const EXISTING: u64 = 256;
/// Result code for a new connection, whose NAT entries are not stored yet.
pub const NEW: u64 = 257;

/// Whether a pod's TCP packet must go to a backend other than the backend that its socket is
/// connected to. For a first SYN, this also starts tracking the handshake.
#[inline(always)]
pub fn has_other_backend(ctx: &TcContext, flow: &Flow, sender: &Endpoint) -> bool {
    let skb = ctx.skb.skb;
    let tag = sender.tag().into();

    if !is_whole_syn(flow) {
        is_redirected_global(flow, tag, 0) != 0
    } else if let Some(state) = repeated(ctx, flow) {
        state.wants_other_backend() || state.is_redirected()
    } else {
        // This SYN opens a new connection. Delete the NAT entry that may still redirect an earlier
        // connection with the same ports to another backend.
        is_redirected_global(flow, tag, 1);
        prepare_for_socket_global(skb, flow) != 0 && begin_global(ctx.syn(flow).0, flow) != 0
    }
}

/// Whether a packet is a repeated SYN that must go to a backend other than the first choice.
#[inline(always)]
pub fn is_redirected(ctx: &impl ReadSyn, flow: &Flow) -> bool {
    repeated(ctx, flow).is_some_and(|state| state.wants_other_backend() || state.is_redirected())
}

/// Starts tracking a TCP handshake with `backend`. Returns true if the SYN needs another backend,
/// because outlier detection has ejected this backend or it is at its connection limit.
#[inline(always)]
pub fn begin(ctx: &impl ReadSyn, flow: &Flow, scope: u8, backend: &ServiceFlow) -> bool {
    // Handshakes with direct server return are not tracked, because the backend's reply does not
    // pass this node.
    is_whole_syn(flow)
        && !backend.has_dsr()
        && prepare_for_packet_global(flow, scope.into(), backend) != 0
        && begin_global(ctx.syn(flow).0, flow) != 0
}

/// Stores in `receiver` the backend for a SYN that must not go to its original backend (see
/// [`is_redirected`]). Returns [`EXISTING`], [`NEW`] or a drop reason.
#[inline(always)]
pub fn redirect(ctx: &impl ReadSyn, flow: &Flow, tag: u16, receiver: &mut ServiceFlow) -> u64 {
    let Some(handshake) = ctx.syn(flow).handshake(flow) else {
        return Reason::CONNECTION_NOT_TRACKED.0.into();
    };

    if state_of(handshake).wants_other_backend() && leave_backend_global(handshake) == 0 {
        // A backend that has got the SYN repeats its SYN-ACK, which still needs the handshake.
        if !state_of(handshake).is_over_limit() {
            remove_handshake_global(ctx.syn(flow).0, flow);
        }
        return Reason::CONNECTION_LIMIT.0.into();
    }

    let attempt = state_of(handshake).present();
    let Some(backend) = tried(handshake, attempt) else {
        return Reason::CONNECTION_NOT_TRACKED.0.into();
    };
    redirect_global(flow, tag.into(), backend, receiver)
}

/// Counts a failed connection to a service for which no backend is available.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn count_failure(service: *const ServiceEntry) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    if let Some(service) = unsafe { service.as_ref() }.filter(|service| service.tries > 0) {
        count_result(
            &BackendKey::without_backend(BackendKey::NODE, service.service),
            ConnectResult::Failed,
        );
    }
    0
}

/// Records a retransmitted SYN, and returns the resulting handshake state. Returns `None` for a
/// first SYN and for other packets.
#[inline(always)]
fn repeated(ctx: &impl ReadSyn, flow: &Flow) -> Option<State> {
    Some(repeated_global(ctx.syn(flow).0, flow))
        .filter(|state| *state != u64::MAX)
        .map(State)
}

// The following are global BPF functions, which the verifier checks once instead of at every call
// site; see `state::tables`.

/// Records a retransmitted SYN in its handshake, and returns the packed handshake state. Returns
/// `u64::MAX` if the packet belongs to no tracked handshake.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn repeated_global(syn: u64, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return u64::MAX;
    };
    let Some(handshake) = Syn(syn).handshake(flow) else {
        return u64::MAX;
    };

    // Handshakes are keyed by client and sequence number. Compare the ports and the destination
    // too, because some scanners use one sequence number for all connections.
    let ports = (handshake.client_port, handshake.called_port);
    if ports != (flow.source_port, flow.destination_port) || handshake.called != flow.destination {
        return u64::MAX;
    }

    let state = state_of(handshake);
    let is_duplicate = now().wrapping_sub(handshake.sent_at) < MIN_TIMEOUT || state.is_skipped();
    if is_duplicate {
        return state.0;
    }

    // If a backend has room again after its SYN-ACK was withheld, its attempt starts over.
    if state.is_over_limit() && has_room_global(handshake) != 0 {
        handshake.sent_at = now();
        return apply(handshake, Event::BelowLimit).0;
    }
    apply(handshake, Event::Repeated).0
}

/// Returns 1 if the backend of the current attempt is below its connection limit.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn has_room_global(handshake: *mut Handshake) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(handshake) = (unsafe { handshake.as_mut() }) else {
        return 0;
    };
    let attempt = state_of(handshake).present();
    let Some(backend) = tried(handshake, attempt) else {
        return 0;
    };

    let key = BackendKey::limit(backend.address, backend.port);
    allowance(&key, CHECK_ONLY).into()
}

/// Returns 1 if a connection was retried on a backend other than the backend that its socket is
/// connected to. If `forget` is nonzero, the NAT entry for that redirection is deleted.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_redirected_global(flow: *const Flow, tag: u32, forget: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    let key = request_key(flow, tag as u16);
    let is_redirected = Maps
        .service_flow(&key)
        .is_some_and(|entry| entry.position == ServiceFlow::REDIRECTED);
    if is_redirected && forget != 0 {
        Maps.remove_service_flow(&key);
    }
    is_redirected.into()
}

/// Prepares to track a TCP handshake by recording its service, its client and the backend that its
/// socket is connected to. Returns 0 if the socket did not connect to a service.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn prepare_for_socket_global(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let Some(socket) = translation_of_sender(skb, flow) else {
        return 0;
    };

    let Some(handshake) = new_handshake() else {
        return 0;
    };
    handshake.frontend = called_service(&socket, protocol::TCP);
    handshake.client = flow.source;
    handshake.tried[0].address = flow.destination;
    handshake.tried[0].port = flow.destination_port;
    1
}

/// Prepares to track the TCP handshake of a packet that is addressed to a service, by recording the
/// service, the client and the selected backend. Returns 1 on success.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn prepare_for_packet_global(
    flow: *const Flow,
    scope: u32,
    backend: *const ServiceFlow,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some(backend)) = (unsafe { (flow.as_ref(), backend.as_ref()) }) else {
        return 0;
    };

    let Some(handshake) = new_handshake() else {
        return 0;
    };
    handshake.frontend = service_key(&request_key(flow, 0), scope as u8);
    handshake.client = flow.source;
    handshake.tried[0].address = backend.address;
    handshake.tried[0].port = backend.port;
    1
}

/// Fills in the rest of the TCP handshake record in per-CPU scratch memory, and stores it so that
/// the connection can be retried on another backend. `syn` is a packed [`Syn`]. Returns 1 if the
/// selected backend must not get the SYN, because it is ejected or at its connection limit.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn begin_global(syn: u64, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let Some(handshake) = new_handshake() else {
        return 0;
    };
    // SAFETY: the kernel keeps the entry while the program runs.
    let Some(service) = find_service(&mut handshake.frontend).map(|service| unsafe { &*service })
    else {
        return 0;
    };

    // A service with neither retries nor outlier detection has an attempt limit of 0, and its
    // handshakes need no tracking.
    if service.tries == 0 {
        return 0;
    }

    // A connection gets at most one attempt per backend.
    handshake.service = service.service;
    handshake.state = State::new(service.all_backends().min(service.tries.into())).0;
    handshake.state = State(handshake.state).with_limit(service.has_limit).0;
    // A SYN with data (TCP Fast Open) gets a single attempt, so that its data cannot reach two
    // backends. Its SYN-ACK is never withheld, because the backend has already got the data.
    if Syn(syn).has_data() {
        handshake.state = State::new(1).0;
    }

    // Do not send the SYN to the selected backend if outlier detection has ejected it, or if it is
    // at its connection limit.
    if take_allowance_global(
        &raw const *handshake,
        service,
        &raw const handshake.tried[0],
    ) == 0
    {
        handshake.state = State(handshake.state).after(Event::Skipped).0;
    }

    // The per-CPU handshake record still holds values from the previous connection, so overwrite
    // every field that has not been set yet.
    handshake.called = flow.destination;
    handshake.called_port = flow.destination_port;
    handshake.client_port = flow.source_port;
    handshake.tried[1] = TriedBackend::default();
    handshake.tried[2] = TriedBackend::default();
    handshake.sent_at = now();

    let is_stored = Syn(syn)
        .sequence()
        .is_some_and(|sequence| insert_handshake(&flow.source, sequence, handshake));
    u64::from(is_stored && State(handshake.state).is_skipped())
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn remove_handshake_global(syn: u64, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    if let Some(sequence) = Syn(syn).sequence() {
        remove_handshake(&flow.source, sequence);
    }
    0
}

/// Counts a new connection against the quota that outlier detection sets for this client and
/// backend, and checks the backend's overall connection limit. Returns 0 if either is used up.
///
/// The connection counts against the overall limit only when the backend accepts it.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn take_allowance_global(
    handshake: *const Handshake,
    service: *const ServiceEntry,
    backend: *const TriedBackend,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(handshake), Some(service), Some(backend)) =
        (unsafe { (handshake.as_ref(), service.as_ref(), backend.as_ref()) })
    else {
        return 1;
    };

    let mut key = BackendKey::new(
        handshake.client,
        service.service,
        backend.address,
        backend.port,
    );
    if !client_allowance(&mut key, is_of_external_client(handshake), TAKE_ONE) {
        return 0;
    }

    // A backend's connection limit is shared by all clients and services, so clear the client and
    // the service in the map key before looking up the limit.
    key.client = BackendKey::OUTSIDE;
    key.service = BackendKey::UNKNOWN_SERVICE;
    u64::from(service.has_limit == 0 || allowance(&key, CHECK_ONLY))
}

/// Moves a connection attempt to the best substitute backend, if there is one. Returns 0 if the
/// connection must be refused because all backends are at their connection limit.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn leave_backend_global(handshake: *mut Handshake) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(handshake) = (unsafe { handshake.as_mut() }) else {
        return 0;
    };

    let state = state_of(handshake);

    // Record the failed backend's cluster and node, so that the retry prefers a backend in another
    // cluster or on another node.
    if let Some(failed) = tried(handshake, state.present()) {
        locate(failed);
    }

    let frontend = handshake.frontend;
    let service = service(&frontend).unwrap_or(core::ptr::null_mut());
    let substitute_index = if state.can_move() {
        find_substitute(service, handshake, Search::RANDOM)
    } else {
        None
    };
    let Some(backend) = substitute_index.and_then(|index| ServiceMaps.backend(index)) else {
        // No other backend is usable, so keep trying the current backend. If that backend is
        // ejected or at its connection limit, refuse the connection instead.
        if state.cannot_stay() {
            count_failure(service);
            return 0;
        }
        apply(handshake, Event::Stayed);
        return 1;
    };

    // Record the new backend as the next connection attempt. If the current backend was never sent
    // a SYN, the new backend takes over the current attempt instead.
    let handshake_ptr = &raw const *handshake;
    let Some(next_backend) = tried(handshake, state.present() + u32::from(!state.is_skipped()))
    else {
        return 1;
    };
    next_backend.address = backend.address;
    next_backend.port = backend.port;
    // Count the connection against the client's quota for the new backend.
    take_allowance_global(handshake_ptr, service, next_backend);
    handshake.sent_at = now();
    apply(handshake, Event::Moved);
    1
}

/// Looks up the cluster and the node of a service backend in the ipcache, and stores them in
/// `backend`.
#[inline(always)]
fn locate(backend: &mut TriedBackend) {
    let entry = ipcache_entry(&backend.address);
    backend.cluster = (entry.identity >> cluster_shift()) as u16;
    backend.node = entry.node.0;
}

/// The parameters of a search for a backend to replace a failed or ejected backend. The lower 32
/// bits hold the random seed, and bit 32 is set for UDP, so that global BPF functions can take both
/// as one argument.
#[derive(Clone, Copy)]
pub struct Search(u64);

impl Search {
    /// Parameters for choosing a substitute backend at random. The transport protocol is taken from
    /// the connection that is being retried.
    pub const RANDOM: Self = Self(0);

    /// Returns the parameters for choosing a substitute backend for a socket in the host network.
    /// The same `seed` yields the same backend.
    #[inline(always)]
    pub const fn for_node(seed: u32, is_udp: bool) -> Self {
        Self((is_udp as u64) << 32 | seed as u64)
    }

    #[inline(always)]
    pub const fn is_udp(self) -> bool {
        self.0 >> 32 != 0
    }

    #[inline(always)]
    const fn seed(self) -> u32 {
        self.0 as u32
    }
}

/// Returns the index of the best backend to try instead of a connection's current backend.
/// `handshake` is null for the node's own sockets.
#[inline(always)]
pub fn find_substitute(
    service: *const ServiceEntry,
    handshake: *mut Handshake,
    search: Search,
) -> Option<u32> {
    let best = find_substitute_global(service, handshake, search.0);
    (Rank((best >> 32) as u32) >= Rank::USABLE).then_some(best as u32)
}

/// Compares a fixed number of a service's backends to find the best replacement for a failed or
/// unavailable backend. Returns the replacement's [`Rank`] (higher is better) in the upper 32 bits,
/// and its index in `BACKENDS` in the lower 32 bits.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_substitute_global(
    service: *const ServiceEntry,
    handshake: *mut Handshake,
    search: u64,
) -> u64 {
    let search = seed_global(service, handshake, search);
    let mut best = 0;
    for step in 0..SUBSTITUTE_STEPS {
        best = better_global(service, handshake, search, step, best);
    }
    best
}

/// Chooses the seed for a substitute backend search, and returns the updated [`Search`]. With
/// session affinity, the seed depends only on the client, so all its connections get the same
/// substitute.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn seed_global(
    service: *const ServiceEntry,
    handshake: *const Handshake,
    search: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let service = unsafe { service.as_ref() };
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let handshake = unsafe { handshake.as_ref() };
    let search = Search(search);

    let seed = if service.is_some_and(|service| service.affinity_seconds > 0) {
        handshake.map_or(0, |handshake| {
            (Hash::new().address(&handshake.client).end() >> 32) as u32
        })
    } else if handshake.is_none() {
        search.seed()
    } else {
        // SAFETY: the helper takes no arguments.
        unsafe { bpf_get_prandom_u32() }
    };

    // Return the search parameters with the chosen seed in the lower 32 bits. The upper 32 bits
    // hold the UDP flag, and stay unchanged.
    ((search.0 >> 32) << 32) | u64::from(seed)
}

/// Compares one more candidate with the `best` backend that [`find_substitute_global`] has found so
/// far. Returns the rank and index of the better backend, packed into one integer.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn better_global(
    service: *const ServiceEntry,
    handshake: *mut Handshake,
    search: u64,
    step: u32,
    best: u64,
) -> u64 {
    let rank_of_best = Rank((best >> 32) as u32);
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(service) = unsafe { service.as_ref() }.filter(|_| rank_of_best < Rank::BEST) else {
        return best;
    };
    let Some(index) = substitute(&ServiceMaps, service, Search(search).seed(), step) else {
        return best;
    };

    let rank = rank_global(service, handshake, index, search);
    if Rank(rank as u32) > rank_of_best {
        rank << 32 | u64::from(index)
    } else {
        best
    }
}

/// Rates the backend at `index` in `BACKENDS` as a substitute, and returns its [`Rank`]. Higher is
/// better, and 0 means unusable. `handshake` is null for the node's own sockets.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn rank_global(
    service: *const ServiceEntry,
    handshake: *mut Handshake,
    index: u32,
    search: u64,
) -> u64 {
    let Some(backend) = ServiceMaps
        .backend(index)
        .filter(|backend| !backend.address.is_none())
    else {
        return 0;
    };
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(service) = (unsafe { service.as_ref() }) else {
        return 0;
    };

    let mut key = BackendKey::limit(backend.address, backend.port);
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(handshake) = (unsafe { handshake.as_mut() }) else {
        // Handshakes of host-network sockets are not tracked, so no failed attempts are known. Rank
        // the backend lower only if outlier detection has ejected it, or if it is a standby (weight
        // 0).
        key.client = BackendKey::NODE;
        key.service = service.service;
        key.is_udp = Search(search).is_udp().into();
        return Rank::new(!allowance(&key, CHECK_ONLY), backend.weight == 0, false)
            .0
            .into();
    };

    // A backend at its connection limit is unusable. The limit is stored in the `ALLOWANCES` map
    // under a key without a client or service. Adding both, as below, finds the outlier detection
    // quota.
    key.is_udp = (handshake.frontend.protocol == protocol::UDP).into();
    if service.has_limit != 0 && !allowance(&key, CHECK_ONLY) {
        return 0;
    }

    // Prefer backends that outlier detection has not ejected. Also prefer active backends to
    // standby backends, except in the connection's last attempt.
    key.client = handshake.client;
    key.service = service.service;
    let is_ejected = !client_allowance(&mut key, is_of_external_client(handshake), CHECK_ONLY);
    let state = state_of(handshake);
    let rank = Rank::new(
        is_ejected,
        backend.weight == 0,
        !state.is_skipped() && state.is_before_last(),
    );

    // If the originally selected backend was passed over without being sent a SYN, there is no
    // failed attempt that could lower this candidate's rank.
    if state.is_skipped() {
        return rank.0.into();
    }

    let lowered_rank = after_tries_global(handshake, backend, rank.0);

    // With session affinity, exclude the backends that this connection failed to reach, but do not
    // penalize others on the same node or cluster. The client then keeps the same substitute when
    // outlier detection later ejects its original backend.
    if service.affinity_seconds > 0 && lowered_rank != 0 {
        rank.0.into()
    } else {
        lowered_rank
    }
}

/// Lowers the rank of a candidate backend that shares a cluster or node with a failed attempt of
/// the handshake. Returns 0 if the candidate itself has already failed. See [`Rank::after`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn after_tries_global(
    handshake: *const Handshake,
    backend: *const Backend,
    rank: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(handshake), Some(backend)) = (unsafe { (handshake.as_ref(), backend.as_ref()) })
    else {
        return 0;
    };

    // A connection tries at most three backends, so at most two have failed before this candidate.
    // That is few enough to compare the candidate with each of them without a loop.
    const _: () = assert!(MAX_TRIES == 3);
    let mut candidate = TriedBackend {
        address: backend.address,
        port: backend.port,
        ..TriedBackend::default()
    };
    locate(&mut candidate);

    // The state publishes the second attempt, so it has to be read before that attempt's backend.
    let has_second_attempt = state_of(handshake).present() > 0;
    memory_barrier();

    let rank = Rank(rank).after(&handshake.tried[0], reloaded(&candidate));
    (if has_second_attempt {
        rank.after(&handshake.tried[1], reloaded(&candidate))
    } else {
        rank
    })
    .0
    .into()
}

/// Builds the NAT entry that redirects a connection to `backend`, and writes it to the output
/// parameter `receiver`. Returns [`EXISTING`] if the entry is already in the BPF map, [`NEW`] if
/// the caller must insert it, or a drop reason.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn redirect_global(
    flow: *const Flow,
    tag: u32,
    backend: *const TriedBackend,
    receiver: *mut ServiceFlow,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the receiver exclusively.
    let (Some(flow), Some(backend), Some(receiver)) =
        (unsafe { (flow.as_ref(), backend.as_ref(), receiver.as_mut()) })
    else {
        return Reason::CONNECTION_NOT_TRACKED.0.into();
    };

    let flow_key = request_key(flow, tag as u16);
    let flow_key = reloaded(&flow_key);
    let now = to_nanoseconds(flow.time);
    if service_nat::existing_backend(&Maps, &Redirected(backend), flow, flow_key, now, receiver) {
        // A packet that has come back from this node's second choice replaces that choice.
        let has_returned = receiver.has_dsr() && continues_connection(flow);
        if !has_returned {
            return EXISTING;
        }
    }

    receiver.address = backend.address;
    receiver.port = backend.port;
    receiver.position = ServiceFlow::REDIRECTED;
    service_nat::assign_client_port(&Maps, flow_key, now, receiver)
        .map_or_else(|reason| reason.0.into(), |()| NEW)
}
