//! Streams flows to subscribers: drops, policy verdicts, connections, and calls to services.
//!
//! ```text
//! BPF programs ── ring buffer ──► Monitor ── FlowResolver ─┬─ filter ──► queue per subscriber ──► node API
//!                                    │                     └─ FlowRecorder ──► Hubble's clients
//!                                    └── policy audit mode: counts packets that policies deny
//! ```
//!
//! - Without Hubble and subscribers, the programs write no events and this task is idle.
//! - The monitor never waits for a subscriber. If a queue or the ring buffer is full, events are lost and
//!   counted, and the subscriber gets the count.

mod command;
mod filter;
mod wire;

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use landbridge_bpf_loader::{DatapathEvent, Events, LostEvents, MapError, Subscription};
use landbridge_bpf_maps::EventKind;
use landbridge_daemon::chain;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::{info, warn};

pub use command::MonitorArgs;
pub(crate) use filter::FlowFilter;
pub(crate) use wire::response;

#[cfg(test)]
pub(crate) use filter::tests::flow as sample_flow;

use crate::flows::flow::{Flow, FlowResolver, is_audited};
use crate::flows::recorder::FlowRecorder;

/// How often the ring buffer is read. The programs do not wake the reader for a few events.
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// How long the programs write events after the agent has crashed.
const LEASE: Duration = Duration::from_secs(5);
/// How often the lease is renewed.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Events that are resolved together.
const BATCH_LEN: usize = 4096;
/// Batches per interval, so that a flood of events does not occupy the thread.
const MAX_BATCHES: usize = 8;
/// Flows that wait for a subscriber. Further ones are lost to it.
const FLOW_QUEUE_LEN: usize = 4096;
/// Subscriptions that wait for the monitor. When the queue is full, callers wait.
const SUBSCRIPTION_QUEUE_LEN: usize = 8;

/// One item of a subscriber's stream.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum FlowEvent {
    Flow(Arc<Flow>),
    /// Number of flows that are missing at this point.
    Lost(u64),
}

/// Subscribes to flows. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct MonitorClient {
    subscriptions: mpsc::Sender<Subscriber>,
}

#[derive(Debug)]
struct Subscriber {
    filter: FlowFilter,
    events: mpsc::Sender<FlowEvent>,
    /// Flows lost since the last one in the queue.
    lost: u64,
}

pub(crate) struct Monitor {
    events: Events,
    resolver: FlowResolver,
    subscriptions: mpsc::Receiver<Subscriber>,
    subscribers: Vec<Subscriber>,
    /// `None` if Hubble is off.
    recorder: Option<FlowRecorder>,
    /// In audit mode, policy verdicts are counted even without a subscriber.
    policy_audit_mode: bool,
    /// Limit of events per CPU.
    events_per_second: NonZeroU32,
    audited: watch::Sender<u64>,
    /// The events that the programs write, and when that was last renewed.
    enabled: Option<(EnabledEvents, Instant)>,
    lost: LostEvents,
    /// Whether the last read failed. Only the first failure is logged.
    is_failing: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct EnabledEvents {
    kinds: BTreeSet<EventKind>,
    /// Whether arriving packets are traced, too.
    arrivals: bool,
}

impl MonitorClient {
    /// Subscribes to the flows that match `filter`, from now on. `None` if the agent is stopping.
    pub(crate) async fn subscribe(&self, filter: FlowFilter) -> Option<mpsc::Receiver<FlowEvent>> {
        let (events, queue) = mpsc::channel(FLOW_QUEUE_LEN);
        self.subscriptions.send(Subscriber { filter, events, lost: 0 }).await.ok()?;
        Some(queue)
    }
}

impl Monitor {
    /// Creates the monitor, a client, and the number of packets that audit mode forwarded although policies
    /// deny them.
    pub(crate) fn new(
        events: Events,
        resolver: FlowResolver,
        recorder: Option<FlowRecorder>,
        policy_audit_mode: bool,
        events_per_second: NonZeroU32,
    ) -> (Self, MonitorClient, watch::Receiver<u64>) {
        let (sender, subscriptions) = mpsc::channel(SUBSCRIPTION_QUEUE_LEN);
        let (audited, count) = watch::channel(0);
        let monitor = Self {
            events,
            resolver,
            subscriptions,
            subscribers: Vec::new(),
            recorder,
            policy_audit_mode,
            events_per_second,
            audited,
            enabled: None,
            lost: LostEvents::default(),
            is_failing: false,
        };
        (monitor, MonitorClient { subscriptions: sender }, count)
    }

    /// Sends flows to subscribers. Never returns.
    pub(crate) async fn run(mut self) -> ! {
        let mut ticks = interval(READ_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_needed = self.policy_audit_mode || self.recorder.is_some() || !self.subscribers.is_empty();
            let is_active = is_needed || self.enabled.is_some();
            tokio::select! {
                biased;
                Some(subscriber) = self.subscriptions.recv() => self.subscribers.push(subscriber),
                _ = ticks.tick(), if is_active => {}
                else => std::future::pending().await,
            }
            let read = self.read_events().await;
            match &read {
                Err(error) if !self.is_failing => {
                    warn!(error = chain(error), "events of the datapath not read, retrying");
                }
                Ok(()) if self.is_failing => info!("events of the datapath read again"),
                _ => {}
            }
            self.is_failing = read.is_err();
        }
    }

    async fn read_events(&mut self) -> Result<(), MapError> {
        self.subscribers.retain(|subscriber| !subscriber.events.is_closed());
        self.enable_events()?;
        for _ in 0..MAX_BATCHES {
            let events: Vec<DatapathEvent> =
                std::iter::from_fn(|| self.events.read()).take(BATCH_LEN).collect();
            if events.is_empty() {
                break;
            }
            let is_audited =
                |event: &&DatapathEvent| matches!(event, DatapathEvent::Packet(event) if is_audited(event));
            let audited = events.iter().filter(is_audited).count();
            if audited > 0 {
                self.audited.send_modify(|count| *count += u64::try_from(audited).unwrap_or_default());
            }
            if self.recorder.is_some() || !self.subscribers.is_empty() {
                let flows = self.resolver.resolve(&events).await.into_iter().map(Arc::new).collect();
                self.publish(flows);
            }
        }
        let LostEvents { limited, overflowed } = self.events.lost()?;
        let lost = (limited + overflowed).saturating_sub(self.lost.limited + self.lost.overflowed);
        self.lost = LostEvents { limited, overflowed };
        if let Some(recorder) = self.recorder.as_ref().filter(|_| lost > 0) {
            recorder.record_lost(lost);
        }
        for subscriber in &mut self.subscribers {
            subscriber.lost += lost;
            subscriber.send_lost();
        }
        Ok(())
    }

    /// Makes the programs write exactly the events that someone needs, and renews the lease.
    fn enable_events(&mut self) -> Result<(), MapError> {
        let mut needed = EnabledEvents {
            kinds: self.subscribers.iter().flat_map(|subscriber| subscriber.filter.kinds()).collect(),
            arrivals: self.subscribers.iter().any(|subscriber| subscriber.filter.wants_arrivals()),
        };
        if self.recorder.is_some() {
            needed.kinds.extend(EventKind::ALL);
        }
        if self.policy_audit_mode {
            needed.kinds.insert(EventKind::PolicyVerdict);
        }
        match &self.enabled {
            None if needed.kinds.is_empty() => return Ok(()),
            None => {
                // Skip what the last subscriber left in the ring buffer.
                while self.events.read().is_some() {}
                self.lost = self.events.lost()?;
            }
            Some((enabled, at)) if *enabled == needed && at.elapsed() < RENEWAL_INTERVAL => return Ok(()),
            Some(_) => {}
        }
        let kinds: Vec<EventKind> = needed.kinds.iter().copied().collect();
        let lease = if kinds.is_empty() { Duration::ZERO } else { LEASE };
        let arrivals = needed.arrivals;
        self.events.listen(&Subscription {
            kinds: &kinds,
            arrivals,
            per_second: self.events_per_second,
            lease,
        })?;
        self.enabled = (!kinds.is_empty()).then(|| (needed, Instant::now()));
        Ok(())
    }

    fn publish(&mut self, flows: Vec<Arc<Flow>>) {
        for flow in &flows {
            for subscriber in self.subscribers.iter_mut().filter(|subscriber| subscriber.filter.matches(flow))
            {
                subscriber.send_lost();
                subscriber.send(Arc::clone(flow));
            }
        }
        if let Some(recorder) = &mut self.recorder {
            // Arrivals are reported only while a subscriber wants them.
            recorder.record(flows.into_iter().filter(|flow| !filter::is_arrival(flow)).collect());
        }
    }
}

impl Subscriber {
    /// Queues a flow, or counts it as lost if the queue is full.
    fn send(&mut self, flow: Arc<Flow>) {
        if self.events.try_send(FlowEvent::Flow(flow)).is_err() {
            self.lost += 1;
        }
    }

    /// Queues the number of lost flows as soon as there is room.
    fn send_lost(&mut self) {
        if self.lost > 0 && self.events.try_send(FlowEvent::Lost(self.lost)).is_ok() {
            self.lost = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_subscriber_gets_the_number_of_lost_flows() {
        let (events, mut queue) = mpsc::channel(2);
        let mut subscriber = Subscriber { filter: FlowFilter::default(), events, lost: 0 };
        let flow = Arc::new(filter::tests::flow(EventKind::Drop));
        let event = || FlowEvent::Flow(Arc::clone(&flow));
        let mut next = || queue.try_recv().unwrap();
        for _ in 0..5 {
            subscriber.send(Arc::clone(&flow));
        }
        subscriber.send_lost();
        assert_eq!((next(), next()), (event(), event()));
        subscriber.send_lost();
        subscriber.send(Arc::clone(&flow));
        assert_eq!((next(), next(), subscriber.lost), (FlowEvent::Lost(3), event(), 0));
    }
}
