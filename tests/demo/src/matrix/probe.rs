//! `landbridge-demo probe`: the clients and the backends of the matrix.
//!
//! They are processes of their own, because socket load balancing applies only to the processes in a node's cgroup, and because
//! faults kill and stop them. One process with one thread runs all probes of a host.

mod client;
mod connection;
mod flood;
mod server;
mod tls;
mod uploads;

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use anyhow::Context as _;
use rustix::process::{Resource, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};

pub(super) use self::tls::{Certificate, SERVER_NAME};
use super::clients::{Backend, Lifetime, Protocol};
use crate::runtime;

/// The line that a backend prints once all its ports are open.
pub(super) const LISTENING: &str = "listening";
/// The start of the line that a flood prints for each connection or upload that is refused.
pub(super) const REFUSED: &str = "refused";

/// Run the clients or a backend of the guarantee matrix
#[derive(clap::Args)]
pub(crate) struct ProbeArgs {
    /// What to run, as JSON
    role: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Role {
    /// Serves the port of every kind of client.
    Backend {
        backend: Backend,
        certificate: Certificate,
    },
    /// Prints one [`Sample`] as a line of JSON for each request.
    Clients {
        probes: Vec<Probe>,
        certificate: Certificate,
    },
    /// Opens as many HTTP connections as it can, and never closes them.
    Flood { target: SocketAddr },
    /// Starts as many HTTP/2 uploads as it can, and never finishes them.
    Uploads { target: SocketAddr },
    /// Accepts HTTP/2 uploads, and never reads them.
    StalledServer { address: SocketAddr },
}

/// The traffic of one cell.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Probe {
    /// Identifies the cell in its samples.
    pub(super) cell: usize,
    pub(super) target: Target,
    pub(super) port: u16,
    pub(super) protocol: Protocol,
    pub(super) path: String,
    pub(super) lifetime: Lifetime,
    /// The time between two new connections, or between two requests on a long-lived connection.
    pub(super) interval: Duration,
    /// The longest wait for a response, including the time to connect.
    pub(super) timeout: Duration,
}

/// Where a probe opens its connections.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Target {
    Address(IpAddr),
    /// The name is resolved for each connection, and only its first address is tried.
    Name {
        name: String,
        resolver: IpAddr,
        is_ipv4: bool,
    },
}

/// The result of one request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Sample {
    pub(super) cell: usize,
    pub(super) sent_at: SystemTime,
    pub(super) ended_at: SystemTime,
    /// For a pinned connection, the backend that it leads to.
    pub(super) pinned_to: Option<Backend>,
    /// The backend that has responded.
    pub(super) result: Result<Backend, Failure>,
}

/// Why a request has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Failure {
    Timeout,
    /// A stream has ended as if the backend had finished it. Backends never do that.
    EndOfFile,
    /// A reset, a refusal, or a response with an error status.
    Error(String),
}

impl ProbeArgs {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let role = serde_json::from_str(&self.role).context("cannot parse the role")?;

        // Both ends of a flood need more than the usual soft limit of 1,024 file descriptors.
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = limit.maximum;
        setrlimit(Resource::Nofile, limit)?;

        match role {
            Role::Backend {
                backend,
                certificate,
            } => runtime()?.block_on(server::run(backend, certificate.acceptor()?)),
            Role::Clients {
                probes,
                certificate,
            } => runtime()?.block_on(client::run(probes, certificate.connector()?)),
            Role::Flood { target } => flood::run(target),
            Role::Uploads { target } => runtime()?.block_on(uploads::send(target)),
            Role::StalledServer { address } => runtime()?.block_on(uploads::stall(address)),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            Self::EndOfFile
        } else {
            Self::Error(error.to_string())
        }
    }
}

impl From<h2::Error> for Failure {
    fn from(error: h2::Error) -> Self {
        Self::Error(error.to_string())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Timeout => f.write_str("timeout"),
            Self::EndOfFile => f.write_str("clean end of file"),
            Self::Error(text) => f.write_str(text),
        }
    }
}
