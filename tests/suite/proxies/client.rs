//! Sockets in a pod. This test binary runs there again, and takes one order per line.

use std::env;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

use landbridge_lab::Host;

const VARIABLE: &str = "LANDBRIDGE_TEST_PROXY_CLIENT";
const TEST: &str = "proxies::translation_in_sockets_follows_the_model";
/// Marks replies in the output of the test.
const PREFIX: &str = "reply:";
/// How long an answer may take, and how long the client listens for one that should not come.
const PATIENCE: Duration = Duration::from_secs(10);
const GLANCE: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Tcp,
    ConnectedUdp,
    UnconnectedUdp,
}

pub(super) struct Client {
    process: Child,
    replies: BufReader<ChildStdout>,
}

impl Client {
    pub(super) fn start(pod: &Host) -> Self {
        let mut command = pod.command(env::current_exe().unwrap()).unwrap();
        command
            .args(["--exact", TEST, "--nocapture"])
            .env(VARIABLE, "1");
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        Self {
            replies: BufReader::new(process.stdout.take().unwrap()),
            process,
        }
    }

    fn order(&mut self, order: &str) -> Option<usize> {
        writeln!(self.process.stdin.as_ref().unwrap(), "{order}").unwrap();
        let mut lines = (&mut self.replies).lines().map(Result::unwrap);
        let reply = lines.find_map(|line| Some(line.split_once(PREFIX)?.1.to_owned()));
        reply
            .unwrap_or_else(|| panic!("the client ended at {order:?}"))
            .parse()
            .ok()
    }

    /// Returns the number of a new socket, or `None` if it cannot connect.
    pub(super) fn open(&mut self, kind: Kind, to: SocketAddr) -> Option<usize> {
        self.order(&format!("{kind:?} {to}"))
    }

    /// Sends one request. Returns the byte of the answer.
    pub(super) fn ask(&mut self, socket: usize, is_patient: bool) -> Option<u8> {
        let verb = if is_patient { "wait" } else { "glance" };
        self.order(&format!("{verb} {socket}"))
            .map(|name| name.try_into().unwrap())
    }

    pub(super) fn close(&mut self, socket: usize) {
        self.order(&format!("close {socket}"));
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

enum Socket {
    Stream(TcpStream),
    Datagram {
        socket: UdpSocket,
        is_connected: bool,
    },
}

impl Socket {
    /// A UDP socket gets a port by its `number`: with that of a closed one, it would continue its session.
    fn open(kind: &str, to: SocketAddr, number: usize) -> io::Result<Self> {
        if kind == "Tcp" {
            return TcpStream::connect_timeout(&to, PATIENCE).map(Self::Stream);
        }
        let (socket, is_connected) = (
            UdpSocket::bind(format!("0.0.0.0:{}", 10_000 + number))?,
            kind == "ConnectedUdp",
        );
        if is_connected {
            socket.connect(to)?;
        }
        Ok(Self::Datagram {
            socket,
            is_connected,
        })
    }

    /// Panics if the application sees another address than `to`.
    fn ask(&mut self, to: SocketAddr, timeout: Duration) -> io::Result<u8> {
        let mut name = [0];
        let from = match self {
            Self::Stream(stream) => {
                stream.set_read_timeout(Some(timeout))?;
                stream
                    .write_all(b"?")
                    .and_then(|()| stream.read_exact(&mut name))?;
                stream.peer_addr()?
            }
            Self::Datagram {
                socket,
                is_connected,
            } => {
                // The refusal of an earlier request may have come late.
                socket.take_error()?;
                socket.set_read_timeout(Some(timeout))?;
                if *is_connected {
                    socket.send(b"?")
                } else {
                    socket.send_to(b"?", to)
                }?;
                socket.recv_from(&mut name)?.1
            }
        };
        assert_eq!(from, to);
        Ok(name[0])
    }
}

/// If this process is a client, follows its orders until they end, and returns true.
pub(super) fn run_if_asked() -> bool {
    if env::var_os(VARIABLE).is_none() {
        return false;
    }
    let mut sockets: Vec<Option<(Socket, SocketAddr)>> = Vec::new();
    for line in io::stdin().lines().map(Result::unwrap) {
        let (verb, argument) = line.split_once(' ').unwrap();
        let reply = match (verb, argument.parse::<usize>()) {
            ("close", Ok(number)) => sockets[number].take().map(|_| number),
            (_, Ok(number)) => {
                let (socket, to) = sockets[number].as_mut().unwrap();
                socket
                    .ask(*to, if verb == "wait" { PATIENCE } else { GLANCE })
                    .ok()
                    .map(usize::from)
            }
            (kind, Err(_)) => {
                let to = argument.parse().unwrap();
                Socket::open(kind, to, sockets.len()).ok().map(|socket| {
                    sockets.push(Some((socket, to)));
                    sockets.len() - 1
                })
            }
        };
        println!(
            "{PREFIX}{}",
            reply.map_or_else(String::new, |number| number.to_string())
        );
    }
    true
}
