//! Selects the backends that are near this node, by the hints of endpoint slices.

use landbridge_kvstore_schema::{ObjectName, TopologyHints};

/// Whether a backend has hints for the node and the zone of a client, and prefers this client. `None` without hints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Nearness {
    node: Option<bool>,
    zone: Option<bool>,
}

/// Where clients are.
#[derive(Clone, Copy)]
pub(crate) struct Place<'a> {
    pub(crate) node: &'a ObjectName,
    pub(crate) zone: Option<&'a str>,
}

impl Place<'_> {
    /// For a backend of this cluster.
    pub(crate) fn nearness(self, hints: Option<&TopologyHints>) -> Nearness {
        let Some(TopologyHints { nodes, zones }) = hints else {
            return Nearness::default();
        };
        Nearness {
            node: (!nodes.is_empty()).then(|| nodes.contains(self.node)),
            zone: (!zones.is_empty()).then(|| self.is_in(zones)),
        }
    }

    /// For a backend of another cluster, which prefers clients in `zones`. Without zones it is far away.
    pub(crate) fn nearness_from_elsewhere(self, zones: &[String]) -> Nearness {
        Nearness {
            node: Some(false),
            zone: Some(self.is_in(zones)),
        }
    }

    fn is_in(self, zones: &[String]) -> bool {
        self.zone
            .is_some_and(|own| zones.iter().any(|zone| zone == own))
    }
}

/// Retains the nearest backends, as kube-proxy does (`pkg/proxy/topology.go`).
///
/// These are the ones with hints for this node, otherwise for this zone. If there are none, or if a backend has no hints,
/// all of them stay. Returns the others.
pub(crate) fn retain_nearest<T>(
    backends: &mut Vec<T>,
    nearness: impl Fn(&T) -> Nearness,
) -> Vec<T> {
    let levels: [fn(Nearness) -> Option<bool>; 2] = [|near| near.node, |near| near.zone];
    for level in levels {
        let is_near = |backend: &T| level(nearness(backend));
        if backends.iter().all(|backend| is_near(backend).is_some())
            && backends
                .iter()
                .any(|backend| is_near(backend) == Some(true))
        {
            return backends
                .extract_if(.., |backend| level(nearness(backend)) != Some(true))
                .collect();
        }
    }
    Vec::new()
}
