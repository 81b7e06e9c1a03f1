//! Members on loopback: a relay forwards the connections between them. Clients connect directly.

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use landbridge_lab::unused_port;
use tempfile::TempDir;
use tokio::sync::watch;

use super::processes::{Environment, Sockets};
use super::relay::{Cuts, Pids, Relay};
use crate::plan::{Fault, MEMBERS, ends};

pub(crate) struct Loopback {
    dir: TempDir,
    sockets: Vec<Sockets>,
    pids: Pids,
    cuts: watch::Sender<Cuts>,
}

fn free() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], unused_port()))
}

impl Loopback {
    /// Starts the relays as tasks of the current runtime.
    pub(crate) fn start() -> Self {
        let (pids, cuts) = (Pids::default(), watch::Sender::default());
        *pids.lock().unwrap() = vec![None; MEMBERS];
        let sockets = |number| {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            let (peer, advertised) = (free(), listener.local_addr().unwrap());
            let listener = listener.try_into().unwrap();
            Relay::spawn(listener, number, peer, Arc::clone(&pids), cuts.subscribe());
            Sockets {
                client: free(),
                peer,
                advertised,
            }
        };
        let sockets = (0..MEMBERS).map(sockets).collect();
        Self {
            dir: tempfile::tempdir().unwrap(),
            sockets,
            pids,
            cuts,
        }
    }

    /// Stops traffic from `from` to `to`.
    fn cut(&self, from: usize, to: usize) {
        self.cuts.send_if_modified(|cuts| cuts.insert((from, to)));
    }
}

impl Environment for Loopback {
    fn sockets(&self, member: usize) -> Sockets {
        self.sockets[member]
    }

    fn folder(&self, member: usize) -> PathBuf {
        self.dir.path().join(format!("member-{member}"))
    }

    fn command(&self, _: usize, program: &str) -> Command {
        Command::new(program)
    }

    fn has_started(&self, member: usize, pid: u32) {
        self.pids.lock().unwrap()[member] = Some(pid);
    }

    fn strike(&self, fault: Fault, member: usize) {
        match fault {
            Fault::CutOff(_) | Fault::Mute(_) | Fault::Deaf(_) => {
                for other in (0..MEMBERS).filter(|other| *other != member) {
                    if !matches!(fault, Fault::Deaf(_)) {
                        self.cut(member, other);
                    }
                    if !matches!(fault, Fault::Mute(_)) {
                        self.cut(other, member);
                    }
                }
            }
            Fault::Cable(cable) => {
                let (one, other) = ends(cable);
                self.cut(one, other);
                self.cut(other, one);
            }
            _ => unreachable!("{fault:?} cannot be simulated by relays"),
        }
    }

    fn mend(&self) {
        self.cuts.send_replace(Cuts::new());
    }
}
