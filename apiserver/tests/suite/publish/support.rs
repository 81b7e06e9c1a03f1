//! Helpers that publish manifests without a store.

use std::collections::BTreeMap;
use std::fs;
use std::hash::RandomState;
use std::path::Path;
use std::time::UNIX_EPOCH;

use landbridge_apiserver::publish::{ClusterFacts, Publication};
use landbridge_kvstore_client::Write;
use landbridge_kvstore_schema::{
    BalanceAlgorithm, ClusterId, ClusterName, EncryptionMode, FrontendSettings, IpPrefix, Keyspace,
    MaxClusters, Origin,
};
use landbridge_objects::Objects;
use landbridge_objects::addresses::ClusterCidrs;
use landbridge_objects::addresses::ExternalIps;
use landbridge_objects::control_plane::{Allocations, complete};
use landbridge_objects::identities::LabelFilter;
use landbridge_objects::source::validate;

pub(crate) fn facts(cluster: &str, id: u32) -> ClusterFacts {
    ClusterFacts {
        gateway_defaults: FrontendSettings::default(),
        encryption: EncryptionMode::Off,
        // Each publisher is another replica.
        replica: format!("test-{:x}", fastrand::u32(..)),
        origin: Origin {
            keyspace: Keyspace::state(ClusterName::new(cluster).unwrap()),
            cluster_id: ClusterId::new(id, MaxClusters::Of255).unwrap(),
        },
        version: "0.1.0".to_owned(),
        bgp: landbridge_objects::bgp::BgpSettings::default(),
        default_algorithm: BalanceAlgorithm::default(),
        has_mcs_api: true,
        syncs_slices: true,
        has_dns_zone: false,
        ports: [2379].into(),
        cidrs: ClusterCidrs {
            services: Some("10.96.0.0/16".parse().unwrap()),
            services6: Some("fd10:96::/112".parse().unwrap()),
            pods: vec![
                IpPrefix::V4(format!("10.{id}.0.0/16").parse().unwrap()),
                IpPrefix::V6(format!("fd10:{id:x}::/32").parse().unwrap()),
            ],
            ..ClusterCidrs::default()
        },
        identity_labels: LabelFilter::default(),
        external_ips: ExternalIps {
            is_enabled: true,
            ..ExternalIps::default()
        },
    }
}

/// Returns the objects of valid manifests.
pub(crate) fn objects(text: &str) -> Objects {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("all.yaml"), text).unwrap();
    let checked = validate(dir.path()).unwrap();
    let is_harmless = |message: &str| message.contains("counts as false");
    assert!(
        checked
            .problems
            .iter()
            .all(|problem| is_harmless(&problem.message)),
        "{:?}",
        checked.problems
    );
    checked.objects
}

pub(crate) fn demo(cluster: &str) -> Objects {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../deploy/demo")
        .join(cluster);
    validate(&dir).unwrap().objects
}

/// Returns the records and problems of a cluster without earlier allocations.
pub(crate) fn publish(
    declared: &Objects,
    facts: &ClusterFacts,
) -> (BTreeMap<String, String>, Vec<String>) {
    let completed = complete(declared, &Allocations::default(), &facts.cidrs);
    let mut publication = Publication::new(facts.clone(), RandomState::new());
    publication.set_objects(completed.objects, completed.allocations);
    allocate(&mut publication);
    let record = |write| match write {
        Write::Put { key, value } => (key, String::from_utf8(value).unwrap()),
        Write::Delete { key } => panic!("{key} is deleted, although the store is empty"),
    };
    let mut records: BTreeMap<_, _> = publication
        .writes(UNIX_EPOCH)
        .flatten()
        .map(record)
        .collect();
    records.retain(|key, _| !key.starts_with("cilium/synced/"));
    (
        records,
        completed
            .problems
            .into_iter()
            .chain(publication.problems().cloned())
            .collect(),
    )
}

/// Allocates all missing identities.
pub(crate) fn allocate(publication: &mut Publication) {
    let missing: Vec<_> = publication.identities().missing().cloned().collect();
    for labels in missing {
        publication.insert_identity(publication.identities().next_free().unwrap(), labels);
    }
}
