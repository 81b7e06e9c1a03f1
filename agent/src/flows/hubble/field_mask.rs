//! Applies a Hubble client's field mask, which selects the flow fields that the client receives.

use landbridge_api::hubble::flow::Flow;

type Clear = fn(&mut Flow);

/// The flow fields that a field mask can omit, each with a function that clears the field. Nested
/// messages whose fields are not listed, such as `IP` and `l7.http`, can only be omitted as a whole.
const FIELDS: [(&str, Clear); 53] = [
    ("time", |flow| flow.time = None),
    ("uuid", |flow| flow.uuid.clear()),
    ("emitter", |flow| flow.emitter = None),
    ("verdict", |flow| flow.verdict = 0),
    ("drop_reason", |flow| flow.drop_reason = 0),
    ("drop_reason_desc", |flow| flow.drop_reason_desc = 0),
    ("IP", |flow| flow.ip = None),
    ("l4", |flow| flow.l4 = None),
    ("l7", |flow| flow.l7 = None),
    ("l7.type", |flow| {
        edit_nested(&mut flow.l7, |l7| l7.r#type = 0);
    }),
    ("l7.latency_ns", |flow| {
        edit_nested(&mut flow.l7, |l7| l7.latency_ns = 0);
    }),
    ("l7.dns", |flow| {
        edit_nested(&mut flow.l7, |l7| l7.dns = None);
    }),
    ("l7.http", |flow| {
        edit_nested(&mut flow.l7, |l7| l7.http = None);
    }),
    ("l7.kafka", |flow| {
        edit_nested(&mut flow.l7, |l7| l7.kafka = None);
    }),
    ("source", |flow| flow.source = None),
    ("source.ID", |flow| {
        edit_nested(&mut flow.source, |source| source.id = 0);
    }),
    ("source.identity", |flow| {
        edit_nested(&mut flow.source, |source| source.identity = 0);
    }),
    ("source.namespace", |flow| {
        edit_nested(&mut flow.source, |source| source.namespace.clear());
    }),
    ("source.labels", |flow| {
        edit_nested(&mut flow.source, |source| source.labels.clear());
    }),
    ("source.pod_name", |flow| {
        edit_nested(&mut flow.source, |source| source.pod_name.clear());
    }),
    ("source.cluster_name", |flow| {
        edit_nested(&mut flow.source, |source| source.cluster_name.clear());
    }),
    ("source.workloads", |flow| {
        edit_nested(&mut flow.source, |source| source.workloads.clear());
    }),
    ("destination", |flow| flow.destination = None),
    ("destination.ID", |flow| {
        edit_nested(&mut flow.destination, |end| end.id = 0);
    }),
    ("destination.identity", |flow| {
        edit_nested(&mut flow.destination, |end| end.identity = 0);
    }),
    ("destination.namespace", |flow| {
        edit_nested(&mut flow.destination, |end| end.namespace.clear());
    }),
    ("destination.labels", |flow| {
        edit_nested(&mut flow.destination, |end| end.labels.clear());
    }),
    ("destination.pod_name", |flow| {
        edit_nested(&mut flow.destination, |end| end.pod_name.clear());
    }),
    ("destination.cluster_name", |flow| {
        edit_nested(&mut flow.destination, |end| end.cluster_name.clear());
    }),
    ("destination.workloads", |flow| {
        edit_nested(&mut flow.destination, |end| end.workloads.clear());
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
    ("auth_type", |flow| flow.auth_type = 0),
    ("source_names", |flow| flow.source_names.clear()),
    ("destination_names", |flow| flow.destination_names.clear()),
    ("egress_allowed_by", |flow| flow.egress_allowed_by.clear()),
    ("ingress_allowed_by", |flow| flow.ingress_allowed_by.clear()),
    ("egress_denied_by", |flow| flow.egress_denied_by.clear()),
    ("ingress_denied_by", |flow| flow.ingress_denied_by.clear()),
    ("policy_log", |flow| flow.policy_log.clear()),
    ("Summary", |flow| flow.summary.clear()),
];

fn edit_nested<T>(message: &mut Option<T>, change: impl FnOnce(&mut T)) {
    if let Some(message) = message {
        change(message);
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
        let is_requested = |field| {
            paths
                .iter()
                .any(|path| is_inside(path, field) || is_inside(field, path))
        };

        // The Hubble CLI 1.20.5 prints DNS names in place of IP addresses, but its default field
        // mask (`hubble/pkg/defaults`) does not request the DNS names. So a client that requests the
        // IP addresses also gets the DNS names.
        let is_wanted = |field| {
            let is_dns_name = matches!(field, "source_names" | "destination_names");
            is_requested(field) || (is_dns_name && is_requested("IP"))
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
    use landbridge_api::hubble::flow::{Endpoint, Http, Ip, Layer7};

    use super::*;

    #[test]
    fn every_field_of_the_proto_can_be_omitted() {
        let proto = include_str!("../../../../api/proto/hubble/flow.proto");

        for (message, prefix) in [
            ("Flow", ""),
            ("Endpoint", "source."),
            ("Endpoint", "destination."),
            ("Layer7", "l7."),
        ] {
            let (_, rest) = proto.split_once(&format!("message {message} {{")).unwrap();
            let declarations = rest
                .lines()
                .take_while(|line| *line != "}")
                .filter(|line| !line.trim_start().starts_with("//"))
                .filter_map(|line| line.split_once(" = "));

            for (declaration, _) in declarations {
                let (_, name) = declaration.rsplit_once(' ').unwrap();
                let path = format!("{prefix}{name}");
                assert!(FIELDS.iter().any(|(field, _)| *field == path), "{path}");
            }
        }
    }

    #[test]
    fn only_wanted_l7_fields_are_sent() {
        let latency = Layer7 {
            latency_ns: 5,
            ..Layer7::default()
        };
        let complete = Layer7 {
            http: Some(Http::default()),
            ..latency.clone()
        };

        for (path, expected) in [
            ("verdict", None),
            ("l7.latency_ns", Some(&latency)),
            ("l7", Some(&complete)),
        ] {
            let mut flow = Flow {
                l7: Some(complete.clone()),
                ..Flow::default()
            };
            FieldMask::new(&[path.to_owned()]).apply(&mut flow);
            assert_eq!(flow.l7.as_ref(), expected, "{path}");
        }
    }

    #[test]
    fn dns_names_are_sent_with_the_addresses() {
        for (path, has_names) in [("IP", true), ("destination_names", true), ("l4", false)] {
            let mut flow = Flow {
                destination_names: vec!["api.example.com".to_owned()],
                ..Flow::default()
            };
            FieldMask::new(&[path.to_owned()]).apply(&mut flow);

            assert_eq!(!flow.destination_names.is_empty(), has_names, "{path}");
        }
    }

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
