//! The fuzz harnesses for what a router sends. See `tests/fuzz/README.md`.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{BgpTransport, IpPrefix, RouteAttributes};
use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::wire::deserializer::BgpParsingContext;
use netgauze_parse_utils::reader::SliceReader;
use netgauze_parse_utils::traits::ParseFromWithOneInput as _;

use crate::bfd::{BfdSession, PACKET_LEN};
use crate::{
    Families, LocalEnd, Preference, Restart, Route, RouteOrigin, Routes, Session, SessionSettings,
};

pub(crate) const LOCAL_END: LocalEnd = LocalEnd {
    ipv4: Some(Ipv4Addr::new(192, 0, 2, 11)),
    ipv6: Some(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x11)),
    link_local: None,
};

/// The input is split into reads of this size, which is prime so that messages straddle them.
const READ_LEN: usize = 37;
/// An upper limit for an OPEN, a KEEPALIVE, both routes, two End-of-RIB markers and a NOTIFICATION.
const MAX_OUTPUT_LEN: usize = 512;

/// Returns the settings of a node in AS 64512 that accepts any router.
pub(crate) fn settings() -> SessionSettings {
    SessionSettings {
        local_asn: 64_512,
        router_asn: None,
        router_id: Ipv4Addr::new(192, 0, 2, 11),
        families: Families::BOTH,
        transport: BgpTransport::default(),
    }
}

pub(crate) fn plain_routes(prefixes: impl IntoIterator<Item = IpPrefix>) -> Routes {
    let route = Route {
        attributes: RouteAttributes::default(),
        preference: Preference::Normal,
        weight: None,
        origin: RouteOrigin::PodCidr,
    };
    let routes = prefixes.into_iter().map(|prefix| (prefix, route.clone()));
    routes.collect()
}

/// Takes the session's output, and decodes it with the library's strictest settings.
pub(crate) fn take_messages(session: &mut Session, has_four_octet_asns: bool) -> Vec<BgpMessage> {
    let mut context = BgpParsingContext::default();
    context.set_asn4(has_four_octet_asns);

    let mut messages = Vec::new();
    while !session.output().is_empty() {
        let mut reader = SliceReader::new(session.output());
        let message = BgpMessage::parse(&mut reader, &mut context);
        messages.push(message.expect("the node sends only valid messages"));

        let len = session.output().len() - reader.remaining();
        assert!(len <= 4096, "a message has {len} bytes");
        session.advance_output(len);
    }
    messages
}

/// Passes a router's bytes to a BGP session. Returns whether the session is established afterwards.
///
/// # Panics
/// Panics if a router that reads nothing makes the output grow, or if a silent router keeps the
/// session alive.
pub fn bgp(input: &[u8]) -> bool {
    let now = Instant::now();
    let prefixes = ["198.51.100.7/32", "2001:db8:7::7/128"];
    let routes = plain_routes(prefixes.iter().filter_map(|text| text.parse().ok()));
    let mut session = Session::open(now, settings(), LOCAL_END, Restart::Agent, Arc::new(routes));

    for (index, bytes) in input.chunks(READ_LEN).enumerate() {
        let result = session.receive(now, bytes);
        assert!(session.output().len() <= MAX_OUTPUT_LEN);
        if result.is_err() {
            return false;
        }

        // The router reads only now and then.
        if index % 8 == 7 {
            session.advance_output(session.output().len());
        }
    }

    let is_established = session.established().is_some();
    let hold_time = Duration::from_secs(settings().transport.hold_seconds.into());
    assert!(session.handle_timers(now + hold_time).is_err());
    is_established
}

/// Passes a router's packets, of 24 bytes each, to a BFD session with the discriminator 1. Returns
/// whether the session is up afterwards.
///
/// # Panics
/// Panics if one packet causes more than two, or if the next agent could not resume the session.
pub fn bfd(input: &[u8]) -> bool {
    let interval = Duration::from_millis(300);
    let mut now = Instant::now();
    let mut session = BfdSession::new(now, NonZeroU32::MIN, interval);

    for datagram in input.chunks(PACKET_LEN) {
        now += interval / 3;
        session.receive(now, datagram);

        let replies = std::iter::from_fn(|| session.next_packet(now, datagram[0]));
        assert!(replies.take(3).count() <= 2);
        assert!(session.next_deadline() > now);

        if let Some(packet) = session.stand_in_packet() {
            assert!(BfdSession::resume(now, &packet, Duration::ZERO, interval).is_some());
        }
    }
    session.is_up()
}

#[cfg(test)]
mod tests {
    use landbridge_lab::replay_corpus;

    #[test]
    fn the_corpus_of_bgp_is_replayed() {
        replay_corpus("bgp", super::bgp);
    }

    #[test]
    fn the_corpus_of_bfd_is_replayed() {
        replay_corpus("bfd", super::bfd);
    }
}
