//! The CNI plugin (CNI specification 1.1.0, and 1.0.0 without STATUS and GC).
//!
//! ```text
//! ADD: allocate (agent) ─► veth pair ─► addresses, routes, neighbours ─► activate (agent) ─► result
//!         └──────────────────── a failure undoes every step ─────────────────────┘
//! ```
//!
//! The container runtime reads JSON from stdout. Messages for people go to stderr.

mod answer;
mod attach;
mod chained;
mod client;
mod detach;
pub(crate) mod installation;
mod invocation;
mod namespace;

use std::env;
use std::io::{self, Read, Write};
use std::process::ExitCode;

use clap::Parser;

use self::answer::{Answer, CniError, Code};
use self::invocation::{Command, NetworkConfig, SUPPORTED_VERSIONS};

/// Connect a pod to the network of its node, or disconnect it (CNI plugin)
///
/// The container runtime runs this program. It passes the command in environment variables such as
/// `CNI_COMMAND`, and the network configuration on stdin.
#[derive(Debug, Parser)]
#[command(name = "landbridge-cni", version, after_help = EXAMPLE)]
struct Args {}

const EXAMPLE: &str = r#"Example of a network configuration, /etc/cni/net.d/10-landbridge.conflist:
  {
    "cniVersion": "1.1.0",
    "name": "landbridge",
    "plugins": [{"type": "landbridge-cni", "agentSocket": "/run/landbridge/agent.sock"}]
  }

Example of a call, which checks that the agent is ready:
  echo '{"cniVersion":"1.1.0","name":"landbridge"}' | CNI_COMMAND=STATUS landbridge-cni"#;

/// Runs the plugin. Environment and stdin are the request, stdout and the exit code the response.
pub fn main() -> ExitCode {
    Args::parse();

    let mut input = Vec::new();
    let read = io::stdin().lock().read_to_end(&mut input);
    let version = invocation::version_of(&input);

    let outcome = read
        .map_err(|error| CniError::new(Code::Io, "cannot read stdin").with_source(&error))
        .and_then(|_| run(&input));
    let (text, code) = match outcome {
        Ok(answer) => (answer.print(&version), ExitCode::SUCCESS),
        Err(error) => (error.print(&version), ExitCode::FAILURE),
    };

    // A failed write to stdout is ignored, because the container runtime still gets the exit code.
    let _ = io::stdout().lock().write_all(text.as_bytes());
    code
}

/// Executes the command in `CNI_COMMAND`. `input` is the network configuration from stdin.
fn run(input: &[u8]) -> Result<Answer, CniError> {
    let command = Command::parse(env::var("CNI_COMMAND").ok().as_deref())?;
    if command == Command::Version {
        return Ok(Answer::Versions(&SUPPORTED_VERSIONS));
    }

    let config = NetworkConfig::parse(input)?;
    let variable = |name: &str| env::var(name).ok();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime
        .map_err(|error| CniError::new(Code::Io, "cannot start a runtime").with_source(&error))?;

    runtime.block_on(async {
        match command {
            Command::Add if config.chained => {
                chained::add(
                    &config,
                    &invocation::target(variable)?,
                    &invocation::pod(variable)?,
                )
                .await
            }
            Command::Add => {
                attach::add(
                    &config,
                    &invocation::target(variable)?,
                    &invocation::pod(variable)?,
                )
                .await
            }
            Command::Check => attach::check(&config, &invocation::target(variable)?).await,
            Command::Del => detach::del(&config, &invocation::attachment(variable)?).await,
            Command::Gc => detach::gc(&config).await,
            Command::Status => client::status(&config).await,
            Command::Version => unreachable!("handled above"),
        }
    })
}
