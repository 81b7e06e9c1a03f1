//! Counts connections between workloads: serves `landbridge.traffic.v1.Traffic` from the recent flows.
//!
//! ```text
//! ring ─► TrafficReader ─► TrafficCounter ─► one response for each interval ─► all clients
//! ```
//!
//! - Nothing is counted without clients. When the first client connects, recent intervals are
//!   computed from the flows that are still buffered.
//! - Intervals begin at multiples of [`INTERVAL`] on all nodes, so that an apiserver can add them up.

mod counter;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::ready;
use futures_util::stream::{self, Stream, StreamExt};
use landbridge_api::traffic::traffic_server::Traffic;
use landbridge_api::traffic::{WatchRequest, WatchResponse};
use landbridge_flows::TrafficTotals;
use landbridge_kvstore_schema::{ClusterName, IpPrefix, NamespacedName};
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_stream::wrappers::BroadcastStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use self::counter::{MAX_EDGES, TrafficCounter};
use super::clients::ClientLimit;
use super::ring::{CHUNK_LEN, Entry, FlowRing};

const INTERVAL: Duration = Duration::from_secs(2);
/// How often the flow buffer is read. Flows have to be counted before they are overwritten.
const READ_INTERVAL: Duration = Duration::from_millis(200);
/// The longest expected delay between the timestamp of a flow and its arrival in the flow buffer.
const DELAY: Duration = Duration::from_millis(250);
/// The longest period of past traffic statistics that a client can request.
const MAX_HISTORY: Duration = Duration::from_mins(1);
/// The number of past reporting intervals whose traffic statistics are kept, to cover [`MAX_HISTORY`].
const MAX_INTERVALS: usize = 30;
/// How long traffic is still counted after the last client disconnects, because some clients poll.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// The number of responses that are buffered for a slow client.
const QUEUE_LEN: usize = 8;
/// The number of new clients that can wait in line to subscribe to the traffic statistics.
const WAITING_LEN: usize = 8;

/// A client that subscribes to the traffic statistics between workloads.
struct Subscriber {
    /// How much past traffic the client's first response should cover.
    history: Duration,
    reply: oneshot::Sender<Subscription>,
}

struct Subscription {
    first: Arc<WatchResponse>,
    next: broadcast::Receiver<Arc<WatchResponse>>,
}

/// Returns the current IP ranges of the node's pods.
type LocalPods = Box<dyn Fn() -> Vec<IpPrefix> + Send + Sync>;

/// Computes traffic statistics from the flow buffer while any client is subscribed.
pub(crate) struct TrafficReader {
    ring: watch::Receiver<FlowRing>,
    cluster: ClusterName,
    pods: LocalPods,
    subscribers: mpsc::Receiver<Subscriber>,
    responses: broadcast::Sender<Arc<WatchResponse>>,
    /// The traffic counters of the current reporting interval, or `None` while counting is paused
    /// because no client subscribes to the statistics.
    current: Option<CurrentInterval>,
}

struct CurrentInterval {
    /// The sequence number of the next flow buffer entry to count.
    position: u64,
    end: SystemTime,
    counter: TrafficCounter,
    /// The end time and traffic statistics of each recent reporting interval. Intervals before the first
    /// flow are omitted.
    past: VecDeque<(SystemTime, Arc<WatchResponse>)>,
    /// The traffic statistics are complete from this time on: no later flow was overwritten in the
    /// flow buffer before being counted.
    complete_since: SystemTime,
    /// The last time at which any client was subscribed to the traffic statistics.
    used_at: Instant,
}

pub(crate) struct TrafficService {
    pub(crate) subscribers: TrafficSubscribers,
    pub(crate) clients: ClientLimit,
    pub(crate) stop: CancellationToken,
}

/// A handle for subscribing to the [`TrafficReader`].
#[derive(Clone)]
pub(crate) struct TrafficSubscribers(mpsc::Sender<Subscriber>);

impl TrafficReader {
    pub(crate) fn new(
        ring: watch::Receiver<FlowRing>,
        cluster: ClusterName,
        pods: LocalPods,
    ) -> (Self, TrafficSubscribers) {
        let (sender, subscribers) = mpsc::channel(WAITING_LEN);
        let (responses, _) = broadcast::channel(QUEUE_LEN);
        (
            Self {
                ring,
                cluster,
                pods,
                subscribers,
                responses,
                current: None,
            },
            TrafficSubscribers(sender),
        )
    }

    /// Accepts subscriptions to the traffic statistics, and periodically adds new flows to the
    /// statistics. Runs until the future is dropped.
    pub(crate) async fn run(mut self) -> ! {
        let mut ticks = interval(READ_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(subscriber) = self.subscribers.recv() => self.admit(subscriber).await,
                _ = ticks.tick(), if self.current.is_some() => {
                    self.stop_if_idle();
                    self.read(SystemTime::now()).await;
                }
                else => std::future::pending().await,
            }
        }
    }

    async fn admit(&mut self, Subscriber { history, reply }: Subscriber) {
        if self.current.is_none() {
            self.start(SystemTime::now()).await;
        }
        let Some(current) = &mut self.current else {
            return;
        };
        current.used_at = Instant::now();
        let subscription = Subscription {
            first: current.history(history),
            next: self.responses.subscribe(),
        };
        // A send error is ignored, because the client may have disconnected.
        drop(reply.send(subscription));
    }

    fn stop_if_idle(&mut self) {
        let has_clients = self.responses.receiver_count() > 0;
        let Some(current) = &mut self.current else {
            return;
        };
        if has_clients {
            current.used_at = Instant::now();
        } else if current.used_at.elapsed() > IDLE_TIME {
            self.current = None;
        }
    }

    /// Starts counting traffic, beginning with up to `MAX_HISTORY` of flows that are already buffered.
    async fn start(&mut self, now: SystemTime) {
        // Flows take up to `DELAY` to reach the flow buffer, so the most recent traffic cannot be
        // reported yet. Start that much earlier, so that a full `MAX_HISTORY` of statistics is
        // available.
        let begin = start_of_interval(
            now.checked_sub(MAX_HISTORY + DELAY)
                .unwrap_or(SystemTime::UNIX_EPOCH),
        );
        let position = position_of(&self.ring, begin).await;
        let is_complete = self.ring.borrow().overwritten_since(begin) == 0;
        let first_flow_time = self
            .ring
            .borrow()
            .read(position..position + 1)
            .entries
            .first()
            .map(Entry::time);

        self.current = Some(CurrentInterval {
            position,
            end: begin + INTERVAL,
            counter: TrafficCounter::new(self.cluster.clone(), (self.pods)()),
            past: VecDeque::new(),
            complete_since: if is_complete {
                begin
            } else {
                first_flow_time.unwrap_or(begin)
            },
            used_at: Instant::now(),
        });
        self.read(now).await;
    }

    /// Counts new flows, and sends traffic statistics to clients at the end of each reporting interval.
    async fn read(&mut self, now: SystemTime) {
        let Some(current) = &mut self.current else {
            return;
        };
        current.counter.pods = (self.pods)();

        loop {
            let chunk = self.ring.borrow().read(current.position..u64::MAX);
            current.position = chunk.end;
            current.counter.record_lost(chunk.missed);
            if chunk.entries.is_empty() {
                break;
            }
            for entry in &chunk.entries {
                current.finish_before(entry.time(), &self.responses);
                current.counter.record(entry);
            }
            yield_now().await;
        }

        current.finish_before(now.checked_sub(DELAY).unwrap_or(now), &self.responses);
        if current.end > now + 2 * INTERVAL {
            // The system clock was set back, so realign the reporting interval with the new time.
            current.end = start_of_interval(now) + INTERVAL;
        }
    }
}

impl CurrentInterval {
    /// If the current reporting interval has ended by `time`, broadcasts its traffic statistics and starts
    /// a new interval.
    fn finish_before(
        &mut self,
        time: SystemTime,
        responses: &broadcast::Sender<Arc<WatchResponse>>,
    ) {
        if time < self.end {
            return;
        }
        let response = Arc::new(self.counter.finish(INTERVAL));
        self.past.push_back((self.end, Arc::clone(&response)));
        if self.past.len() > MAX_INTERVALS {
            self.past.pop_front();
        }
        self.end = start_of_interval(time) + INTERVAL;
        // A send error is ignored, because all clients may have disconnected.
        drop(responses.send(response));
    }

    /// Sums the traffic statistics of the completed reporting intervals within the last `duration`. At
    /// least one interval is covered.
    fn history(&self, duration: Duration) -> Arc<WatchResponse> {
        let now = self.end.checked_sub(INTERVAL).unwrap_or(self.end);
        let duration = duration.clamp(INTERVAL, MAX_HISTORY);
        let begin = now.checked_sub(duration).unwrap_or(SystemTime::UNIX_EPOCH);

        let mut totals = TrafficTotals::default();
        for (_, response) in self.past.iter().filter(|(end, _)| *end > begin) {
            totals.add(WatchResponse::clone(response));
        }
        if let Some((_, last)) = self.past.back() {
            totals.add_reporting(&last.reporting_clusters);
        }

        let covered = now
            .duration_since(self.complete_since.max(begin))
            .unwrap_or_default();
        let interval_millis = covered.as_millis().try_into().unwrap_or(u32::MAX).max(1);
        Arc::new(WatchResponse {
            interval_millis,
            ..totals.finish(MAX_EDGES)
        })
    }
}

impl TrafficSubscribers {
    /// Subscribes to traffic statistics: a summary of the last `history`, followed by one response per
    /// reporting interval. Returns `None` if the agent is stopping.
    async fn subscribe(&self, history: Duration) -> Option<Subscription> {
        let (reply, subscription) = oneshot::channel();
        self.0.send(Subscriber { history, reply }).await.ok()?;
        subscription.await.ok()
    }
}

#[tonic::async_trait]
impl Traffic for TrafficService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;

    /// Streams traffic statistics to a client, optionally for a single service. The first response
    /// covers the requested history, and each later response covers one reporting interval.
    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let WatchRequest {
            service,
            history_millis,
        } = request.into_inner();
        if !service.is_empty() && service.parse::<NamespacedName>().is_err() {
            let message = format!("invalid service {service:?}: use NAMESPACE/NAME");
            return Err(Status::invalid_argument(message));
        }

        let client = self.clients.admit()?;
        let subscription = self
            .subscribers
            .subscribe(Duration::from_millis(history_millis.into()))
            .await;
        let Subscription { first, next } =
            subscription.ok_or_else(|| Status::unavailable("the agent is stopping"))?;

        // Ignore the broadcast channel's overflow errors, so that a client that reads too slowly
        // misses some traffic reports but stays connected.
        let next = BroadcastStream::new(next).filter_map(|response| ready(response.ok()));
        let responses = stream::iter([first]).chain(next).map(move |response| {
            // The stream owns the permit, so the client counts toward the limit until the stream ends.
            let _client_permit = &client;
            Ok(filter_by_service(&service, &response))
        });
        Ok(Response::new(Box::pin(
            responses.take_until(self.stop.clone().cancelled_owned()),
        )))
    }
}

/// Copies traffic statistics, keeping only the traffic to `service`. An empty name keeps all traffic.
fn filter_by_service(service: &str, response: &WatchResponse) -> WatchResponse {
    if service.is_empty() {
        return response.clone();
    }
    let WatchResponse {
        interval_millis,
        omitted_edges,
        lost_events,
        ..
    } = *response;
    WatchResponse {
        interval_millis,
        edges: response
            .edges
            .iter()
            .filter(|edge| edge.service == service)
            .cloned()
            .collect(),
        omitted_edges,
        missing_nodes: response.missing_nodes.clone(),
        lost_events,
        reporting_clusters: response.reporting_clusters.clone(),
    }
}

/// Returns the sequence number of the first buffered flow at or after `time`.
async fn position_of(ring: &watch::Receiver<FlowRing>, time: SystemTime) -> u64 {
    let mut position = ring.borrow().end();
    loop {
        let chunk = ring
            .borrow()
            .read(position.saturating_sub(CHUNK_LEN as u64)..position);
        let later_entries = chunk
            .entries
            .iter()
            .rev()
            .take_while(|entry| entry.time() >= time)
            .count();
        position -= later_entries as u64;
        if later_entries < chunk.entries.len() || chunk.entries.is_empty() {
            return position;
        }
        yield_now().await;
    }
}

fn start_of_interval(time: SystemTime) -> SystemTime {
    let since_1970 = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let interval = INTERVAL.as_secs();
    SystemTime::UNIX_EPOCH + Duration::from_secs(since_1970.as_secs() / interval * interval)
}

#[cfg(test)]
mod tests {
    use landbridge_bpf_maps::{EventKind, TracePoint};

    use super::*;
    use crate::flows::flow::tests::sample_flow;
    use crate::flows::flow::{Flow, FlowDetails};

    /// A packet that opens a connection.
    fn connection(time: SystemTime) -> Arc<Flow> {
        let mut flow = Flow {
            time,
            ..sample_flow(EventKind::Trace)
        };
        if let FlowDetails::Packet(packet) = &mut flow.details {
            (packet.opens, packet.trace_point) = (true, Some(TracePoint::ToOverlay));
        }
        Arc::new(flow)
    }

    #[tokio::test]
    async fn the_first_response_covers_the_past() {
        // At any time of an interval.
        for millis in [0, 100, 250, 1_999] {
            let now =
                SystemTime::UNIX_EPOCH + Duration::from_secs(1_000) + Duration::from_millis(millis);
            let (ring, flows) = watch::channel(FlowRing::new(1 << 20));
            ring.send_modify(|ring| {
                for age in [50, 20, 20] {
                    ring.push(connection(now - Duration::from_secs(age)));
                }
            });
            let pods = Box::new(|| vec!["10.1.1.0/24".parse().unwrap()]);
            let (mut reader, _) = TrafficReader::new(flows, ClusterName::new("a").unwrap(), pods);
            reader.start(now).await;
            for (seconds, expected) in [(0, 0), (30, 2), (60, 3)] {
                let first = reader
                    .current
                    .as_ref()
                    .unwrap()
                    .history(Duration::from_secs(seconds));
                let connections = first.edges.iter().map(|edge| edge.connections).sum::<u64>();
                let found = (connections, u64::from(first.interval_millis));
                assert_eq!(
                    found,
                    (expected, 1000 * seconds.max(2)),
                    "{seconds} s, after {millis} ms"
                );
            }
        }
    }
}
