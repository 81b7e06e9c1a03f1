//! The fuzz harness for queries, and the zone that it shares with the tests.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use domain::base::Message;
use landbridge_kvstore_schema::{NameHealth, Ramp, ServedName, TrafficRecords};

use crate::{Claims, MeshView, Query, Transport, Verdict, Zone, ZoneSettings};

/// What a response may add to its query, in bytes. The largest answer has eight IPv6 addresses.
const MAX_GROWTH: usize = 8 * 28 + 256;

fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("the example is valid")
}

pub(crate) fn settings() -> Arc<ZoneSettings> {
    let name_servers = [
        "ns.infra.mesh.example=192.0.2.53+2001:db8::53",
        "ns.example.net",
    ];
    let owners = [
        "www.mesh.example=shop@a+b+c",
        "*.shop.mesh.example=shop@a+b",
        "pay.shop.mesh.example=bank@a",
    ];

    let settings = ZoneSettings::new(
        parse("mesh.example"),
        name_servers.map(parse).into(),
        owners.map(parse).into(),
        5,
    );
    Arc::new(settings.expect("the example is valid"))
}

/// Returns a name that the service `shop/web` serves at `target`.
pub(crate) fn served_at(target: &str) -> ServedName {
    ServedName {
        namespace: parse("shop"),
        service: parse("shop/web"),
        backend: None,
        target: parse(target),
        health: NameHealth::Serving,
        capacity: Ramp::ALL,
        has_backends: true,
        rank: 0,
        weight: None,
    }
}

pub(crate) fn example_zone() -> Zone {
    let names = [
        ("www.mesh.example", "192.0.2.1,2001:db8::1"),
        ("*.shop.mesh.example", "192.0.2.2"),
        ("cloud.shop.mesh.example", "lb.example.net"),
    ];
    let mut claims = Claims::default();
    claims.record.names = names
        .map(|(name, target)| (parse(name), served_at(target)))
        .into();

    let mesh = MeshView {
        cluster: &parse("a"),
        services: &BTreeMap::new(),
        peers: BTreeMap::new(),
        names_of_peers: BTreeMap::new(),
        traffic: &TrafficRecords::default(),
        now_millis: 0,
    };
    Zone::new(settings(), claims, &mesh)
}

/// Answers a datagram. Returns whether it asks for a name that exists.
///
/// # Panics
/// Panics if a response is malformed, offers recursion, is much larger than its query, or would be
/// answered again.
pub fn query(input: &[u8]) -> bool {
    static ZONE: LazyLock<Zone> = LazyLock::new(example_zone);

    let Some(query) = Query::read(input) else {
        return false;
    };
    let reply = query.look_up(&ZONE);

    for bytes in [reply.encode(Transport::Udp, 7), reply.encode_truncated()] {
        assert!(bytes.len() <= input.len() + MAX_GROWTH);
        assert!(Query::read(&bytes).is_none());

        let response = Message::from_slice(&bytes).expect("a response has a header");
        assert_eq!(bytes[..2], input[..2]);
        assert!(!response.header().ra());
        assert!(response.iter().all(|record| record.is_ok()));
    }
    reply.verdict == Verdict::Answered
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_corpus_of_the_name_server_is_replayed() {
        landbridge_lab::replay_corpus("name-server", super::query);
    }
}
