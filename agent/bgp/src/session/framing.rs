//! Splits the bytes from a router into messages (RFC 4271, section 4.1), and encodes the node's
//! messages.

use netgauze_bgp_pkt::BgpMessage;
use netgauze_parse_utils::WritablePdu as _;

use super::SessionError;
use crate::plan::Families;

const MARKER: [u8; 16] = [0xff; 16];
const HEADER_LEN: usize = 19;
/// The longest message in bytes. The node does not offer the extended messages of RFC 8654.
pub(super) const MAX_MESSAGE_LEN: usize = 4096;

const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;
const ROUTE_REFRESH: u8 = 5;

/// A message from the router, with only the content that the node uses.
#[derive(Debug)]
pub(super) enum Message {
    /// An OPEN message without its header.
    Open(Vec<u8>),
    Update,
    Notification {
        code: u8,
        subcode: u8,
    },
    Keepalive,
    /// A request to send the routes of a family again. The set is empty for an unknown family.
    RouteRefresh(Families),
}

impl Message {
    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::Open(_) => "OPEN",
            Self::Update => "UPDATE",
            Self::Notification { .. } => "NOTIFICATION",
            Self::Keepalive => "KEEPALIVE",
            Self::RouteRefresh(_) => "ROUTE-REFRESH",
        }
    }
}

/// The received bytes that have not been handled yet.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    bytes: Vec<u8>,
    /// The number of bytes at the start of `bytes` that belong to handled messages.
    handled_len: usize,
}

impl Inbox {
    pub(super) fn extend(&mut self, bytes: &[u8]) {
        self.bytes.drain(..self.handled_len);
        self.handled_len = 0;
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next message, or `None` if it is still incomplete.
    pub(super) fn next_message(&mut self) -> Result<Option<Message>, SessionError> {
        let unhandled = &self.bytes[self.handled_len..];
        let Some(&[ref marker @ .., high, low, message_type]) =
            unhandled.first_chunk::<HEADER_LEN>()
        else {
            return Ok(None);
        };

        if *marker != MARKER {
            return Err(SessionError::BadMarker);
        }
        let declared_len = u16::from_be_bytes([high, low]);
        let len = usize::from(declared_len);
        if !(HEADER_LEN..=MAX_MESSAGE_LEN).contains(&len) {
            return Err(SessionError::BadLength(declared_len));
        }
        let Some(body) = unhandled.get(HEADER_LEN..len) else {
            return Ok(None);
        };

        let message = match (message_type, body) {
            (OPEN, _) => Message::Open(body.to_vec()),
            (UPDATE, _) => Message::Update,
            (NOTIFICATION, &[code, subcode, ..]) => Message::Notification { code, subcode },
            (KEEPALIVE, []) => Message::Keepalive,
            (ROUTE_REFRESH, request) => Message::RouteRefresh(Families {
                // The fields are the family, a reserved byte, and 1 for unicast.
                ipv4: request == [0, 1, 0, 1],
                ipv6: request == [0, 2, 0, 1],
            }),
            (NOTIFICATION | KEEPALIVE, _) => return Err(SessionError::BadLength(declared_len)),
            _ => return Err(SessionError::BadType(message_type)),
        };
        self.handled_len += len;
        Ok(Some(message))
    }
}

pub(super) fn encode(message: &BgpMessage, output: &mut Vec<u8>) {
    message
        .write(output)
        .expect("the node's messages are within the size limits, and a vector accepts all bytes");
}
