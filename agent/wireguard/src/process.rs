//! Runs the userspace WireGuard process, which serves the agent's requests on the control socket.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use landbridge_daemon::{ActiveRun, CrashLog, LogArgs, chain, shutdown_signal, take_over_socket};
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities, set_no_new_privs};
use tokio::io::AsyncWriteExt as _;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::control::{self, Reply, Request, TIMEOUT};
use crate::device::Device;

/// How long the process waits for a request while it has no WireGuard device. After that, it exits
/// unless Kubernetes or systemd supervises it.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// The pause after `accept` fails, most likely because no file descriptor is available.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The nice value that gives WireGuard priority over other programs, like packet processing in the
/// kernel. Otherwise a busy node would delay health probes until it is considered dead.
const NICE: i32 = -15;

/// Run WireGuard in user space, on nodes without kernel support
///
/// The process receives its interface, key and peers from the agent, and keeps working if the agent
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

/// Runs the WireGuard process until a signal stops it or its TUN interface is deleted.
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

/// Serves the agent's control requests, one at a time, until a shutdown signal arrives.
///
/// An unsupervised process also exits when its interface is deleted or it stays without a device.
/// A supervised process keeps waiting for the agent to start a new device.
async fn serve(args: &Args) -> anyhow::Result<()> {
    let mut signal = pin!(shutdown_signal().context("cannot listen for signals")?);
    let path = control::socket(&args.dir);
    let listen =
        || take_over_socket(&path).with_context(|| format!("cannot listen at {}", path.display()));
    let mut listener = listen()?;

    let mut device: Option<Device> = None;
    let crash_log = CrashLog::new(&args.dir);
    // Track crashes only while a WireGuard device exists, because an idle process carries no traffic.
    let mut active_run: Option<ActiveRun> = None;

    loop {
        let is_idle = device.is_none();
        tokio::select! {
            _ = &mut signal => break,
            accepted = listener.accept() => {
                let Ok((mut stream, _)) = accepted else {
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                };
                let Ok(request) = timeout(TIMEOUT, Request::receive(&mut stream)).await else {
                    continue;
                };
                let reply = reply_to(request, &mut device, args).await;
                if device.is_some() {
                    active_run.get_or_insert_with(|| crash_log.start_run());
                }

                // Write errors are ignored: an agent that has disconnected repeats its request.
                let _ = timeout(TIMEOUT, stream.write_all(&serde_json::to_vec(&reply)?)).await;
            }
            Some(()) = async { device.as_mut()?.ended().await; Some(()) } => {
                info!("the WireGuard interface is gone");
                if !args.supervised {
                    break;
                }
                device = None;
                if let Some(active_run) = active_run.take() {
                    active_run.finish();
                }
            }
            () = sleep(IDLE_TIME), if is_idle => {
                if !args.supervised {
                    break;
                }
                // Recreate the control socket if nothing listens on it. This happens when another
                // process has replaced the socket file and then exited.
                if UnixStream::connect(&path).is_err() {
                    listener = listen()?;
                }
            }
        }
    }

    if let Some(active_run) = active_run {
        active_run.finish();
    }
    Ok(())
}

/// Executes a control request, and returns a reply with the outcome and the state of this process.
async fn reply_to(
    request: io::Result<(Request, Vec<OwnedFd>)>,
    device: &mut Option<Device>,
    args: &Args,
) -> Reply {
    let mut reply = handle(request, device).await.unwrap_or_else(|error| Reply {
        error: Some(chain(&error)),
        ..Reply::default()
    });
    reply.interface = device.as_ref().map(|device| device.interface);
    env!("CARGO_PKG_VERSION").clone_into(&mut reply.version);
    reply.is_supervised = args.supervised;
    reply
}

/// Starts, changes or reads the WireGuard device, as the control request demands.
async fn handle(
    request: io::Result<(Request, Vec<OwnedFd>)>,
    device: &mut Option<Device>,
) -> io::Result<Reply> {
    let (request, fds) = request?;
    let mut reply = Reply::default();

    match (request, device.as_mut()) {
        (
            Request::Start {
                interface,
                mtu,
                key,
            },
            _,
        ) => {
            let [tun, udp]: [OwnedFd; 2] = fds
                .try_into()
                .map_err(|_| io::Error::other("a device needs an interface and a socket"))?;
            *device = Some(Device::start(tun, udp, interface, mtu, &key).await?);
            info!(interface, mtu, "WireGuard runs in user space");
        }
        (Request::SetKey(key), Some(device)) => device.set_key(&key).await?,
        (Request::Change(changes), Some(device)) => device.change(&changes).await?,
        (Request::Read, Some(device)) => reply.peers = device.peers().await,
        // Ignore other requests while there is no WireGuard device. The agent notices this,
        // because the reply names no interface.
        (_, None) => {}
    }
    Ok(reply)
}
