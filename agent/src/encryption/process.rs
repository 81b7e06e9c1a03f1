//! Starts and calls `landbridge-wireguard`, which runs the userspace device and the forwarder.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use landbridge_bpf_maps::WIREGUARD_MARK;
use landbridge_daemon::{CrashLog, Helper};
use landbridge_wireguard::control::{Reply, Request};
use rustix::io::Errno;
use rustix::net::sockopt::{set_socket_recv_buffer_size_force, set_socket_send_buffer_size_force};
use socket2::{Domain, Socket, Type};
use tokio::task::block_in_place;
use tokio::time::sleep;
use tracing::info;

pub(super) const NO_REPLY: &str = "landbridge-wireguard does not respond: restart it";

/// How long to wait for `landbridge-wireguard` to start.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// The buffer size of the process's UDP sockets. It holds 10 ms of traffic at a few Gbit/s while the
/// process waits for a CPU.
const SOCKET_BYTES: usize = 4 << 20;

pub(super) struct WireGuardProcess {
    /// The directory that the agent shares with the process.
    folder: PathBuf,
    /// The processes that this agent has started.
    helper: Helper,
}

impl WireGuardProcess {
    pub(super) fn new(folder: PathBuf) -> Self {
        Self {
            helper: Helper::new("landbridge-wireguard", folder.clone()),
            folder,
        }
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(super) fn collect_ended_processes(&mut self) {
        self.helper.reap();
    }

    /// Returns the state of the process, or `None` if it is not running or was started by another
    /// version of the agent.
    pub(super) fn state(&mut self) -> anyhow::Result<Option<Reply>> {
        match send_or_kill(&Request::Read, &self.folder, &[]) {
            Ok(reply) => Ok(Some(reply)
                .filter(|reply| reply.is_supervised || reply.version == env!("CARGO_PKG_VERSION"))),
            Err(error) if is_timeout(&error) => {
                // The process does not reply, so kill every instance that this agent has started. The
                // crash log, which normally identifies the hung process, cannot identify an idle one.
                self.helper.kill_all()?;
                Err(error).context(NO_REPLY)
            }
            Err(_) => Ok(None),
        }
    }

    /// Starts the process, unless a suitable one is running.
    pub(super) async fn ensure_running(&mut self) -> anyhow::Result<()> {
        self.collect_ended_processes();
        if self.state()?.is_some() {
            return Ok(());
        }

        let pid = self.helper.start()?;
        info!(pid, "started landbridge-wireguard");

        let deadline = Instant::now() + START_TIMEOUT;
        while self.state()?.is_none() {
            ensure!(
                Instant::now() < deadline,
                "{} does not start, or its version differs from the agent's",
                self.helper.program_path()?.display()
            );
            sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }
}

/// Sends a request to the process, and kills the process if it hangs. A hung process holds its UDP
/// ports, which would prevent a replacement from starting.
pub(super) fn send_or_kill(
    request: &Request,
    folder: &Path,
    fds: &[BorrowedFd<'_>],
) -> io::Result<Reply> {
    block_in_place(|| {
        let reply = request.send(folder, fds);

        // Treat the process as hung only if a read request times out, because a request that updates
        // many peers can be slow. A hang during an update is still detected, because the next update
        // starts with a read.
        if matches!(
            request,
            Request::Read | Request::ReadActive | Request::ReadForwarder
        ) {
            let crash_log = CrashLog::new(folder);
            match &reply {
                Ok(_) => crash_log.clear_hang(),
                Err(error) if is_timeout(error) => {
                    crash_log.record_hang();
                    crash_log.kill_hanging_processes();
                }
                Err(_) => {}
            }
        }
        reply
    })
}

pub(super) fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock
    )
}

/// Opens a socket for encrypted traffic, with the options that the process lacks the privileges for.
pub(super) fn encrypted_socket(port: u16) -> io::Result<Socket> {
    let socket = udp_socket(port)?;
    socket.set_mark(WIREGUARD_MARK)?;
    set_socket_recv_buffer_size_force(&socket, SOCKET_BYTES)?;
    set_socket_send_buffer_size_force(&socket, SOCKET_BYTES)?;
    Ok(socket)
}

/// Binds a non-blocking UDP socket to the wildcard address, dual-stack if the kernel has IPv6.
pub(super) fn udp_socket(port: u16) -> io::Result<Socket> {
    let new = |domain| Socket::new(domain, Type::DGRAM.nonblocking(), None);
    let (socket, any) = match new(Domain::IPV6) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
            (new(Domain::IPV4)?, IpAddr::from(Ipv4Addr::UNSPECIFIED))
        }
        socket => (
            socket.and_then(|socket| socket.set_only_v6(false).map(|()| socket))?,
            Ipv6Addr::UNSPECIFIED.into(),
        ),
    };
    socket.bind(&SocketAddr::new(any, port).into())?;
    Ok(socket)
}
