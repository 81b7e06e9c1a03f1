//! `landbridge-agent monitor`: prints the flows of this node as text or JSON.

use std::error::Error as _;
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;

use anyhow::{Context, anyhow};
use clap::builder::PossibleValuesParser;
use clap::{Parser, ValueEnum};
use landbridge_api::node::monitor_response::Event;
use landbridge_api::node::node_client::NodeClient;
use landbridge_api::node::{Flow, FlowEndpoint, MonitorRequest, Policy};
use landbridge_bpf_maps::EventKind;
use landbridge_daemon::chain;
use tonic::transport::Endpoint;

use super::wire::type_name;
use crate::flows::flow::Verdict;

/// Display packet drops, policy verdicts, connections and service calls on this node
///
/// Events are shown from now on. An event must match one value of each filter that is given.
#[derive(Debug, Parser)]
#[command(
    name = "landbridge-agent monitor",
    bin_name = "landbridge-agent monitor",
    version,
    after_help = EXAMPLES
)]
pub struct MonitorArgs {
    /// Filter by event type (repeatable)
    ///
    /// `drop`: dropped packets. `trace`: first and last packets of connections. `policy-verdict`: decisions of
    /// policies. `trace-sock`: the backend that a socket gets when it calls a service.
    #[arg(
        long = "type",
        value_name = "TYPE",
        help_heading = "Filters",
        value_parser = PossibleValuesParser::new(EventKind::ALL.map(type_name))
    )]
    types: Vec<String>,
    /// Filter by verdict (repeatable). AUDIT: policies deny the packet, but audit mode forwards it
    #[arg(
        long = "verdict",
        value_name = "VERDICT",
        help_heading = "Filters",
        ignore_case = true,
        value_parser = PossibleValuesParser::new(Verdict::ALL.map(Verdict::name))
    )]
    verdicts: Vec<String>,
    /// Filter by source or destination pod, or by a prefix such as `shop/` (repeatable)
    #[arg(long = "pod", value_name = "NAMESPACE/POD", help_heading = "Filters")]
    pods: Vec<String>,
    /// Also show packets when they arrive, and messages that sockets receive. A busy node has many
    #[arg(long, help_heading = "Filters")]
    arrivals: bool,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", value_enum, default_value_t = Format::Text)]
    output: Format,
    /// Unix socket of the agent
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_SOCKET",
        value_name = "PATH",
        default_value = "/run/landbridge/agent.sock"
    )]
    socket: PathBuf,
}

const EXAMPLES: &str = "\
Examples:
  # Show dropped packets of all pods in the namespace shop
  landbridge-agent monitor --type drop --pod shop/

  # Show which backends pods get when they call services, as JSON
  landbridge-agent monitor --type trace-sock -o json";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// One line per event
    Text,
    /// One JSON object per line
    Json,
}

impl MonitorArgs {
    /// Prints events until the agent stops or standard output is closed.
    ///
    /// # Errors
    /// If the agent does not respond or has stopped.
    pub async fn run(self) -> anyhow::Result<()> {
        let socket = self.socket.display();
        let endpoint = Endpoint::from_shared(format!("unix://{socket}"))?;
        let channel = endpoint.connect().await.map_err(|error| {
            let error = chain(&error);
            anyhow!("cannot connect to the agent at {socket}: {error}; check that it runs, that you are root, and --socket")
        })?;
        let verdicts = self.verdicts.iter().map(|verdict| verdict.to_uppercase()).collect();
        let request =
            MonitorRequest { types: self.types, verdicts, pods: self.pods, arrivals: self.arrivals };
        let refused = |status: tonic::Status| anyhow!("the agent refused the request: {}", status.message());
        let stopped = || anyhow!("the agent has stopped: run this command again when it is back");
        let mut events = NodeClient::new(channel).monitor(request).await.map_err(refused)?.into_inner();
        // A status with a source is a broken connection. One without comes from the agent.
        let failed =
            |status: tonic::Status| if status.source().is_some() { stopped() } else { refused(status) };
        while let Some(response) = events.message().await.map_err(failed)? {
            let line = match (response.event, self.output) {
                (Some(Event::Flow(flow)), Format::Text) => line(&flow),
                (Some(Event::Flow(flow)), Format::Json) => serde_json::to_string(&flow)?,
                (Some(Event::LostEvents(lost)), Format::Text) => format!("… {lost} events lost"),
                (Some(Event::LostEvents(lost)), Format::Json) => {
                    serde_json::json!({ "lostEvents": lost }).to_string()
                }
                (None, _) => continue,
            };
            match writeln!(io::stdout(), "{line}") {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
                written => written.context("cannot write to standard output")?,
            }
        }
        Err(stopped())
    }
}

/// Formats an event as one line. Names of Kubernetes objects contain no control characters.
fn line(flow: &Flow) -> String {
    let detail = match flow.drop_reason_name.as_str() {
        "" => flow.observation_point.as_str(),
        reason => reason,
    };
    let Flow { time, r#type, direction, verdict, .. } = flow;
    let [source, destination] =
        [&flow.source, &flow.destination].map(|endpoint| with_identity(endpoint.as_ref()));
    let mut line = match &flow.service {
        None => format!("{time} {source} -> {destination} {type} {direction} {verdict}"),
        Some(service) => {
            let arrow = if flow.observation_point.ends_with("-rev") { "<-" } else { "->" };
            let backend = flow.destination.as_ref().map(name);
            let backend = backend.map_or("no backend".to_owned(), |name| format!("backend {name}"));
            format!("{time} {source} {arrow} {} ({backend}) {type} {verdict}", name(service))
        }
    };
    let (protocol, policies) = (protocol(flow), policies(flow));
    let parts = [(" ", detail, ""), (" (", protocol.as_str(), ")"), (", ", policies.as_str(), "")];
    for (before, part, after) in parts {
        if !part.is_empty() {
            line.extend([before, part, after]);
        }
    }
    line
}

/// Formats the policies that decided, with the type of the match.
fn policies(flow: &Flow) -> String {
    let name = |Policy { kind, namespace, name, rule }: &Policy| {
        let namespace = if namespace.is_empty() { String::new() } else { format!("{namespace}/") };
        let rule = if *rule > 1 { format!(" rule {rule}") } else { String::new() };
        format!("{kind} {namespace}{name}{rule}")
    };
    let names = flow.policies.iter().map(name).collect::<Vec<_>>().join(", ");
    match (names.as_str(), flow.policy_match_type.as_str()) {
        ("", _) => names,
        (_, "none") => format!("not allowed by {names}"),
        (_, match_type) if flow.verdict == "FORWARDED" => format!("allowed by {names} ({match_type})"),
        (_, match_type) => format!("denied by {names} ({match_type})"),
    }
}

fn protocol(flow: &Flow) -> String {
    let icmp_type = flow.icmp_type.map(|number| format!("type {number}"));
    let details =
        [Some(flow.tcp_flags.clone()), icmp_type, flow.is_reply.filter(|is| *is).map(|_| "reply".to_owned())];
    let details: Vec<String> = details.into_iter().flatten().filter(|detail| !detail.is_empty()).collect();
    if details.is_empty() {
        flow.protocol.clone()
    } else {
        format!("{}: {}", flow.protocol, details.join(", "))
    }
}

/// Formats an endpoint with its identity, or with the CIDR that policies have for it.
fn with_identity(endpoint: Option<&FlowEndpoint>) -> String {
    let Some(endpoint) = endpoint else { return "?".to_owned() };
    let identity = match endpoint.identity {
        _ if !endpoint.range.is_empty() => endpoint.range.clone(),
        1 => "host".to_owned(),
        2 => "world".to_owned(),
        4 => "health".to_owned(),
        6 => "remote-node".to_owned(),
        number => format!("ID:{number}"),
    };
    format!("{} ({identity})", name(endpoint))
}

/// Formats an endpoint by its name, or by its address if it has none.
fn name(endpoint: &FlowEndpoint) -> String {
    let FlowEndpoint { address, cluster, namespace, pod, node, service, .. } = endpoint;
    let name = if !pod.is_empty() {
        format!("{cluster}/{namespace}/{pod}")
    } else if !node.is_empty() {
        format!("{cluster}/{node}")
    } else if !service.is_empty() {
        format!("service {namespace}/{service}")
    } else if address.contains(':') {
        format!("[{address}]")
    } else {
        address.clone()
    };
    let port = if endpoint.port == 0 { String::new() } else { format!(":{}", endpoint.port) };
    format!("{name}{port}")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn an_event_is_one_line_with_both_sides_and_the_reason() {
        MonitorArgs::command().debug_assert();
        let pod = |pod: &str, port, identity| FlowEndpoint {
            port,
            identity,
            cluster: "a".to_owned(),
            namespace: "shop".to_owned(),
            pod: pod.to_owned(),
            ..FlowEndpoint::default()
        };
        let flow = Flow {
            time: "2026-12-18T15:00:00.000001Z".to_owned(),
            r#type: "drop".to_owned(),
            verdict: "DROPPED".to_owned(),
            direction: "ingress".to_owned(),
            drop_reason_name: "Policy denied".to_owned(),
            source: Some(pod("web-1", 40_000, 65_800)),
            destination: Some(pod("vault", 443, 65_801)),
            protocol: "TCP".to_owned(),
            tcp_flags: "SYN".to_owned(),
            ..Flow::default()
        };
        assert_eq!(
            line(&flow),
            "2026-12-18T15:00:00.000001Z a/shop/web-1:40000 (ID:65800) -> a/shop/vault:443 (ID:65801) drop ingress DROPPED \
             Policy denied (TCP: SYN)"
        );
        let policy = |name: &str, rule| Policy {
            kind: "CiliumNetworkPolicy".to_owned(),
            namespace: "shop".to_owned(),
            name: name.to_owned(),
            rule,
        };
        for (policies, policy_match_type, verdict, expected) in [
            (vec![policy("web", 1)], "none", "DROPPED", "not allowed by CiliumNetworkPolicy shop/web"),
            (
                vec![policy("web", 2)],
                "L3-L4",
                "FORWARDED",
                "allowed by CiliumNetworkPolicy shop/web rule 2 (L3-L4)",
            ),
            (
                vec![policy("a", 1), policy("b", 1)],
                "all",
                "DROPPED",
                "denied by CiliumNetworkPolicy shop/a, CiliumNetworkPolicy shop/b (all)",
            ),
        ] {
            let (verdict, policy_match_type) = (verdict.to_owned(), policy_match_type.to_owned());
            let flow = Flow { policies, policy_match_type, verdict, ..flow.clone() };
            assert!(line(&flow).ends_with(&format!("(TCP: SYN), {expected}")), "{}", line(&flow));
        }
        let outside = FlowEndpoint {
            address: "2001:db8::1".to_owned(),
            range: "2001:db8::/32".to_owned(),
            ..FlowEndpoint::default()
        };
        let service = FlowEndpoint { address: "10.96.1.1".to_owned(), port: 80, ..FlowEndpoint::default() };
        let backend = FlowEndpoint { address: "10.2.2.5".to_owned(), port: 8080, ..FlowEndpoint::default() };
        let call = Flow {
            time: "now".to_owned(),
            r#type: "trace-sock".to_owned(),
            verdict: "TRANSLATED".to_owned(),
            observation_point: "post-xlate-fwd".to_owned(),
            source: Some(pod("web-1", 0, 65_800)),
            destination: Some(backend),
            protocol: "TCP".to_owned(),
            service: Some(service),
            ..Flow::default()
        };
        assert_eq!(
            line(&call),
            "now a/shop/web-1 (ID:65800) -> 10.96.1.1:80 (backend 10.2.2.5:8080) trace-sock TRANSLATED post-xlate-fwd (TCP)"
        );
        assert_eq!(
            with_identity(Some(&FlowEndpoint { port: 53, ..outside })),
            "[2001:db8::1]:53 (2001:db8::/32)"
        );
    }
}
