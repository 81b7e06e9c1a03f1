//! Why a BGP session has ended.

use std::net::Ipv4Addr;
use std::time::Duration;

use netgauze_bgp_pkt::notification::{
    BgpNotificationMessage, FiniteStateMachineError, HoldTimerExpiredError, MessageHeaderError,
    OpenMessageError,
};

/// Why a BGP session has ended. The messages are shown by `clusterctl status`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error("{} (notification {code}/{subcode})", explain_notification(*code, *subcode))]
    Notification { code: u8, subcode: u8 },
    #[error("the router accepted the connection, but sent no OPEN message")]
    NoOpen,
    #[error("the router was silent for the hold time of {} s", .0.as_secs())]
    HoldTimerExpired(Duration),
    #[error("the other end does not speak BGP; check the router's address and port")]
    BadMarker,
    #[error("the router sent a message with the invalid length {0}")]
    BadLength(u16),
    #[error("the router sent a message of the unknown type {0}")]
    BadType(u8),
    #[error("the router sent an unexpected {0} message")]
    UnexpectedMessage(&'static str),
    #[error("the router sent a malformed OPEN message")]
    MalformedOpen,
    #[error("the router speaks version {0} of BGP instead of version 4")]
    UnsupportedVersion(u8),
    #[error("the router has AS {actual}, but AS {expected} is configured; correct one of them")]
    WrongAsn { expected: u32, actual: u32 },
    #[error("the router does not support the four-octet AS number {0}; use a number up to 65535")]
    NoFourOctetAsns(u32),
    #[error("the router proposes a hold time of {0} s; configure at least 3 s there")]
    UnacceptableHoldTime(u16),
    #[error("the router's ID {0} is invalid or also used by this node; change it")]
    BadRouterId(Ipv4Addr),
    #[error("the router has enabled none of the node's address families for this neighbour")]
    NoCommonFamily,
}

impl SessionError {
    /// Returns the message that tells the router about the error (RFC 4271, section 6).
    pub(super) fn notification(&self) -> Option<BgpNotificationMessage> {
        use BgpNotificationMessage as Notification;

        let value = Box::default();
        Some(match self {
            Self::Notification { .. } => return None,
            Self::NoOpen | Self::HoldTimerExpired(_) => {
                let error = HoldTimerExpiredError::Unspecific { sub_code: 0, value };
                Notification::HoldTimerExpiredError(error)
            }
            Self::BadMarker => {
                Notification::MessageHeaderError(MessageHeaderError::ConnectionNotSynchronized {
                    value,
                })
            }
            Self::BadLength(len) => {
                let value = len.to_be_bytes().into();
                Notification::MessageHeaderError(MessageHeaderError::BadMessageLength { value })
            }
            Self::BadType(code) => {
                let value = [*code].into();
                Notification::MessageHeaderError(MessageHeaderError::BadMessageType { value })
            }
            Self::UnexpectedMessage(_) => {
                Notification::FiniteStateMachineError(FiniteStateMachineError::Unspecific { value })
            }
            Self::MalformedOpen => {
                Notification::OpenMessageError(OpenMessageError::Unspecific { value })
            }
            Self::UnsupportedVersion(_) => {
                let value = 4_u16.to_be_bytes().into();
                Notification::OpenMessageError(OpenMessageError::UnsupportedVersionNumber { value })
            }
            Self::WrongAsn { .. } => {
                Notification::OpenMessageError(OpenMessageError::BadPeerAs { value })
            }
            Self::NoFourOctetAsns(_) | Self::NoCommonFamily => {
                Notification::OpenMessageError(OpenMessageError::UnsupportedCapability { value })
            }
            Self::UnacceptableHoldTime(_) => {
                Notification::OpenMessageError(OpenMessageError::UnacceptableHoldTime { value })
            }
            Self::BadRouterId(_) => {
                Notification::OpenMessageError(OpenMessageError::BadBgpIdentifier { value })
            }
        })
    }
}

/// Explains a router's NOTIFICATION. The codes are from RFC 4271, RFC 4486 and RFC 9384.
const fn explain_notification(code: u8, subcode: u8) -> &'static str {
    match (code, subcode) {
        (2, 2) => "the router expects another AS number from this node; correct one of them",
        (2, 3) => "the router rejects the node's router ID; give each node its own ID",
        (2, 6) => "the router rejects the hold time; raise it, or lower the router's minimum",
        (2, 7) => "the router requires a capability or address family that the node does not offer",
        (2, _) => "the router rejects the node's OPEN message",
        (3, _) => "the router rejects an UPDATE message",
        (4, _) => "the router heard nothing from this node for the hold time",
        (6, 1) => "the node announces more routes than the router's limit; raise that limit",
        (6, 2) => "the router's administrator has shut the session down",
        (6, 3) => "this node was removed from the router's configuration",
        (6, 4 | 6 | 9) => "the router has reset the session",
        (6, 5) => "the router rejects the connection; add this node as a neighbour there",
        (6, 7) => "the router still has another session with this node",
        (6, 8) => "the router is out of resources",
        (6, 10) => "the router's BFD session with this node went down",
        _ => "the router has ended the session",
    }
}
