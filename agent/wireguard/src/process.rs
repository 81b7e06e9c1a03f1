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

/// How long a process without a device waits for a request.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// The process gets priority over other programs, as packet processing does in the kernel.
/// Otherwise a busy node would delay health probes until it is considered dead.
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
/// If it cannot listen in its directory.
pub fn run(args: &Args) -> anyhow::Result<()> {
    if args.liveness_probe {
        return CrashLog::new(&args.dir).check_liveness();
    }

    // This fails without `CAP_SYS_NICE`, in which case the container's CPU weight applies.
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

async fn serve(args: &Args) -> anyhow::Result<()> {
    let mut signal = pin!(shutdown_signal().context("cannot listen for signals")?);
    let path = control::socket(&args.dir);
    let listen =
        || take_over_socket(&path).with_context(|| format!("cannot listen at {}", path.display()));
    let mut listener = listen()?;

    let mut device: Option<Device> = None;
    let crash_log = CrashLog::new(&args.dir);
    // Only a process with a device carries traffic, so the end of an idle process is not a crash.
    let mut run: Option<ActiveRun> = None;

    loop {
        let is_idle = device.is_none();
        tokio::select! {
            _ = &mut signal => break,
            Ok((mut stream, _)) = listener.accept() => {
                let Ok(request) = timeout(TIMEOUT, Request::receive(&mut stream)).await else {
                    continue;
                };
                let mut reply = handle(request, &mut device).await.unwrap_or_else(|error| Reply {
                    error: Some(chain(&error)),
                    ..Reply::default()
                });
                if device.is_some() {
                    run.get_or_insert_with(|| crash_log.start_run());
                }
                reply.interface = device.as_ref().map(|device| device.interface);
                env!("CARGO_PKG_VERSION").clone_into(&mut reply.version);
                reply.is_supervised = args.supervised;

                // Write errors are ignored: an agent that has disconnected repeats its request.
                let _ = timeout(TIMEOUT, stream.write_all(&serde_json::to_vec(&reply)?)).await;
            }
            Some(()) = async { device.as_mut()?.ended().await; Some(()) } => {
                info!("the WireGuard interface is gone");
                if !args.supervised {
                    break;
                }
                device = None;
                if let Some(run) = run.take() {
                    run.finish();
                }
            }
            () = sleep(IDLE_TIME), if is_idle => match args.supervised {
                false => break,
                // The process that took over the control socket has exited, so listen again.
                true if UnixStream::connect(&path).is_err() => listener = listen()?,
                true => {}
            },
        }
    }

    if let Some(run) = run {
        run.finish();
    }
    Ok(())
}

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
        // A reply without an interface tells the agent that there is no device.
        (_, None) => {}
    }
    Ok(reply)
}
