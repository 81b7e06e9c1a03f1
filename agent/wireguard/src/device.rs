//! A userspace WireGuard device that offers the same operations as a kernel device.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use gotatun::device::{DeviceBuilder, Peer};
use gotatun::x25519;
use landbridge_agent_mesh::{DevicePeer, KEEPALIVE_SECONDS, PeerChange};
use landbridge_kvstore_schema::PublicKey;
use tokio::time::timeout;

use crate::PrivateKey;
use crate::transport::{Tun, Udp};

pub(crate) struct Device {
    /// The index of the TUN interface.
    pub(crate) interface: u32,
    inner: gotatun::device::Device<(Udp, Tun, Tun)>,
}

impl Device {
    pub(crate) async fn start(
        tun: OwnedFd,
        udp: OwnedFd,
        interface: u32,
        mtu: u16,
        key: &PrivateKey,
    ) -> io::Result<Self> {
        let builder = DeviceBuilder::new()
            .with_udp(Udp::new(udp)?)
            .with_ip(Tun::new(tun, mtu)?);
        let device = Self {
            interface,
            inner: builder.build().await.map_err(io::Error::other)?,
        };

        // Set the private key only after creating the WireGuard device. A device that is created
        // with a key but no peers never opens its socket, even when peers are added later.
        device.set_key(key).await?;
        Ok(device)
    }

    pub(crate) async fn set_key(&self, key: &PrivateKey) -> io::Result<()> {
        self.inner
            .set_private_key(key.expose().into())
            .await
            .map_err(io::Error::other)
    }

    /// Adds, updates and removes WireGuard peers, and then starts the requested handshakes.
    pub(crate) async fn change(&self, changes: &[PeerChange]) -> io::Result<()> {
        let written = self.inner.write(async |device| {
            for change in changes {
                match *change {
                    PeerChange::Set {
                        key,
                        address,
                        endpoint,
                    } => {
                        let mut peer =
                            Peer::new(key.0.into()).with_allowed_ips(address.map(Into::into));
                        peer.endpoint = endpoint;
                        peer.keepalive = Some(KEEPALIVE_SECONDS);

                        let is_new_peer = device.add_peer(peer);
                        if !is_new_peer {
                            // Update the existing peer in place, and keep its current endpoint unless
                            // the change specifies one.
                            let modified = device
                                .modify_peer(&key.0.into(), |peer| {
                                    peer.clear_allowed_ips();
                                    peer.add_allowed_ips(address);
                                    if endpoint.is_some() {
                                        peer.set_endpoint(endpoint);
                                    }
                                })
                                .await;
                            debug_assert!(modified);
                        }
                    }
                    PeerChange::Remove(key) => drop(device.remove_peer(&key.0.into()).await),
                    PeerChange::Handshake(_) => {}
                }
            }
        });
        written.await.map_err(io::Error::other)?;

        self.start_handshakes(changes).await;
        Ok(())
    }

    /// Starts a WireGuard handshake with each peer for which `changes` requests a handshake. Does
    /// not wait for the responses.
    async fn start_handshakes(&self, changes: &[PeerChange]) {
        for change in changes {
            if let PeerChange::Handshake(key) = change {
                // Use a zero timeout to start the handshake without waiting for the response. If
                // that cancels the call before it sends anything, WireGuard's keepalive starts a
                // handshake a moment later.
                let key = x25519::PublicKey::from(key.0);
                let started = tokio::task::unconstrained(self.inner.force_handshake(&key));
                let _ = timeout(Duration::ZERO, started).await;
            }
        }
    }

    pub(crate) async fn peers(&self) -> Vec<DevicePeer> {
        let peers = self
            .inner
            .peers()
            .await
            .into_iter()
            .map(|entry| DevicePeer {
                key: PublicKey(entry.peer.public_key.to_bytes()),
                address: entry
                    .peer
                    .allowed_ips
                    .first()
                    .copied()
                    .map(|network| network.ip()),
                endpoint: entry.peer.endpoint,
                handshake_age: entry.stats.last_handshake,
            });
        peers.collect()
    }

    /// Waits until the device's interface has been deleted.
    pub(crate) async fn ended(&mut self) {
        self.inner.wait().await;
    }
}
