//! The maps for outlier detection and connection limits: connection results, the number of new
//! connections that each backend may still get (its allowance), and the backends whose traffic is
//! sampled.

use aya_ebpf::{
    bindings::{BPF_F_NO_PREALLOC, BPF_NOEXIST},
    btf_maps::{HashMap, LruHashMap},
    helpers::bpf_ktime_get_coarse_ns,
    macros::btf_map,
};
use landbridge_bpf_maps::{
    Allowance, BACKEND_KEYS_LEN, BackendKey, ConnectResult, ConnectStats, EXTERNAL_STATS_LEN,
    OBSERVED_LEN, ObservedBackend,
};

use crate::atomic::add;

type ByBackend<V, const LEN: usize> = HashMap<BackendKey, V, LEN, { BPF_F_NO_PREALLOC as usize }>;

#[btf_map]
static CONNECT_STATS: ByBackend<ConnectStats, { BACKEND_KEYS_LEN as usize }> = HashMap::new();
#[btf_map]
static EXTERNAL_STATS: ByBackend<ConnectStats, { EXTERNAL_STATS_LEN as usize }> = HashMap::new();
#[btf_map]
static ALLOWANCES: ByBackend<Allowance, { BACKEND_KEYS_LEN as usize }> = HashMap::new();

// The size of this map is a placeholder, which the loader overrides.
#[btf_map]
static OBSERVED: LruHashMap<BackendKey, ObservedBackend, { OBSERVED_LEN as usize }> =
    LruHashMap::new();

/// The quota adjustment that only checks whether a backend may get another connection.
pub const CHECK_ONLY: i64 = 0;
/// The quota adjustment that uses up one of the new connections that a backend may still get.
pub const TAKE_ONE: i64 = -1;

/// The initial value of a statistics entry. It is a static because the stack has no room for it.
static NO_STATS: ConnectStats = ConnectStats([0; 7]);

/// Counts one client's connection attempts to one backend by their result, for outlier detection.
#[derive(Clone, Copy)]
pub struct Counts(*mut ConnectStats);

impl Counts {
    /// Returns the counters for the connection attempts of a pod or the node to a backend, or
    /// `None` if the map has no room for a new entry. The agent empties the map twice a second.
    #[inline(always)]
    pub fn of(key: &BackendKey) -> Option<Self> {
        Self::find_or_insert(&CONNECT_STATS, key)
    }

    /// Returns the counters for an external client's connection attempts to a backend. If the
    /// per-client map is full, falls back to the counters that all external clients share, and sets
    /// the client in `key` to [`BackendKey::OUTSIDE`]. Successes and refusals are thus still
    /// counted during a flood.
    #[inline(always)]
    pub fn of_external(key: &mut BackendKey) -> Option<Self> {
        Self::of_client(key, true)
    }

    /// Returns the counters for a client's connection attempts to a backend. The client may be a
    /// pod, the node or an external host.
    #[inline(always)]
    pub fn of_client(key: &mut BackendKey, is_external: bool) -> Option<Self> {
        if is_external {
            if let Some(counts) = Self::find_or_insert(&EXTERNAL_STATS, key) {
                return Some(counts);
            }
            key.client = BackendKey::OUTSIDE;
        }
        Self::of(key)
    }

    #[inline(always)]
    fn find_or_insert<const LEN: usize>(
        map: &ByBackend<ConnectStats, LEN>,
        key: &BackendKey,
    ) -> Option<Self> {
        let stats = map.get_ptr_mut(key).or_else(|| {
            let _ = map.insert(key, &NO_STATS, BPF_NOEXIST.into());
            map.get_ptr_mut(key)
        });
        stats.map(Self)
    }

    #[inline(always)]
    pub fn add(self, result: ConnectResult, amount: i64) {
        // SAFETY: the kernel keeps the entry while the program runs, and the entry has one counter
        // for each `ConnectResult`.
        unsafe { add(self.0.cast::<i64>().add(result as usize), amount) };
    }
}

/// Counts one connection result for a client that is a pod or the node itself.
#[inline(always)]
pub fn count_result(key: &BackendKey, result: ConnectResult) {
    if let Some(counts) = Counts::of(key) {
        counts.add(result, 1);
    }
}

/// Returns the sampling state of a backend whose traffic is monitored for outlier detection. See
/// [`ObservedBackend`] for the key.
#[inline(always)]
pub fn observed(key: &BackendKey) -> Option<&'static mut ObservedBackend> {
    // SAFETY: the kernel does not free the map entry while the program runs. If two CPUs write the
    // entry at once, outlier detection merely counts a traffic sample twice.
    OBSERVED
        .get_ptr_mut(key)
        .map(|entry| unsafe { &mut *entry })
}

/// Starts sampling the requests and replies between a client and a service backend, for outlier
/// detection. Clears the service ID in `key`, because the sampling state is not keyed by service.
#[inline(always)]
pub fn observe(key: &mut BackendKey) {
    /// The initial state for sampling a backend's traffic. It is a static because the BPF stack has
    /// no room for it.
    static NEW_ENTRY: ObservedBackend = ObservedBackend {
        service: BackendKey::UNKNOWN_SERVICE,
        request_at: 0,
        reply_at: 0,
    };

    let service = core::mem::replace(&mut key.service, BackendKey::UNKNOWN_SERVICE);
    let entry = observed(key).or_else(|| {
        let _ = OBSERVED.insert(&*key, &NEW_ENTRY, BPF_NOEXIST.into());
        observed(key)
    });
    if let Some(entry) = entry
        && service != BackendKey::UNKNOWN_SERVICE
    {
        entry.service = service;
    }
}

/// Whether outlier detection limits a client's new connections to a backend, because the backend is
/// ejected or is being tested after an ejection.
#[inline(always)]
pub fn has_allowance(key: &BackendKey) -> bool {
    ALLOWANCES.get_ptr(key).is_some()
}

/// Whether outlier detection has ejected a UDP backend, so that its flows must move to another
/// backend. See [`Allowance::EJECTED`].
#[inline(always)]
pub fn is_ejected(key: &BackendKey) -> bool {
    // SAFETY: the kernel keeps the entry while the program runs. The helper only reads a clock.
    ALLOWANCES.get_ptr(key).is_some_and(|entry| unsafe {
        (*entry).connections == Allowance::EJECTED
            && (*entry).expires_at >= bpf_ktime_get_coarse_ns()
    })
}

/// Returns whether a client's connection quota allows a new connection to a backend. `change` is -1
/// to consume one connection, or 0 to only check. An external client is also subject to the quota
/// that all external clients share. Checking the shared quota overwrites the client in `key` with
/// [`BackendKey::OUTSIDE`].
#[inline(always)]
pub fn client_allowance(key: &mut BackendKey, is_external: bool, change: i64) -> bool {
    if !allowance(key, change) {
        return false;
    }
    if !is_external {
        return true;
    }
    key.client = BackendKey::OUTSIDE;
    allowance(key, change)
}

/// Returns whether a backend's connection quota allows a new connection, and adds `change` to the
/// quota. Pass -1 to consume one connection if it is allowed, or 0 to only check.
///
/// If two CPUs consume the last connection at once, both succeed.
#[inline(always)]
pub fn allowance(key: &BackendKey, change: i64) -> bool {
    let Some(entry) = ALLOWANCES.get_ptr_mut(key) else {
        return true;
    };
    // SAFETY: the kernel keeps the entry while the program runs. The helper only reads a clock.
    unsafe {
        let connections = &raw mut (*entry).connections;
        let is_allowed =
            connections.read_volatile() > 0 || (*entry).expires_at < bpf_ktime_get_coarse_ns();
        if change != CHECK_ONLY && is_allowed {
            add(connections, change);
        }
        is_allowed
    }
}

/// Adds `change` to the number of connections that a backend with a connection limit may still get.
/// The number becomes negative if connections that cannot be refused exceed the limit.
#[inline(always)]
pub fn adjust_limit(key: &BackendKey, change: i64) {
    if let Some(entry) = ALLOWANCES.get_ptr_mut(key) {
        // SAFETY: the kernel keeps the entry while the program runs.
        unsafe { add(&raw mut (*entry).connections, change) };
    }
}
