//! Objects that the last read lacks, which stay in use for a while. Pure.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::objects::{ObjectMap, Objects, Pod};
use crate::source::brake::{Brake, Removal};

/// The hint of a problem about them.
pub(super) const HELD: &str = "they stay in use for 30 seconds; run `clusterctl prune` to remove them now";

/// Removals within this time count together: a checkout deletes files one by one.
const WINDOW: Duration = Duration::from_secs(10);

/// The brake for a directory.
#[derive(Debug, Default)]
pub(super) struct DirectoryBrake {
    brake: Brake,
    /// The time of the first removal in the window, and the objects before it.
    earlier: Option<(Instant, Arc<Objects>)>,
}

impl DirectoryBrake {
    /// Keeps in `next` what it lacks of `known`, if too much is missing. Then it returns the number of these objects.
    pub(super) fn hold(&mut self, known: &Arc<Objects>, next: &mut Objects, now: Instant) -> Option<usize> {
        let was_holding = self.brake.is_holding();
        let earlier =
            self.earlier.take().filter(|(since, _)| was_holding || now.duration_since(*since) < WINDOW);
        let last = removals(known, next);
        let in_window = earlier.as_ref().map_or(last, |(_, earlier)| removals(earlier, next));
        // Administrators remove nodes one after the other.
        let in_window = in_window.map(|removal| Removal { are_nodes: false, ..removal });
        let continued =
            in_window.into_iter().zip(last).filter(|(_, last)| last.missing > 0).map(|(all, _)| all);
        let holds = self.brake.holds(last.into_iter().chain(continued), now);
        if holds || (!was_holding && in_window.iter().any(|removal| removal.missing > 0)) {
            self.earlier = earlier.or_else(|| Some((now, Arc::clone(known))));
        }
        holds.then(|| {
            keep_missing(known, next);
            last.iter().map(|removal| removal.missing).sum()
        })
    }

    /// See [`Brake::release`].
    pub(super) fn release(&mut self) {
        self.brake.release();
    }
}

pub(super) fn addresses<'a>(pods: impl IntoIterator<Item = &'a Pod>) -> HashSet<IpAddr> {
    pods.into_iter().flat_map(|pod| pod.addresses.iter().copied()).collect()
}

/// Returns the objects of each kind that are in `known` but not in `next`.
fn removals(known: &Objects, next: &Objects) -> [Removal; 8] {
    fn of<K: Ord + Clone, T>(known: &ObjectMap<K, T>, next: &ObjectMap<K, T>) -> Removal {
        let missing = known.keys().filter(|name| !next.contains_key(*name)).count();
        Removal { missing, known: known.len(), are_nodes: false }
    }
    [
        of(&known.namespaces, &next.namespaces),
        Removal { are_nodes: true, ..of(&known.nodes, &next.nodes) },
        of(&known.pods, &next.pods),
        of(&known.services, &next.services),
        of(&known.endpoint_slices, &next.endpoint_slices),
        of(&known.endpoints, &next.endpoints),
        of(&known.policies, &next.policies),
        of(&known.service_policies, &next.service_policies),
    ]
}

/// Copies objects from `known` that `next` lacks. Leaves out a pod if another pod has its address now.
fn keep_missing(known: &Objects, next: &mut Objects) {
    let taken = addresses(next.pods.values().map(Arc::as_ref));
    let is_free = |pod: &Pod| pod.addresses.iter().all(|address| !taken.contains(address));
    let pods = known.pods.iter().filter(|(_, pod)| is_free(pod));
    let pods = pods.map(|(name, pod)| (name.clone(), Arc::clone(pod))).collect();
    fn keep<K: Ord + Clone, T>(known: &ObjectMap<K, T>, next: &mut ObjectMap<K, T>) {
        *next = std::mem::take(next).union(known.clone());
    }
    keep(&known.namespaces, &mut next.namespaces);
    keep(&known.nodes, &mut next.nodes);
    keep(&pods, &mut next.pods);
    keep(&known.services, &mut next.services);
    keep(&known.endpoint_slices, &mut next.endpoint_slices);
    keep(&known.endpoints, &mut next.endpoints);
    keep(&known.policies, &mut next.policies);
    keep(&known.service_policies, &mut next.service_policies);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::brake::HOLD_TIME;

    fn with_pods(count: usize) -> Objects {
        let pod = |number| {
            format!(
                "apiVersion: v1\nkind: Pod\nmetadata: {{name: p{number}}}\nspec: {{containers: []}}\n---\n"
            )
        };
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("pods.yaml"), (0..count).map(pod).collect::<String>()).unwrap();
        crate::source::validate(dir.path()).unwrap().objects
    }

    /// Starts with 50 pods, of which the directory has fewer at each second. Returns how many stay in use.
    fn pods_in_use(steps: &[(u64, usize)]) -> Vec<usize> {
        let (mut brake, mut known, start) =
            (DirectoryBrake::default(), Arc::new(with_pods(50)), Instant::now());
        let step = |(second, pods): &(u64, usize)| {
            let mut next = with_pods(*pods);
            brake.hold(&known, &mut next, start + Duration::from_secs(*second));
            known = Arc::new(next);
            known.pods.len()
        };
        steps.iter().map(step).collect()
    }

    #[test]
    fn files_that_vanish_one_by_one_count_together() {
        let end = 3 + HOLD_TIME.as_secs();
        let steps = [(1, 45), (2, 40), (3, 35), (20, 35), (end, 35), (end + 1, 30)];
        assert_eq!(pods_in_use(&steps), [45, 40, 40, 40, 35, 30]);
        assert_eq!(pods_in_use(&[(1, 45), (2, 40), (3, 35), (4, 50), (5, 45)]), [45, 40, 40, 50, 45]);
        assert_eq!(pods_in_use(&[(1, 45), (12, 40), (23, 35)]), [45, 40, 35], "usual changes");
    }
}
