//! Runs the userspace WireGuard process, which serves the agent's requests on the control socket.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;
use std::{fs, io};

use anyhow::Context as _;
use clap::Parser;
use landbridge_daemon::{ActiveRun, CrashLog, LogArgs, chain, shutdown_signal, take_over_socket};
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities, set_no_new_privs};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::control::{self, Reply, Request, TIMEOUT};
use crate::device::{Device, Selection};
use crate::forwarder::{ForwarderThread, Handover};

/// How long the process waits for a request while it has nothing to do. After that, it exits
/// unless Kubernetes or systemd supervises it.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// The pause after `accept` fails, most likely because no file descriptor is available.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The nice value that gives WireGuard priority over other programs, like packet processing in the
/// kernel. Otherwise a busy node would delay health probes until it is considered dead.
const NICE: i32 = -15;

/// Run WireGuard in user space, and forward encrypted traffic through border nodes
///
/// The process receives its configuration from the agent, and keeps working if the agent
/// stops. It stays idle on nodes that do not need it.
#[derive(Debug, Parser)]
#[command(
    name = "landbridge-wireguard",
    version,
    after_help = "Example:\n  landbridge-wireguard --dir /run/landbridge/wireguard"
)]
pub struct Args {
    /// Directory shared with the agent: `wireguard`, next to the agent's --socket
    #[arg(
        long,
        env = "LANDBRIDGE_WIREGUARD_DIR",
        value_name = "DIR",
        default_value = "/run/landbridge/wireguard"
    )]
    dir: PathBuf,
    /// Keep running when the interface is removed. Use this if Kubernetes or systemd restarts the
    /// process
    #[arg(long, env = "LANDBRIDGE_WIREGUARD_SUPERVISED")]
    supervised: bool,
    /// Run a liveness probe: exit with status 1 if the agent has marked this container's process as
    /// unresponsive
    #[arg(long)]
    liveness_probe: bool,
    #[command(flatten)]
    pub log: LogArgs,
}

/// Runs the WireGuard process until a signal stops it or it is no longer needed.
///
/// # Errors
/// If the control socket cannot be created.
pub fn run(args: &Args) -> anyhow::Result<()> {
    if args.liveness_probe {
        return CrashLog::new(&args.dir).check_liveness();
    }

    // Raising the priority fails without `CAP_SYS_NICE`. Ignore that, and rely on the container's
    // CPU weight.
    let _ = rustix::process::setpriority_process(None, NICE);

    let no_capabilities = CapabilitySet::empty();
    set_capabilities(
        None,
        CapabilitySets {
            effective: no_capabilities,
            permitted: no_capabilities,
            inheritable: no_capabilities,
        },
    )?;
    set_no_new_privs(true)?;

    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(serve(args))
}

/// The parts of the process that carry traffic.
#[derive(Default)]
struct Parts {
    device: Option<Device>,
    forwarder: Option<ForwarderThread>,
}

/// Serves the agent's control requests, one at a time, until a shutdown signal arrives.
///
/// An unsupervised process also exits when its last part ends or it stays without one. A supervised
/// process keeps waiting for the agent to start a new part.
async fn serve(args: &Args) -> anyhow::Result<()> {
    let mut signal = pin!(shutdown_signal().context("cannot listen for signals")?);
    let mut parts = Parts {
        device: None,
        forwarder: take_over_forwarder(&args.dir),
    };

    let path = control::socket(&args.dir);
    let listen =
        || take_over_socket(&path).with_context(|| format!("cannot listen at {}", path.display()));
    let mut listener = listen()?;
    let socket_id = || fs::metadata(&path).ok().map(|metadata| metadata.ino());
    let mut own_socket_id = socket_id();

    let crash_log = CrashLog::new(&args.dir);
    let mut active_run: Option<ActiveRun> = None;

    loop {
        // Track crashes only while a part runs, because an idle process carries no traffic.
        let is_idle = parts.is_idle();
        if !is_idle {
            active_run.get_or_insert_with(|| crash_log.start_run());
        } else if let Some(active_run) = active_run.take() {
            active_run.finish();
        }

        tokio::select! {
            _ = &mut signal => break,
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => parts.serve_request(stream, args).await,
                Err(_) => sleep(ACCEPT_PAUSE).await,
            },
            () = parts.remove_next_to_end() => {
                if parts.is_idle() && !args.supervised {
                    break;
                }
            }
            () = sleep(IDLE_TIME), if is_idle || parts.forwarder.is_some() => {
                // Recreate the control socket if nothing listens on it. This happens when another
                // process has replaced the socket file and then exited.
                if socket_id() != own_socket_id && UnixStream::connect(&path).is_err() {
                    listener = listen()?;
                    own_socket_id = socket_id();
                }

                // No agent can reach this forwarder, and it keeps its successor from the port.
                if socket_id() != own_socket_id && parts.forwarder.take().is_some() {
                    warn!("another process has the control socket, so the forwarder stops");
                }
                if parts.is_idle() && !args.supervised {
                    break;
                }
            }
        }
    }

    if let Some(active_run) = active_run {
        active_run.finish();
    }
    Ok(())
}

/// Continues the forwarder of the process that this one replaces, if there is one.
fn take_over_forwarder(folder: &Path) -> Option<ForwarderThread> {
    let (reply, mut fds) = Request::HandOver.exchange(folder, &[]).ok()?;

    let forwarder = ForwarderThread::take_over(fds.pop()?, reply.handover?)
        .inspect_err(|error| warn!(%error, "cannot take over the forwarder"))
        .ok()?;
    info!("took over the forwarder from the previous process");
    Some(forwarder)
}

impl Parts {
    const fn is_idle(&self) -> bool {
        self.device.is_none() && self.forwarder.is_none()
    }

    /// Waits until the device or the forwarder ends by itself, and removes it. This is cancel safe.
    async fn remove_next_to_end(&mut self) {
        tokio::select! {
            Some(()) = async { self.device.as_ref()?.ended().await; Some(()) } => {
                info!("the WireGuard interface is gone");
                self.device = None;
            }
            Some(()) = async { self.forwarder.as_ref()?.ended().await; Some(()) } => {
                self.forwarder = None;
            }
            else => std::future::pending().await,
        }
    }

    /// Executes a control request, and replies with the outcome and the state of this process.
    async fn serve_request(&mut self, mut stream: tokio::net::UnixStream, args: &Args) {
        let Ok(request) = timeout(TIMEOUT, Request::receive(&mut stream)).await else {
            return;
        };

        let mut reply = Reply::default();
        let outcome = match request {
            Ok((request, fds)) => self.handle(request, fds, &mut reply).await,
            Err(error) => Err(error),
        };
        reply.error = outcome.as_ref().err().map(|error| chain(error));
        reply.interface = self.device.as_ref().map(|device| device.interface);
        env!("CARGO_PKG_VERSION").clone_into(&mut reply.version);
        reply.is_supervised = args.supervised;
        reply.has_idle_peers = true;

        // Write errors are ignored: an agent that has disconnected repeats its request.
        let fds: Vec<_> = outcome.iter().flatten().map(AsFd::as_fd).collect();
        let _ = timeout(TIMEOUT, reply.send(&mut stream, &fds)).await;
    }

    /// Starts, changes or reads a part. Returns the file descriptor to send with the reply, if any.
    ///
    /// A request for a part that is not running is ignored. The agent notices this, because the reply
    /// lacks that part.
    async fn handle(
        &mut self,
        request: Request,
        mut fds: Vec<OwnedFd>,
        reply: &mut Reply,
    ) -> io::Result<Option<OwnedFd>> {
        let is_for_forwarder = matches!(
            request,
            Request::Forward(_) | Request::CutLinks(_) | Request::ReadForwarder
        );

        match (request, &self.device, &self.forwarder) {
            (
                Request::Start {
                    interface,
                    mtu,
                    key,
                },
                ..,
            ) => {
                let [tun, udp]: [OwnedFd; 2] = fds
                    .try_into()
                    .map_err(|_| io::Error::other("a device needs an interface and a socket"))?;
                self.device = Some(Device::start(tun, udp, interface, mtu, &key).await?);
                info!(interface, mtu, "WireGuard runs in user space");
            }
            (Request::SetKey(key), Some(device), _) => device.set_key(key).await?,
            (Request::Change(changes), Some(device), _) => device.change(changes).await?,
            (Request::Read, Some(device), _) => reply.peers = device.peers(Selection::All).await?,
            (Request::ReadActive, Some(device), _) => {
                reply.peers = device.peers(Selection::Awake).await?;
            }

            (Request::Forward(config), _, Some(forwarder)) => forwarder.configure(config).await,
            (Request::Forward(config), _, None) => {
                if let Some(socket) = fds.pop() {
                    self.forwarder = Some(ForwarderThread::start(socket, *config)?);
                    info!("the forwarder runs");
                }
            }
            (Request::CutLinks(cuts), _, Some(forwarder)) => forwarder.cut_links(cuts).await,
            (Request::StopForwarder, _, Some(_)) => {
                self.stop_forwarder().await;
            }
            (Request::HandOver, ..) => {
                let (handover, socket) = self.stop_forwarder().await.unzip();
                reply.handover = handover;
                return Ok(socket);
            }
            _ => {}
        }

        if is_for_forwarder && let Some(forwarder) = &self.forwarder {
            reply.forwarder = forwarder.status().await;
        }
        Ok(None)
    }

    /// Waits until the forwarder has stopped, and returns its state and its socket.
    async fn stop_forwarder(&mut self) -> Option<(Handover, OwnedFd)> {
        self.forwarder.take()?.hand_over().await
    }
}
