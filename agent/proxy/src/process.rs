//! The proxy from start to stop.
//!
//! ```text
//! handover ─► enter the namespace, drop privileges ─► serve ─► a signal, or a successor ─► finish open queries
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Parser;
use landbridge_bpf_loader::ProxyMaps;
use landbridge_daemon::{LogArgs, chain, shutdown_signal, take_over_socket};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{
    CapabilitySet, CapabilitySets, LinkNameSpaceType, move_into_link_name_space, set_capabilities,
    set_no_new_privs,
};
use socket2::{SockRef, Socket, Type};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::DropGuard;
use tracing::{info, warn};

use crate::control::{Folder, Handover, Request, Sender, TIMEOUT};
use crate::dns::{self, DnsProxy};
use crate::sockets::listen;

const INTERVAL: Duration = Duration::from_millis(100);
/// Longest wait for the answers to open queries, at the end. Resolvers wait as long.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The same without a successor, which cannot start before the end.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Run the proxy of a node: it enforces the rules for DNS in policies
///
/// It gets its rules and sockets from the agent, and then also works without it. To upgrade it, start the new one: it takes over
/// from the old one, which ends.
#[derive(Debug, Parser)]
#[command(
    name = "landbridge-proxy",
    version,
    after_help = "Example:\n  landbridge-proxy --dir /run/landbridge/proxy"
)]
pub struct Args {
    /// Directory that it shares with the agent: `proxy`, beside the agent's --socket
    #[arg(long, env = "LANDBRIDGE_PROXY_DIR", value_name = "DIR", default_value = "/run/landbridge/proxy")]
    dir: PathBuf,
    /// Kubernetes or systemd restarts it. So it stays idle after a successor has taken over, until it gets a signal
    #[arg(long, env = "LANDBRIDGE_PROXY_SUPERVISED")]
    supervised: bool,
    #[command(flatten)]
    pub log: LogArgs,
}

/// Runs the proxy on the calling thread, which has to be the only one.
///
/// # Errors
/// If it lacks a privilege, or the agent has removed its interface.
pub fn run(args: &Args) -> anyhow::Result<()> {
    let folder = Folder(args.dir.clone());
    let mut handover = wait_for_handover(&folder);
    handover.sender =
        Sender { version: env!("CARGO_PKG_VERSION").to_owned(), is_supervised: args.supervised };
    let maps = ProxyMaps::from_fds([handover.maps[0].try_clone()?, handover.maps[1].try_clone()?])?;
    confine(&handover.namespace)
        .context("cannot enter the network namespace: it needs CAP_SYS_ADMIN and CAP_NET_RAW")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        let dns = Rc::new(DnsProxy::new(folder.clone(), maps));
        Proxy {
            folder,
            handover,
            dns,
            ports: BTreeMap::new(),
            failed_ports: Vec::new(),
            tasks: JoinSet::new(),
        }
        .run()
        .await
    })
}

fn wait_for_handover(folder: &Folder) -> Handover {
    let mut is_first = true;
    loop {
        match Handover::request(&folder.proxy_socket()).or_else(|_| Handover::request(&folder.agent_socket()))
        {
            Ok(handover) => return handover,
            Err(error) if is_first => {
                info!(%error, socket = %folder.agent_socket().display(), "waiting for the agent");
            }
            Err(_) => {}
        }
        is_first = false;
        std::thread::sleep(INTERVAL);
    }
}

fn confine(namespace: &OwnedFd) -> io::Result<()> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let kept = CapabilitySet::NET_RAW;
    set_capabilities(
        None,
        CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() },
    )?;
    Ok(set_no_new_privs(true)?)
}

struct Proxy {
    folder: Folder,
    /// Without listeners, except while it is sent.
    handover: Handover,
    dns: Rc<DnsProxy>,
    /// The listeners of each port. The guard ends their tasks.
    ports: BTreeMap<u16, (Vec<OwnedFd>, DropGuard)>,
    /// Ports whose error is logged.
    failed_ports: Vec<u16>,
    /// Listeners, and replies to the agent.
    tasks: JoinSet<()>,
}

impl Proxy {
    async fn run(mut self) -> anyhow::Result<()> {
        let mut signal = pin!(shutdown_signal().context("cannot listen for signals")?);
        let mut inherited = BTreeMap::<_, Vec<_>>::new();
        for socket in std::mem::take(&mut self.handover.listeners) {
            let address =
                SockRef::from(&socket).local_addr()?.as_socket().context("a listener has no port")?;
            inherited.entry(address.port()).or_default().push(socket);
        }
        for (port, sockets) in inherited {
            self.serve(port, sockets)?;
        }
        self.check()?;
        let path = self.folder.proxy_socket();
        let control =
            take_over_socket(&path).with_context(|| format!("cannot listen at {}", path.display()))?;
        let inode = || fs::metadata(&path).ok().map(|socket| socket.ino());
        let own = inode();
        info!("proxy started");
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let has_successor = loop {
            tokio::select! {
                signal = &mut signal => {
                    info!(signal, "proxy stopping");
                    break false;
                }
                Ok((stream, _)) = control.accept() => self.answer(stream).await,
                Some(ended) = self.tasks.join_next() => ended?,
                _ = ticks.tick() => if inode() == own { self.check()? } else { break true },
            }
        };
        drop(control);
        self.ports.clear();
        let deadline = Instant::now() + if has_successor { DRAIN_TIMEOUT } else { STOP_TIMEOUT };
        while self.dns.is_busy() && Instant::now() < deadline {
            sleep(INTERVAL / 20).await;
        }
        self.tasks.shutdown().await;
        if has_successor {
            info!("another proxy has taken over");
            // A restart would take over from it again.
            while self.handover.sender.is_supervised
                && self.dns.is_alive()
                && timeout(INTERVAL, &mut signal).await.is_err()
            {}
        } else {
            self.dns.save_names();
        }
        Ok(())
    }

    /// Tells the programs that the proxy runs, and follows the rules.
    fn check(&mut self) -> anyhow::Result<()> {
        let has_interface = nix::net::if_::if_nametoindex(crate::control::INTERFACE).is_ok();
        ensure!(has_interface, "the agent has removed the interface of this proxy: start it again");
        self.dns.maintain()?;
        let wanted = self.dns.ports();
        self.ports.retain(|port, _| wanted.contains(port));
        self.failed_ports.retain(|port| wanted.contains(port));
        for port in wanted {
            if !self.ports.contains_key(&port)
                && let Err(error) = listen(port).and_then(|sockets| self.serve(port, sockets))
                && !self.failed_ports.contains(&port)
            {
                warn!(port, error = chain(&error), "queries to a port get no answer, retrying");
                self.failed_ports.push(port);
            }
        }
        Ok(())
    }

    fn serve(&mut self, port: u16, sockets: Vec<OwnedFd>) -> io::Result<()> {
        let stop = tokio_util::sync::CancellationToken::new();
        let guard = stop.clone().drop_guard();
        for socket in &sockets {
            let (socket, proxy) = (Socket::from(socket.try_clone()?), Rc::clone(&self.dns));
            if socket.r#type()? == Type::DGRAM {
                self.tasks.spawn_local(dns::udp::serve(
                    proxy,
                    crate::sockets::DatagramListener::new(socket, port)?,
                    stop.clone(),
                ));
            } else {
                self.tasks.spawn_local(dns::tcp::serve(
                    proxy,
                    tokio::net::TcpListener::from_std(socket.into())?,
                    stop.clone(),
                ));
            }
        }
        self.ports.insert(port, (sockets, guard));
        Ok(())
    }

    /// If the other side has left, it asks again or needs no answer.
    async fn answer(&mut self, mut stream: UnixStream) {
        let reply = match Request::read(&mut stream).await {
            Some(Request::Handover) => {
                self.dns.save_names();
                // Port 53 first, which must not be left out.
                let mut ports: Vec<_> = self.ports.iter().collect();
                ports.sort_by_key(|(port, _)| **port != dns::PORT);
                let listeners = ports.into_iter().flat_map(|(_, (sockets, _))| sockets);
                self.handover.listeners = listeners.map_while(|socket| socket.try_clone().ok()).collect();
                let _ = self.handover.send(&stream);
                return self.handover.listeners.clear();
            }
            Some(Request::Events) => serde_json::to_vec(&self.dns.take_events()),
            Some(Request::Names) => serde_json::to_vec(&self.dns.names()),
            None => return,
        };
        self.tasks.spawn_local(async move {
            let _ = timeout(TIMEOUT, stream.write_all(&reply.unwrap_or_default())).await;
        });
    }
}
