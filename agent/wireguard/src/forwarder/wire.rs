//! The datagrams that forwarders exchange. Integers are big-endian.
//!
//! ```text
//!          1      3         4         8          8          4
//! data   │ 1 │ index │  counter │ source │ destination │  tag │ WireGuard's datagram │
//!
//!          1      8        12                            16
//! control│ 2 │ sender │  nonce │ encrypted message │ AEAD tag │
//! ```
//!
//! Parsing allocates nothing for data, and checks the size before anything is decrypted.

use std::hash::Hasher as _;

use bytes::{Buf as _, BufMut as _, TryGetError};
use landbridge_agent_mesh::{FORWARDING_OVERHEAD, LinkHealth, NodeRef, PathCost};
use landbridge_kvstore_schema::ClusterName;
use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::digest::{SHA256, digest};
use siphasher::sip::SipHasher24;

const DATA: u8 = 1;
const CONTROL: u8 = 2;

const HELLO: u8 = 1;
const CHALLENGE: u8 = 2;

pub(super) const DATA_HEADER_LEN: usize = FORWARDING_OVERHEAD as usize;
const INDEX_LEN: usize = 3;
/// The size of WireGuard's smallest datagram, which is a keepalive.
const MIN_PAYLOAD_LEN: usize = 32;
const WIREGUARD_TAG_LEN: usize = 16;
/// The size of the largest WireGuard datagram on a network with jumbo frames.
pub(super) const MAX_PAYLOAD_LEN: usize = 9216;

/// The type and the sender of a control datagram, which are authenticated but not encrypted.
const CONTROL_HEADER_LEN: usize = 9;
/// The largest control datagram. It needs no fragments on any IPv6 path.
const MAX_CONTROL_LEN: usize = 1232;
/// The number of costs that fit into one hello.
pub(super) const MAX_COSTS: usize = 120;

/// Names a node or a cluster on the wire: the first 64 bits of the SHA-256 hash of `cluster/node` or
/// `cluster/`. All clusters compute the same value without having to agree on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id(pub(super) u64);

impl Id {
    pub(super) fn of_node(node: &NodeRef) -> Self {
        Self::hash(&node.to_string())
    }

    pub(super) fn of_cluster(cluster: &ClusterName) -> Self {
        Self::hash(&format!("{cluster}/"))
    }

    fn hash(name: &str) -> Self {
        Self(digest(&SHA256, name.as_bytes()).as_ref().get_u64())
    }
}

/// Why a forwarder drops a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DropReason {
    Malformed,
    Oversized,
    /// The datagram is not from a neighbour, or it was modified.
    Unauthenticated,
    Replayed,
    /// The neighbour may not send in the name of this source, or not to this destination.
    NotAllowed,
    /// The destination is unknown, or no link leads to it.
    NoRoute,
}

impl DropReason {
    /// Returns the reason as the value of a metric label.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::Oversized => "oversized",
            Self::Unauthenticated => "unauthenticated",
            Self::Replayed => "replayed",
            Self::NotAllowed => "not_allowed",
            Self::NoRoute => "no_route",
        }
    }
}

impl From<TryGetError> for DropReason {
    fn from(_: TryGetError) -> Self {
        Self::Malformed
    }
}

/// A datagram from the network, of which nothing has been verified.
pub(super) enum Datagram<'a> {
    Data(Data<'a>),
    Control(SealedMessage<'a>),
}

impl<'a> Datagram<'a> {
    pub(super) fn parse(datagram: &'a [u8]) -> Result<Self, DropReason> {
        let mut rest = datagram;
        match rest.try_get_u8()? {
            DATA => {
                let index = LinkIndex::read(&mut rest)?;
                let counter = rest.try_get_u32()?;
                let source = Id(rest.try_get_u64()?);
                let destination = Id(rest.try_get_u64()?);
                let tag = rest.try_get_u32()?;

                Ok(Self::Data(Data {
                    index,
                    counter,
                    tag,
                    packet: Packet::new(source, destination, rest)?,
                }))
            }
            CONTROL if datagram.len() > MAX_CONTROL_LEN => Err(DropReason::Oversized),
            CONTROL => {
                let sender = Id(rest.try_get_u64()?);
                let mut nonce = [0; NONCE_LEN];
                rest.try_copy_to_slice(&mut nonce)?;

                Ok(Self::Control(SealedMessage {
                    sender,
                    header: &datagram[..CONTROL_HEADER_LEN],
                    nonce,
                    ciphertext: rest,
                }))
            }
            _ => Err(DropReason::Malformed),
        }
    }
}

/// A WireGuard datagram on its way from one node to another.
#[derive(Clone, Copy, Debug)]
pub(super) struct Packet<'a> {
    pub(super) source: Id,
    pub(super) destination: Id,
    pub(super) payload: &'a [u8],
}

impl<'a> Packet<'a> {
    pub(super) fn new(source: Id, destination: Id, payload: &'a [u8]) -> Result<Self, DropReason> {
        match payload.len() {
            ..MIN_PAYLOAD_LEN => Err(DropReason::Malformed),
            MIN_PAYLOAD_LEN..=MAX_PAYLOAD_LEN => Ok(Self {
                source,
                destination,
                payload,
            }),
            _ => Err(DropReason::Oversized),
        }
    }
}

/// A packet as it has arrived on a link.
pub(super) struct Data<'a> {
    pub(super) index: LinkIndex,
    /// The low 32 bits of the number of the datagram on its link.
    pub(super) counter: u32,
    pub(super) tag: u32,
    pub(super) packet: Packet<'a>,
}

/// The 24-bit number by which the receiver of data finds the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LinkIndex([u8; INDEX_LEN]);

impl LinkIndex {
    fn read(bytes: &mut &[u8]) -> Result<Self, TryGetError> {
        let mut index = [0; INDEX_LEN];
        bytes.try_copy_to_slice(&mut index)?;
        Ok(Self(index))
    }
}

/// What a neighbour needs in order to send data on a link. The receiver chooses it at random, so a
/// new ticket also shows that the receiver has restarted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Ticket {
    pub(super) index: LinkIndex,
    key: [u8; 16],
}

impl Ticket {
    pub(super) fn read(bytes: &mut &[u8]) -> Result<Self, TryGetError> {
        let index = LinkIndex::read(bytes)?;
        let mut key = [0; 16];
        bytes.try_copy_to_slice(&mut key)?;
        Ok(Self { index, key })
    }

    /// Authenticates the header, the length and WireGuard's own tag, which covers the rest of the payload.
    pub(super) fn tag(&self, counter: u64, packet: &Packet<'_>) -> u32 {
        let len = packet.payload.len() as u64;

        let mut hasher = SipHasher24::new_with_key(&self.key);
        for word in [counter, packet.source.0, packet.destination.0, len] {
            hasher.write(&word.to_be_bytes());
        }
        hasher.write(&packet.payload[packet.payload.len() - WIREGUARD_TAG_LEN..]);
        low_bits(hasher.finish())
    }

    /// Returns the header for `packet` as datagram number `counter` of the link.
    pub(super) fn header(&self, counter: u64, packet: &Packet<'_>) -> [u8; DATA_HEADER_LEN] {
        let mut header = [0; DATA_HEADER_LEN];

        let mut rest = &mut header[..];
        rest.put_u8(DATA);
        rest.put_slice(&self.index.0);
        rest.put_u32(low_bits(counter));
        rest.put_u64(packet.source.0);
        rest.put_u64(packet.destination.0);
        rest.put_u32(self.tag(counter, packet));

        header
    }
}

#[expect(clippy::cast_possible_truncation, reason = "that is the purpose")]
pub(super) const fn low_bits(value: u64) -> u32 {
    value as u32
}

/// A control message that is still encrypted.
pub(super) struct SealedMessage<'a> {
    pub(super) sender: Id,
    header: &'a [u8],
    nonce: [u8; NONCE_LEN],
    ciphertext: &'a [u8],
}

impl SealedMessage<'_> {
    /// Returns the plaintext, or `None` if the message was not sealed with `key`.
    pub(super) fn open(&self, key: &LessSafeKey) -> Option<Vec<u8>> {
        let nonce = Nonce::assume_unique_for_key(self.nonce);
        let mut text = self.ciphertext.to_vec();

        let len = key
            .open_in_place(nonce, Aad::from(self.header), &mut text)
            .ok()?
            .len();
        text.truncate(len);
        Some(text)
    }
}

/// Returns the control datagram with the encoded message `text`. A nonce must not be used twice.
pub(super) fn seal(
    sender: Id,
    key: &LessSafeKey,
    nonce: [u8; NONCE_LEN],
    mut text: Vec<u8>,
) -> Vec<u8> {
    let mut datagram = vec![CONTROL];
    datagram.put_u64(sender.0);

    let unique_nonce = Nonce::assume_unique_for_key(nonce);
    key.seal_in_place_append_tag(unique_nonce, Aad::from(&datagram), &mut text)
        .expect("a control message is far below the size limit of the cipher");

    datagram.put_slice(&nonce);
    datagram.put_slice(&text);
    datagram
}

pub(super) enum Message {
    Hello(Hello),
    /// The answer to a hello whose echo was outdated or missing. It is smaller than any hello, so it
    /// cannot amplify traffic to a forged source address.
    Challenge(Exchange),
}

/// The fields with which two neighbours prove to each other that a message is recent, and that its
/// sender receives at its source address.
#[derive(Clone, Copy, Debug)]
pub(super) struct Exchange {
    /// The number of the hello, or of the hello that is answered.
    pub(super) sequence: u64,
    /// An unpredictable value, which is valid for a few seconds and for one address of the receiver.
    pub(super) challenge: u64,
    /// The last challenge that the sender has received from the address that it sends to.
    pub(super) echo: u64,
}

pub(super) struct Hello {
    pub(super) exchange: Exchange,
    pub(super) flags: HelloFlags,
    pub(super) ticket: Ticket,
    /// The smallest data counter that the sender is sure to accept. A neighbour continues from there
    /// after it has restarted.
    pub(super) next_counter: u64,
    /// The nodes and clusters that the sender reaches less well than the receiver would assume.
    pub(super) costs: Vec<(Id, PathCost)>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HelloFlags {
    /// Whether hellos from the receiver arrive. Without this, a link could work in one direction.
    pub(super) is_receiving: bool,
    /// Whether many hellos from the receiver get lost.
    pub(super) has_loss: bool,
    /// Whether a hello from the receiver is overdue, so that it should send another one soon.
    pub(super) is_poll: bool,
}

impl Message {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut text = Vec::new();
        match self {
            Self::Challenge(exchange) => {
                text.put_u8(CHALLENGE);
                exchange.write(&mut text);
            }
            Self::Hello(hello) => {
                text.put_u8(HELLO);
                hello.write(&mut text);
            }
        }
        text
    }

    /// Parses a decrypted message. Unknown flags and trailing bytes are left to later versions.
    pub(super) fn parse(mut text: &[u8]) -> Result<Self, DropReason> {
        match text.try_get_u8()? {
            CHALLENGE => Ok(Self::Challenge(Exchange::read(&mut text)?)),
            HELLO => Hello::read(&mut text).map(Self::Hello),
            _ => Err(DropReason::Malformed),
        }
    }
}

impl Exchange {
    fn write(&self, text: &mut Vec<u8>) {
        text.put_u64(self.sequence);
        text.put_u64(self.challenge);
        text.put_u64(self.echo);
    }

    fn read(text: &mut &[u8]) -> Result<Self, TryGetError> {
        Ok(Self {
            sequence: text.try_get_u64()?,
            challenge: text.try_get_u64()?,
            echo: text.try_get_u64()?,
        })
    }
}

impl Hello {
    fn write(&self, text: &mut Vec<u8>) {
        self.exchange.write(text);
        text.put_u8(self.flags.encode());
        text.put_slice(&self.ticket.index.0);
        text.put_slice(&self.ticket.key);
        text.put_u64(self.next_counter);

        let costs = &self.costs[..self.costs.len().min(MAX_COSTS)];
        text.put_u8(u8::try_from(costs.len()).expect("the limit is below 256"));
        for (id, cost) in costs {
            text.put_u64(id.0);
            text.put_u8(encode_cost(*cost));
        }
    }

    fn read(text: &mut &[u8]) -> Result<Self, DropReason> {
        let exchange = Exchange::read(text)?;
        let flags = HelloFlags::decode(text.try_get_u8()?);
        let ticket = Ticket::read(text)?;
        let next_counter = text.try_get_u64()?;

        let mut costs = Vec::new();
        for _ in 0..text.try_get_u8()? {
            let id = Id(text.try_get_u64()?);
            costs.push((id, decode_cost(text.try_get_u8()?)));
        }

        Ok(Self {
            exchange,
            flags,
            ticket,
            next_counter,
            costs,
        })
    }
}

impl HelloFlags {
    const RECEIVING: u8 = 1;
    const LOSS: u8 = 2;
    const POLL: u8 = 4;

    fn encode(self) -> u8 {
        let bit = |is_set: bool, bit: u8| if is_set { bit } else { 0 };

        bit(self.is_receiving, Self::RECEIVING)
            | bit(self.has_loss, Self::LOSS)
            | bit(self.is_poll, Self::POLL)
    }

    const fn decode(bits: u8) -> Self {
        Self {
            is_receiving: bits & Self::RECEIVING != 0,
            has_loss: bits & Self::LOSS != 0,
            is_poll: bits & Self::POLL != 0,
        }
    }
}

/// Encodes a cost: the lowest bit says whether the path has a transit cluster, and the other bits
/// are the health.
fn encode_cost(cost: PathCost) -> u8 {
    let health = match cost.health {
        LinkHealth::Good => 0,
        LinkHealth::Degraded => 1,
        LinkHealth::Down => 2,
    };
    health << 1 | u8::from(cost.is_transit)
}

const fn decode_cost(bits: u8) -> PathCost {
    let health = match bits >> 1 {
        0 => LinkHealth::Good,
        1 => LinkHealth::Degraded,
        _ => LinkHealth::Down,
    };
    PathCost {
        health,
        is_transit: bits & 1 != 0,
    }
}
