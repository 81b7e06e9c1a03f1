//! Selections, compared with the sets of records that they include.

use std::net::IpAddr;

use landbridge_kvstore_schema::{
    ANY_CLUSTER, InvalidSelection, IpIdentityPair, Layout, NumericIdentity, OptionalRecord,
    RecordSelection, Topic,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use crate::samples::pod_ip;

/// The second name sorts after the first one, but its keys sort before the first name's keys.
const CLUSTERS: [&str; 2] = ["b", "b-2"];
const NAMESPACES: [&str; 2] = ["shop", "shop-2"];
const ADDRESSES: [&str; 3] = ["10.0.0.1", "10.0.0.10", "fd00::1"];
const IDENTITIES: [u32; 2] = [1, 10];

struct Record {
    key: String,
    value: Vec<u8>,
}

impl Record {
    fn is_in(&self, selection: &RecordSelection) -> bool {
        selection.delivers(self.key.as_bytes(), &self.value)
    }
}

fn marked_pod(identity: u32, namespace: &str) -> Vec<u8> {
    let pair = IpIdentityPair {
        identity: NumericIdentity(identity),
        namespace: namespace.to_owned(),
        is_in_pod_cidr: true,
        ..pod_ip()
    };
    pair.encode()
}

fn identity_in(namespace: &str) -> Vec<u8> {
    format!("k8s:app=web;k8s:io.kubernetes.pod.namespace={namespace};").into_bytes()
}

/// Returns optional records of every kind, both copies of peers and records of the own cluster.
fn all_records() -> Vec<Record> {
    let mut records = Vec::new();
    let mut add = |key: String, value: Vec<u8>| records.push(Record { key, value });

    for namespace in NAMESPACES {
        add(
            format!("cilium/state/services/v1/a/{namespace}/web"),
            Vec::new(),
        );
        for cluster in CLUSTERS {
            add(
                format!("cilium/cache/services/v1/{cluster}/{namespace}/web"),
                Vec::new(),
            );
        }

        for identity in IDENTITIES {
            let pod = || marked_pod(identity, namespace);
            for address in ADDRESSES {
                add(format!("cilium/state/ip/v1/default/{address}"), pod());
            }
            for cluster in CLUSTERS {
                let key = format!("cilium/cache/identities/v1/{cluster}/id/{identity}");
                add(key, identity_in(namespace));
                for address in ADDRESSES {
                    add(format!("cilium/cache/ip/v1/{cluster}/{address}"), pod());
                }
            }
        }
    }
    records
}

fn any_topic() -> impl Strategy<Value = Topic<'static>> {
    let namespace = || select(NAMESPACES.to_vec());
    let identity = || select(IDENTITIES.to_vec());

    prop_oneof![
        1 => Just(Topic::All),
        1 => Just(Topic::AllIdentities),
        2 => namespace().prop_map(|name| Topic::Namespace(name.into())),
        2 => namespace().prop_map(|name| Topic::IdentitiesIn(name.into())),
        2 => namespace().prop_map(|name| Topic::ServicesIn(name.into())),
        2 => identity().prop_map(Topic::Identity),
        2 => identity().prop_map(Topic::PodsWith),
        3 => select(ADDRESSES.to_vec()).prop_map(|address| Topic::PodAt(address.parse().unwrap())),
    ]
}

fn any_selection() -> impl Strategy<Value = RecordSelection> {
    let cluster = select(vec![CLUSTERS[0], CLUSTERS[1], ANY_CLUSTER]);

    vec((cluster, any_topic()), 0..5).prop_map(|topics| {
        let topics = topics.iter();
        topics.map(|(cluster, topic)| (*cluster, topic)).collect()
    })
}

proptest! {
    #[test]
    fn operations_agree_with_the_included_records(one in any_selection(), other in any_selection()) {
        let mut union = one.clone();
        union.add(&other);
        let added = one.without(&other);
        let mut coarse = one.clone();
        coarse.coarsen(2);

        prop_assert!(union.covers(&one) && union.covers(&other) && coarse.covers(&one));
        prop_assert!(coarse.size() <= 2);
        prop_assert_eq!(other.covers(&one), added.is_empty());
        prop_assert_eq!(&RecordSelection::decode(&one.encode()).unwrap(), &one);

        for record in all_records() {
            prop_assert_eq!(record.is_in(&union), record.is_in(&one) || record.is_in(&other));
            prop_assert!(record.is_in(&added) || record.is_in(&other) || !record.is_in(&one));
        }
    }

    #[test]
    fn each_selected_record_is_in_exactly_one_part_of_the_keys(selection in any_selection()) {
        let mut parts = selection.keys(Layout::Cache, &CLUSTERS.map(str::to_owned));
        parts.extend(selection.keys(Layout::State, &["a".to_owned()]));
        prop_assert!(parts.is_sorted());

        for record in all_records() {
            let containing_parts = parts.iter().filter(|part| {
                record.key == part.key || (part.is_prefix && record.key.starts_with(&part.key))
            });
            let min_count = usize::from(record.is_in(&selection));
            prop_assert!((min_count..=1).contains(&containing_parts.count()), "{}", record.key);
        }
    }

    #[test]
    fn the_store_reads_the_same_identity_and_namespace_as_the_agent(
        text in prop_oneof![any::<String>(), Just(r#","K8sNamespace":"bank","#.to_owned())],
        identity: u32,
        host: Option<IpAddr>,
    ) {
        let pair = IpIdentityPair {
            identity: NumericIdentity(identity),
            host_ip: host,
            namespace: "shop".to_owned(),
            metadata: text.clone(),
            pod_labels: [("ID".to_owned(), Some(text))].into(),
            is_in_pod_cidr: true,
            ..pod_ip()
        };
        let key = format!("cilium/cache/ip/v1/b/{}", pair.ip);
        let value = pair.encode();

        let record = OptionalRecord::new(key.as_bytes(), &value).unwrap();
        let topics: Vec<_> = record.topics().collect();
        prop_assert!(topics.contains(&Topic::PodsWith(identity)));
        prop_assert!(topics.contains(&Topic::Namespace("shop".into())));
    }
}

#[test]
fn a_record_can_be_restored_from_its_key_and_its_traits() {
    for Record { key, value } in all_records() {
        let record = OptionalRecord::new(key.as_bytes(), &value).unwrap();
        let traits = record.traits();

        assert_eq!(OptionalRecord::with_traits(&key, &traits), Some(record));
        assert!(OptionalRecord::may_have_key(key.as_bytes()), "{key}");
    }
}

#[test]
fn only_records_that_a_reader_can_do_without_are_optional() {
    let marked = || marked_pod(1, "shop");
    let cases = [
        ("cilium/cache/ip/v1/b/10.0.0.9", marked(), false),
        ("cilium/cache/ip/v1/b/10.0.0.9", pod_ip().encode(), true),
        ("cilium/cache/ip/v1/b/10.0.0.9", b"{}".to_vec(), true),
        ("cilium/cache/ip/v1/b/10.0.0.0/24", marked(), true),
        (
            "cilium/cache/identities/v1/b/id/1",
            identity_in("shop"),
            false,
        ),
        (
            "cilium/cache/identities/v1/b/id/1",
            b"k8s:app=web;".to_vec(),
            true,
        ),
        ("cilium/cache/services/v1/b/shop/web", Vec::new(), false),
        (
            "cilium/cache/serviceexports/v1/b/shop/web",
            Vec::new(),
            true,
        ),
        ("cilium/cache/nodes/v1/b/10.0.0.9", marked(), true),
        ("cilium/state/ip/v1/default/10.0.0.9", marked(), false),
        ("cilium/state/identities/v1/id/1", identity_in("shop"), true),
        ("cilium/state/services/v1/a/shop/web", Vec::new(), false),
        (
            "landbridge/local/state/ip/v1/default/10.0.0.9",
            marked(),
            true,
        ),
    ];

    for (key, value, is_delivered) in cases {
        let nothing = RecordSelection::default();
        assert_eq!(
            nothing.delivers(key.as_bytes(), &value),
            is_delivered,
            "{key}"
        );
    }
}

#[test]
fn the_largest_selection_fits_into_a_request_and_a_larger_one_is_refused() {
    const MAX_REQUEST_BYTES: usize = 3 << 19;

    type TopicWithNumber = fn(u32) -> Topic<'static>;
    let longest_topics: [TopicWithNumber; 3] = [
        |number| Topic::PodAt(IpAddr::V6((u128::MAX - u128::from(number)).into())),
        |number| Topic::IdentitiesIn(format!("{number:031}").into()),
        |number| Topic::IdentitiesIn(format!("{number:0253}").into()),
    ];

    for topic in longest_topics {
        let unit_size = RecordSelection::of("b", topic(0)).size() - 1;
        let fitting_count = u32::try_from((RecordSelection::MAX_SIZE - 1) / unit_size).unwrap();

        let mut selection = RecordSelection::default();
        for number in 0..fitting_count {
            selection.insert("b", topic(number));
        }
        assert!(selection.encode().len() < MAX_REQUEST_BYTES);
        RecordSelection::decode(&selection.encode()).unwrap();

        selection.insert("b", topic(fitting_count));
        let error = RecordSelection::decode(&selection.encode()).unwrap_err();
        assert!(matches!(error, InvalidSelection::TooLarge(_)), "{error}");
    }
}
