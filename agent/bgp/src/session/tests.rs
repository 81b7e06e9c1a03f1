use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{Community, IpPrefix, RouteAttributes};
use netgauze_bgp_pkt::capabilities::BgpCapability;
use netgauze_bgp_pkt::path_attribute::{AsPath, MpReach, MpUnreach, PathAttributeValue};
use netgauze_bgp_pkt::update::BgpUpdateMessage;
use netgauze_iana::address_family::AddressType;
use proptest::prelude::*;

use super::*;
use crate::Preference::{Fallback, Forwarding, LastResort, Normal, Unhealthy};
use crate::fuzz::{LOCAL_END, plain_routes, settings, take_messages};

const ROUTER_ASN: u16 = 65_000;
const IPV4: &[u8] = &[1, 4, 0, 1, 0, 1];
const IPV6: &[u8] = &[1, 4, 0, 2, 0, 1];
const GRACEFUL_RESTART: &[u8] = &[64, 2, 0, 120];

fn frame(message_type: u8, body: &[u8]) -> Vec<u8> {
    let len = u16::try_from(19 + body.len()).unwrap();
    [&[0xff; 16], &len.to_be_bytes()[..], &[message_type], body].concat()
}

fn keepalive() -> Vec<u8> {
    frame(4, &[])
}

/// The fields of a router's OPEN message.
struct RouterOpen {
    version: u8,
    asn: u16,
    hold_seconds: u16,
    id: [u8; 4],
    capabilities: Vec<u8>,
}

impl RouterOpen {
    fn of_asn(asn: u16) -> Self {
        let [high, low] = asn.to_be_bytes();
        let four_octet_asn = &[65, 4, 0, 0, high, low];
        Self {
            version: 4,
            asn,
            hold_seconds: 9,
            id: [192, 0, 2, 1],
            capabilities: [IPV4, IPV6, GRACEFUL_RESTART, four_octet_asn].concat(),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let len = u8::try_from(self.capabilities.len()).unwrap();
        let body = [
            &[self.version][..],
            &self.asn.to_be_bytes(),
            &self.hold_seconds.to_be_bytes(),
            &self.id,
            &[len + 2, 2, len],
            &self.capabilities,
        ];
        frame(1, &body.concat())
    }
}

/// A route as the router sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ReceivedRoute {
    next_hop: Option<IpAddr>,
    as_path: Vec<u32>,
    local_preference: Option<u32>,
    communities: BTreeSet<Community>,
}

/// A router with an established session.
struct Router {
    session: Session,
    start: Instant,
    has_four_octet_asns: bool,
    table: BTreeMap<IpPrefix, ReceivedRoute>,
}

impl Router {
    fn connect(open: &RouterOpen, routes: Routes) -> Self {
        let start = Instant::now();
        let routes = Arc::new(routes);
        let mut session = Session::open(start, settings(), LOCAL_END, Restart::Agent, routes);
        session.receive(start, &open.encode()).unwrap();
        take_messages(&mut session, true);
        session.receive(start, &keepalive()).unwrap();

        Self {
            has_four_octet_asns: session.established().unwrap().has_four_octet_asns,
            session,
            start,
            table: BTreeMap::new(),
        }
    }

    /// Reads all output, applies it to the table, and returns its updates.
    fn read(&mut self) -> Vec<BgpUpdateMessage> {
        let mut updates = Vec::new();
        for message in take_messages(&mut self.session, self.has_four_octet_asns) {
            if let BgpMessage::Update(update) = message {
                self.apply(&update);
                updates.push(update);
            }
        }
        updates
    }

    fn apply(&mut self, update: &BgpUpdateMessage) {
        let mut route = ReceivedRoute::default();
        let mut announced: Vec<_> = update
            .nlri()
            .iter()
            .map(|nlri| prefix(nlri.network().address()))
            .collect();
        let mut withdrawn: Vec<_> = update
            .withdraw_routes()
            .iter()
            .map(|nlri| prefix(nlri.network().address()))
            .collect();

        for attribute in update.path_attributes() {
            match attribute.value() {
                PathAttributeValue::NextHop(hop) => route.next_hop = Some(hop.next_hop().into()),
                PathAttributeValue::AsPath(AsPath::As4PathSegments(segments)) => {
                    route.as_path.extend(
                        segments
                            .iter()
                            .flat_map(|segment| segment.as_numbers().to_vec()),
                    );
                }
                PathAttributeValue::AsPath(AsPath::As2PathSegments(segments)) => {
                    let numbers = segments
                        .iter()
                        .flat_map(|segment| segment.as_numbers().to_vec());
                    route.as_path.extend(numbers.map(u32::from));
                }
                PathAttributeValue::LocalPreference(value) => {
                    route.local_preference = Some(value.metric());
                }
                PathAttributeValue::Communities(list) => {
                    let values = list.communities().iter();
                    route
                        .communities
                        .extend(values.map(|value| Community::Standard(value.value())));
                }
                PathAttributeValue::LargeCommunities(list) => {
                    route
                        .communities
                        .extend(list.communities().iter().map(|value| {
                            Community::Large([
                                value.global_admin(),
                                value.local_data1(),
                                value.local_data2(),
                            ])
                        }));
                }
                PathAttributeValue::MpReach(MpReach::Ipv6Unicast {
                    next_hop_global,
                    nlri,
                    ..
                }) => {
                    route.next_hop = Some((*next_hop_global).into());
                    announced.extend(nlri.iter().map(|nlri| prefix(nlri.network().address())));
                }
                PathAttributeValue::MpUnreach(MpUnreach::Ipv6Unicast { nlri }) => {
                    withdrawn.extend(nlri.iter().map(|nlri| prefix(nlri.network().address())));
                }
                _ => {}
            }
        }

        for prefix in withdrawn {
            assert!(
                self.table.remove(&prefix).is_some(),
                "{prefix} was never announced"
            );
        }
        for prefix in announced {
            self.table.insert(prefix, route.clone());
        }
    }
}

fn prefix(text: impl std::fmt::Display) -> IpPrefix {
    text.to_string().parse().unwrap()
}

fn two_routes() -> Routes {
    plain_routes([prefix("198.51.100.7/32"), prefix("2001:db8:7::/64")])
}

/// Returns a route with one of the first 65,536 addresses of each family.
fn numbered_prefixes(number: u16) -> [IpPrefix; 2] {
    let [high, low] = number.to_be_bytes();
    [
        prefix(format!("198.18.{high}.{low}/32")),
        prefix(format!("2001:db8::{number:x}/128")),
    ]
}

#[test]
fn end_of_rib_follows_the_complete_table() {
    let mut router = Router::connect(&RouterOpen::of_asn(ROUTER_ASN), two_routes());

    let updates = router.read();

    let markers: Vec<_> = updates.iter().map(BgpUpdateMessage::end_of_rib).collect();
    let expected = [
        None,
        None,
        Some(AddressType::Ipv4Unicast),
        Some(AddressType::Ipv6Unicast),
    ];
    assert_eq!(markers, expected);

    let next_hops: Vec<_> = router.table.values().map(|route| route.next_hop).collect();
    assert_eq!(
        next_hops,
        [
            LOCAL_END.ipv4.map(IpAddr::V4),
            LOCAL_END.ipv6.map(IpAddr::V6)
        ]
    );
}

#[test]
fn the_open_message_says_whether_the_datapath_has_kept_forwarding() {
    for (restart, has_restarted, has_kept_forwarding) in [
        (Restart::Datapath, true, false),
        (Restart::Agent, true, true),
        (Restart::Session, false, true),
    ] {
        let mut session = Session::open(
            Instant::now(),
            settings(),
            LOCAL_END,
            restart,
            Arc::default(),
        );

        let [BgpMessage::Open(open)] = &take_messages(&mut session, true)[..] else {
            panic!("the first message is not an OPEN");
        };
        let capability = open
            .capabilities()
            .into_iter()
            .find_map(|capability| match capability {
                BgpCapability::GracefulRestartCapability(capability) => Some(capability),
                _ => None,
            });
        let capability = capability.unwrap();
        assert_eq!(capability.restart(), has_restarted);
        assert!(!capability.graceful_notification());
        assert_eq!(capability.address_families().len(), 2);
        for family in capability.address_families() {
            assert_eq!(family.forwarding_state(), has_kept_forwarding);
        }
    }
}

#[test]
fn a_route_with_a_lower_preference_loses_against_other_nodes_on_ebgp_and_ibgp() {
    let community = Community::Standard(7);
    let cases = [
        (ROUTER_ASN, Normal, 1, None),
        (ROUTER_ASN, Forwarding, 4, None),
        (ROUTER_ASN, Fallback, 7, None),
        (ROUTER_ASN, LastResort, 10, None),
        (ROUTER_ASN, Unhealthy, 13, None),
        (64_512, Normal, 0, Some(150)),
        (64_512, Forwarding, 0, Some(3)),
        (64_512, Fallback, 0, Some(2)),
        (64_512, LastResort, 0, Some(1)),
        (64_512, Unhealthy, 0, Some(0)),
    ];

    for (router_asn, preference, path_len, local_preference) in cases {
        let mut routes = two_routes();
        for route in routes.values_mut() {
            route.preference = preference;
            route.attributes.communities.insert(community);
            route.attributes.local_preference = Some(150);
        }
        let mut router = Router::connect(&RouterOpen::of_asn(router_asn), routes);
        router.read();

        assert_eq!(router.table.len(), 2);
        for route in router.table.values() {
            assert_eq!(route.as_path, vec![64_512; path_len]);
            assert_eq!(route.local_preference, local_preference);
            assert!(route.communities.contains(&community));
            assert_eq!(
                route.communities.contains(&Community::GRACEFUL_SHUTDOWN),
                preference <= LastResort
            );
        }
    }
}

#[test]
fn one_change_among_5000_services_is_one_update() {
    let mut routes = plain_routes((0..5000).flat_map(numbered_prefixes));
    let mut router = Router::connect(&RouterOpen::of_asn(ROUTER_ASN), routes.clone());
    router.read();
    assert_eq!(router.table.len(), 10_000);

    let [changed, removed] = numbered_prefixes(17);
    routes.get_mut(&changed).unwrap().preference = LastResort;
    router.session.set_routes(Arc::new(routes.clone()));
    assert_eq!(router.read().len(), 1);

    routes.remove(&removed);
    router.session.set_routes(Arc::new(routes.clone()));
    assert_eq!(router.read().len(), 1);

    router.session.set_routes(Arc::new(routes));
    assert_eq!(router.read().len(), 0);
}

#[test]
fn the_most_communities_fit_beside_the_most_prefixes() {
    let communities = (0..1000).map(|number| Community::Large([1, 2, number]));
    let attributes = RouteAttributes {
        communities: communities.collect(),
        local_preference: None,
    };
    let mut routes = plain_routes((0..1000).flat_map(numbered_prefixes));
    for route in routes.values_mut() {
        route.attributes = attributes.clone();
        route.preference = Unhealthy;
        route.weight = Some(1);
    }

    let mut router = Router::connect(&RouterOpen::of_asn(ROUTER_ASN), routes);
    router.read();

    assert_eq!(router.table.len(), 2000);
}

#[test]
fn an_old_router_gets_ipv4_routes_with_two_octet_paths() {
    let open = RouterOpen {
        capabilities: Vec::new(),
        ..RouterOpen::of_asn(ROUTER_ASN)
    };
    let mut router = Router::connect(&open, two_routes());
    router.read();

    assert_eq!(router.table.len(), 1);
    assert_eq!(router.table[&prefix("198.51.100.7/32")].as_path, [64_512]);
    assert!(!router.session.established().unwrap().has_graceful_restart);
}

#[test]
fn unknown_capabilities_and_families_are_ignored() {
    let mut open = RouterOpen::of_asn(ROUTER_ASN);
    let unknown_family = [1, 4, 0x77, 0x77, 0, 99];
    let unknown_capability = [200, 3, 1, 2, 3];
    open.capabilities.extend(unknown_family);
    open.capabilities.extend(unknown_capability);

    let router = Router::connect(&open, Routes::new());

    assert_eq!(
        router.session.established().unwrap().families,
        Families::BOTH
    );
}

#[test]
fn a_route_refresh_repeats_one_family_once() {
    let mut router = Router::connect(&RouterOpen::of_asn(ROUTER_ASN), two_routes());
    router.read();
    router.table.clear();

    let requests = frame(5, &[0, 2, 0, 1]).repeat(100);
    router.session.receive(router.start, &requests).unwrap();

    assert_eq!(router.read().len(), 1);
    assert!(router.table.contains_key(&prefix("2001:db8:7::/64")));
}

#[test]
fn keepalives_and_the_hold_timer_use_the_shorter_hold_time() {
    let mut router = Router::connect(&RouterOpen::of_asn(ROUTER_ASN), Routes::new());
    router.read();
    let at = |seconds| router.start + Duration::from_secs(seconds);
    let session = &mut router.session;

    assert_eq!(session.next_deadline(), at(3));
    session.handle_timers(at(3)).unwrap();
    assert_eq!(take_messages(session, true), [BgpMessage::KeepAlive]);

    // The content of an UPDATE does not matter.
    session.receive(at(5), &frame(2, b"any routes")).unwrap();
    session.handle_timers(at(13)).unwrap();

    let expired = SessionError::HoldTimerExpired(Duration::from_secs(9));
    assert_eq!(session.handle_timers(at(14)), Err(expired));
}

#[test]
fn each_unacceptable_message_ends_the_session_with_its_notification() {
    let valid = || RouterOpen::of_asn(ROUTER_ASN);
    let mut too_long = keepalive();
    too_long[16..18].copy_from_slice(&5000_u16.to_be_bytes());

    let wrong_asn = SessionError::WrongAsn {
        expected: ROUTER_ASN.into(),
        actual: 65_001,
    };
    let cases = [
        (
            b"HTTP/1.1 400 Bad Request\r\n".to_vec(),
            SessionError::BadMarker,
            [1, 1],
        ),
        (too_long, SessionError::BadLength(5000), [1, 2]),
        (frame(4, &[0]), SessionError::BadLength(20), [1, 2]),
        (frame(9, &[]), SessionError::BadType(9), [1, 3]),
        (frame(1, &[4]), SessionError::MalformedOpen, [2, 0]),
        (
            RouterOpen {
                version: 3,
                ..valid()
            }
            .encode(),
            SessionError::UnsupportedVersion(3),
            [2, 1],
        ),
        (RouterOpen::of_asn(65_001).encode(), wrong_asn, [2, 2]),
        (
            RouterOpen {
                id: [0; 4],
                ..valid()
            }
            .encode(),
            SessionError::BadRouterId(Ipv4Addr::UNSPECIFIED),
            [2, 3],
        ),
        (
            RouterOpen {
                hold_seconds: 0,
                ..valid()
            }
            .encode(),
            SessionError::UnacceptableHoldTime(0),
            [2, 6],
        ),
        (
            RouterOpen {
                capabilities: vec![1, 4, 0, 25, 0, 70],
                ..valid()
            }
            .encode(),
            SessionError::NoCommonFamily,
            [2, 7],
        ),
        (
            keepalive(),
            SessionError::UnexpectedMessage("KEEPALIVE"),
            [5, 0],
        ),
        (
            valid().encode().repeat(2),
            SessionError::UnexpectedMessage("OPEN"),
            [5, 0],
        ),
    ];

    for (bytes, expected, codes) in cases {
        let now = Instant::now();
        let settings = SessionSettings {
            router_asn: Some(ROUTER_ASN.into()),
            ..settings()
        };
        let mut session = Session::open(now, settings, LOCAL_END, Restart::Agent, Arc::default());

        assert_eq!(session.receive(now, &bytes), Err(expected.clone()));

        let mut notification = Vec::new();
        encode(
            take_messages(&mut session, true).last().unwrap(),
            &mut notification,
        );
        assert_eq!(notification[18..21], [3, codes[0], codes[1]], "{expected}");
    }
}

#[test]
fn a_notification_is_explained_and_not_answered() {
    let mut router = Router::connect(&RouterOpen::of_asn(ROUTER_ASN), Routes::new());
    router.read();

    let error = router
        .session
        .receive(router.start, &frame(3, &[6, 1]))
        .unwrap_err();

    assert!(
        error
            .to_string()
            .contains("raise that limit (notification 6/1)"),
        "{error}"
    );
    assert!(router.session.output().is_empty());
}

fn any_routes() -> impl Strategy<Value = Routes> {
    let preferences = prop::sample::select(vec![Normal, Fallback, LastResort]);
    let route = (0..2_usize, 0..6_u16, preferences);
    prop::collection::vec(route, 0..12).prop_map(|choices| {
        let mut routes = Routes::new();
        for (family, number, preference) in choices {
            let prefix = numbered_prefixes(number)[family];
            routes.extend(plain_routes([prefix]));
            routes.get_mut(&prefix).unwrap().preference = preference;
        }
        routes
    })
}

proptest! {
    /// The router ends up with the last routes, whichever changes it was too slow to read.
    #[test]
    fn the_router_converges(changes in prop::collection::vec((any_routes(), any::<bool>()), 1..8)) {
        let mut router = Router::connect(&RouterOpen::of_asn(ROUTER_ASN), Routes::new());
        for (routes, is_read) in &changes {
            router.session.set_routes(Arc::new(routes.clone()));
            if *is_read {
                router.read();
            }
        }
        router.read();

        let (wanted, _) = changes.last().unwrap();
        prop_assert!(router.table.keys().eq(wanted.keys()));
        for (prefix, route) in wanted {
            prop_assert_eq!(router.table[prefix].as_path.len() > 1, route.preference != Normal);
        }
    }
}
