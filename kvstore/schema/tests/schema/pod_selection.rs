//! Selections of pods, compared with the sets of pods that they include.

use std::net::IpAddr;

use landbridge_kvstore_schema::{
    InvalidPodSelection, IpIdentityPair, NumericIdentity, OptionalPod, PodSelection,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use crate::samples::pod_ip;

/// The second name sorts after the first one, but its keys sort before the first name's keys.
const CLUSTERS: [&str; 2] = ["b", "b-2"];
const ADDRESSES: [&str; 3] = ["10.0.0.9", "10.0.0.10", "fd00::1"];

fn all_pods() -> Vec<OptionalPod<'static>> {
    let mut pods = Vec::new();
    for cluster in CLUSTERS {
        for address in ADDRESSES {
            pods.extend((1..4).map(|identity| OptionalPod {
                cluster,
                address: address.parse().unwrap(),
                identity: NumericIdentity(identity),
            }));
        }
    }
    pods
}

fn any_selection() -> impl Strategy<Value = PodSelection> {
    let entries = vec((select(all_pods()), 0..12), 0..5);
    entries.prop_map(|entries| {
        let mut selection = PodSelection::default();
        for (pod, kind) in entries {
            match kind {
                0 => selection.add(&PodSelection::Everything),
                1 => selection.add_cluster(pod.cluster),
                2..7 => selection.add_identity(pod.cluster, pod.identity),
                _ => selection.add_address(pod.cluster, pod.address),
            }
        }
        selection
    })
}

proptest! {
    #[test]
    fn operations_agree_with_the_included_pods(one in any_selection(), other in any_selection()) {
        let mut union = one.clone();
        union.add(&other);
        let added = one.without(&other);
        let mut coarse = one.clone();
        coarse.coarsen(2);

        prop_assert!(union.covers(&one) && union.covers(&other) && coarse.covers(&one));
        prop_assert!(coarse.entry_count() <= 2);
        prop_assert_eq!(other.covers(&one), added == PodSelection::default());
        prop_assert_eq!(&PodSelection::decode(&one.encode()).unwrap(), &one);

        let keys = one.keys();
        prop_assert!(keys.is_sorted());

        for pod in all_pods() {
            prop_assert_eq!(union.includes(pod), one.includes(pod) || other.includes(pod));
            prop_assert!(added.includes(pod) || other.includes(pod) || !one.includes(pod));

            let key = format!("cilium/cache/ip/v1/{}/{}", pod.cluster, pod.address);
            let parts = keys.iter().filter(|part| {
                key == part.key || (part.is_prefix && key.starts_with(&part.key))
            });
            let min_count = usize::from(one.includes(pod));
            prop_assert!((min_count..=1).contains(&parts.count()));
        }
    }

    #[test]
    fn the_store_reads_the_same_identity_as_the_agent(text: String, identity: u32, host: Option<IpAddr>) {
        let pair = IpIdentityPair {
            identity: NumericIdentity(identity),
            host_ip: host,
            metadata: text.clone(),
            pod_labels: [("ID".to_owned(), Some(text))].into(),
            is_in_pod_cidr: true,
            ..pod_ip()
        };
        let key = format!("cilium/cache/ip/v1/b/{}", pair.ip);

        let pod = OptionalPod::of_record(key.as_bytes(), &pair.encode());
        prop_assert_eq!(pod.map(|pod| pod.identity), Some(pair.identity));
    }
}

#[test]
fn only_marked_records_of_single_addresses_in_peers_are_optional() {
    let marked = IpIdentityPair {
        is_in_pod_cidr: true,
        ..pod_ip()
    };
    let cases = [
        ("cilium/cache/ip/v1/b/10.0.0.9", marked.encode(), false),
        ("cilium/cache/ip/v1/b/10.0.0.9", pod_ip().encode(), true),
        ("cilium/cache/ip/v1/b/10.0.0.9", b"{}".to_vec(), true),
        ("cilium/cache/ip/v1/b/10.0.0.0/24", marked.encode(), true),
        ("cilium/state/ip/v1/default/10.0.0.9", marked.encode(), true),
        ("cilium/cache/nodes/v1/b/10.0.0.9", marked.encode(), true),
    ];

    for (key, value, is_delivered) in cases {
        let nothing = PodSelection::default();
        assert_eq!(
            nothing.delivers(key.as_bytes(), &value),
            is_delivered,
            "{key}"
        );
    }
}

#[test]
fn a_selection_with_too_many_entries_is_refused() {
    let mut selection = PodSelection::default();
    for identity in 0..30_000 {
        selection.add_identity("b", NumericIdentity(identity));
    }

    let error = PodSelection::decode(&selection.encode()).unwrap_err();
    assert!(
        matches!(error, InvalidPodSelection::TooLarge(30_001)),
        "{error}"
    );
}
