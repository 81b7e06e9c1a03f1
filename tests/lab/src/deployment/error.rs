//! Errors of a deployment.

use std::io;
use std::path::{Path, PathBuf};

use crate::LabError;
use crate::error::last_lines;

#[derive(Debug, thiserror::Error)]
pub enum DeploymentError {
    #[error(transparent)]
    Lab(#[from] LabError),
    #[error("the lab has no cluster {0}, or one without nodes")]
    NoSuchCluster(String),
    #[error("cluster {cluster} has no pod {pod}")]
    NoSuchPod { cluster: String, pod: String },
    #[error("cluster {cluster} has no node {node}")]
    NoSuchNode { cluster: String, node: String },
    #[error("program {0} is missing: run `cargo build --bins`")]
    NoProgram(PathBuf),
    #[error("{program} does not respond at {socket}; the end of its log:\n{log}")]
    Unresponsive {
        program: String,
        socket: PathBuf,
        log: String,
    },
    #[error("{program} failed:\n{output}")]
    Failed { program: String, output: String },
    #[error("{reason}\nThe ends of all logs:\n{logs}")]
    NotReady { reason: String, logs: String },
    #[error("cannot create certificates")]
    Certificates(#[from] rcgen::Error),
    #[error("cannot {action} {path}")]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{path}: {reason}")]
    Manifest { path: PathBuf, reason: String },
    #[error(
        "node {node} of the lab has no host left for pod {pod}: build the lab with more pods per node"
    )]
    NoHost { node: String, pod: String },
}

impl DeploymentError {
    pub(super) fn unresponsive(program: &str, socket: &Path, log: &str) -> Self {
        Self::Unresponsive {
            program: program.to_owned(),
            socket: socket.to_owned(),
            log: last_lines(log),
        }
    }

    pub(crate) fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File {
            action,
            path: path.to_owned(),
            source,
        }
    }
}
