//! A userspace WireGuard device that offers the same operations as a kernel device.
//!
//! A task of its own changes the device, so that a packet that [wakes a peer](crate::idle_peers)
//! never waits for the agent's connection to the control socket.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gotatun::device::configure::PeerMut;
use gotatun::device::{DeviceBuilder, Peer};
use gotatun::x25519;
use landbridge_agent_mesh::{DevicePeer, KEEPALIVE_SECONDS, PeerChange};
use landbridge_kvstore_schema::PublicKey;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::PrivateKey;
use crate::idle_peers::{Gate, WakeRequest};
use crate::transport::{Tun, Udp};

/// How often idle peers are put to sleep.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of peers that go to sleep at once. No packets flow in the meantime, and
/// removing a peer takes time in proportion to the number of awake peers.
const MAX_CLEANUP_LEN: usize = 64;

/// Which peers [`Device::peers`] returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Selection {
    All,
    Awake,
}

/// The device stops when this is dropped.
pub(crate) struct Device {
    /// The index of the TUN interface.
    pub(crate) interface: u32,
    commands: mpsc::Sender<Command>,
    task: JoinHandle<()>,
}

enum Command {
    SetKey(PrivateKey, oneshot::Sender<io::Result<()>>),
    Change(Vec<PeerChange>, oneshot::Sender<io::Result<()>>),
    Read(Selection, oneshot::Sender<io::Result<Vec<DevicePeer>>>),
}

impl Device {
    pub(crate) async fn start(
        tun: OwnedFd,
        udp: OwnedFd,
        interface: u32,
        mtu: u16,
        key: &PrivateKey,
    ) -> io::Result<Self> {
        let (gate, wake_requests) = Gate::new(key);
        let builder = DeviceBuilder::new()
            .with_udp(Udp::new(udp, Arc::clone(&gate))?)
            .with_ip(Tun::new(tun, mtu, Arc::clone(&gate))?);
        let worker = Worker {
            inner: builder.build().await.map_err(io::Error::other)?,
            gate,
        };

        // Set the private key only after creating the WireGuard device. A device that is created
        // with a key but no peers never opens its socket, even when peers are added later.
        worker.set_key(key).await?;

        let (commands, command_receiver) = mpsc::channel(1);
        Ok(Self {
            interface,
            commands,
            task: tokio::spawn(worker.run(command_receiver, wake_requests)),
        })
    }

    pub(crate) async fn set_key(&self, key: PrivateKey) -> io::Result<()> {
        self.call(|reply| Command::SetKey(key, reply)).await
    }

    /// Adds, updates and removes WireGuard peers, and starts the requested handshakes.
    pub(crate) async fn change(&self, changes: Vec<PeerChange>) -> io::Result<()> {
        self.call(|reply| Command::Change(changes, reply)).await
    }

    pub(crate) async fn peers(&self, selection: Selection) -> io::Result<Vec<DevicePeer>> {
        self.call(|reply| Command::Read(selection, reply)).await
    }

    /// Waits until the device's interface has been deleted.
    pub(crate) async fn ended(&self) {
        self.commands.closed().await;
    }

    async fn call<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<io::Result<T>>) -> Command,
    ) -> io::Result<T> {
        // If the task has ended, the command is dropped together with `reply`.
        let (reply, outcome) = oneshot::channel();
        let _ = self.commands.send(command(reply)).await;

        outcome
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the WireGuard interface is gone")))
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The only writer of the peers in `gotatun`, and of the information which peers are awake.
struct Worker {
    inner: gotatun::device::Device<(Udp, Tun, Tun)>,
    gate: Arc<Gate>,
}

impl Worker {
    /// Runs until the interface is deleted.
    async fn run(
        mut self,
        mut commands: mpsc::Receiver<Command>,
        mut wake_requests: mpsc::Receiver<WakeRequest>,
    ) {
        let mut cleanups = interval(CLEANUP_INTERVAL);
        cleanups.set_missed_tick_behavior(MissedTickBehavior::Delay);

        // Changing peers fails only together with the whole device, which ends this loop.
        loop {
            tokio::select! {
                () = self.inner.wait() => return,
                Some(WakeRequest { keys, done }) = wake_requests.recv() => {
                    for key in keys {
                        let _ = self.wake(key).await;
                    }
                    drop(done);
                }
                Some(command) = commands.recv() => self.execute(command).await,
                _ = cleanups.tick() => {
                    let _ = self.put_idle_peers_to_sleep().await;
                }
            }
        }
    }

    /// Executes a command. Its sender may have stopped waiting for the reply.
    async fn execute(&self, command: Command) {
        match command {
            Command::SetKey(key, reply) => drop(reply.send(self.set_key(&key).await)),
            Command::Change(changes, reply) => drop(reply.send(self.change(&changes).await)),
            Command::Read(selection, reply) => drop(reply.send(Ok(self.peers(selection).await))),
        }
    }

    async fn set_key(&self, key: &PrivateKey) -> io::Result<()> {
        self.gate.set_key(key);
        self.inner
            .set_private_key(key.expose().into())
            .await
            .map_err(io::Error::other)
    }

    async fn change(&self, changes: &[PeerChange]) -> io::Result<()> {
        for change in changes {
            match *change {
                PeerChange::Set {
                    key,
                    address,
                    endpoint,
                    keepalive,
                } => self.set_peer(key, address, endpoint, keepalive).await?,
                PeerChange::Remove(key) => {
                    let was_awake = self.gate.table().remove(key);
                    if was_awake {
                        self.remove_awake_peer(key).await?;
                    }
                }
                PeerChange::Handshake(key) => self.start_handshake(key).await,
            }
        }
        Ok(())
    }

    async fn set_peer(
        &self,
        key: PublicKey,
        address: Option<IpAddr>,
        endpoint: Option<SocketAddr>,
        keepalive: bool,
    ) -> io::Result<()> {
        let (is_awake, takes_address_in_use) = {
            let mut table = self.gate.table();
            let loser = table.set(key, address, endpoint, keepalive);
            (
                table.is_awake(key),
                loser.is_some_and(|loser| table.is_awake(loser)),
            )
        };

        if is_awake {
            // Update the peer in place, and keep its current endpoint unless the change has one.
            let update = |peer: &mut PeerMut| {
                peer.clear_allowed_ips();
                peer.add_allowed_ips(address);
                peer.set_keepalive(keepalive.then_some(KEEPALIVE_SECONDS));
                if endpoint.is_some() {
                    peer.set_endpoint(endpoint);
                }
            };
            let modified = self
                .inner
                .write(async |device| device.modify_peer(&key.0.into(), update).await);
            modified.await.map(drop).map_err(io::Error::other)
        } else if keepalive || takes_address_in_use {
            // In `gotatun`, an address stays with its old peer until another peer gets it.
            self.wake(key).await
        } else {
            Ok(())
        }
    }

    /// Adds a sleeping peer to `gotatun`.
    async fn wake(&self, key: PublicKey) -> io::Result<()> {
        let settings = {
            let table = self.gate.table();
            table.get(key).filter(|_| !table.is_awake(key))
        };
        let Some(settings) = settings else {
            return Ok(());
        };

        let mut peer = Peer::new(key.0.into()).with_allowed_ips(settings.address.map(Into::into));
        peer.endpoint = settings.endpoint;
        peer.keepalive = settings.has_keepalive.then_some(KEEPALIVE_SECONDS);
        self.inner.add_peer(peer).await.map_err(io::Error::other)?;

        self.gate.table().mark_awake(key, Instant::now());
        Ok(())
    }

    async fn put_idle_peers_to_sleep(&self) -> io::Result<()> {
        let mut cleaned_count = 0;

        for peer in self.peers(Selection::Awake).await {
            // From the moment that the table has the peer as asleep, its packets wait at the gate.
            {
                let mut table = self.gate.table();
                if cleaned_count == MAX_CLEANUP_LEN || !table.is_idle(&peer, Instant::now()) {
                    continue;
                }
                table.mark_asleep(peer.key, peer.endpoint);
            }

            self.remove_awake_peer(peer.key).await?;
            cleaned_count += 1;
        }
        Ok(())
    }

    async fn remove_awake_peer(&self, key: PublicKey) -> io::Result<()> {
        let removed = self.inner.remove_peer(&key.0.into()).await;
        removed.map(drop).map_err(io::Error::other)
    }

    /// Starts a WireGuard handshake, but does not wait for the response.
    async fn start_handshake(&self, key: PublicKey) {
        // Use a zero timeout to start the handshake without waiting. If that cancels the call before
        // it sends anything, WireGuard's keepalive starts a handshake a moment later.
        let key = x25519::PublicKey::from(key.0);
        let started = tokio::task::unconstrained(self.inner.force_handshake(&key));
        let _ = timeout(Duration::ZERO, started).await;
    }

    async fn peers(&self, selection: Selection) -> Vec<DevicePeer> {
        let awake_peers = self.inner.peers().await;
        let table = self.gate.table();

        let mut peers = Vec::new();
        for entry in awake_peers {
            if let Some(settings) = table.get(PublicKey(entry.peer.public_key.to_bytes())) {
                peers.push(DevicePeer {
                    endpoint: entry.peer.endpoint,
                    handshake_age: entry.stats.last_handshake,
                    ..settings
                });
            }
        }
        if selection == Selection::All {
            peers.extend(table.sleeping_peers());
        }
        peers
    }
}
