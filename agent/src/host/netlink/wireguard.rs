//! Configures kernel WireGuard over netlink (`include/uapi/linux/wireguard.h`), and the routing rules
//! that send tunnel packets through WireGuard.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, SystemTime};

use futures_util::StreamExt as _;
use genetlink::GenetlinkHandle;
use landbridge_agent_mesh::{DevicePeer, KEEPALIVE_SECONDS, PeerChange};
use landbridge_bpf_maps::{WIREGUARD_MARK, WIREGUARD_PORT};
use landbridge_kvstore_schema::PublicKey;
use landbridge_wireguard::PrivateKey;
use netlink_packet_generic::GenlMessage;
use netlink_packet_wireguard::{
    WireguardAddressFamily as Family, WireguardAllowedIp, WireguardAllowedIpAttr as AllowedIp,
    WireguardAttribute as Attribute, WireguardCmd, WireguardMessage, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags as Flags,
};
use rtnetlink::LinkWireguard;
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::address::AddressScope;
use rtnetlink::packet_route::route::RouteProtocol;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use rtnetlink::packet_route::{AddressFamily, IpProtocol};
use rustix::io::Errno;
use tokio_util::task::AbortOnDropHandle;

use super::{Netlink, NetlinkError, errno, failed};

/// Maximum number of peer changes per message, because a netlink attribute is limited to 64 KiB.
const CHANGES_PER_MESSAGE: usize = 128;

impl Netlink {
    /// Creates a WireGuard interface. Returns false if the kernel does not support WireGuard.
    pub(crate) async fn add_wireguard(&self, name: &str) -> Result<bool, NetlinkError> {
        match self
            .add_link(
                LinkWireguard::new(name).build(),
                format!("create the WireGuard interface {name}"),
            )
            .await
        {
            Err(error) if Errno::from_io_error(&error.source) == Some(Errno::OPNOTSUPP) => {
                Ok(false)
            }
            added => added.map(|()| true),
        }
    }

    /// Assigns a link-scoped placeholder IPv4 address to an interface, unless it is already
    /// assigned. Without any address, reverse path filtering would drop the packets that arrive on
    /// the interface.
    pub(crate) async fn add_unused_address(
        &self,
        index: u32,
        address: Ipv4Addr,
    ) -> Result<(), NetlinkError> {
        let mut request = self.handle.address().add(index, address.into(), 32);
        request.message_mut().header.scope = AddressScope::Link;
        match request.execute().await {
            Err(error) if errno(&error) == Some(Errno::EXIST) => Ok(()),
            added => added.map_err(failed(format!(
                "add address {address} to interface {index}"
            ))),
        }
    }

    /// Adds a rule that looks up UDP packets to `port` in `table` first. If `is_wanted` is false,
    /// removes these rules for all ports instead.
    pub(crate) async fn set_port_rule(
        &self,
        port: u16,
        is_ipv4: bool,
        priority: u32,
        table: u32,
        is_wanted: bool,
    ) -> Result<(), NetlinkError> {
        let mut rule = RuleMessage::default();
        rule.header.family = if is_ipv4 {
            AddressFamily::Inet
        } else {
            AddressFamily::Inet6
        };
        rule.header.action = RuleAction::ToTable;
        rule.attributes = vec![
            RuleAttribute::Priority(priority),
            RuleAttribute::Table(table),
            RuleAttribute::IpProtocol(IpProtocol::Udp),
            // Label the rule as a kernel rule, because systemd-networkd deletes other rules on restart.
            RuleAttribute::Protocol(RouteProtocol::Kernel),
        ];

        let outcome = if is_wanted {
            rule.attributes
                .push(RuleAttribute::DestinationPortRange(RulePortRange {
                    start: port,
                    end: port,
                }));
            self.add_rule_if_missing(rule).await
        } else {
            // Delete the routing rules without naming a port, so that the rules for previously
            // configured tunnel ports are removed too.
            self.remove_matching_rules(&rule).await
        };
        outcome.map_err(failed(format!(
            "change the routing rule for UDP port {port}"
        )))
    }

    async fn add_rule_if_missing(&self, rule: RuleMessage) -> Result<(), rtnetlink::Error> {
        let mut request = self.handle.rule().add();
        *request.message_mut() = rule;
        match request.execute().await {
            Err(error) if errno(&error) == Some(Errno::EXIST) => Ok(()),
            outcome => outcome,
        }
    }

    /// Deletes all routing rules that match `rule`. The kernel deletes only one rule per request.
    async fn remove_matching_rules(&self, rule: &RuleMessage) -> Result<(), rtnetlink::Error> {
        loop {
            if let Err(error) = self.handle.rule().del(rule.clone()).execute().await {
                return match errno(&error) {
                    // These errors mean that no rule is left, or that the kernel lacks IPv6 or
                    // policy routing and so has no rules to remove.
                    Some(Errno::NOENT | Errno::AFNOSUPPORT | Errno::OPNOTSUPP) => Ok(()),
                    _ => Err(error),
                };
            }
        }
    }
}

/// A WireGuard interface of the kernel.
pub(crate) struct KernelWireGuard {
    index: u32,
    handle: GenetlinkHandle,
    _connection: AbortOnDropHandle<()>,
}

impl KernelWireGuard {
    pub(crate) fn connect(index: u32) -> io::Result<Self> {
        let (connection, handle, _) = genetlink::new_connection()?;
        Ok(Self {
            index,
            handle,
            _connection: AbortOnDropHandle::new(tokio::spawn(connection)),
        })
    }

    /// Sets the private key, listen port and firewall mark. Sessions survive an unchanged key.
    pub(crate) async fn set_key(&mut self, key: &PrivateKey) -> io::Result<()> {
        let settings = [
            Attribute::PrivateKey(key.expose()),
            Attribute::ListenPort(WIREGUARD_PORT),
            Attribute::Fwmark(WIREGUARD_MARK),
        ];
        self.request(WireguardCmd::SetDevice, settings.into())
            .await
            .map(drop)
    }

    pub(crate) async fn change(&mut self, changes: &[PeerChange]) -> io::Result<()> {
        for changes in changes.chunks(CHANGES_PER_MESSAGE) {
            let peers = changes
                .iter()
                .copied()
                .flat_map(attributes_of)
                .map(WireguardPeer)
                .collect();
            self.request(WireguardCmd::SetDevice, vec![Attribute::Peers(peers)])
                .await?;
        }
        Ok(())
    }

    /// Reads the peers of the WireGuard device. In the kernel's reply, a public key starts a peer, and
    /// the attributes after that key describe the peer.
    pub(crate) async fn peers(&mut self) -> io::Result<Vec<DevicePeer>> {
        let mut device_peers: Vec<DevicePeer> = Vec::new();
        for attribute in self.request(WireguardCmd::GetDevice, Vec::new()).await? {
            let Attribute::Peers(peers) = attribute else {
                continue;
            };
            for attribute in peers.into_iter().flat_map(|peer| peer.0) {
                match (attribute, device_peers.last_mut()) {
                    // The kernel repeats the public key if a peer spans two netlink messages, so only
                    // a different key starts a new peer.
                    (PeerAttribute::PublicKey(key), last)
                        if last.as_ref().is_none_or(|last| last.key.0 != key) =>
                    {
                        device_peers.push(DevicePeer {
                            key: PublicKey(key),
                            address: None,
                            endpoint: None,
                            handshake_age: None,
                            has_keepalive: false,
                            sent: 0,
                        });
                    }
                    (PeerAttribute::Endpoint(endpoint), Some(peer)) => {
                        peer.endpoint = Some(endpoint);
                    }
                    (PeerAttribute::LastHandshake(time), Some(peer)) if time.seconds > 0 => {
                        let time = Duration::new(
                            time.seconds.unsigned_abs(),
                            time.nano_seconds.try_into().unwrap_or(0),
                        );
                        peer.handshake_age = Some(
                            (SystemTime::UNIX_EPOCH + time)
                                .elapsed()
                                .unwrap_or_default(),
                        );
                    }
                    (PeerAttribute::PersistentKeepalive(seconds), Some(peer)) => {
                        peer.has_keepalive = seconds > 0;
                    }
                    // The kernel counts handshake initiations too.
                    (PeerAttribute::TxBytes(bytes), Some(peer)) => peer.sent = bytes,
                    (PeerAttribute::AllowedIps(allowed), Some(peer)) => {
                        peer.address = peer.address.or_else(|| first_address(allowed));
                    }
                    _ => {}
                }
            }
        }
        Ok(device_peers)
    }

    /// Sends a WireGuard netlink command for this device, and returns the attributes of all reply messages.
    async fn request(
        &mut self,
        cmd: WireguardCmd,
        mut attributes: Vec<Attribute>,
    ) -> io::Result<Vec<Attribute>> {
        let flags = if cmd == WireguardCmd::GetDevice {
            NLM_F_DUMP
        } else {
            NLM_F_ACK
        };
        attributes.insert(0, Attribute::IfIndex(self.index));
        let mut message = NetlinkMessage::from(GenlMessage::from_payload(WireguardMessage {
            cmd,
            attributes,
        }));
        message.header.flags = NLM_F_REQUEST | flags;

        let mut replies = self
            .handle
            .request(message)
            .await
            .map_err(io::Error::other)?;
        let mut reply_attributes = Vec::new();
        while let Some(reply) = replies.next().await {
            // The parse error is discarded, because it could quote the private key in the reply.
            match reply
                .map_err(|_| io::Error::other("cannot parse the kernel's reply"))?
                .payload
            {
                NetlinkPayload::InnerMessage(reply) => {
                    reply_attributes.extend(reply.payload.attributes);
                }
                NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.to_io()),
                _ => {}
            }
        }
        Ok(reply_attributes)
    }
}

/// Encodes a peer change for kernel WireGuard. Each inner list holds the netlink attributes of one
/// peer update. Triggering a handshake takes two updates.
fn attributes_of(change: PeerChange) -> Vec<Vec<PeerAttribute>> {
    let peer = |key: PublicKey, flags, rest: Vec<_>| {
        [
            vec![PeerAttribute::PublicKey(key.0), PeerAttribute::Flags(flags)],
            rest,
        ]
        .concat()
    };

    match change {
        PeerChange::Set {
            key,
            address,
            endpoint,
            keepalive,
        } => {
            let keepalive_seconds = if keepalive { KEEPALIVE_SECONDS } else { 0 };
            let settings = [
                address.map(single_allowed_ip),
                endpoint.map(PeerAttribute::Endpoint),
                Some(PeerAttribute::PersistentKeepalive(keepalive_seconds)),
            ];
            vec![peer(
                key,
                Flags::ReplaceAllowedIps,
                settings.into_iter().flatten().collect(),
            )]
        }
        // Turning keepalives off and on again makes the kernel send a keepalive immediately.
        PeerChange::Handshake(key) => {
            let set_keepalive = |seconds| {
                let interval = PeerAttribute::PersistentKeepalive(seconds);
                peer(key, Flags::UpdateOnly, vec![interval])
            };
            vec![set_keepalive(0), set_keepalive(KEEPALIVE_SECONDS)]
        }
        PeerChange::Remove(key) => vec![peer(key, Flags::RemoveMe, Vec::new())],
    }
}

/// Builds a WireGuard allowed IPs attribute that contains only `address`.
fn single_allowed_ip(address: IpAddr) -> PeerAttribute {
    let family = if address.is_ipv4() {
        Family::Ipv4
    } else {
        Family::Ipv6
    };
    let prefix_len = if address.is_ipv4() { 32 } else { 128 };
    let attributes = vec![
        AllowedIp::Family(family),
        AllowedIp::IpAddr(address),
        AllowedIp::Cidr(prefix_len),
    ];
    PeerAttribute::AllowedIps(vec![WireguardAllowedIp(attributes)])
}

fn first_address(allowed: Vec<WireguardAllowedIp>) -> Option<IpAddr> {
    allowed
        .into_iter()
        .flat_map(|allowed| allowed.0)
        .find_map(|attribute| match attribute {
            AllowedIp::IpAddr(address) => Some(address),
            _ => None,
        })
}
