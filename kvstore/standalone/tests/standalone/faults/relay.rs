//! A relay between members. It can stop the traffic in one direction.
//!
//! ```text
//! process ─► port of the relay for a member ─► which member owns the socket? ─► the member's own port
//! ```
//!
//! Like a bad cable, it delays the traffic: connections stay open, and nothing is lost.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OnceCell, watch};
use tokio::task::spawn_blocking;

/// Pairs of members: the second receives nothing from the first.
pub(crate) type Cuts = BTreeSet<(usize, usize)>;

/// Process IDs of the members.
pub(crate) type Pids = Arc<Mutex<Vec<Option<u32>>>>;

/// Forwards connections to a member.
#[derive(Debug)]
pub(crate) struct Relay {
    to: usize,
    target: SocketAddr,
    pids: Pids,
    cuts: watch::Receiver<Cuts>,
}

/// The other end of a connection to a relay.
struct Caller {
    socket: SocketAddr,
    /// Looked up only during a cut. On a busy machine, that takes longer than members wait, and they would connect again and again.
    member: OnceCell<usize>,
}

impl Relay {
    pub(crate) fn spawn(
        listener: TcpListener,
        to: usize,
        target: SocketAddr,
        pids: Pids,
        cuts: watch::Receiver<Cuts>,
    ) {
        let this = Arc::new(Self {
            to,
            target,
            pids,
            cuts,
        });
        tokio::spawn(async move {
            while let Ok((stream, from)) = listener.accept().await {
                let this = Arc::clone(&this);
                // The members reconnect after an error.
                tokio::spawn(async move { drop(this.pass(stream, from).await) });
            }
        });
    }

    async fn pass(self: &Arc<Self>, stream: TcpStream, socket: SocketAddr) -> io::Result<()> {
        let caller = Caller {
            socket,
            member: OnceCell::new(),
        };
        self.open(&caller, false).await?;
        let onward = TcpStream::connect(self.target).await?;
        let ((from_read, from_write), (to_read, to_write)) =
            (stream.into_split(), onward.into_split());
        tokio::select! {
            ended = self.copy(from_read, to_write, &caller, false) => ended,
            ended = self.copy(to_read, from_write, &caller, true) => ended,
        }
    }

    /// Waits until traffic from the caller is allowed, or to it.
    async fn open(self: &Arc<Self>, caller: &Caller, is_reply: bool) -> io::Result<()> {
        if self.cuts.borrow().is_empty() {
            return Ok(());
        }
        let look_up = || async {
            let (this, socket) = (Arc::clone(self), caller.socket);
            spawn_blocking(move || this.owner(socket))
                .await
                .ok()
                .flatten()
                .ok_or(io::ErrorKind::NotFound)
        };
        let member = *caller.member.get_or_try_init(look_up).await?;
        let cut = if is_reply {
            (self.to, member)
        } else {
            (member, self.to)
        };
        // The sender exists as long as the processes.
        let _ = self
            .cuts
            .clone()
            .wait_for(|cuts| !cuts.contains(&cut))
            .await;
        Ok(())
    }

    async fn copy(
        self: &Arc<Self>,
        mut read: OwnedReadHalf,
        mut write: OwnedWriteHalf,
        caller: &Caller,
        is_reply: bool,
    ) -> io::Result<()> {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let len = read.read(&mut buffer).await?;
            self.open(caller, is_reply).await?;
            if len == 0 {
                return Ok(());
            }
            write.write_all(&buffer[..len]).await?;
        }
    }

    /// The member that owns a socket.
    fn owner(&self, socket: SocketAddr) -> Option<usize> {
        let port = format!("{:04X}", socket.port());
        let sockets = fs::read_to_string("/proc/net/tcp").ok()?;
        let inode = sockets.lines().skip(1).find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let own = fields.get(1)?.rsplit_once(':')?.1;
            (own == port)
                .then(|| fields.get(9).copied())
                .flatten()
                .filter(|inode| *inode != "0")
        })?;
        let link = format!("socket:[{inode}]");
        let pids = self.pids.lock().unwrap().clone();
        pids.into_iter().position(|pid| {
            let descriptors = pid.and_then(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok());
            descriptors
                .into_iter()
                .flatten()
                .flatten()
                .any(|descriptor| {
                    fs::read_link(descriptor.path())
                        .is_ok_and(|target| target.as_os_str() == link.as_str())
                })
        })
    }
}
