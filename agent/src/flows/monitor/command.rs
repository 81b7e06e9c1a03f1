//! `landbridge-agent monitor`: prints the flows of this node, with the filters and formats of `clusterctl observe`.

use std::error::Error as _;
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;

use anyhow::{Context, anyhow};
use clap::{Parser, ValueEnum};
use landbridge_api::hubble::flow::{Flow, LostEvent};
use landbridge_api::hubble::observer::get_flows_response::ResponseTypes;
use landbridge_api::node::MonitorRequest;
use landbridge_api::node::node_client::NodeClient;
use landbridge_daemon::chain;
use landbridge_flows::{Filters, FlowJson, FlowText, loss_reason};
use prost::Message;
use tonic::transport::Endpoint;

/// Display packet drops, policy verdicts, connections and service calls on this node
///
/// The command streams new flows, like `clusterctl observe --follow`, but requires neither the
/// apiserver nor Hubble.
#[derive(Debug, Parser)]
#[command(
    name = "landbridge-agent monitor",
    bin_name = "landbridge-agent monitor",
    version,
    after_help = EXAMPLES
)]
pub struct MonitorArgs {
    #[command(flatten)]
    filters: Filters,
    /// Also show arriving packets and messages received by sockets. This is verbose on a busy node
    #[arg(long)]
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
    /// One line per flow
    Text,
    /// One JSON object per flow, in the format of `hubble observe -o json`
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

        let request = MonitorRequest {
            whitelist: self.filters.allow_list(),
            blacklist: self.filters.deny_list(),
            arrivals: self.arrivals,
        };
        let refused =
            |status: tonic::Status| anyhow!("the agent refused the request: {}", status.message());
        let stopped = || anyhow!("the agent has stopped: run this command again when it is back");
        let mut flows = NodeClient::new(channel)
            .monitor(request)
            .await
            .map_err(refused)?
            .into_inner();

        // A gRPC status with a source error means that the connection broke. Any other status is a
        // rejection sent by the agent.
        let failed = |status: tonic::Status| {
            if status.source().is_some() {
                stopped()
            } else {
                refused(status)
            }
        };

        let json = FlowJson::default();
        while let Some(response) = flows.message().await.map_err(failed)? {
            // Names are printed unescaped, because the agent has validated that they contain no
            // control characters.
            let line = match (&response.response_types, self.output) {
                (Some(ResponseTypes::Flow(flow)), Format::Text) => {
                    FlowText::new(&Flow::decode(&flow[..])?).line(&response, false)
                }
                (Some(ResponseTypes::Flow(flow)), Format::Json) => json
                    .encode(&response, flow)
                    .context("the agent has sent a malformed flow")?
                    .to_string(),
                (Some(ResponseTypes::LostEvents(lost)), _) => {
                    let lost = LostEvent::decode(&lost[..])?;
                    eprintln!(
                        "{} flows are lost: {}",
                        lost.num_events_lost,
                        loss_reason(&lost)
                    );
                    continue;
                }
                (Some(ResponseTypes::NodeStatus(_)) | None, _) => continue,
            };

            match writeln!(io::stdout(), "{line}") {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
                written => written.context("cannot write to standard output")?,
            }
        }
        Err(stopped())
    }
}
