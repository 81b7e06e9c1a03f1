//! `clusterctl forward`: gives programs on this machine access to a cluster's APIs.

use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream as BlockingStream;
use std::path::{Path, PathBuf};
use std::{fs, path};

use anyhow::{Context as _, bail};
use axum::serve::Listener;
use clap::Args;
use landbridge_output::{eprintln, escaped, print_line};
use tokio::io::copy_bidirectional;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use crate::client::admin::{Connection, Target};
use crate::client::contexts::{Access, Contexts};
use crate::runtime;
use crate::terminal::signals::Signals;

/// The maximum number of concurrent connections. Further clients wait to be accepted.
const MAX_CONNECTIONS: usize = 100;

/// Forward a cluster's flow relay to a local Unix socket, for the Hubble CLI
///
/// The socket also exposes the admin API, so only its owner can open it. It is removed when the
/// command exits.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Forward {
    /// A kubeconfig context or a configured cluster name
    #[arg(value_name = "CLUSTER")]
    cluster: String,
    /// Path of the socket to create
    #[arg(value_name = "PATH")]
    socket: PathBuf,
    #[command(flatten)]
    contexts: Contexts,
}

const EXAMPLES: &str = "\
Examples:
  # Use the Hubble CLI with a cluster from your kubeconfig
  clusterctl forward paris /tmp/paris.sock &
  hubble observe --server unix:///tmp/paris.sock --follow";

/// Removes the socket file when it is dropped.
struct SocketGuard<'a>(&'a Path);

impl Drop for SocketGuard<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.0);
    }
}

impl Forward {
    /// Creates the Unix socket and forwards its connections to the cluster until interrupted.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let context = self.contexts.find(&self.cluster)?;
        let socket = path::absolute(&self.socket).context("PATH")?;
        let display_path = escaped(&socket.display().to_string());

        runtime()?.block_on(async {
            let mut signals = Signals::new()?;
            let target = Target::find(&context.access).await?;
            // Connect once up front, because an error is clearer now than when a client connects.
            let unreachable = || {
                format!(
                    "cluster {} does not respond at {}",
                    context.name, context.access
                )
            };
            drop(target.connect().await.with_context(unreachable)?);

            remove_unused(&socket)?;
            let mut listener = listen(&socket)
                .with_context(|| format!("cannot create the socket {display_path}"))?;
            let _socket = SocketGuard(&socket);
            print_line(format_args!(
                "forwarding {} to unix://{display_path}, until Ctrl-C",
                escaped(&context.name)
            ))?;

            tokio::select! {
                never = forward(&mut listener, &target, &context.access) => never,
                () = signals.next() => Ok(()),
            }
        })
    }
}

/// Deletes a stale socket left by a killed process. Fails if anything else exists at `path`.
fn remove_unused(path: &Path) -> anyhow::Result<()> {
    let display_path = path.display();
    match BlockingStream::connect(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused && is_socket(path) => {
            fs::remove_file(path)
                .with_context(|| format!("cannot replace the unused socket {display_path}"))
        }
        Ok(_) => bail!("another program serves {display_path}: end it, or use another path"),
        Err(_) if path.exists() => bail!("{display_path} exists: delete it, or use another path"),
        Err(error) => {
            Err(error).with_context(|| format!("cannot create the socket {display_path}"))
        }
    }
}

fn is_socket(path: &Path) -> bool {
    use std::os::unix::fs::FileTypeExt as _;
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
}

/// Creates a socket that only its owner can open.
fn listen(path: &Path) -> io::Result<UnixListener> {
    let previous_umask = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o177));
    let listener = UnixListener::bind(path);
    rustix::process::umask(previous_umask);
    listener
}

/// Forwards each connection on the local Unix socket to the cluster's apiserver. This function
/// never returns.
async fn forward(listener: &mut UnixListener, target: &Target, access: &Access) -> ! {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            (client, _) = Listener::accept(listener), if connections.len() < MAX_CONNECTIONS => {
                connections.spawn(serve(client, target.clone(), access.clone()));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve(mut client: UnixStream, target: Target, access: Access) {
    match connect(&target, &access).await {
        // Ignore I/O errors, because the client or the server may close the connection at any time.
        Ok(mut server) => drop(copy_bidirectional(&mut client, &mut server).await),
        Err(error) => eprintln!(
            "cannot connect to the cluster: {}",
            escaped(&format!("{error:#}"))
        ),
    }
}

async fn connect(target: &Target, access: &Access) -> anyhow::Result<Box<dyn Connection>> {
    if let Ok(connection) = target.connect().await {
        return Ok(connection);
    }
    // Look up the apiserver again and retry, because it may have moved to another pod.
    Ok(Target::find(access).await?.connect().await?)
}
