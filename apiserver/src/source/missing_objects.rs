//! Objects that the last read lacks, which stay in use for a while. Pure.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::objects::{Kind, Objects, Pod};
use crate::source::brake::{Brake, Removal};

/// The hint of a problem about them.
pub(super) const HELD: &str =
    "they stay in use for 30 seconds; run `clusterctl prune` to remove them now";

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
    pub(super) fn hold(
        &mut self,
        known: &Arc<Objects>,
        next: &mut Objects,
        now: Instant,
    ) -> Option<usize> {
        let was_holding = self.brake.is_holding();
        let earlier = self
            .earlier
            .take()
            .filter(|(since, _)| was_holding || now.duration_since(*since) < WINDOW);
        let last = removals(known, next);
        let in_window = earlier
            .as_ref()
            .map_or_else(|| last.clone(), |(_, earlier)| removals(earlier, next));
        // Administrators remove nodes one after the other.
        let continued = in_window
            .iter()
            .zip(&last)
            .filter(|(_, last)| last.missing > 0);
        let continued = continued.map(|(all, _)| Removal {
            are_nodes: false,
            ..*all
        });
        let holds = self.brake.holds(last.iter().copied().chain(continued), now);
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
    pods.into_iter()
        .flat_map(|pod| pod.addresses.iter().copied())
        .collect()
}

/// Returns the objects of each kind that are in `known` but not in `next`.
fn removals(known: &Objects, next: &Objects) -> Vec<Removal> {
    let of_kind = |(kind, known, missing)| Removal {
        missing,
        known,
        are_nodes: kind == Kind::Node,
    };
    known.missing_in(next).into_iter().map(of_kind).collect()
}

/// Copies objects from `known` that `next` lacks. Leaves out a pod if another pod has its address now.
fn keep_missing(known: &Objects, next: &mut Objects) {
    let taken = addresses(next.pods.values().map(Arc::as_ref));
    let is_free = |pod: &Pod| pod.addresses.iter().all(|address| !taken.contains(address));
    let pods = known.pods.iter().filter(|(_, pod)| is_free(pod));
    let pods = pods
        .map(|(name, pod)| (name.clone(), Arc::clone(pod)))
        .collect();
    next.add_missing(Objects {
        pods,
        ..known.clone()
    });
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
        std::fs::write(
            dir.path().join("pods.yaml"),
            (0..count).map(pod).collect::<String>(),
        )
        .unwrap();
        crate::source::validate(dir.path()).unwrap().objects
    }

    /// Starts with 50 pods, of which the directory has fewer at each second. Returns how many stay in use.
    fn pods_in_use(steps: &[(u64, usize)]) -> Vec<usize> {
        let (mut brake, mut known, start) = (
            DirectoryBrake::default(),
            Arc::new(with_pods(50)),
            Instant::now(),
        );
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
        let steps = [
            (1, 45),
            (2, 40),
            (3, 35),
            (20, 35),
            (end, 35),
            (end + 1, 30),
        ];
        assert_eq!(pods_in_use(&steps), [45, 40, 40, 40, 35, 30]);
        assert_eq!(
            pods_in_use(&[(1, 45), (2, 40), (3, 35), (4, 50), (5, 45)]),
            [45, 40, 40, 50, 45]
        );
        assert_eq!(
            pods_in_use(&[(1, 45), (12, 40), (23, 35)]),
            [45, 40, 35],
            "usual changes"
        );
    }
}
