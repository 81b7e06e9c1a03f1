//! Tells the datapath how to keep BFD sessions up when the agent does not send its packets.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use landbridge_bgp::bfd::PACKET_LEN;
use landbridge_bpf_loader::{BfdSessionMap, MapError};
use landbridge_bpf_maps::{BfdKey, BfdStandIn};
use landbridge_daemon::chain;
use rustix::time::{ClockId, clock_gettime};
use tracing::warn;

/// The datapath's entries for BFD sessions. Each session writes only its own entry.
pub(super) struct StandIns(Mutex<BfdSessionMap>);

/// What the datapath needs to answer a router.
pub(super) struct StandIn {
    pub(super) packet: [u8; PACKET_LEN],
    pub(super) source_port: u16,
}

/// The entry that an earlier agent has left for a session.
pub(super) struct LeftBehind {
    pub(super) stand_in: StandIn,
    /// For how long the datapath has had no packet to answer.
    pub(super) silence: Duration,
}

impl StandIns {
    pub(super) const fn new(map: BfdSessionMap) -> Self {
        Self(Mutex::new(map))
    }

    pub(super) fn find(&self, key: &BfdKey) -> Result<Option<LeftBehind>, MapError> {
        let Some(entry) = self.map().get(key)? else {
            return Ok(None);
        };

        let mut packet = [0; PACKET_LEN];
        packet.copy_from_slice(entry.packet.map(u32::to_ne_bytes).as_flattened());
        let last_active = Duration::from_nanos(entry.answered_at_ns.max(entry.active_from_ns));

        Ok(Some(LeftBehind {
            stand_in: StandIn {
                packet,
                source_port: u16::from_be_bytes(entry.source_port),
            },
            silence: monotonic_time().saturating_sub(last_active),
        }))
    }

    /// Makes the datapath answer with `stand_in`, unless this is called again within `delay`.
    pub(super) fn arm(
        &self,
        key: &BfdKey,
        stand_in: &StandIn,
        delay: Duration,
    ) -> Result<(), MapError> {
        let (words, _) = stand_in.packet.as_chunks();
        let entry = BfdStandIn {
            active_from_ns: nanoseconds(monotonic_time() + delay),
            answered_at_ns: 0,
            packet: std::array::from_fn(|index| u32::from_ne_bytes(words[index])),
            source_port: stand_in.source_port.to_be_bytes(),
            padding: [0; 6],
        };
        self.map().set(key, Some(&entry))
    }

    pub(super) fn remove(&self, key: &BfdKey) -> Result<(), MapError> {
        self.map().set(key, None)
    }

    /// Returns when the datapath last answered the router, if it has since the entry was written.
    pub(super) fn answered_at(&self, key: &BfdKey) -> Result<Option<Instant>, MapError> {
        let entry = self.map().get(key)?;
        let Some(entry) = entry.filter(|entry| entry.answered_at_ns != 0) else {
            return Ok(None);
        };

        let age = monotonic_time().saturating_sub(Duration::from_nanos(entry.answered_at_ns));
        Ok(Instant::now().checked_sub(age))
    }

    /// Removes the entries that have been overdue for `max_age`. They belong to routers that were
    /// removed from the configuration while no agent was running.
    pub(super) fn remove_abandoned(&self, max_age: Duration) {
        let oldest_ns = nanoseconds(monotonic_time().saturating_sub(max_age));

        let mut map = self.map();
        let removed = map.entries().and_then(|entries| {
            let mut abandoned = entries
                .iter()
                .filter(|(_, entry)| entry.active_from_ns < oldest_ns);
            abandoned.try_for_each(|(key, _)| map.set(key, None))
        });
        if let Err(error) = removed {
            warn!(
                error = chain(&error),
                "cannot remove old BFD sessions from the datapath, retrying"
            );
        }
    }

    fn map(&self) -> MutexGuard<'_, BfdSessionMap> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the time on the clock of `bpf_ktime_get_ns`.
fn monotonic_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
