//! A WireGuard device with the operations of the kernel's.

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
    /// Its index.
    pub(crate) interface: u32,
    inner: gotatun::device::Device<(Udp, Tun, Tun)>,
}

impl Device {
    pub(crate) async fn start(
        [tun, udp]: [OwnedFd; 2],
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
        // Not in the builder: a device that is built with a key and without peers opens no socket, also not for later ones.
        device.set_key(key).await?;
        Ok(device)
    }

    pub(crate) async fn set_key(&self, key: &PrivateKey) -> io::Result<()> {
        self.inner
            .set_private_key(key.expose().into())
            .await
            .map_err(io::Error::other)
    }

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
                        (peer.endpoint, peer.keepalive) = (endpoint, Some(KEEPALIVE_SECONDS));
                        if !device.add_peer(peer) {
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
        for change in changes {
            if let PeerChange::Handshake(key) = change {
                // It would wait for the response, too. If nothing was sent, the keepalive starts a handshake a moment later.
                let key = x25519::PublicKey::from(key.0);
                let started = tokio::task::unconstrained(self.inner.force_handshake(&key));
                let _ = timeout(Duration::ZERO, started).await;
            }
        }
        Ok(())
    }

    pub(crate) async fn peers(&self) -> Vec<DevicePeer> {
        let peers = self
            .inner
            .peers()
            .await
            .into_iter()
            .map(|found| DevicePeer {
                key: PublicKey(found.peer.public_key.to_bytes()),
                address: found
                    .peer
                    .allowed_ips
                    .first()
                    .copied()
                    .map(|network| network.ip()),
                endpoint: found.peer.endpoint,
                handshake_age: found.stats.last_handshake,
            });
        peers.collect()
    }

    /// Returns when its interface is gone.
    pub(crate) async fn ended(&mut self) {
        self.inner.wait().await;
    }
}
