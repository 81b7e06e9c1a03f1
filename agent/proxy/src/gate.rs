//! Delays a client's SYN until the server has answered, and tracks changes of the peer's
//! identity. The datapath holds back the affected packets, and this module releases or refuses
//! them.
//!
//! ```text
//!  client           datapath            gate              server
//!    │── SYN ──────────►│── held ────────►│── SYN ───────────►│
//!    │                  │                 │◄─ SYN-ACK ────────│    or a reset, or nothing
//!    │                  │◄─ released ─────│
//!    │◄─ SYN-ACK ───────│◄─ listener                               or a reset, or nothing
//! ```
//!
//! The client gets the answer that the server has given. So connection retries, outlier detection
//! and `status` treat a connection through the proxy like any other, on whichever node the client
//! is (`docs/decisions/0012-the-proxy-answers-as-the-server-does.md`).
//!
//! The datapath also holds the first packet that a peer sends with a new identity. It lets later
//! packets pass only after the gate has released that one, so no request is ever authorized with
//! an outdated identity.

mod frame;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use landbridge_bpf_verdict::identity::is_allocated;
use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::control::INTERFACE;
use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, sendto};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::debug;

use self::frame::Segment;
use crate::connection::Context;
use crate::sockets::{self, ConnectionId, Origin, is_refusal, room_above};

/// The maximum size of a frame that the datapath holds back for the proxy. Such a frame may be a
/// whole GSO packet.
const MAX_FRAME_BYTES: usize = 66 << 10;
/// How long an established server connection is kept while the client has not completed its TCP
/// handshake. It covers two lost SYN-ACKs.
const SERVER_LIFETIME: Duration = Duration::from_secs(4);
/// How long the proxy remembers the peer's security identity for a half-open connection. It exceeds
/// the 63 s after which Linux gives up on the handshake.
const ENTRY_LIFETIME: Duration = Duration::from_secs(70);
/// The maximum number of connections per client for which the proxy connects to the server before
/// accepting the client. Beyond it, the client must complete its handshake first, so that a SYN
/// flood costs a server only a few connections.
const MAX_EARLY_DIALS_OF_CLIENT: usize = 256;
const MAX_EARLY_DIALS_OF_POD: usize = 1024;
/// The number of free file descriptors, divided by this value, limits how many server connections
/// the proxy opens for clients that it has not accepted yet.
const DESCRIPTOR_FRACTION: usize = 8;
/// The maximum number of half-open connections that are tracked per client. Beyond it, the
/// packets of the client's new connections are dropped.
const MAX_ENTRIES_OF_CLIENT: usize = 16_384;
const MAX_ENTRIES: usize = 1 << 18;

pub(crate) struct Gate {
    context: Arc<Context>,
    socket: AsyncFd<OwnedFd>,
    interface: usize,
    buffer: Vec<u8>,
    /// The connections that the listener has not accepted yet.
    entries: HashMap<ConnectionId, Unaccepted>,
    entries_by_client: Counts,
    early_dials_by_client: Counts,
    early_dials_by_pod: Counts,
    early_dials: usize,
    dials: JoinSet<(ConnectionId, io::Result<TcpStream>)>,
    next_clean_up: Instant,
}

/// A packet that the datapath holds back until the proxy releases or refuses it.
pub(crate) struct HeldPacket {
    segment: Segment,
    /// The link-layer address that the packet came from, and to which replies are sent.
    link: LinkAddr,
}

/// What the proxy has obtained during a client's TCP handshake: the security identity to check
/// against the policy, and a connection to the server.
#[derive(Default)]
pub(crate) struct Prepared {
    /// The latest security identity of the client (for ingress) or the server (for egress). It may
    /// be newer than the identity in the accepted socket's `SO_MARK`.
    pub(crate) peer: Option<u32>,
    pub(crate) server: Option<TcpStream>,
}

struct Unaccepted {
    ends: Intercepted,
    server: Server,
    updated_at: Instant,
}

enum Server {
    None,
    /// The proxy is connecting to the server, and holds back the client's latest SYN meanwhile.
    Dialing(Box<HeldPacket>),
    Connected(TcpStream),
}

/// A counter for each IP address. An address with the count 0 takes no memory.
#[derive(Default)]
struct Counts(HashMap<IpAddr, usize>);

impl HeldPacket {
    pub(crate) fn is_syn(&self) -> bool {
        self.segment.is_syn()
    }

    /// Returns the packet's client and server addresses, and the peer identity that the datapath
    /// has attached to it.
    pub(crate) const fn ends(&self) -> &Intercepted {
        &self.segment.ends
    }
}

impl Gate {
    /// Starts receiving the packets that the datapath holds back. `socket` must come from
    /// `listen_for_held_packets`.
    pub(crate) fn new(context: Arc<Context>, socket: OwnedFd) -> io::Result<Self> {
        Ok(Self {
            context,
            socket: register(socket)?,
            interface: nix::net::if_::if_nametoindex(INTERFACE)? as usize,
            buffer: vec![0; MAX_FRAME_BYTES],
            entries: HashMap::new(),
            entries_by_client: Counts::default(),
            early_dials_by_client: Counts::default(),
            early_dials_by_pod: Counts::default(),
            early_dials: 0,
            dials: JoinSet::new(),
            next_clean_up: Instant::now(),
        })
    }

    /// Waits for the next packet that the datapath holds back. Meanwhile, answers the SYNs of
    /// clients whose server connection has succeeded or failed. This method is cancel safe.
    pub(crate) async fn next_packet(&mut self) -> HeldPacket {
        loop {
            let buffer = &mut self.buffer;
            let receive = self.socket.async_io(Interest::READABLE, |socket| {
                Ok(recvfrom::<LinkAddr>(socket.as_raw_fd(), buffer)?)
            });

            tokio::select! {
                biased;
                Some(Ok((id, dialed))) = self.dials.join_next() => self.finish_dial(id, dialed),
                received = receive => {
                    // Trust only frames from the proxy's interface, which only the datapath can
                    // send through.
                    if let Ok((len, Some(link))) = received
                        && link.ifindex() == self.interface
                        && let Some(segment) = Segment::parse(&self.buffer[..len])
                    {
                        return HeldPacket { segment, link };
                    }
                    tokio::task::consume_budget().await;
                }
            }
        }
    }

    /// Decides whether a packet that the datapath holds back for the proxy continues or is dropped.
    /// A SYN may instead wait while the proxy connects to the server. `is_open` means that the
    /// proxy has already accepted the connection, and the caller has updated its peer's security
    /// identity.
    pub(crate) fn handle(&mut self, packet: HeldPacket, is_open: bool) {
        let is_syn = packet.is_syn();
        if is_open && !is_syn {
            return self.release(&packet);
        }

        let ends = *packet.ends();
        let may_dial = is_syn && self.may_dial_early(&ends);

        // Let the packet continue without tracking its connection if the peer is not a pod. Only
        // the security identities of pods have to be remembered, and tracking other peers would let
        // a flood from spoofed addresses use up memory.
        let is_known = self.entries.contains_key(&ConnectionId::of(&ends));
        if !may_dial && !is_known && !is_allocated(ends.peer) {
            return self.release(&packet);
        }

        let Some(entry) = self.entry(ends) else {
            return debug!(client = %ends.client, "too many half-open connections, dropping a packet");
        };

        match &mut entry.server {
            Server::Dialing(syn) if is_syn => **syn = packet,
            Server::None if may_dial => {
                entry.server = Server::Dialing(Box::new(packet));
                self.start_dial(ends);
            }
            _ => self.release(&packet),
        }
    }

    /// Answers a SYN with a reset, and forgets its connection.
    pub(crate) fn refuse(&mut self, syn: &HeldPacket) {
        self.remove(ConnectionId::of(syn.ends()));
        self.send(&syn.link, syn.segment.refusal());
    }

    /// Stops tracking a connection that the listener has just accepted, and returns its latest peer
    /// identity and any server connection opened for it.
    pub(crate) fn take(&mut self, ends: &Intercepted) -> Prepared {
        let Some(entry) = self.remove(ConnectionId::of(ends)) else {
            return Prepared::default();
        };

        Prepared {
            peer: Some(entry.ends.peer),
            server: match entry.server {
                Server::Connected(stream) => Some(stream),
                Server::None | Server::Dialing(_) => None,
            },
        }
    }

    /// Replaces the socket that receives the packets held back by the datapath. Clients for which
    /// the proxy is already connecting to a server still get an answer to their SYN.
    pub(crate) fn replace_socket(&mut self, socket: OwnedFd) -> io::Result<()> {
        self.socket = register(socket)?;
        Ok(())
    }

    /// Closes the server connections whose client has not completed its handshake, for example
    /// because another backend has answered first.
    pub(crate) fn clean_up(&mut self) {
        let now = Instant::now();
        if now < self.next_clean_up {
            return;
        }
        self.next_clean_up = now + SERVER_LIFETIME / 4;

        let mut closed_server_connections = Vec::new();
        let mut expired_ids = Vec::new();
        for (id, entry) in &mut self.entries {
            let age = now.saturating_duration_since(entry.updated_at);
            let is_dialing = matches!(entry.server, Server::Dialing(_));
            // Remember a half-open connection with a pod until the kernel gives up on the
            // handshake, because the proxy needs the pod's security identity if it completes.
            let is_peer_a_pod = is_allocated(entry.ends.peer);
            let lifetime = if is_dialing || is_peer_a_pod {
                ENTRY_LIFETIME
            } else {
                SERVER_LIFETIME
            };

            if age >= lifetime {
                expired_ids.push(*id);
            } else if age >= SERVER_LIFETIME && matches!(entry.server, Server::Connected(_)) {
                // Close the unused server connection, but remember the peer's security identity in
                // case the client still completes its handshake.
                entry.server = Server::None;
                closed_server_connections.push(entry.ends);
            }
        }

        for ends in closed_server_connections {
            self.end_early_dial(&ends);
        }
        for id in expired_ids {
            self.remove(id);
        }
    }

    /// Finds or creates the state of a half-open connection, and updates its peer's security
    /// identity. Returns `None` if there is no room to track another connection.
    fn entry(&mut self, ends: Intercepted) -> Option<&mut Unaccepted> {
        let client = ends.client.ip();
        let has_room = self.entries.len() < MAX_ENTRIES
            && self.entries_by_client.get(client) < MAX_ENTRIES_OF_CLIENT;

        let entry = match self.entries.entry(ConnectionId::of(&ends)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(_) if !has_room => return None,
            Entry::Vacant(vacant) => {
                self.entries_by_client.add(client);
                vacant.insert(Unaccepted {
                    ends,
                    server: Server::None,
                    updated_at: Instant::now(),
                })
            }
        };

        entry.ends = ends;
        entry.updated_at = Instant::now();
        Some(entry)
    }

    fn remove(&mut self, id: ConnectionId) -> Option<Unaccepted> {
        let entry = self.entries.remove(&id)?;

        self.entries_by_client.subtract(entry.ends.client.ip());
        if !matches!(entry.server, Server::None) {
            self.end_early_dial(&entry.ends);
        }
        Some(entry)
    }

    fn may_dial_early(&self, ends: &Intercepted) -> bool {
        self.early_dials_by_client.get(ends.client.ip()) < MAX_EARLY_DIALS_OF_CLIENT
            && self.early_dials_by_pod.get(ends.pod()) < MAX_EARLY_DIALS_OF_POD
            && self.early_dials < room_above(&self.socket) / DESCRIPTOR_FRACTION
    }

    fn start_dial(&mut self, ends: Intercepted) {
        self.early_dials += 1;
        self.early_dials_by_client.add(ends.client.ip());
        self.early_dials_by_pod.add(ends.pod());

        let context = Arc::clone(&self.context);
        let dial = async move {
            context.ready_to_accept(&ends).await?;
            sockets::connect(ends, Origin::Client).await
        };
        self.dials
            .spawn(async move { (ConnectionId::of(&ends), dial.await) });
    }

    fn end_early_dial(&mut self, ends: &Intercepted) {
        self.early_dials -= 1;
        self.early_dials_by_client.subtract(ends.client.ip());
        self.early_dials_by_pod.subtract(ends.pod());
    }

    /// Answers the client's SYN in the way that the server has answered the proxy's SYN.
    fn finish_dial(&mut self, id: ConnectionId, dialed: io::Result<TcpStream>) {
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        if !matches!(entry.server, Server::Dialing(_)) {
            return;
        }

        let ends = entry.ends;
        let (next_state, error) = match dialed {
            Ok(stream) => (Server::Connected(stream), None),
            Err(error) => (Server::None, Some(error)),
        };
        let Server::Dialing(syn) = std::mem::replace(&mut entry.server, next_state) else {
            return;
        };
        entry.updated_at = Instant::now();

        let Some(error) = error else {
            return self.release(&syn);
        };
        self.end_early_dial(&ends);

        if is_refusal(&error) {
            self.refuse(&syn);
        } else if error.kind() == io::ErrorKind::TimedOut {
            // The server has not answered, so the client gets no answer either.
            self.remove(id);
        } else {
            // The proxy lacks a resource, which is not the server's fault. Accept the client, and
            // connect to the server again afterwards.
            self.release(&syn);
        }
    }

    fn release(&self, packet: &HeldPacket) {
        self.send(&packet.link, packet.segment.release());
    }

    /// Sends the Ethernet frame that releases or refuses a packet held back by the datapath. Errors
    /// are only logged, because the client retransmits its packet.
    fn send(&self, link: &LinkAddr, frame: Option<Vec<u8>>) {
        if let Some(frame) = frame
            && let Err(error) = sendto(self.socket.as_raw_fd(), &frame, link, MsgFlags::empty())
        {
            debug!(%error, "cannot answer a held packet");
        }
    }
}

#[expect(deprecated, reason = "a socket stays open while it has an owner")]
fn register(socket: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(socket, Interest::READABLE)
}

impl Counts {
    fn get(&self, address: IpAddr) -> usize {
        self.0.get(&address).copied().unwrap_or_default()
    }

    fn add(&mut self, address: IpAddr) {
        *self.0.entry(address).or_default() += 1;
    }

    fn subtract(&mut self, address: IpAddr) {
        match self.get(address) {
            0 | 1 => self.0.remove(&address),
            count => self.0.insert(address, count - 1),
        };
    }
}
