//! Reads the events of the datapath: drops, policy verdicts, connections, and calls to services.
//!
//! ```text
//! BPF programs ── ring buffer ──► Monitor ── FlowResolver ─┬─► FlowRecorder, if Hubble is on
//!                                    │                     └─► LiveFlows, while `landbridge-agent monitor` runs
//!                                    └── policy audit mode: counts packets that policies deny
//! ```
//!
//! - If nothing needs events, the programs write none.
//! - The monitor never waits for a client. A client that is too slow gets the number of flows that it has missed.

mod command;

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use landbridge_bpf_loader::{DatapathEvent, Events, LostEvents, MapError, Subscription};
use landbridge_bpf_maps::EventKind;
use landbridge_daemon::chain;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::{info, warn};

pub use command::MonitorArgs;

use crate::flows::flow::{Flow, FlowResolver, Verdict, is_audited};
use crate::flows::recorder::FlowRecorder;
use crate::flows::ring::{FLOW_BYTES, FlowRing};

/// How often the BPF ring buffer is polled. Polling is needed because the BPF programs do not wake
/// the agent for a small number of events.
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// How long the BPF programs keep writing events without a renewal, for example after an agent crash.
const LEASE: Duration = Duration::from_secs(5);
/// How often the agent renews the lease that lets the BPF programs write events.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of datapath events for which pod and service names are looked up at once.
const BATCH_LEN: usize = 4096;
/// The maximum number of event batches per read interval, so that a flood of events does not occupy
/// the thread.
const MAX_BATCHES: usize = 8;

/// The flows for `landbridge-agent monitor`, with or without Hubble. They are kept only while a client follows them.
#[derive(Clone, Debug)]
pub(crate) struct LiveFlows {
    without_arrivals: watch::Sender<FlowRing>,
    with_arrivals: watch::Sender<FlowRing>,
}

pub(crate) struct Monitor {
    events: Events,
    resolver: FlowResolver,
    live: LiveFlows,
    /// The recorder that stores flows and updates the Hubble metrics, or `None` if Hubble is
    /// disabled.
    recorder: Option<FlowRecorder>,
    /// Whether policy violations are only reported instead of dropped. If so, policy verdict events
    /// are read to count the violations, even while nobody is watching flows.
    policy_audit_mode: bool,
    /// The maximum number of events per second that the BPF programs may write on each CPU.
    events_per_second: NonZeroU32,
    audited: watch::Sender<u64>,
    /// The event types that the BPF programs currently write, and when the agent last renewed its
    /// subscription. It is `None` while events are disabled.
    enabled: Option<(EnabledEvents, Instant)>,
    lost: LostEvents,
    /// Whether the last attempt to read datapath events failed. Repeated failures are not logged.
    is_failing: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EnabledEvents {
    kinds: &'static [EventKind],
    /// Whether the BPF programs also report packets at the point where they enter the datapath.
    arrivals: bool,
}

impl LiveFlows {
    fn new() -> Self {
        // Size each buffer for the largest number of flows that one poll of the BPF events can
        // yield.
        let ring = || watch::Sender::new(FlowRing::new(MAX_BATCHES * BATCH_LEN * FLOW_BYTES));
        Self {
            without_arrivals: ring(),
            with_arrivals: ring(),
        }
    }

    /// Subscribes to a buffer that receives all new flows until the receiver is dropped. If
    /// `arrivals` is set, packets are additionally reported at the point where they enter the
    /// datapath.
    pub(crate) fn follow(&self, arrivals: bool) -> watch::Receiver<FlowRing> {
        if arrivals {
            self.with_arrivals.subscribe()
        } else {
            self.without_arrivals.subscribe()
        }
    }

    fn is_followed(&self) -> bool {
        !self.without_arrivals.is_closed() || !self.with_arrivals.is_closed()
    }

    /// Appends flows and a count of lost events to each live flow buffer that has a client. Buffers
    /// without a client are emptied.
    fn publish(&self, flows: &[Arc<Flow>], lost: u64) {
        for (sender, has_arrivals) in [(&self.without_arrivals, false), (&self.with_arrivals, true)]
        {
            let is_followed = !sender.is_closed();
            sender.send_modify(|ring| {
                if !is_followed {
                    return ring.clear();
                }
                for flow in flows
                    .iter()
                    .filter(|flow| has_arrivals || !flow.is_arrival())
                {
                    ring.push(Arc::clone(flow));
                }
                if lost > 0 {
                    ring.push_lost(lost, SystemTime::now());
                }
            });
        }
    }
}

impl Monitor {
    /// Creates the monitor. Also returns a handle for following live flows, and a counter of the
    /// packets that policies deny but audit mode forwarded.
    pub(crate) fn new(
        events: Events,
        resolver: FlowResolver,
        recorder: Option<FlowRecorder>,
        policy_audit_mode: bool,
        events_per_second: NonZeroU32,
    ) -> (Self, LiveFlows, watch::Receiver<u64>) {
        let live = LiveFlows::new();
        let (audited, count) = watch::channel(0);
        let monitor = Self {
            events,
            resolver,
            live: live.clone(),
            recorder,
            policy_audit_mode,
            events_per_second,
            audited,
            enabled: None,
            lost: LostEvents::default(),
            is_failing: false,
        };
        (monitor, live, count)
    }

    /// Polls the datapath for events and publishes them as flows, until the future is dropped.
    pub(crate) async fn run(mut self) -> ! {
        let mut ticks = interval(READ_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let read = self.read_events().await;
            match &read {
                Err(error) if !self.is_failing => {
                    warn!(
                        error = chain(error),
                        "cannot read datapath events, retrying"
                    );
                }
                Ok(()) if self.is_failing => info!("datapath events can be read again"),
                _ => {}
            }
            self.is_failing = read.is_err();
        }
    }

    /// Drains the BPF event buffer in batches. Publishes the events and the proxy's traffic as flows
    /// if anyone needs flows, and counts the traffic that only audit mode let through.
    async fn read_events(&mut self) -> Result<(), MapError> {
        self.enable_events()?;
        if self.enabled.is_none() {
            // Publish an empty batch, because publishing also frees the flow buffers of clients
            // that have disconnected.
            self.live.publish(&[], 0);
            return Ok(());
        }

        let mut lost_in_proxy = 0;
        for _ in 0..MAX_BATCHES {
            let events: Vec<DatapathEvent> = std::iter::from_fn(|| self.events.read())
                .take(BATCH_LEN)
                .collect();
            let is_drained = events.len() < BATCH_LEN;
            let mut audited = count_audited_packets(&events);

            if self.needs_flows() {
                // Fetch the proxy's flows after reading the BPF events. That way, the DNS lookups
                // that preceded the events' packets are known, and their addresses can be given
                // names.
                let proxy_flows = self.resolver.flows_of_proxy().await;
                lost_in_proxy += proxy_flows.lost_events;
                if let Some(recorder) = &mut self.recorder
                    && let Some(counts) = proxy_flows.request_counts
                {
                    recorder.record_requests(counts);
                }

                audited += proxy_flows
                    .flows
                    .iter()
                    .filter(|flow| flow.verdict == Verdict::Audit)
                    .count();
                self.publish_batch(&events, proxy_flows.flows).await;
            }

            if audited > 0 {
                self.audited
                    .send_modify(|count| *count += u64::try_from(audited).unwrap_or_default());
            }
            if is_drained {
                break;
            }
        }

        self.report_lost_events(lost_in_proxy)
    }

    /// Converts BPF events to flows, merges them with the proxy's flows by time, and publishes all.
    async fn publish_batch(&mut self, events: &[DatapathEvent], proxy_flows: Vec<Flow>) {
        let has_proxy_flows = !proxy_flows.is_empty();
        let mut flows = proxy_flows;
        if !events.is_empty() {
            flows.extend(self.resolver.resolve(events).await);
        }

        if has_proxy_flows {
            flows.sort_by_key(|flow| flow.time);
        }
        if !flows.is_empty() {
            self.publish(flows.into_iter().map(Arc::new).collect());
        }
    }

    /// Reports the events that the BPF programs and the proxy have lost since the last call.
    fn report_lost_events(&mut self, lost_in_proxy: u64) -> Result<(), MapError> {
        let LostEvents {
            limited,
            overflowed,
        } = self.events.lost()?;
        let lost = (limited + overflowed).saturating_sub(self.lost.limited + self.lost.overflowed)
            + lost_in_proxy;
        self.lost = LostEvents {
            limited,
            overflowed,
        };

        if lost > 0
            && let Some(recorder) = &self.recorder
        {
            recorder.record_lost(lost);
        }
        self.live.publish(&[], lost);
        Ok(())
    }

    fn needs_flows(&self) -> bool {
        self.recorder.is_some() || self.live.is_followed()
    }

    /// Tells the BPF programs which event types to write. The subscription expires after `LEASE`, so
    /// it is renewed periodically even if it has not changed.
    fn enable_events(&mut self) -> Result<(), MapError> {
        let kinds: &[EventKind] = match (self.needs_flows(), self.policy_audit_mode) {
            (true, _) => &EventKind::ALL,
            (false, true) => &[EventKind::PolicyVerdict],
            (false, false) => &[],
        };
        let needed = EnabledEvents {
            kinds,
            arrivals: !self.live.with_arrivals.is_closed(),
        };

        match &self.enabled {
            None if needed.kinds.is_empty() => return Ok(()),
            None => {
                // Events are being turned on, so discard stale events from an earlier subscription.
                while self.events.read().is_some() {}
                self.lost = self.events.lost()?;
            }
            Some((enabled, renewed_at))
                if *enabled == needed && renewed_at.elapsed() < RENEWAL_INTERVAL =>
            {
                return Ok(());
            }
            Some(_) => {}
        }

        // The BPF programs write events only for the duration of the lease, so zero turns events
        // off.
        let lease = if kinds.is_empty() {
            Duration::ZERO
        } else {
            LEASE
        };
        let arrivals = needed.arrivals;
        self.events.listen(&Subscription {
            kinds,
            arrivals,
            per_second: self.events_per_second,
            lease,
        })?;
        self.enabled = (!kinds.is_empty()).then(|| (needed, Instant::now()));
        Ok(())
    }

    fn publish(&mut self, flows: Vec<Arc<Flow>>) {
        self.live.publish(&flows, 0);
        if let Some(recorder) = &mut self.recorder {
            recorder.record(
                flows
                    .into_iter()
                    .filter(|flow| !flow.is_arrival())
                    .collect(),
            );
        }
    }
}

/// Counts the packets that policies deny but audit mode forwarded.
fn count_audited_packets(events: &[DatapathEvent]) -> usize {
    events
        .iter()
        .filter(|event| matches!(event, DatapathEvent::Packet(packet) if is_audited(packet)))
        .count()
}

#[cfg(test)]
mod tests {
    use landbridge_bpf_maps::TracePoint;

    use super::*;
    use crate::flows::flow::FlowDetails;
    use crate::flows::flow::tests::sample_flow;

    #[test]
    fn flows_are_kept_only_for_clients_that_want_them() {
        let flows = [TracePoint::ToStack, TracePoint::FromEndpoint].map(|point| {
            let mut flow = sample_flow(EventKind::Trace);
            if let FlowDetails::Packet(packet) = &mut flow.details {
                packet.trace_point = Some(point);
            }
            Arc::new(flow)
        });
        let live = LiveFlows::new();
        live.publish(&flows, 0);
        let (plain, all) = (live.follow(false), live.follow(true));
        live.publish(&flows, 0);
        assert_eq!((plain.borrow().len(), all.borrow().len()), (1, 2));

        drop(all);
        live.publish(&flows, 7);
        assert_eq!(
            (plain.borrow().len(), live.follow(true).borrow().len()),
            (3, 0)
        );
    }
}
