//! Selects the backends that are near this node, by the hints of endpoint slices.

use landbridge_kvstore_schema::{ObjectName, TopologyHints};

/// Whether the topology hints of a backend include the client's node and zone. A field is `None`
/// if the backend has no hints of that kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Nearness {
    node: Option<bool>,
    zone: Option<bool>,
}

/// The node and zone of a client.
#[derive(Clone, Copy)]
pub(crate) struct Place<'a> {
    pub(crate) node: &'a ObjectName,
    pub(crate) zone: Option<&'a str>,
}

impl Place<'_> {
    /// Evaluates the topology hints of a backend in the local cluster.
    pub(crate) fn nearness(self, hints: Option<&TopologyHints>) -> Nearness {
        let Some(TopologyHints { nodes, zones }) = hints else {
            return Nearness::default();
        };
        Nearness {
            node: (!nodes.is_empty()).then(|| nodes.contains(self.node)),
            zone: (!zones.is_empty()).then(|| self.is_in(zones)),
        }
    }

    /// Checks whether the topology hints of a remote cluster's backend include the client's zone. A
    /// backend without hints counts as being outside that zone.
    pub(crate) fn nearness_from_elsewhere(self, zones: &[String]) -> Nearness {
        Nearness {
            node: Some(false),
            zone: Some(self.is_in(zones)),
        }
    }

    fn is_in(self, zones: &[String]) -> bool {
        self.zone
            .is_some_and(|client_zone| zones.iter().any(|zone| zone == client_zone))
    }
}

/// Retains the nearest backends, as kube-proxy does (`pkg/proxy/topology.go`).
///
/// The nearest backends have hints for this node or, failing that, for this zone. All backends are
/// kept if none is near, or if any backend has no hints. Returns the removed backends.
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
