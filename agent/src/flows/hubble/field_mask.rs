//! Applies a Hubble client's field mask, which selects the flow fields that the client receives.

use landbridge_api::hubble::flow::{Endpoint, Flow};

type Clear = fn(&mut Flow);

/// The flow fields that a field mask can omit, each with a function that clears the field. Nested
/// messages such as `IP` can only be omitted as a whole.
const FIELDS: [(&str, Clear); 37] = [
    ("time", |flow| flow.time = None),
    ("uuid", |flow| flow.uuid.clear()),
    ("emitter", |flow| flow.emitter = None),
    ("verdict", |flow| flow.verdict = 0),
    ("drop_reason", |flow| flow.drop_reason = 0),
    ("drop_reason_desc", |flow| flow.drop_reason_desc = 0),
    ("IP", |flow| flow.ip = None),
    ("l4", |flow| flow.l4 = None),
    ("source", |flow| flow.source = None),
    ("source.identity", |flow| {
        edit_endpoint(&mut flow.source, |source| source.identity = 0);
    }),
    ("source.namespace", |flow| {
        edit_endpoint(&mut flow.source, |source| source.namespace.clear());
    }),
    ("source.labels", |flow| {
        edit_endpoint(&mut flow.source, |source| source.labels.clear());
    }),
    ("source.pod_name", |flow| {
        edit_endpoint(&mut flow.source, |source| source.pod_name.clear());
    }),
    ("source.cluster_name", |flow| {
        edit_endpoint(&mut flow.source, |source| source.cluster_name.clear());
    }),
    ("source.workloads", |flow| {
        edit_endpoint(&mut flow.source, |source| source.workloads.clear());
    }),
    ("destination", |flow| flow.destination = None),
    ("destination.identity", |flow| {
        edit_endpoint(&mut flow.destination, |end| end.identity = 0);
    }),
    ("destination.namespace", |flow| {
        edit_endpoint(&mut flow.destination, |end| end.namespace.clear());
    }),
    ("destination.labels", |flow| {
        edit_endpoint(&mut flow.destination, |end| end.labels.clear());
    }),
    ("destination.pod_name", |flow| {
        edit_endpoint(&mut flow.destination, |end| end.pod_name.clear());
    }),
    ("destination.cluster_name", |flow| {
        edit_endpoint(&mut flow.destination, |end| end.cluster_name.clear());
    }),
    ("destination.workloads", |flow| {
        edit_endpoint(&mut flow.destination, |end| end.workloads.clear());
    }),
    ("Type", |flow| flow.r#type = 0),
    ("node_name", |flow| flow.node_name.clear()),
    ("reply", |flow| flow.reply = false),
    ("is_reply", |flow| flow.is_reply = None),
    ("event_type", |flow| flow.event_type = None),
    ("source_service", |flow| flow.source_service = None),
    ("destination_service", |flow| {
        flow.destination_service = None;
    }),
    ("traffic_direction", |flow| flow.traffic_direction = 0),
    ("policy_match_type", |flow| flow.policy_match_type = 0),
    ("trace_observation_point", |flow| {
        flow.trace_observation_point = 0;
    }),
    ("interface", |flow| flow.interface = None),
    ("sock_xlate_point", |flow| flow.sock_xlate_point = 0),
    ("socket_cookie", |flow| flow.socket_cookie = 0),
    ("cgroup_id", |flow| flow.cgroup_id = 0),
    ("Summary", |flow| flow.summary.clear()),
];

fn edit_endpoint(endpoint: &mut Option<Endpoint>, change: impl FnOnce(&mut Endpoint)) {
    if let Some(endpoint) = endpoint {
        change(endpoint);
    }
}

/// Clears the flow fields that a Hubble client did not request.
#[derive(Clone, Debug, Default)]
pub(super) struct FieldMask(Vec<Clear>);

impl FieldMask {
    /// Creates a mask from the paths of a request. Without paths, clients get all fields. Unknown paths have no effect,
    /// because newer clients know more fields.
    pub(super) fn new(paths: &[String]) -> Self {
        let is_inside = |inner: &str, outer: &str| {
            inner
                .strip_prefix(outer)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        let is_wanted = |field| {
            paths
                .iter()
                .any(|path| is_inside(path, field) || is_inside(field, path))
        };
        let unwanted = FIELDS
            .iter()
            .filter(|(field, _)| !paths.is_empty() && !is_wanted(field));
        Self(unwanted.map(|(_, clear)| *clear).collect())
    }

    pub(super) fn apply(&self, flow: &mut Flow) {
        for clear in &self.0 {
            clear(flow);
        }
    }
}

#[cfg(test)]
mod tests {
    use landbridge_api::hubble::flow::Ip;

    use super::*;

    #[test]
    fn only_wanted_fields_are_sent() {
        let endpoint = Endpoint {
            identity: 5,
            pod_name: "web".to_owned(),
            ..Endpoint::default()
        };
        let flow = Flow {
            verdict: 1,
            uuid: "u".to_owned(),
            ip: Some(Ip {
                source: "10.0.0.1".to_owned(),
                ..Ip::default()
            }),
            source: Some(endpoint.clone()),
            destination: Some(endpoint.clone()),
            ..Flow::default()
        };
        let masked = |paths: &[&str]| {
            let paths: Vec<String> = paths.iter().map(ToString::to_string).collect();
            let mut flow = flow.clone();
            FieldMask::new(&paths).apply(&mut flow);
            flow
        };
        assert_eq!(masked(&[]), flow);
        assert_eq!(
            masked(&["verdict", "future"]),
            Flow {
                verdict: 1,
                ..Flow::default()
            }
        );
        let source = Endpoint {
            identity: 5,
            ..Endpoint::default()
        };
        let expected = Flow {
            ip: flow.ip.clone(),
            source: Some(source),
            ..Flow::default()
        };
        assert_eq!(masked(&["IP.source", "source.identity"]), expected);
        assert_eq!(masked(&["destination"]).destination, Some(endpoint));
    }
}
