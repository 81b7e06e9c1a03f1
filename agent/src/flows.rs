//! Turns datapath events into flows, which add pod, service and policy names. Flows are served to
//! Hubble clients and `clusterctl`, and are counted in metrics.
//!
//! ```text
//! BPF programs ─► monitor ─► flow ─┬─► recorder ─┬─► metrics
//!                                  │             └─► ring ─┬─► hubble        `hubble`, `clusterctl observe`
//!                                  │                       ├─► traffic       `clusterctl top`, `ui`
//!                                  │                       └─► recent_…      `clusterctl why`, `policy preview`
//!                                  └─► a ring of its own ────► hubble        `landbridge-agent monitor`
//! ```
//!
//! One task writes flows to a ring buffer and never waits for a client. Each client keeps a read
//! position in the buffer instead of a queue, so a slow client misses flows but uses no extra memory.

pub(crate) mod clients;
pub(crate) mod flow;
pub(crate) mod hubble;
pub mod monitor;
pub(crate) mod recent_connections;
pub(crate) mod recent_drops;
pub(crate) mod recorder;
pub(crate) mod ring;
pub(crate) mod traffic;
pub(crate) mod workload;

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;

use anyhow::Context as _;
use tokio::sync::watch;

use self::flow::FlowResolver;
use self::monitor::{LiveFlows, Monitor};
use self::recorder::FlowRecorder;
use self::ring::FlowRing;
use crate::datapath::OpenDatapath;
use crate::node::NodeContext;

/// The flags for flows and for Hubble's clients.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Hubble")]
pub(crate) struct HubbleArgs {
    /// Record recent flows for the Hubble CLI, Hubble Relay and the `hubble_*` metrics
    #[arg(
        long = "hubble",
        action = clap::ArgAction::Set,
        default_value_t = true,
        value_name = "BOOL"
    )]
    pub(crate) is_enabled: bool,

    /// Unix socket for local Hubble clients. The default matches Cilium's
    #[arg(long, value_name = "PATH", default_value = "/run/cilium/hubble.sock")]
    pub(crate) hubble_socket: PathBuf,

    /// Listen address for the apiserver and Hubble Relay, even with --hubble false. The port must
    /// be the same on all nodes
    ///
    /// The listener requires TLS and is disabled without --tls-ca. Clients need a certificate for
    /// the user `hubble-<cluster>`, issued by `landbridge-apiserver certificate`.
    #[arg(long, value_name = "IP:PORT", default_value = "[::]:4244")]
    pub(crate) hubble_listen: SocketAddr,

    /// Size of the flow buffer, in MiB. One MiB holds about 5,000 flows
    #[arg(
        long,
        value_name = "MIB",
        default_value_t = 16,
        value_parser = clap::value_parser!(u16).range(1..=4096)
    )]
    hubble_buffer: u16,

    /// Redact URL query strings in flows
    #[arg(
        long = "hubble-redact-http-urlquery",
        value_name = "BOOL",
        default_value_t = true,
        action = clap::ArgAction::Set
    )]
    pub(crate) redacts_queries: bool,

    /// Show the values of these HTTP headers in flows, separated by commas
    #[arg(
        long = "hubble-redact-http-headers-allow",
        value_name = "NAMES",
        value_delimiter = ','
    )]
    pub(crate) shown_headers: Vec<String>,

    /// Maximum number of flows per second per CPU. Excess flows do not appear in Hubble, its
    /// metrics or `monitor`
    #[arg(long, value_name = "N", default_value = "10000")]
    events_per_second: NonZeroU32,
}

/// The flows that the gRPC servers offer to their clients.
pub(crate) struct Flows {
    /// The ring buffer of recent flows. It stays empty if Hubble is disabled.
    pub(crate) recent: watch::Receiver<FlowRing>,
    /// The flows for `landbridge-agent monitor`, which also works without Hubble.
    pub(crate) live: LiveFlows,
}

/// Adds the task that turns the events of the BPF programs into flows.
///
/// # Errors
/// Fails if another agent component has already taken the BPF event buffer.
pub(crate) fn start(
    node: &mut NodeContext<'_>,
    args: &HubbleArgs,
    datapath: &mut OpenDatapath,
) -> anyhow::Result<Flows> {
    let events = datapath
        .maps
        .take_events()
        .context("bug: the event buffer was already taken")?;
    let resolver = FlowResolver::new(
        datapath.view.clone(),
        node.pods.routers(),
        node.settings.ports.node_ports,
    );

    let buffer_bytes = usize::from(args.hubble_buffer) << 20;
    let (recorder, recent) = if args.is_enabled {
        let (recorder, recent) = FlowRecorder::new(buffer_bytes, &mut node.metrics);
        (Some(recorder), recent)
    } else {
        (None, watch::Sender::new(FlowRing::new(0)).subscribe())
    };

    let has_audit_mode = node.settings.policies.audits_host_firewall();
    let (monitor, live, audited_packets) = Monitor::new(
        events,
        resolver,
        recorder,
        has_audit_mode,
        args.events_per_second,
    );
    node.tasks
        .add_on_own_thread("monitor", async move { monitor.run().await });

    // In audit mode, policy violations are recorded instead of dropped. Report which policies are
    // audited, and how many packets they would have dropped.
    if has_audit_mode {
        let audits_pods = node.settings.policies.policy_audit_mode;
        node.report.add(move |report| {
            report.audit.policy_audit_mode = audits_pods;
            report.audit.host_policy_audit_mode = !audits_pods;
        });
        node.report.follow(audited_packets, |report, count| {
            report.audit.audited = count;
        });
    }

    Ok(Flows { recent, live })
}
