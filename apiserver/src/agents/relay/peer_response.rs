//! Validates and sanitizes the flows received from a connected cluster, which is not trusted.

use landbridge_api::hubble::flow::{
    Dns, Emitter, Endpoint, Flow, Http, HttpHeader, Ip, Kafka, Layer7, LostEvent, NetworkInterface,
    Policy, Service, Workload,
};
use landbridge_api::hubble::observer::GetFlowsResponse;
use landbridge_api::hubble::observer::get_flows_response::ResponseTypes;
use landbridge_api::hubble::relay::NodeStatusEvent;
use landbridge_kvstore_schema::ClusterName;
use prost::Message;

/// Checks that `peer` only reports its own nodes, and escapes terminal control characters.
///
/// # Errors
/// Returns the reason if the response is malformed or names a node of a different cluster.
pub(super) fn check(peer: &ClusterName, response: &mut GetFlowsResponse) -> Result<(), String> {
    let malformed = |_| format!("cluster {peer} has sent a malformed response");
    let belongs_to_peer = |name: &str| {
        name.split_once('/')
            .is_some_and(|(cluster, _)| cluster == peer.as_str())
    };
    let foreign_node_error =
        |name: &str| format!("cluster {peer} has sent a flow of the node {name:?}");

    escape(&mut response.node_name);
    match &mut response.response_types {
        Some(ResponseTypes::Flow(encoded)) => {
            let mut flow = Flow::decode(&encoded[..]).map_err(malformed)?;
            // A field mask can remove the node name from the flow, so accept an empty name there.
            // The enclosing response must always name one of the peer's nodes.
            if !flow.node_name.is_empty() && !belongs_to_peer(&flow.node_name) {
                return Err(foreign_node_error(&flow.node_name));
            }
            if !belongs_to_peer(&response.node_name) {
                return Err(foreign_node_error(&response.node_name));
            }

            texts(&mut flow).into_iter().for_each(escape);
            *encoded = flow.encode_to_vec();
        }
        Some(ResponseTypes::NodeStatus(encoded)) => {
            let mut event = NodeStatusEvent::decode(&encoded[..]).map_err(malformed)?;
            event.node_names.retain(|name| belongs_to_peer(name));
            event.node_names.iter_mut().for_each(escape);
            escape(&mut event.message);
            *encoded = event.encode_to_vec();
        }
        Some(ResponseTypes::LostEvents(encoded)) => {
            if !belongs_to_peer(&response.node_name) {
                return Err(foreign_node_error(&response.node_name));
            }
            // Decode and encode the event again, to validate it and to drop unknown fields.
            *encoded = LostEvent::decode(&encoded[..])
                .map_err(malformed)?
                .encode_to_vec();
        }
        None => {}
    }
    Ok(())
}

fn escape(text: &mut String) {
    if text.contains(char::is_control) {
        let escaped = |char: char| {
            if char.is_control() {
                char.escape_default().to_string()
            } else {
                char.to_string()
            }
        };
        *text = text.chars().map(escaped).collect();
    }
}

/// Returns mutable references to all string fields of a flow.
///
/// The patterns name every field, so that a new field does not compile until it is handled here.
fn texts(flow: &mut Flow) -> Vec<&mut String> {
    let Flow {
        node_name,
        uuid,
        summary,
        source_names,
        destination_names,
        policy_log,
        ip,
        interface,
        emitter,
        l7,
        source,
        destination,
        source_service,
        destination_service,
        egress_allowed_by,
        ingress_allowed_by,
        egress_denied_by,
        ingress_denied_by,
        time: _,
        verdict: _,
        drop_reason: _,
        l4: _,
        r#type: _,
        reply: _,
        event_type: _,
        traffic_direction: _,
        policy_match_type: _,
        trace_observation_point: _,
        drop_reason_desc: _,
        is_reply: _,
        sock_xlate_point: _,
        socket_cookie: _,
        cgroup_id: _,
        auth_type: _,
    } = flow;

    let mut texts = vec![node_name, uuid, summary];
    texts.extend(
        [source_names, destination_names, policy_log]
            .into_iter()
            .flatten(),
    );

    if let Some(Ip {
        source,
        destination,
        real_source,
        real_destination,
        ip_version: _,
        encrypted: _,
    }) = ip
    {
        texts.extend([source, destination, real_source, real_destination]);
    }
    if let Some(NetworkInterface { name, index: _ }) = interface {
        texts.push(name);
    }
    if let Some(Emitter { name, version }) = emitter {
        texts.extend([name, version]);
    }
    if let Some(l7) = l7 {
        add_l7_texts(l7, &mut texts);
    }

    for endpoint in [source, destination].into_iter().flatten() {
        let Endpoint {
            namespace,
            labels,
            pod_name,
            cluster_name,
            workloads,
            id: _,
            identity: _,
        } = endpoint;
        texts.extend([namespace, pod_name, cluster_name]);
        texts.extend(labels);
        for Workload { name, kind } in workloads {
            texts.extend([name, kind]);
        }
    }

    for Service { name, namespace } in [source_service, destination_service].into_iter().flatten() {
        texts.extend([name, namespace]);
    }

    let policies = [
        egress_allowed_by,
        ingress_allowed_by,
        egress_denied_by,
        ingress_denied_by,
    ];
    for Policy {
        name,
        namespace,
        kind,
    } in policies.into_iter().flatten()
    {
        texts.extend([name, namespace, kind]);
    }
    texts
}

/// Adds all string fields of a DNS, HTTP or Kafka record to `texts`.
fn add_l7_texts<'a>(l7: &'a mut Layer7, texts: &mut Vec<&'a mut String>) {
    let Layer7 {
        dns,
        http,
        kafka,
        r#type: _,
        latency_ns: _,
    } = l7;

    if let Some(Dns {
        query,
        observation_source,
        ips,
        cnames,
        qtypes,
        rrtypes,
        ttl: _,
        rcode: _,
    }) = dns
    {
        texts.extend([query, observation_source]);
        texts.extend([ips, cnames, qtypes, rrtypes].into_iter().flatten());
    }

    if let Some(Http {
        method,
        url,
        protocol,
        headers,
        code: _,
    }) = http
    {
        texts.extend([method, url, protocol]);
        for HttpHeader { key, value } in headers {
            texts.extend([key, value]);
        }
    }

    if let Some(Kafka {
        api_key,
        topic,
        error_code: _,
        api_version: _,
        correlation_id: _,
    }) = kafka
    {
        texts.extend([api_key, topic]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(node: &str, flow: &Flow) -> GetFlowsResponse {
        GetFlowsResponse {
            node_name: node.to_owned(),
            response_types: Some(ResponseTypes::Flow(flow.encode_to_vec())),
            time: None,
        }
    }

    #[test]
    fn a_peer_speaks_for_its_own_nodes_only() {
        let lyon = ClusterName::new("lyon").unwrap();
        let flow = |node: &str| Flow {
            node_name: node.to_owned(),
            ..Flow::default()
        };
        assert_eq!(
            check(&lyon, &mut response("lyon/n1", &flow("lyon/n1"))),
            Ok(())
        );
        assert_eq!(check(&lyon, &mut response("lyon/n1", &flow(""))), Ok(()));
        for (outer, inner) in [
            ("paris/n1", "lyon/n1"),
            ("lyon/n1", "paris/n1"),
            ("lyon", "lyon/n1"),
            ("", ""),
        ] {
            let refused = check(&lyon, &mut response(outer, &flow(inner))).unwrap_err();
            assert!(
                refused.contains("cluster lyon has sent a flow of the node"),
                "{refused}"
            );
        }
        let names = ["paris/n1", "lyon/n2"].map(str::to_owned).to_vec();
        let event = NodeStatusEvent {
            node_names: names,
            message: "\u{1b}[2J".to_owned(),
            state_change: 2,
        };
        let mut status = GetFlowsResponse {
            response_types: Some(ResponseTypes::NodeStatus(event.encode_to_vec())),
            ..GetFlowsResponse::default()
        };
        assert_eq!(check(&lyon, &mut status), Ok(()));
        let Some(ResponseTypes::NodeStatus(checked)) = status.response_types else {
            panic!()
        };
        let checked = NodeStatusEvent::decode(&checked[..]).unwrap();
        assert_eq!(
            (checked.node_names, checked.message),
            (vec!["lyon/n2".to_owned()], "\\u{1b}[2J".to_owned())
        );
    }

    #[test]
    fn texts_cannot_control_a_terminal() {
        let lyon = ClusterName::new("lyon").unwrap();
        let labels = vec!["k8s:app=\u{1b}]0;x\u{7}".to_owned()];
        let source = Endpoint {
            labels,
            ..Endpoint::default()
        };
        let flow = Flow {
            summary: "a\nb".to_owned(),
            source: Some(source),
            ..Flow::default()
        };
        let mut response = response("lyon/n1", &flow);
        check(&lyon, &mut response).unwrap();
        let Some(ResponseTypes::Flow(encoded)) = response.response_types else {
            panic!()
        };
        let checked = Flow::decode(&encoded[..]).unwrap();
        assert_eq!(checked.summary, "a\\nb");
        assert_eq!(
            checked.source.unwrap().labels,
            ["k8s:app=\\u{1b}]0;x\\u{7}"]
        );
    }

    #[test]
    fn l7_fields_and_dns_names_are_escaped() {
        let flow_with = |text: &str| {
            let dns = Dns {
                query: text.to_owned(),
                ips: vec![text.to_owned()],
                cnames: vec![text.to_owned()],
                observation_source: text.to_owned(),
                qtypes: vec![text.to_owned()],
                rrtypes: vec![text.to_owned()],
                ..Dns::default()
            };
            let http = Http {
                method: text.to_owned(),
                url: text.to_owned(),
                protocol: text.to_owned(),
                headers: vec![HttpHeader {
                    key: text.to_owned(),
                    value: text.to_owned(),
                }],
                ..Http::default()
            };
            let kafka = Kafka {
                api_key: text.to_owned(),
                topic: text.to_owned(),
                ..Kafka::default()
            };
            Flow {
                source_names: vec![text.to_owned()],
                destination_names: vec![text.to_owned()],
                policy_log: vec![text.to_owned()],
                l7: Some(Layer7 {
                    dns: Some(dns),
                    http: Some(http),
                    kafka: Some(kafka),
                    ..Layer7::default()
                }),
                ..Flow::default()
            }
        };

        let mut peer_response = response("lyon/n1", &flow_with("a\nb"));
        check(&ClusterName::new("lyon").unwrap(), &mut peer_response).unwrap();
        assert_eq!(peer_response, response("lyon/n1", &flow_with("a\\nb")));
    }
}
