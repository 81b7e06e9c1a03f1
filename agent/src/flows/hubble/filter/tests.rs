//! Filters as Hubble's command line sends them.

use std::sync::Arc;

use landbridge_api::hubble::flow::Workload;
use landbridge_bpf_maps::{Direction, Reason, SocketPoint};
use landbridge_kvstore_schema::{ClusterName, NamespacedName, ObjectName};

use super::*;
use crate::flows::flow::tests::sample_flow;
use crate::flows::flow::{FlowDetails, SocketDetails};

fn node() -> NodeRef {
    NodeRef {
        cluster: ClusterName::new("paris").unwrap(),
        node: ObjectName::new("n1.example").unwrap(),
    }
}

fn parse(filter: &FlowFilter) -> Result<Filters, InvalidFilter> {
    parse_lists(&[filter.encode_to_vec()], &[])
}

fn parse_lists(whitelist: &[Vec<u8>], blacklist: &[Vec<u8>]) -> Result<Filters, InvalidFilter> {
    Filters::parse(
        whitelist,
        blacklist,
        &node(),
        &"k8s:zone=west;".parse().unwrap(),
        false,
    )
}

/// A packet from `shop/web-1` in cluster `a` with the labels `app=web` and `tier=front` to port 443 of a service.
fn flow() -> Flow {
    let mut flow = sample_flow(EventKind::Trace);
    if let FlowDetails::Packet(packet) = &mut flow.details {
        packet.trace_point = Some(TracePoint::ToOverlay);
    }
    flow.source.as_mut().unwrap().labels = Some("k8s:app=web;k8s:tier=front;".parse().unwrap());
    let service = NamespacedName::new("shop", "cart").unwrap();
    let destination = flow.destination.as_mut().unwrap();
    destination.name = Some(Arc::new(landbridge_agent_mesh::AddressName::Service(
        service,
    )));
    destination.identity = 2;
    flow
}

#[test]
fn each_field_selects_flows() {
    type Set = fn(&mut FlowFilter, String);
    let cases: [(&str, Set, &[&str], &[&str]); 14] = [
        (
            "source_ip",
            |f, v| f.source_ip.push(v),
            &["10.1.1.3", "10.9.9.9/8"],
            &["10.1.1.4", "10.2.0.0/16", "::/0"],
        ),
        (
            "source_pod",
            |f, v| f.source_pod.push(v),
            &["shop/", "shop/web", "/web", "a/shop/web-1"],
            &["web", "bank/", "shop/x", "b/shop/web-1"],
        ),
        (
            "destination_pod",
            |f, v| f.destination_pod.push(v),
            &[],
            &["shop/"],
        ),
        (
            "source_label",
            |f, v| f.source_label.push(v),
            &[
                "app=web",
                "k8s:app",
                "app in (x, web),!canary",
                "tier notin (back)",
                "tier != back",
                "any:app == web",
            ],
            &[
                "app=x",
                "!app",
                "reserved:app",
                "app=web,tier=back",
                "app notin (web)",
            ],
        ),
        (
            "destination_label",
            |f, v| f.destination_label.push(v),
            &["reserved:world"],
            &["reserved:host", "app"],
        ),
        (
            "source_port",
            |f, v| f.source_port.push(v),
            &["443"],
            &["80"],
        ),
        (
            "destination_service",
            |f, v| f.destination_service.push(v),
            &["shop/cart"],
            &["shop/web"],
        ),
        (
            "source_service",
            |f, v| f.source_service.push(v),
            &[],
            &["shop/cart"],
        ),
        (
            "source_cluster_name",
            |f, v| f.source_cluster_name.push(v),
            &["a"],
            &["b"],
        ),
        (
            "protocol",
            |f, v| f.protocol.push(v),
            &["TCP"],
            &["udp", "icmp"],
        ),
        (
            "node_name",
            |f, v| f.node_name.push(v),
            &[
                "n1.example",
                "paris/",
                "paris/n*",
                "*/n1*ample",
                "*1*",
                "/n1.example",
            ],
            &["n1", "rome/*", "paris/*2", "n1.example*x"],
        ),
        (
            "node_labels",
            |f, v| f.node_labels.push(v),
            &["zone=west", "!gpu"],
            &["zone=east", "app"],
        ),
        (
            "source_identity",
            |f, v| f.source_identity.push(v.parse().unwrap()),
            &["65800"],
            &["2"],
        ),
        (
            "drop_reason",
            |f, v| f.drop_reason_desc.push(v.parse().unwrap()),
            &[],
            &["133"],
        ),
    ];
    for (name, set, matching, others) in cases {
        let values = matching
            .iter()
            .map(|value| (value, true))
            .chain(others.iter().map(|value| (value, false)));
        for (value, expected) in values {
            let mut filter = FlowFilter::default();
            set(&mut filter, (*value).to_owned());
            assert_eq!(
                parse(&filter).unwrap().matches(&flow()),
                expected,
                "{name} {value}"
            );
        }
    }
}

#[test]
fn packets_are_selected_by_type_flags_and_verdict() {
    let event = |r#type, sub_type: Option<i32>| EventTypeFilter {
        r#type,
        match_sub_type: sub_type.is_some(),
        sub_type: sub_type.unwrap_or_default(),
    };
    let types = |wanted| FlowFilter {
        event_type: vec![wanted],
        ..FlowFilter::default()
    };
    let flags = |wanted| FlowFilter {
        tcp_flags: vec![wanted],
        ..FlowFilter::default()
    };
    let syn = TcpFlags {
        syn: true,
        ..TcpFlags::default()
    };
    for (filter, expected) in [
        (types(event(4, None)), true),
        (types(event(4, Some(4))), true),
        (types(event(4, Some(0))), false),
        (
            FlowFilter {
                event_type: vec![event(129, None), event(1, None)],
                ..FlowFilter::default()
            },
            false,
        ),
        (flags(syn), true),
        (flags(TcpFlags { rst: true, ..syn }), false),
        (
            FlowFilter {
                verdict: vec![1, 2],
                ..FlowFilter::default()
            },
            true,
        ),
        (
            FlowFilter {
                verdict: vec![2],
                ..FlowFilter::default()
            },
            false,
        ),
        (
            FlowFilter {
                reply: vec![false],
                traffic_direction: vec![2],
                ..FlowFilter::default()
            },
            true,
        ),
        (
            FlowFilter {
                reply: vec![false],
                traffic_direction: vec![1],
                ..FlowFilter::default()
            },
            false,
        ),
        (
            FlowFilter {
                uuid: vec![uuid(&flow())],
                ip_version: vec![1],
                ..FlowFilter::default()
            },
            true,
        ),
        (
            FlowFilter {
                encrypted: vec![true],
                ..FlowFilter::default()
            },
            false,
        ),
        (FlowFilter::default(), true),
    ] {
        assert_eq!(
            parse(&filter).unwrap().matches(&flow()),
            expected,
            "{filter:?}"
        );
    }
    for (wanted, expected) in [
        (event(130, None), "no other types"),
        (event(4, Some(5)), "arriving packets"),
    ] {
        assert!(
            parse(&types(wanted))
                .unwrap_err()
                .to_string()
                .contains(expected)
        );
        assert!(parse_lists(&[], &[types(wanted).encode_to_vec()]).is_ok());
    }
    let denied = Flow {
        verdict: Verdict::Dropped,
        drop_reason: Some(Reason::POLICY_DENIED),
        direction: Direction::Ingress,
        ..sample_flow(EventKind::Drop)
    };
    let filter = FlowFilter {
        drop_reason_desc: vec![133],
        reply: vec![false],
        ..FlowFilter::default()
    };
    assert!(parse(&filter).unwrap().matches(&denied));
}

#[test]
fn a_flow_must_match_the_whitelist_and_not_the_blacklist() {
    let by_port = |port: &str| FlowFilter {
        source_port: vec![port.to_owned()],
        ..FlowFilter::default()
    };
    let [this, other] = ["443", "80"].map(|port| by_port(port).encode_to_vec());
    let matches = |whitelist: &[&Vec<u8>], blacklist: &[&Vec<u8>]| {
        let owned = |list: &[&Vec<u8>]| {
            list.iter()
                .map(|filter| (*filter).clone())
                .collect::<Vec<_>>()
        };
        parse_lists(&owned(whitelist), &owned(blacklist))
            .unwrap()
            .matches(&flow())
    };
    assert!(matches(&[], &[]) && matches(&[&other, &this], &[]) && matches(&[], &[&other]));
    assert!(
        !matches(&[&other], &[]) && !matches(&[], &[&this]) && !matches(&[&this], &[&other, &this])
    );
}

#[test]
fn filters_that_cannot_be_evaluated_are_refused() {
    let error = |encoded: &[u8]| {
        let unparsed = parse_lists(&[], &[encoded.to_vec()]);
        unparsed.expect_err("the filter is invalid").to_string()
    };
    // Field 41 with the text "x", field 9 likewise, field 6 with an unknown field 4, and a text that is too short.
    assert!(error(&[0xca, 0x02, 1, b'x']).contains("field number 41"));
    assert!(error(&[0x4a, 1, b'x']).contains("HTTP status"));
    assert!(error(&[0x32, 2, 0x20, 1]).contains("field number 4"));
    assert!(error(&[0x32, 2, 0x20]).contains("not a valid message"));
    for (filter, expected) in [
        (
            FlowFilter {
                source_ip: vec!["10.0.0.0/33".into()],
                ..FlowFilter::default()
            },
            "IP address \"10.0.0.0/33\"",
        ),
        (
            FlowFilter {
                source_port: vec!["http".into()],
                ..FlowFilter::default()
            },
            "port \"http\"",
        ),
        (
            FlowFilter {
                protocol: vec!["xyz".into()],
                ..FlowFilter::default()
            },
            "use tcp, udp",
        ),
        (
            FlowFilter {
                source_label: vec!["a=b=c".into()],
                ..FlowFilter::default()
            },
            "label selector",
        ),
        (
            FlowFilter {
                source_label: vec!["a in (b".into()],
                ..FlowFilter::default()
            },
            "label selector",
        ),
        (
            FlowFilter {
                node_name: vec!["a/b/c".into()],
                ..FlowFilter::default()
            },
            "CLUSTER/NODE",
        ),
        (
            FlowFilter {
                source_pod: vec!["a/shop/web-1:80".into()],
                ..FlowFilter::default()
            },
            "NAMESPACE/NAME",
        ),
        (
            FlowFilter {
                source_service: vec!["a/shop/web".into()],
                ..FlowFilter::default()
            },
            "NAMESPACE/NAME",
        ),
        (
            FlowFilter {
                source_pod: vec![String::new()],
                ..FlowFilter::default()
            },
            "NAMESPACE/NAME",
        ),
    ] {
        let found = error(&filter.encode_to_vec());
        assert!(found.contains(expected), "{found}");
    }
}

#[test]
fn a_call_without_a_backend_has_the_service_as_its_destination() {
    let mut call = flow();
    let service = call.destination.take().unwrap();
    let socket = SocketDetails {
        point: SocketPoint::BeforeForward,
        service,
        cookie: 0,
        cgroup_id: 0,
    };
    call.details = FlowDetails::Socket(Box::new(socket));
    let (destination_ip, destination_port) = (vec!["10.1.1.4".to_owned()], vec!["443".to_owned()]);
    let filter = FlowFilter {
        destination_ip,
        destination_port,
        ..FlowFilter::default()
    };
    assert!(parse(&filter).unwrap().matches(&call));
}

#[test]
fn a_workload_is_selected_by_its_whole_name() {
    for (pod, kind, expected) in [
        ("web-7d4b9c6f5d-x2x9k", "", true),
        ("web-7d4b9c6f5d-x2x9k", "deployment", true),
        ("web-7d4b9c6f5d-x2x9k", "StatefulSet", false),
        ("web-0", "StatefulSet", true),
        ("web-admin-7d4b9c6f5d-x2x9k", "", false),
    ] {
        let mut flow = flow();
        let (cluster, name) = (
            node().cluster,
            Some(NamespacedName::new("shop", pod).unwrap()),
        );
        flow.source.as_mut().unwrap().name =
            Some(Arc::new(landbridge_agent_mesh::AddressName::Pod {
                cluster,
                pod: name,
            }));
        let source_workload = vec![Workload {
            name: "web".to_owned(),
            kind: kind.to_owned(),
        }];
        let filter = FlowFilter {
            source_workload,
            ..FlowFilter::default()
        };
        assert_eq!(
            parse(&filter).unwrap().matches(&flow),
            expected,
            "{pod} {kind}"
        );
    }
}

#[test]
fn a_request_has_a_limited_number_of_filters() {
    let by_uuid = FlowFilter {
        uuid: vec!["x".to_owned()],
        ..FlowFilter::default()
    }
    .encode_to_vec();
    assert!(parse_lists(&vec![by_uuid.clone(); MAX_FILTERS], &[]).is_ok());
    assert_eq!(
        parse_lists(&[], &vec![by_uuid; MAX_FILTERS + 1]).unwrap_err(),
        InvalidFilter::TooMany
    );
    let long = FlowFilter {
        source_label: vec![["!a"; MAX_VALUES + 1].join(",")],
        ..FlowFilter::default()
    };
    assert_eq!(parse(&long).unwrap_err(), InvalidFilter::TooMany);
}

#[test]
fn a_cel_expression_is_refused_instead_of_ignored() {
    let mut filter = FlowFilter::default();
    filter.experimental.get_or_insert_default();
    assert!(parse(&filter).is_ok());

    filter.experimental.get_or_insert_default().cel_expression = vec!["true".to_owned()];
    let filters = [filter.encode_to_vec()];

    for parsed in [parse_lists(&filters, &[]), parse_lists(&[], &filters)] {
        assert_eq!(parsed.unwrap_err(), InvalidFilter::CelExpression);
    }
}
