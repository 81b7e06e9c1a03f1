//! The agent's buffer of recent flows.
//!
//! ```text
//! monitor ── push ──► [first … flows … end] ◄── read, by position ── clients
//! ```
//!
//! The monitor never waits for clients. A client that is too slow misses the flows that were overwritten, and learns
//! how many.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use landbridge_agent_mesh::AddressName;
use landbridge_daemon::metrics::metrics::counter::Counter;
use landbridge_kvstore_schema::{ClusterName, ObjectName};
use landbridge_proxy_contract::dns::DnsEvent;
use landbridge_proxy_contract::events::{Details, RequestEvent};

use crate::flows::flow::{Flow, FlowDetails, RequestCounts, SocketDetails};

/// The bytes that a buffered flow needs in addition to the [`Flow`] struct: its reference counts,
/// its entry in the buffer and the allocator's header.
const OVERHEAD: usize = 40;
/// The memory that one packet flow uses, in bytes. Pod and service names are shared between flows
/// and are not included.
pub(crate) const FLOW_BYTES: usize = size_of::<Flow>() + OVERHEAD;

const MINUTE: Duration = Duration::from_mins(1);
/// The number of minutes for which the counts of overwritten flows are kept.
const MAX_MINUTES: usize = 24 * 60;
/// How long a namespace stays in the list of active namespaces after its last flow, as in Hubble.
const NAMESPACE_LIFETIME: Duration = Duration::from_hours(1);

/// The maximum number of entries that one read of the flow buffer returns. Reads are kept short,
/// because they block new flows from being written.
pub(crate) const CHUNK_LEN: usize = 256;

/// An entry in the flow buffer: a flow, a notice about lost events, or L7 request counts.
#[derive(Clone, Debug)]
pub(crate) enum Entry {
    Flow(Arc<Flow>),
    Lost(Arc<LostEvents>),
    /// L7 request counts, which are only used for the traffic statistics between workloads.
    Requests(Arc<RequestCounts>),
}

/// A notice that datapath events were lost because the agent could not read them fast enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LostEvents {
    pub(crate) time: SystemTime,
    pub(crate) count: u64,
}

#[derive(Debug)]
pub(crate) struct FlowRing {
    entries: VecDeque<Entry>,
    /// The position of the oldest entry in the flow buffer. A position is a sequence number that
    /// counts entries since the agent started.
    first: u64,
    bytes: usize,
    max_bytes: usize,
    seen: u64,
    /// Number of flows that were overwritten, by the minute in which they happened.
    overwritten: BTreeMap<u64, u64>,
    /// When each namespace of each cluster last appeared in a flow, for listing the active
    /// namespaces.
    namespaces: BTreeMap<ClusterName, BTreeMap<ObjectName, SystemTime>>,
    /// Counts the flows that were overwritten before a client could read them, summed over all clients.
    pub(crate) missed: Counter,
}

/// The consecutive entries that one read of the flow buffer returns.
#[derive(Debug, Default)]
pub(crate) struct Chunk {
    /// The number of flow buffer entries before this chunk that were overwritten before they could
    /// be read.
    pub(crate) missed: u64,
    pub(crate) entries: Vec<Entry>,
    /// The sequence number of the first flow buffer entry after this chunk.
    pub(crate) end: u64,
}

impl FlowRing {
    /// Creates a ring that keeps at most `max_bytes` of flows.
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            // Reserving the full capacity is cheap, because the kernel allocates pages only when
            // they are used.
            entries: VecDeque::with_capacity(max_bytes / FLOW_BYTES + 1),
            first: 0,
            bytes: 0,
            max_bytes,
            seen: 0,
            overwritten: BTreeMap::new(),
            namespaces: BTreeMap::new(),
            missed: Counter::default(),
        }
    }

    pub(crate) fn push(&mut self, flow: Arc<Flow>) {
        self.seen += 1;
        for endpoint in [&flow.source, &flow.destination].into_iter().flatten() {
            if let Some(AddressName::Pod {
                cluster,
                pod: Some(pod),
            }) = endpoint.name.as_deref()
            {
                let last_flow_time = self
                    .namespaces
                    .get_mut(cluster)
                    .and_then(|names| names.get_mut(&pod.namespace));
                if let Some(time) = last_flow_time {
                    *time = flow.time;
                } else {
                    let names = self.namespaces.entry(cluster.clone()).or_default();
                    names.insert(pod.namespace.clone(), flow.time);
                }
            }
        }

        self.append(Entry::Flow(flow));
    }

    pub(crate) fn push_lost(&mut self, count: u64, time: SystemTime) {
        self.append(Entry::Lost(Arc::new(LostEvents { time, count })));
    }

    pub(crate) fn push_requests(&mut self, counts: RequestCounts) {
        self.append(Entry::Requests(Arc::new(counts)));
    }

    /// Empties the flow buffer without resetting its sequence numbers.
    pub(crate) fn clear(&mut self) {
        self.first = self.end();
        self.bytes = 0;
        self.entries.clear();
        self.namespaces.clear();
    }

    /// Returns up to [`CHUNK_LEN`] flow buffer entries from the start of a range of sequence numbers.
    pub(crate) fn read(&self, positions: Range<u64>) -> Chunk {
        let end = positions.end.min(self.end());
        let begin = positions.start.max(self.first).min(end);
        let missed = begin.saturating_sub(positions.start);

        let index = |position: u64| {
            usize::try_from(position.saturating_sub(self.first)).unwrap_or(usize::MAX)
        };
        let entries = self
            .entries
            .range(index(begin)..index(end))
            .take(CHUNK_LEN)
            .cloned();
        let entries: Vec<_> = entries.collect();
        Chunk {
            missed,
            end: begin + entries.len() as u64,
            entries,
        }
    }

    /// Returns the sequence number that the next entry in the flow buffer will get.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Returns the sequence number of the oldest entry in the flow buffer.
    pub(crate) const fn first(&self) -> u64 {
        self.first
    }

    /// Returns how many flows newer than `since` the buffer has already overwritten. The result is
    /// approximate, because overwritten flows are only counted per minute.
    pub(crate) fn overwritten_since(&self, since: SystemTime) -> u64 {
        if self
            .entries
            .front()
            .is_none_or(|oldest| oldest.time() <= since)
        {
            return 0;
        }
        self.overwritten
            .range(minute(since)..)
            .map(|(_, count)| count)
            .sum()
    }

    /// Returns the number of entries in the flow buffer.
    pub(crate) fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Returns how many packet flows fit into the flow buffer.
    pub(crate) const fn capacity(&self) -> u64 {
        (self.max_bytes / FLOW_BYTES) as u64
    }

    /// Number of flows since the start of the agent.
    pub(crate) const fn seen(&self) -> u64 {
        self.seen
    }

    /// Returns the average number of flows per second over the last minute, or over a shorter period if
    /// the buffer no longer holds a full minute of flows.
    pub(crate) fn rate(&self, now: SystemTime) -> f64 {
        let begin = now.checked_sub(MINUTE).unwrap_or(SystemTime::UNIX_EPOCH);
        // Find the first flow of the last minute by binary search. The result is approximate
        // because flows are only nearly sorted by time, but a linear scan would block new flows
        // from being written.
        let older = self.entries.partition_point(|entry| entry.time() < begin);
        let begin = match self.entries.front() {
            Some(oldest) if older == 0 && self.first > 0 => oldest.time(),
            _ => begin,
        };

        #[expect(
            clippy::cast_precision_loss,
            reason = "a ring has far fewer than 2^52 flows"
        )]
        let recent = (self.entries.len() - older) as f64;
        recent
            / now
                .duration_since(begin)
                .unwrap_or(MINUTE)
                .max(Duration::from_millis(1))
                .as_secs_f64()
    }

    /// Returns the namespaces with flows in the last hour, sorted.
    pub(crate) fn namespaces(
        &self,
        now: SystemTime,
    ) -> impl Iterator<Item = (&ClusterName, &ObjectName)> {
        let namespaces = self
            .namespaces
            .iter()
            .flat_map(|(cluster, names)| names.iter().map(move |name| (cluster, name)));
        namespaces
            .filter(move |(_, (_, last))| is_recent(**last, now))
            .map(|(cluster, (name, _))| (cluster, name))
    }

    fn append(&mut self, entry: Entry) {
        let size = size(&entry);
        while self.bytes + size > self.max_bytes
            && let Some(oldest) = self.entries.pop_front()
        {
            self.first += 1;
            self.bytes -= self::size(&oldest);
            if let Entry::Flow(flow) = oldest {
                self.count_overwritten(flow.time);
            }
        }

        self.bytes += size;
        self.entries.push_back(entry);
    }

    fn count_overwritten(&mut self, time: SystemTime) {
        let minute = minute(time);
        if let Some(count) = self.overwritten.get_mut(&minute) {
            *count += 1;
            return;
        }

        self.overwritten.insert(minute, 1);
        if self.overwritten.len() > MAX_MINUTES {
            self.overwritten.pop_first();
        }
        for names in self.namespaces.values_mut() {
            names.retain(|_, last| is_recent(*last, time));
        }
    }
}

impl Entry {
    pub(crate) fn time(&self) -> SystemTime {
        match self {
            Self::Flow(flow) => flow.time,
            Self::Lost(lost) => lost.time,
            Self::Requests(counts) => counts.time,
        }
    }
}

fn is_recent(last_flow: SystemTime, now: SystemTime) -> bool {
    now.duration_since(last_flow).unwrap_or_default() < NAMESPACE_LIFETIME
}

fn minute(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
        / MINUTE.as_secs()
}

/// Estimates the memory that a flow buffer entry uses, in bytes.
fn size(entry: &Entry) -> usize {
    match entry {
        Entry::Flow(flow) => match &flow.details {
            FlowDetails::Packet(_) => FLOW_BYTES,
            FlowDetails::Socket(_) => FLOW_BYTES + size_of::<SocketDetails>(),
            FlowDetails::Dns(event) => FLOW_BYTES + dns_event_size(event),
            FlowDetails::Request(event) => FLOW_BYTES + request_event_size(event),
        },
        Entry::Requests(requests) => {
            FLOW_BYTES
                + requests
                    .counts
                    .iter()
                    .map(|count| {
                        size_of_val(count) + OVERHEAD + size_of_val(&count.1.durations[..])
                    })
                    .sum::<usize>()
        }
        Entry::Lost(_) => FLOW_BYTES,
    }
}

/// Estimates the memory that a DNS event uses, in bytes, including its names and addresses.
fn dns_event_size(event: &DnsEvent) -> usize {
    let mut bytes = size_of_val(event) + OVERHEAD + event.question.name.len();
    if let Some(answer) = &event.answer {
        bytes += size_of_val(&answer.addresses[..]);
        for alias in &answer.aliases {
            bytes += OVERHEAD + alias.len();
        }
    }
    bytes
}

/// Estimates the memory that an L7 request event uses, in bytes, including its strings.
fn request_event_size(event: &RequestEvent) -> usize {
    let text_bytes = match &event.details {
        Details::Http(http) => {
            let headers = http.headers.iter().map(|(name, value)| {
                2 * OVERHEAD + name.len() + value.as_ref().map_or(0, String::len)
            });
            http.method.len() + http.host.len() + http.target.len() + headers.sum::<usize>()
        }
        Details::Authenticated { client, server } => client.len() + server.len(),
        Details::Unauthenticated { reason } | Details::TlsFailed { reason } => reason.len(),
        _ => 0,
    };
    size_of_val(event) + 6 * OVERHEAD + text_bytes + event.rule.as_ref().map_or(0, String::len)
}

#[cfg(test)]
mod tests {
    use landbridge_bpf_maps::EventKind;

    use super::*;
    use crate::flows::flow::tests::sample_flow;

    fn flow(seconds: u64) -> Arc<Flow> {
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        Arc::new(Flow {
            time,
            ..sample_flow(EventKind::Trace)
        })
    }

    #[test]
    fn a_flow_takes_less_than_200_bytes() {
        const { assert!(FLOW_BYTES <= 200) };
    }

    #[test]
    fn old_flows_are_overwritten_and_slow_readers_learn_how_many() {
        let mut ring = FlowRing::new(10 * FLOW_BYTES);
        (0..25).for_each(|second| ring.push(flow(second * 10)));
        assert_eq!(
            (ring.len(), ring.capacity(), ring.seen(), ring.end()),
            (10, 10, 25, 25)
        );
        let seconds = |chunk: &Chunk| {
            let entries = chunk.entries.iter().map(|entry| match entry {
                Entry::Flow(flow) => flow
                    .time
                    .duration_since(SystemTime::UNIX_EPOCH)
                    .unwrap()
                    .as_secs(),
                Entry::Lost(_) | Entry::Requests(_) => 0,
            });
            entries.collect::<Vec<_>>()
        };
        let chunk = ring.read(5..17);
        assert_eq!(
            (chunk.missed, seconds(&chunk), chunk.end),
            (10, vec![150, 160], 17)
        );
        let chunk = ring.read(24..u64::MAX);
        assert_eq!(
            (chunk.missed, seconds(&chunk), chunk.end),
            (0, vec![240], 25)
        );
        assert_eq!(ring.read(25..u64::MAX).end, 25);
        // The first 15 flows: six in each minute.
        let since =
            |seconds| ring.overwritten_since(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        assert_eq!([0, 60, 120, 150].map(since), [15, 9, 3, 0]);
    }

    #[test]
    fn namespaces_are_listed_for_an_hour() {
        let mut ring = FlowRing::new(10 * FLOW_BYTES);
        ring.push(flow(0));
        let names = |seconds| {
            let now = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            ring.namespaces(now)
                .map(|(cluster, name)| format!("{cluster}/{name}"))
                .collect::<Vec<_>>()
        };
        assert_eq!(names(3599), ["a/shop"]);
        assert!(names(3600).is_empty());
    }

    #[test]
    fn the_rate_is_right_also_if_the_ring_has_less_than_a_minute() {
        for capacity in [20, 1000] {
            let mut ring = FlowRing::new(capacity * FLOW_BYTES);
            (0..200).for_each(|number| ring.push(flow(number / 2)));
            let rate = |seconds| ring.rate(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
            assert!(
                (rate(100) - 2.0).abs() < 0.01 && rate(200) < 0.01,
                "{capacity}: {}",
                rate(100)
            );
        }
    }
}
