//! Simulated nodes: they answer probes, WireGuard handshakes and key checks, and their pods echo UDP.
//!
//! ```text
//! VXLAN port ─────────────────────────────► packets ─► response
//! WireGuard port ─┬─ data ─► sessions ────► packets ─► sessions ─► response
//!                 └─ handshakes ─► queue ─► sessions ─► response
//! ```
//!
//! Two sockets receive for all nodes, and the destination address says which node is meant. Handshakes
//! have a thread of their own, because in a real mesh one node's handshake delays no other node.

mod packets;
mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Sub;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use gotatun::packet::{Packet, WgHandshakeInit, WgKind};
use landbridge_bpf_maps::WIREGUARD_PORT;
use landbridge_wireguard::udp;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{Ipv4PacketInfo, RcvBufForce};

use self::packets::{Content, Envelope, Received, VXLAN_PORT};
use self::sessions::{Pair, Sessions, to_packet};
use crate::shape::{NodeId, Shape, cluster_name};

/// The UDP port at which the pods of peers send each datagram back.
pub const ECHO_PORT: u16 = 7;
/// The UDP port at which simulated pods note the arrival of a datagram that starts with a 32-bit number
/// in network byte order. See [`SimulatedNodes::arrivals`].
pub const DISCARD_PORT: u16 = 9;

/// A burst to all nodes has to fit, because each real node would have a buffer of its own.
const RECEIVE_BUFFER_BYTES: usize = 256 << 20;
const HANDSHAKE_QUEUE_LEN: usize = 1 << 18;
/// How often an idle thread checks whether it has to stop.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The packets that the real node has sent to simulated nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PacketCounts {
    /// All datagrams, including the kinds that are counted below.
    pub all: u64,
    pub handshakes: u64,
    /// The datagrams of pods.
    pub pod_packets: u64,
    /// The tunnel packets that were not encrypted.
    pub plain: u64,
}

impl Sub for PacketCounts {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self {
            all: self.all - earlier.all,
            handshakes: self.handshakes - earlier.handshakes,
            pod_packets: self.pod_packets - earlier.pod_packets,
            plain: self.plain - earlier.plain,
        }
    }
}

/// All simulated nodes, of all clusters. They stop responding when this is dropped.
pub struct SimulatedNodes {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    peers: Shape,
    vxlan: UdpSocket,
    wireguard: UdpSocket,
    sessions: Sessions,
    state: Mutex<State>,
    must_stop: AtomicBool,
}

#[derive(Default)]
struct State {
    counts: PacketCounts,
    dead_nodes: BTreeSet<NodeId>,
    nodes_without_agent: BTreeSet<NodeId>,
    last_probes: BTreeMap<NodeId, Probe>,
    last_used_node: Option<NodeId>,
    arrivals: BTreeMap<u32, Instant>,
    longest_handshake_wait: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Vxlan,
    WireGuard,
}

/// The path by which a datagram reached a simulated node.
#[derive(Clone, Copy)]
struct Path {
    node: NodeId,
    real_node: Ipv4Addr,
    /// The real node's source port, which NAT may have changed.
    real_port: u16,
    transport: Transport,
}

#[derive(Clone, Copy)]
struct Probe {
    path: Path,
    envelope: Envelope,
    received_at: Instant,
}

struct Handshake {
    path: Path,
    initiation: Packet<WgHandshakeInit>,
    received_at: Instant,
}

impl SimulatedNodes {
    /// Starts to respond. `peers` is the shape of the simulated peers.
    ///
    /// # Errors
    /// If a port is in use, or without `CAP_NET_ADMIN`.
    pub fn start(peers: Shape) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            peers,
            vxlan: bind(VXLAN_PORT)?,
            wireguard: bind(WIREGUARD_PORT)?,
            sessions: Sessions::new(),
            state: Mutex::default(),
            must_stop: AtomicBool::new(false),
        });
        let (handshakes, queue) = sync_channel(HANDSHAKE_QUEUE_LEN);

        let threads = vec![
            spawn(&shared, Shared::serve_vxlan),
            spawn(&shared, move |shared| shared.serve_wireguard(&handshakes)),
            spawn(&shared, move |shared| shared.serve_handshakes(&queue)),
        ];
        Ok(Self { shared, threads })
    }

    pub fn counts(&self) -> PacketCounts {
        lock(&self.shared.state).counts
    }

    /// Returns when the first datagram with each number has reached [`DISCARD_PORT`] of any pod.
    pub fn arrivals(&self) -> BTreeMap<u32, Instant> {
        lock(&self.shared.state).arrivals.clone()
    }

    /// Returns how long a handshake has waited for the simulator at most. A real node would
    /// not have had that delay.
    pub fn longest_handshake_wait(&self) -> Duration {
        lock(&self.shared.state).longest_handshake_wait
    }

    /// Makes a node ignore all packets from now on.
    pub fn kill(&self, node: NodeId) {
        lock(&self.shared.state).dead_nodes.insert(node);
    }

    /// Makes a node ignore key checks from now on. It still answers probes and handshakes.
    pub fn stop_agent(&self, node: NodeId) {
        lock(&self.shared.state).nodes_without_agent.insert(node);
    }

    /// Whether a real node has ever probed `node`.
    pub fn was_probed(&self, node: NodeId) -> bool {
        lock(&self.shared.state).last_probes.contains_key(&node)
    }

    /// Tells the real node that `node` has failed, as the agents that watch that node would. The sender is
    /// the live node of the same cluster that the real node has probed last. Returns whether there is one.
    pub fn send_notice_about(&self, node: NodeId) -> bool {
        let last_probe = {
            let state = lock(&self.shared.state);
            let senders = state.last_probes.iter().filter(|(sender, _)| {
                sender.cluster == node.cluster && !state.dead_nodes.contains(sender)
            });
            senders
                .map(|(_, probe)| *probe)
                .max_by_key(|probe| probe.received_at)
        };

        let subject = format!("{}/{}", cluster_name(node.cluster), node.name());
        if let Some(probe) = last_probe
            && let Some(notice) = probe.envelope.notice(&subject)
        {
            self.shared.send_vxlan(probe.path, &notice).is_some()
        } else {
            false
        }
    }

    /// Returns the node whose pod has most recently echoed a datagram.
    pub fn last_used_node(&self) -> Option<NodeId> {
        lock(&self.shared.state).last_used_node
    }
}

impl Drop for SimulatedNodes {
    fn drop(&mut self) {
        self.shared.must_stop.store(true, Relaxed);
        for thread in self.threads.drain(..) {
            // A thread that has panicked has already printed the reason.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn serve_vxlan(&self) {
        self.serve(Transport::Vxlan, |path, datagram| {
            self.receive_vxlan(path, datagram);
        });
    }

    fn serve_wireguard(&self, handshakes: &SyncSender<Handshake>) {
        self.serve(Transport::WireGuard, |path, datagram| {
            match to_packet(datagram).try_into_wg() {
                Ok(WgKind::HandshakeInit(initiation)) => {
                    lock(&self.state).counts.handshakes += 1;

                    // Sending fails only while the simulator stops.
                    let _ = handshakes.send(Handshake {
                        path,
                        initiation,
                        received_at: Instant::now(),
                    });
                }
                Ok(WgKind::Data(data)) => {
                    if let Some(decrypted) = self.sessions.decrypt(path.pair(), data)
                        && let Some(vxlan) = packets::vxlan_in(&decrypted)
                    {
                        self.receive_vxlan(path, vxlan);
                    }
                }
                _ => {}
            }
        });
    }

    fn serve_handshakes(&self, queue: &Receiver<Handshake>) {
        for handshake in queue.iter().take_while(|_| !self.must_stop.load(Relaxed)) {
            let wait = handshake.received_at.elapsed();
            let mut state = lock(&self.state);
            state.longest_handshake_wait = wait.max(state.longest_handshake_wait);
            drop(state);

            if let Some(response) = self
                .sessions
                .accept(handshake.path.pair(), handshake.initiation)
            {
                self.send(handshake.path, &response);
            }
        }
    }

    /// Counts the datagrams that arrive at one of the two ports, and passes on those for live nodes.
    fn serve(&self, transport: Transport, handle: impl Fn(Path, &[u8])) {
        let mut buffer = vec![0; udp::RECEIVE_BUFFER_BYTES];

        while !self.must_stop.load(Relaxed) {
            let Ok(batch) = udp::receive(self.socket(transport), &mut buffer) else {
                continue;
            };
            let Some(path) = Path::of(&batch, transport) else {
                continue;
            };

            for datagram in batch.datagrams() {
                let mut state = lock(&self.state);
                state.counts.all += 1;
                state.counts.plain += u64::from(transport == Transport::Vxlan);
                let is_alive = !state.dead_nodes.contains(&path.node);
                drop(state);

                if is_alive {
                    handle(path, datagram);
                }
            }
        }
    }

    fn receive_vxlan(&self, path: Path, vxlan: &[u8]) {
        let Some(Received {
            content,
            envelope,
            response,
        }) = packets::receive(vxlan, self.peers)
        else {
            return;
        };

        let received_at = Instant::now();
        let mut state = lock(&self.state);
        match content {
            Content::Probe => {
                let probe = Probe {
                    path,
                    envelope,
                    received_at,
                };
                state.last_probes.insert(path.node, probe);
            }
            Content::Echo => {
                state.counts.pod_packets += 1;
                state.last_used_node = Some(path.node);
            }
            Content::Numbered(number) => {
                state.counts.pod_packets += 1;
                state.arrivals.entry(number).or_insert(received_at);
            }
            Content::KeyCheck if state.nodes_without_agent.contains(&path.node) => return,
            Content::Message | Content::KeyCheck => {}
        }
        drop(state);

        if let Some(response) = response {
            self.send_vxlan(path, &response);
        }
    }

    /// Sends a VXLAN packet to the real node. Returns `None` if that is not possible.
    fn send_vxlan(&self, path: Path, vxlan: &[u8]) -> Option<()> {
        if path.transport == Transport::Vxlan {
            return self.send(path, vxlan);
        }

        let packet = packets::in_ip_packet(vxlan, path.node.ip(), path.real_node)?;
        self.send(path, &self.sessions.encrypt(path.pair(), &packet)?)
    }

    fn send(&self, path: Path, datagram: &[u8]) -> Option<()> {
        let port = match path.transport {
            Transport::Vxlan => VXLAN_PORT,
            Transport::WireGuard => path.real_port,
        };
        let source = Some(path.node.ip().into());
        let destination = SocketAddr::from((path.real_node, port));

        let socket = self.socket(path.transport);
        udp::send(socket, &[IoSlice::new(datagram)], None, source, destination).ok()
    }

    const fn socket(&self, transport: Transport) -> &UdpSocket {
        match transport {
            Transport::Vxlan => &self.vxlan,
            Transport::WireGuard => &self.wireguard,
        }
    }
}

impl Path {
    const fn pair(self) -> Pair {
        Pair {
            node: self.node,
            real_node: self.real_node,
        }
    }

    fn of(batch: &udp::Batch<'_>, transport: Transport) -> Option<Self> {
        match (batch.source.ip(), batch.destination?) {
            (IpAddr::V4(real_node), IpAddr::V4(destination)) => Some(Self {
                node: NodeId::at(destination)?,
                real_node,
                real_port: batch.source.port(),
                transport,
            }),
            _ => None,
        }
    }
}

fn spawn(shared: &Arc<Shared>, work: impl FnOnce(&Shared) + Send + 'static) -> JoinHandle<()> {
    let shared = Arc::clone(shared);
    thread::spawn(move || work(&shared))
}

fn bind(port: u16) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?;
    socket.set_read_timeout(Some(STOP_CHECK_INTERVAL))?;
    setsockopt(&socket, Ipv4PacketInfo, &true)?;
    setsockopt(&socket, RcvBufForce, &RECEIVE_BUFFER_BYTES)?;
    Ok(socket)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
