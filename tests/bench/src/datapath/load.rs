//! The TCP load of the datapath benchmark: an echo server and a client that waits for each reply.
//!
//! Both run as processes on hosts of the lab, and on the same CPU. Otherwise the result would depend on the
//! scheduler.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use landbridge_lab::Host;
use rustix::buffer::spare_capacity;
use rustix::event::epoll;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, sockopt};
use rustix::thread::{CpuSet, sched_setaffinity};
use serde::{Deserialize, Serialize};

/// The server discards data that starts with this byte, and echoes anything else.
const DISCARD: u8 = 0xff;
/// The request of an exchange.
const MESSAGE: [u8; 64] = [7; 64];
const BACKLOG: i32 = 4096;
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(50);
/// Longest time until all servers answer.
const START_TIMEOUT: Duration = Duration::from_mins(5);

/// The operation that a client repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Mode {
    /// Connect, then reset the connection
    Connect,
    /// Connect, send 64 bytes, receive them, then reset the connection
    ConnectExchange,
    /// Send 64 bytes and receive them, on one connection
    Exchange,
    /// Send as much as possible, on one connection
    Bulk,
}

#[derive(clap::Subcommand)]
pub(crate) enum Side {
    /// Echo data until killed
    Server {
        /// Addresses to listen on
        addresses: Vec<SocketAddr>,
    },
    /// Measure, and print the result as JSON
    Client {
        mode: Mode,
        /// Address of the server
        to: SocketAddr,
        /// Duration of the measurement
        milliseconds: u64,
    },
    /// Wait until servers at successive addresses answer
    Await {
        /// Address of the first server
        first: SocketAddrV4,
        /// Number of servers
        count: u32,
    },
}

/// The result of a client.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct LoadResult {
    /// Operations per second. For [`Mode::Bulk`], bytes per second.
    pub(crate) rate: f64,
    /// The median time of an operation, in microseconds.
    pub(crate) p50: f64,
    pub(crate) p95: f64,
    pub(crate) p99: f64,
    /// The number of failed operations.
    pub(crate) errors: u64,
}

impl Side {
    pub(crate) fn run(self) -> Result<()> {
        pin()?;
        match self {
            Self::Server { addresses } => serve(&addresses),
            Self::Client {
                mode,
                to,
                milliseconds,
            } => {
                let result = drive(mode, to, Duration::from_millis(milliseconds))?;
                println!("{}", serde_json::to_string(&result)?);
                Ok(())
            }
            Self::Await { first, count } => {
                let deadline = Instant::now() + START_TIMEOUT;
                for number in 0..count {
                    let address = Ipv4Addr::from_bits(first.ip().to_bits() + number);
                    wait_for_answer(SocketAddrV4::new(address, first.port()).into(), deadline)?;
                }
                Ok(())
            }
        }
    }
}

/// Runs a client on a host, and waits for its result.
pub(crate) fn client(
    host: &Host,
    mode: Mode,
    to: SocketAddr,
    time: Duration,
) -> Result<LoadResult> {
    let mode = clap::ValueEnum::to_possible_value(&mode).expect("all modes have a name");
    let own = std::env::current_exe().context("cannot find this program's own file")?;
    let mut command = host.command(own)?;
    command.args([
        "load",
        "client",
        mode.get_name(),
        &to.to_string(),
        &time.as_millis().to_string(),
    ]);
    let output = command.output().context("cannot start a client")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "the client of {to} in {} failed: {}",
        host.name(),
        errors.trim()
    );
    let result: LoadResult =
        serde_json::from_slice(&output.stdout).context("cannot read the result of a client")?;
    ensure!(
        result.errors == 0,
        "{} operations ({mode:?}) to {to} failed: {}",
        result.errors,
        errors.trim()
    );
    Ok(result)
}

/// Pins the process to the last CPU.
pub(super) fn pin() -> Result<()> {
    let last = std::thread::available_parallelism()
        .context("cannot count the CPUs")?
        .get()
        - 1;
    let mut set = CpuSet::new();
    set.set(last);
    sched_setaffinity(None, &set).with_context(|| format!("cannot run on CPU {last}"))
}

fn serve(addresses: &[SocketAddr]) -> Result<()> {
    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let mut sockets: Vec<Option<OwnedFd>> = Vec::new();
    for address in addresses {
        let listener = socket(address, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)?;
        sockopt::set_socket_reuseaddr(&listener, true)?;
        net::bind(&listener, address).with_context(|| format!("cannot listen on {address}"))?;
        net::listen(&listener, BACKLOG)?;
        watch(&poll, listener, &mut sockets)?;
    }
    let listeners = sockets.len();
    let mut events = Vec::with_capacity(256);
    let mut buffer = vec![0; 1 << 16];
    loop {
        events.clear();
        epoll::wait(&poll, spare_capacity(&mut events), None)?;
        for event in &events {
            let index = usize::try_from(event.data.u64()).expect("the value is an index");
            if index < listeners {
                let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
                while let Some(accepted) = sockets[index]
                    .as_ref()
                    .map(|listener| net::accept_with(listener, flags))
                {
                    match accepted {
                        Ok(stream) => {
                            sockopt::set_tcp_nodelay(&stream, true)?;
                            watch(&poll, stream, &mut sockets)?;
                        }
                        // The client has already closed the connection.
                        Err(Errno::CONNABORTED) => {}
                        Err(_) => break,
                    }
                }
            } else if sockets[index]
                .as_ref()
                .is_some_and(|stream| !echo(stream, &mut buffer))
            {
                sockets[index] = None;
            }
        }
        remove_closed(&mut sockets, listeners);
    }
}

/// Echoes received data. Returns false if the connection has ended.
fn echo(stream: &OwnedFd, buffer: &mut [u8]) -> bool {
    match net::recv(stream, &mut *buffer, RecvFlags::empty()) {
        Ok((0, _)) => false,
        Ok((len, _)) if buffer[0] == DISCARD => len > 0,
        Ok((len, _)) => net::send(stream, &buffer[..len], SendFlags::NOSIGNAL).is_ok(),
        Err(error) => error == Errno::AGAIN,
    }
}

/// Registers a socket with epoll. Its index in the list identifies it in events.
fn watch(poll: &OwnedFd, socket: OwnedFd, sockets: &mut Vec<Option<OwnedFd>>) -> Result<()> {
    let index = sockets.len();
    epoll::add(
        poll,
        &socket,
        epoll::EventData::new_u64(index as u64),
        epoll::EventFlags::IN,
    )?;
    sockets.push(Some(socket));
    Ok(())
}

/// Removes closed connections at the end of the list. That is enough, because few are open at the same time.
fn remove_closed(sockets: &mut Vec<Option<OwnedFd>>, listeners: usize) {
    while sockets.len() > listeners && sockets.last().is_some_and(Option::is_none) {
        sockets.pop();
    }
}

fn socket(to: &SocketAddr, flags: SocketFlags) -> Result<OwnedFd> {
    let family = if to.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    Ok(net::socket_with(family, SocketType::STREAM, flags, None)?)
}

fn connect(to: &SocketAddr) -> Result<TcpStream> {
    let socket = socket(to, SocketFlags::CLOEXEC)?;
    // With a reset instead of a normal close, the port does not stay in TIME_WAIT.
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    sockopt::set_tcp_nodelay(&socket, true)?;
    for timeout in [sockopt::Timeout::Recv, sockopt::Timeout::Send] {
        sockopt::set_socket_timeout(&socket, timeout, Some(REPLY_TIMEOUT))?;
    }
    net::connect(&socket, to)?;
    Ok(socket.into())
}

/// Waits until a server answers. Each attempt is short, because the kernel repeats a lost packet only after a second.
fn wait_for_answer(server: SocketAddr, deadline: Instant) -> Result<()> {
    let ask = || {
        let mut stream = TcpStream::connect_timeout(&server, ATTEMPT_TIMEOUT)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        exchange(&mut stream)
    };
    while let Err(error) = ask() {
        ensure!(
            Instant::now() < deadline,
            "{server} does not answer: {error:#}"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

fn exchange(stream: &mut TcpStream) -> Result<()> {
    stream.write_all(&MESSAGE)?;
    stream.read_exact(&mut [0; MESSAGE.len()])?;
    Ok(())
}

fn drive(mode: Mode, to: SocketAddr, time: Duration) -> Result<LoadResult> {
    // In nanoseconds, with three significant digits.
    let longest = u64::try_from(REPLY_TIMEOUT.as_nanos()).unwrap_or(u64::MAX);
    let mut times = Histogram::<u64>::new_with_bounds(1, longest, 3)?;
    let (mut errors, mut bytes) = (0, 0);
    let mut open = match mode {
        Mode::Exchange | Mode::Bulk => {
            Some(connect(&to).with_context(|| format!("cannot connect to {to}"))?)
        }
        Mode::Connect | Mode::ConnectExchange => None,
    };
    let block = vec![DISCARD; 1 << 16];
    let start = Instant::now();
    while start.elapsed() < time {
        let begin = Instant::now();
        let outcome = match (&mut open, mode) {
            (Some(stream), Mode::Bulk) => stream
                .write(&block)
                .map(|len| bytes += len as u64)
                .map_err(anyhow::Error::from),
            (Some(stream), _) => exchange(stream),
            (None, Mode::Connect) => connect(&to).map(drop),
            (None, _) => connect(&to).and_then(|mut stream| exchange(&mut stream)),
        };
        match outcome {
            Ok(()) => times
                .saturating_record(u64::try_from(begin.elapsed().as_nanos()).unwrap_or(u64::MAX)),
            Err(error) => {
                if errors == 0 {
                    eprintln!("{error:#}");
                }
                errors += 1;
            }
        }
    }
    let seconds = start.elapsed().as_secs_f64();
    #[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
    let (count, [p50, p95, p99]) = (
        if mode == Mode::Bulk {
            bytes as f64
        } else {
            times.len() as f64
        },
        [0.5, 0.95, 0.99].map(|quantile| times.value_at_quantile(quantile) as f64 / 1e3),
    );
    Ok(LoadResult {
        rate: count / seconds,
        p50,
        p95,
        p99,
        errors,
    })
}
