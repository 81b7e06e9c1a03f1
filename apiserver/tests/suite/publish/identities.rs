//! Allocation of identities, over any history of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use landbridge_kvstore_schema::{ClusterId, Label, Labels, MaxClusters, NumericIdentity};
use landbridge_objects::budgets::Resource;
use landbridge_objects::identities::{IdentityAllocator, RELEASE_AFTER};
use proptest::prelude::*;

fn cluster() -> ClusterId {
    ClusterId::new(1, MaxClusters::Of255).unwrap()
}

fn labels(app: &str) -> Labels {
    [Label::new("k8s", "app", app).unwrap()]
        .into_iter()
        .collect()
}

/// Identities, and the labels that pods have at the moment.
struct Cluster {
    allocation: IdentityAllocator,
    used: BTreeSet<Labels>,
}

impl Cluster {
    fn new() -> Self {
        Self {
            allocation: IdentityAllocator::new(cluster()),
            used: BTreeSet::new(),
        }
    }

    /// Sets the labels of all pods, and allocates identities as the publisher does.
    fn set_used(&mut self, used: BTreeSet<Labels>) {
        used.difference(&self.used)
            .for_each(|labels| self.allocation.add_user(labels.clone()));
        self.used
            .difference(&used)
            .for_each(|labels| self.allocation.remove_user(labels));
        self.used = used;
        let missing: Vec<_> = self.allocation.missing().cloned().collect();
        for labels in missing {
            self.allocation
                .insert(self.allocation.next_free().unwrap(), labels);
        }
    }
}

#[test]
fn numbers_start_after_the_reserved_ones_and_are_not_reused_soon() {
    let mut cluster = Cluster::new();
    cluster.set_used(["a", "b", "c"].map(labels).into());
    assert_eq!(
        cluster.allocation.number(&labels("a")),
        Some(NumericIdentity(65_536 + 256))
    );
    assert_eq!(
        cluster.allocation.number(&labels("c")),
        Some(NumericIdentity(65_536 + 258))
    );
    cluster.set_used(["a", "c"].map(labels).into());
    assert_eq!(cluster.allocation.release_unused(UNIX_EPOCH), []);
    let released = cluster
        .allocation
        .release_unused(UNIX_EPOCH + RELEASE_AFTER);
    assert_eq!(released, [NumericIdentity(65_536 + 257)]);
    assert_eq!(cluster.allocation.number(&labels("b")), None);
    cluster.set_used(["a", "c", "d"].map(labels).into());
    assert_eq!(
        cluster.allocation.number(&labels("d")),
        Some(NumericIdentity(65_536 + 259)),
        "the number of b is not reused"
    );
    // Released numbers are reused after all others are allocated.
    cluster
        .allocation
        .insert(NumericIdentity(2 * 65_536 - 1), labels("last"));
    assert_eq!(
        cluster.allocation.next_free(),
        Ok(NumericIdentity(65_536 + 257))
    );
}

#[test]
fn an_identity_is_released_after_ten_minutes_without_use() {
    let mut cluster = Cluster::new();
    cluster.set_used([labels("a")].into());
    cluster.set_used(BTreeSet::new());
    let at = |seconds: u64| UNIX_EPOCH + Duration::from_secs(seconds);
    cluster.allocation.release_unused(at(1000));
    cluster.allocation.release_unused(at(1599));
    assert!(cluster.allocation.number(&labels("a")).is_some());
    cluster.set_used([labels("a")].into());
    cluster.allocation.release_unused(at(1599));
    cluster.set_used(BTreeSet::new());
    cluster.allocation.release_unused(at(1600));
    cluster.allocation.release_unused(at(2199));
    assert!(cluster.allocation.number(&labels("a")).is_some());
    // If the clock is set back, the ten minutes start again.
    cluster.allocation.release_unused(at(100));
    cluster.allocation.release_unused(at(699));
    assert!(cluster.allocation.number(&labels("a")).is_some());
    cluster.allocation.release_unused(at(700));
    assert!(cluster.allocation.number(&labels("a")).is_none());
}

#[test]
fn exhausted_identities_are_an_error() {
    let mut cluster = Cluster::new();
    cluster.set_used(
        (0..65_536 - 256)
            .map(|at| labels(&format!("app-{at}")))
            .collect(),
    );
    assert_eq!(
        cluster.allocation.next_free().unwrap_err().to_string(),
        "all 65280 identities of cluster 1 are allocated; use fewer different sets of labels on pods and \
         namespaces"
    );
    let usage = cluster.allocation.usage();
    assert_eq!((usage.used, usage.capacity), (65_280, 65_280));

    cluster.allocation.add_user(labels("more"));
    assert_eq!(
        cluster.allocation.missing().collect::<Vec<_>>(),
        [&labels("more")]
    );
}

#[test]
fn of_several_numbers_for_the_same_labels_the_lowest_is_used() {
    let mut allocation = IdentityAllocator::new(cluster());
    for number in [70_000, 66_000] {
        allocation.insert(NumericIdentity(number), labels("a"));
    }
    assert_eq!(
        allocation.number(&labels("a")),
        Some(NumericIdentity(66_000))
    );
    allocation.add_user(labels("a"));
    allocation.release_unused(UNIX_EPOCH);
    allocation.release_unused(UNIX_EPOCH + RELEASE_AFTER);
    assert_eq!(
        allocation
            .iter()
            .map(|(number, _)| number.0)
            .collect::<Vec<_>>(),
        [66_000]
    );
    // The record of a number may change to other labels.
    allocation.insert(NumericIdentity(66_000), labels("b"));
    assert_eq!(allocation.number(&labels("a")), None);
}

proptest! {
    /// Labels keep their number while they are used, and no two sets have the same number.
    #[test]
    fn numbers_are_unique_and_stay(
        history in proptest::collection::vec((proptest::collection::btree_set("[a-h]", 0..6), 0_u64..900), 1..20),
    ) {
        let mut pods = Cluster::new();
        let mut now = UNIX_EPOCH;
        let mut before: BTreeMap<Labels, NumericIdentity> = BTreeMap::new();
        for (apps, pause) in history {
            let used: BTreeSet<_> = apps.iter().map(|app| labels(app)).collect();
            now += Duration::from_secs(pause);
            pods.set_used(used.clone());
            pods.allocation.release_unused(now);
            let given: BTreeMap<_, _> =
                used.iter().map(|labels| (labels.clone(), pods.allocation.number(labels).unwrap())).collect();
            prop_assert_eq!(given.values().collect::<BTreeSet<_>>().len(), given.len());
            for (labels, number) in &given {
                prop_assert!(cluster().owns(*number) && (number.0 & 0xffff) >= 256);
                prop_assert!(before.get(labels).is_none_or(|earlier| earlier == number));
            }
            // The records in the store restore the same allocation.
            let mut restarted = IdentityAllocator::new(cluster());
            for (number, labels) in pods.allocation.iter() {
                restarted.insert(number, labels.clone());
            }
            for (labels, number) in &given {
                prop_assert_eq!(restarted.number(labels), Some(*number));
            }
            let next = restarted.next_free().unwrap();
            prop_assert!(pods.allocation.iter().all(|(number, _)| number != next));
            before = given;
        }
    }
}

#[test]
fn a_released_number_comes_after_all_others_also_for_the_next_publisher() {
    // The cursors are in the first round, at its end, and in a later round.
    for cursor in [0, 65_279, 200_000] {
        let mut first = IdentityAllocator::new(cluster());
        first.restore_cursor(cursor);
        let released = first.next_free().unwrap();
        first.insert(released, labels("job"));
        first.release_unused(UNIX_EPOCH);
        assert_eq!(first.release_unused(UNIX_EPOCH + RELEASE_AFTER), [released]);

        let mut second = IdentityAllocator::new(cluster());
        second.restore_cursor(first.cursor());
        assert_ne!(first.next_free(), Ok(released), "{cursor}");
        assert_eq!(second.next_free(), first.next_free(), "{cursor}");
    }
}

#[test]
fn a_namespace_cannot_take_the_identities_of_others() {
    let of_pod = |namespace: &str, app: &str| -> Labels {
        let pairs = [("io.kubernetes.pod.namespace", namespace), ("app", app)];
        pairs
            .into_iter()
            .map(|(key, value)| Label::new("k8s", key, value).unwrap())
            .collect()
    };
    let mut allocator = IdentityAllocator::new(cluster());
    for number in 0..Resource::Identities.limit() {
        allocator.insert(
            allocator.next_free().unwrap(),
            of_pod("aaa", &number.to_string()),
        );
    }

    allocator.add_user(of_pod("aaa", "web"));
    allocator.add_user(of_pod("shop", "web"));
    assert!(allocator.missing().eq([&of_pod("shop", "web")]));

    allocator.release_unused(UNIX_EPOCH);
    allocator.release_unused(UNIX_EPOCH + RELEASE_AFTER);
    assert_eq!(allocator.missing().count(), 2);
}
