//! The OPEN messages of both sides, and what follows from them (RFC 4271, sections 4.2 and 6.2).

use std::net::Ipv4Addr;
use std::time::Duration;

use landbridge_kvstore_schema::BgpTransport;
use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::capabilities::{
    BgpCapability, FourOctetAsCapability, GracefulRestartAddressFamily, GracefulRestartCapability,
    MultiProtocolExtensionsCapability,
};
use netgauze_bgp_pkt::open::{BGP_VERSION, BgpOpenMessage, BgpOpenMessageParameter};
use netgauze_iana::address_family::AddressType;
use netgauze_parse_utils::reader::SliceReader;
use netgauze_parse_utils::traits::ParseFrom as _;

use super::{Negotiated, Restart, SessionError};
use crate::plan::{Families, SessionSettings};

/// Stands for an AS number that does not fit into two octets (RFC 6793).
const AS_TRANS: u16 = 23_456;
/// The type of the optional parameter that holds capabilities (RFC 5492).
const CAPABILITIES: u8 = 2;
const MULTIPROTOCOL_CAPABILITY: u8 = 1;
const GRACEFUL_RESTART_CAPABILITY: u8 = 64;
const FOUR_OCTET_ASN_CAPABILITY: u8 = 65;

/// Returns the node's OPEN message.
pub(super) fn message(settings: &SessionSettings, restart: Restart) -> BgpMessage {
    let mut families = Vec::new();
    if settings.families.ipv4 {
        families.push(AddressType::Ipv4Unicast);
    }
    if settings.families.ipv6 {
        families.push(AddressType::Ipv6Unicast);
    }

    let mut capabilities = vec![
        BgpCapability::RouteRefresh,
        BgpCapability::FourOctetAs(FourOctetAsCapability::new(settings.local_asn)),
    ];
    for &family in &families {
        let capability = MultiProtocolExtensionsCapability::new(family);
        capabilities.push(BgpCapability::MultiProtocolExtensions(capability));
    }
    if let Some(seconds) = settings.transport.restart_seconds {
        capabilities.push(graceful_restart(&families, seconds, restart));
    }

    BgpMessage::Open(BgpOpenMessage::new(
        u16::try_from(settings.local_asn).unwrap_or(AS_TRANS),
        settings.transport.hold_seconds,
        settings.router_id,
        [BgpOpenMessageParameter::new_capabilities(capabilities)],
    ))
}

fn graceful_restart(families: &[AddressType], seconds: u16, restart: Restart) -> BgpCapability {
    let has_kept_forwarding = restart != Restart::Datapath;
    let families: Vec<_> = families
        .iter()
        .map(|family| GracefulRestartAddressFamily::new(has_kept_forwarding, *family))
        .collect();

    let has_restarted = restart != Restart::Session;
    // With this bit, FRR would keep a dead node's routes for the restart time too.
    let covers_notifications = false;
    BgpCapability::GracefulRestartCapability(GracefulRestartCapability::new(
        has_restarted,
        covers_notifications,
        seconds.min(*BgpTransport::RESTART_SECONDS.end()),
        families,
    ))
}

/// The content of a router's OPEN message.
struct RouterOpen {
    two_octet_asn: u16,
    four_octet_asn: Option<u32>,
    hold_seconds: u16,
    id: Ipv4Addr,
    /// The offered families, or `None` for a router without multiprotocol extensions.
    families: Option<Families>,
    has_graceful_restart: bool,
}

/// Checks the `body` of the router's OPEN message against the node's settings.
pub(super) fn negotiate(
    settings: &SessionSettings,
    body: &[u8],
) -> Result<Negotiated, SessionError> {
    let open = RouterOpen::parse(body)?;

    let router_asn = open.four_octet_asn.unwrap_or(open.two_octet_asn.into());
    if let Some(expected) = settings.router_asn
        && expected != router_asn
    {
        return Err(SessionError::WrongAsn {
            expected,
            actual: router_asn,
        });
    }
    if open.four_octet_asn.is_none() && settings.local_asn > u16::MAX.into() {
        return Err(SessionError::NoFourOctetAsns(settings.local_asn));
    }

    // The RFC also allows 0, which turns keepalives off. A dead node would then keep its routes.
    if !BgpTransport::HOLD_SECONDS.contains(&open.hold_seconds) {
        return Err(SessionError::UnacceptableHoldTime(open.hold_seconds));
    }
    let hold_seconds = open.hold_seconds.min(settings.transport.hold_seconds);

    // IDs have to be unique only within an AS (RFC 6286).
    let is_duplicate_id = open.id == settings.router_id && router_asn == settings.local_asn;
    if open.id.is_unspecified() || is_duplicate_id {
        return Err(SessionError::BadRouterId(open.id));
    }

    let router_families = open.families.unwrap_or(Families {
        ipv4: true,
        ipv6: false,
    });
    let families = router_families.intersection(settings.families);
    if families.is_empty() {
        return Err(SessionError::NoCommonFamily);
    }

    Ok(Negotiated {
        router_asn,
        hold_time: Duration::from_secs(hold_seconds.into()),
        families,
        has_graceful_restart: open.has_graceful_restart
            && settings.transport.restart_seconds.is_some(),
        has_four_octet_asns: open.four_octet_asn.is_some(),
    })
}

impl RouterOpen {
    /// Reads an OPEN message without its header.
    ///
    /// The library gets only the capabilities that the node uses, one at a time. RFC 5492 requires
    /// that all others are ignored, even those with an address family that the library rejects.
    fn parse(body: &[u8]) -> Result<Self, SessionError> {
        let (fixed, parameters) = body
            .split_first_chunk::<10>()
            .ok_or(SessionError::MalformedOpen)?;
        let [
            version,
            asn_high,
            asn_low,
            hold_high,
            hold_low,
            id @ ..,
            parameters_len,
        ] = *fixed;
        if version != BGP_VERSION {
            return Err(SessionError::UnsupportedVersion(version));
        }
        if parameters.len() != usize::from(parameters_len) {
            return Err(SessionError::MalformedOpen);
        }

        let mut open = Self {
            two_octet_asn: u16::from_be_bytes([asn_high, asn_low]),
            four_octet_asn: None,
            hold_seconds: u16::from_be_bytes([hold_high, hold_low]),
            id: id.into(),
            families: None,
            has_graceful_restart: false,
        };
        for parameter in split_fields(parameters)? {
            if let [CAPABILITIES, _len, capabilities @ ..] = parameter {
                for capability in split_fields(capabilities)? {
                    open.add_capability(capability);
                }
            }
        }
        Ok(open)
    }

    fn add_capability(&mut self, field: &[u8]) {
        let parse = || BgpCapability::parse(&mut SliceReader::new(field));

        match field.first() {
            Some(&GRACEFUL_RESTART_CAPABILITY) => self.has_graceful_restart = true,
            Some(&FOUR_OCTET_ASN_CAPABILITY) => {
                if let Ok(BgpCapability::FourOctetAs(capability)) = parse() {
                    self.four_octet_asn = Some(capability.asn4());
                }
            }
            Some(&MULTIPROTOCOL_CAPABILITY) => {
                let families = self.families.get_or_insert_default();
                if let Ok(BgpCapability::MultiProtocolExtensions(capability)) = parse() {
                    families.ipv4 |= capability.address_type() == AddressType::Ipv4Unicast;
                    families.ipv6 |= capability.address_type() == AddressType::Ipv6Unicast;
                }
            }
            _ => {}
        }
    }
}

/// Splits a list of fields, each of which has one byte for its type and one for its length.
fn split_fields(mut list: &[u8]) -> Result<Vec<&[u8]>, SessionError> {
    let mut fields = Vec::new();
    while !list.is_empty() {
        let value_len = list.get(1).ok_or(SessionError::MalformedOpen)?;
        let (field, rest) = list
            .split_at_checked(2 + usize::from(*value_len))
            .ok_or(SessionError::MalformedOpen)?;
        fields.push(field);
        list = rest;
    }
    Ok(fields)
}
