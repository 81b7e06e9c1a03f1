//! Reads the events that the programs report about packets and sockets.

use std::fmt;
use std::num::NonZeroU32;
use std::os::fd::AsFd;
use std::time::Duration;

use aya::maps::{Array, MapData, PerCpuArray, RingBuf};
use aya::{Ebpf, Pod};
use landbridge_bpf_maps::{Event, EventBudget, EventControl, EventKind, SocketEvent};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::time::Timespec;

use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::map_specs::{EVENT_BUDGET, EVENT_CONTROL, EVENTS};
use crate::map_usage::monotonic;

/// Reads packet and socket events from the BPF ring buffer. A datapath has only one such reader.
///
/// The BPF programs stop reporting events when the reader is dropped or its subscription expires.
pub struct Events {
    ring: RingBuf<MapData>,
    control: Array<MapData, EventControl>,
    budget: PerCpuArray<MapData, EventBudget>,
}

/// Selects the events that the BPF programs report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subscription<'a> {
    pub kinds: &'a [EventKind],
    /// Whether to also report packets as they enter the datapath, and the messages that sockets
    /// receive. See [`EventControl::ARRIVALS`].
    pub arrivals: bool,
    /// The maximum number of events per second on each CPU. This is also the burst size after a
    /// second without events.
    pub per_second: NonZeroU32,
    /// How long the BPF programs keep reporting events, unless [`Events::listen`] is called again.
    pub lease: Duration,
}

/// The number of events lost since the BPF maps were created, summed over all CPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LostEvents {
    /// The number of events that were dropped by the rate limit.
    pub limited: u64,
    /// The number of events that were dropped because the ring buffer was full.
    pub overflowed: u64,
}

/// An event that the BPF programs report about a packet or a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatapathEvent {
    Packet(Event),
    Socket(SocketEvent),
}

const SOCKET_EVENT: usize = size_of::<SocketEvent>();
const PACKET_EVENT: usize = size_of::<Event>();
const _: () = assert!(SOCKET_EVENT != PACKET_EVENT);

/// Decodes a ring buffer record as a `T`. Returns `None` if the record is too short.
fn parse_record<T: Pod>(record: &[u8]) -> Option<T> {
    let bytes = record.get(..size_of::<T>())?;
    #[expect(
        unsafe_code,
        reason = "no safe conversion from bytes exists for this type"
    )]
    // SAFETY: the slice has exactly the size of `T`, and any bit pattern is valid for a `Pod`.
    Some(unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
}

impl Events {
    pub(crate) fn take(object: &mut Ebpf) -> Result<Self, DatapathError> {
        let reading = MapError::reading;
        Ok(Self {
            ring: RingBuf::try_from(take(object, EVENTS)?).map_err(reading(EVENTS))?,
            control: Array::try_from(take(object, EVENT_CONTROL)?)
                .map_err(reading(EVENT_CONTROL))?,
            budget: PerCpuArray::try_from(take(object, EVENT_BUDGET)?)
                .map_err(reading(EVENT_BUDGET))?,
        })
    }

    /// Starts or renews a subscription. Unread events of an earlier subscription stay in the ring buffer.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to write the map.
    pub fn listen(&mut self, subscription: &Subscription<'_>) -> Result<(), MapError> {
        let nanoseconds = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let arrivals = if subscription.arrivals {
            EventControl::ARRIVALS
        } else {
            0
        };

        let control = EventControl {
            expires_at: nanoseconds(monotonic().saturating_add(subscription.lease)),
            kinds: subscription
                .kinds
                .iter()
                .fold(arrivals, |kinds, kind| kinds | kind.bit()),
            tokens_per_event: (1_000_000_000 / subscription.per_second).max(1),
        };

        self.control
            .set(0, &control, 0)
            .map_err(MapError::reading(EVENT_CONTROL))
    }

    /// Takes the oldest event out of the ring buffer.
    pub fn read(&mut self) -> Option<DatapathEvent> {
        loop {
            let record = self.ring.next()?;
            match record.len() {
                SOCKET_EVENT => return parse_record(&record).map(DatapathEvent::Socket),
                PACKET_EVENT => return parse_record(&record).map(DatapathEvent::Packet),
                // Skip an event of unknown size. It was written by the BPF programs of another
                // Landbridge version.
                _ => {}
            }
        }
    }

    /// Waits up to `timeout` for the ring buffer to fill up. Returns whether events are ready.
    ///
    /// The BPF programs do not wake the reader while only a few events are pending, so call
    /// [`Events::read`] about ten times a second regardless of the result.
    ///
    /// # Errors
    /// [`MapError::Wait`] if polling the ring buffer fails.
    pub fn wait(&self, timeout: Duration) -> Result<bool, MapError> {
        let timeout = Timespec::try_from(timeout).unwrap_or(Timespec {
            tv_sec: i64::MAX,
            tv_nsec: 0,
        });

        let mut ring = [PollFd::new(&self.ring, PollFlags::IN)];
        match poll(&mut ring, Some(&timeout)) {
            Ok(count) => Ok(count > 0),
            Err(rustix::io::Errno::INTR) => Ok(false),
            Err(error) => Err(MapError::Wait {
                map: EVENTS,
                source: error.into(),
            }),
        }
    }

    /// Returns the number of lost events.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn lost(&self) -> Result<LostEvents, MapError> {
        let by_cpu = self
            .budget
            .get(&0, 0)
            .map_err(MapError::reading(EVENT_BUDGET))?;
        Ok(by_cpu
            .iter()
            .fold(LostEvents::default(), |sum, budget| LostEvents {
                limited: sum.limited + budget.limited,
                overflowed: sum.overflowed + budget.overflowed,
            }))
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        // Tell the BPF programs to stop reporting events. Ignore a failure, because they stop
        // anyway when this reader's subscription expires.
        let _ = self.control.set(0, &EventControl::default(), 0);
    }
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events")
            .field("ring", &self.ring.as_fd())
            .finish_non_exhaustive()
    }
}
