//! Shifts of traffic: shares over time.

use landbridge_kvstore_schema::{
    ClientTraffic, ClusterName, Drains, LandbridgeRecord, ObjectName, Ramp,
};
use proptest::prelude::*;

const SECOND: i64 = 1000;
const MINUTE: i64 = 60 * SECOND;

fn any_ramp() -> impl Strategy<Value = Ramp> {
    let time = || prop_oneof![0..100 * MINUTE, any::<i64>()];
    (time(), time(), any::<u32>(), 0..=Ramp::ALL).prop_map(|(start, end, from, to)| Ramp {
        start,
        end,
        from,
        to,
    })
}

#[test]
fn a_drain_of_five_minutes_has_twenty_steps() {
    let ramp = Ramp::constant(Ramp::ALL).towards(0, 10 * MINUTE, 5 * MINUTE);
    let after = |seconds: i64| ramp.at(10 * MINUTE + seconds * SECOND);
    assert_eq!(
        [0, 14, 15, 150, 299, 300].map(after),
        [1000, 1000, 950, 500, 50, 0]
    );
    assert_eq!(ramp.at(0), 1000, "a clock may be wrong");
    assert_eq!(
        ramp.next_change(10 * MINUTE),
        Some(10 * MINUTE + 15 * SECOND)
    );
    assert_eq!(ramp.next_change(15 * MINUTE), None);
    // A short one has a step for each second.
    let short = Ramp::constant(Ramp::ALL).towards(0, 0, 4 * SECOND);
    assert_eq!(
        [0, 1, 2, 3, 4].map(|second| short.at(second * SECOND)),
        [1000, 750, 500, 250, 0]
    );
}

#[test]
fn a_repeated_command_does_not_delay_the_end() {
    let ramp = Ramp::constant(Ramp::ALL).towards(0, 0, 5 * MINUTE);
    assert_eq!(ramp.towards(0, MINUTE, 5 * MINUTE), ramp);
    assert_eq!(
        ramp.towards(0, 10 * MINUTE, 5 * MINUTE),
        ramp,
        "it is complete"
    );
    assert_eq!(
        ramp.towards(0, MINUTE, 0),
        Ramp::constant(0),
        "now means now"
    );
    let back = ramp.towards(Ramp::ALL, MINUTE, 2 * MINUTE);
    assert_eq!((back.at(MINUTE), back.at(3 * MINUTE)), (800, Ramp::ALL));
}

#[test]
fn the_smallest_share_counts_and_ended_ramps_are_settled() {
    let (cart, web) = ("shop/cart".parse().unwrap(), "shop/web".parse().unwrap());
    let node = ObjectName::new("b1").unwrap();
    let mut drains = Drains {
        cluster: Some(Ramp::constant(400)),
        nodes: [(
            node.clone(),
            Ramp {
                start: 0,
                end: MINUTE,
                from: 1000,
                to: 0,
            },
        )]
        .into(),
        services: [(cart, Ramp::constant(300))].into(),
        ..Drains::default()
    };
    let cart = "shop/cart".parse().unwrap();
    assert_eq!(
        (drains.share(&cart, None, 0), drains.share(&web, None, 0)),
        (300, 400)
    );
    assert_eq!(drains.share(&cart, Some(&node), MINUTE), 0);
    drains.settle(MINUTE);
    assert_eq!(
        drains.nodes[&node],
        Ramp::constant(0),
        "also for a clock that is late"
    );
    drains.cluster = Some(Ramp {
        start: 0,
        end: MINUTE,
        from: 400,
        to: Ramp::ALL,
    });
    drains.settle(MINUTE);
    assert_eq!(drains.cluster, None);

    let json = String::from_utf8(drains.encode()).unwrap();
    assert_eq!(
        json,
        r#"{"nodes":{"b1":{"start":0,"end":0,"from":0,"to":0}},"services":{"shop/cart":{"start":0,"end":0,"from":300,"to":300}},"generation":60001,"notes":{"node/b1":{"author":"","reason":"","since":60000,"completeIn":60000}}}"#
    );
    assert_eq!(Drains::decode("key", json.as_bytes()).unwrap(), drains);
    let weights = [(ClusterName::new("a").unwrap(), Ramp::constant(900))].into();
    let clients = ClientTraffic {
        weights: [(cart, weights)].into(),
        ..ClientTraffic::default()
    };
    assert_eq!(
        ClientTraffic::decode("key", &clients.encode()).unwrap(),
        clients
    );
    assert_eq!(
        ClientTraffic::decode("key", b"{}").unwrap(),
        ClientTraffic::default()
    );
}

proptest! {
    /// The share moves in one direction only, from the first to the last share, whatever a record contains.
    #[test]
    fn a_ramp_is_monotonic(ramp in any_ramp(), mut times in prop::collection::vec(prop_oneof![0..100 * MINUTE, any::<i64>()], 2..9)) {
        times.sort_unstable();
        let shares: Vec<u32> = times.iter().map(|time| ramp.at(*time)).collect();
        let from = ramp.from.min(Ramp::ALL);
        let is_ordered = if from > ramp.to {
            shares.is_sorted_by(|a, b| a >= b)
        } else {
            shares.is_sorted()
        };
        prop_assert!(is_ordered, "{shares:?}");
        prop_assert!(shares.iter().all(|share| (from.min(ramp.to)..=from.max(ramp.to)).contains(share)));
        prop_assert_eq!(ramp.at(ramp.end), ramp.to);
    }

    /// `next_change` finds every change of the share, and a ramp has at most twenty of them.
    #[test]
    fn the_next_change_is_the_next(start in 0..MINUTE, duration in 1..100 * MINUTE, from in 0..=Ramp::ALL, to in 0..=Ramp::ALL, probe in 0..100 * MINUTE) {
        let ramp = Ramp { start, end: start + duration, from, to };
        let (mut now, mut changes) = (0, 0);
        while let Some(next) = ramp.next_change(now) {
            prop_assert!(next > now);
            prop_assert_eq!(ramp.at(next - 1), ramp.at(now));
            if (now..next).contains(&probe) {
                prop_assert_eq!(ramp.at(probe), ramp.at(now));
            }
            (now, changes) = (next, changes + 1);
        }
        prop_assert!(changes <= 20);
        prop_assert_eq!(ramp.at(now), to);
    }
}
