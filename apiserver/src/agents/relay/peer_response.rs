//! Checks the responses of a connected cluster, which is not trusted. Pure.

use landbridge_api::hubble::flow::{Endpoint, Flow, LostEvent, Policy, Service};
use landbridge_api::hubble::observer::GetFlowsResponse;
use landbridge_api::hubble::observer::get_flows_response::ResponseTypes;
use landbridge_api::hubble::relay::NodeStatusEvent;
use landbridge_kvstore_schema::ClusterName;
use prost::Message;

/// Checks that `peer` only reports its own nodes, and escapes terminal control characters.
///
/// # Errors
/// The reason to refuse the response.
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
            // A field mask can remove the node name from the flow, but not from the enclosing
            // response.
            let inner = Some(&flow.node_name).filter(|name| !name.is_empty());
            for name in inner.into_iter().chain([&response.node_name]) {
                if !belongs_to_peer(name) {
                    return Err(foreign_node_error(name));
                }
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
fn texts(flow: &mut Flow) -> Vec<&mut String> {
    let mut texts = vec![&mut flow.node_name, &mut flow.uuid, &mut flow.summary];
    if let Some(ip) = &mut flow.ip {
        texts.extend([&mut ip.source, &mut ip.destination]);
    }
    for Endpoint {
        namespace,
        labels,
        pod_name,
        cluster_name,
        workloads,
        ..
    } in [&mut flow.source, &mut flow.destination]
        .into_iter()
        .flatten()
    {
        texts.extend([namespace, pod_name, cluster_name]);
        texts.extend(labels);
        texts.extend(
            workloads
                .iter_mut()
                .flat_map(|workload| [&mut workload.name, &mut workload.kind]),
        );
    }

    for Service { name, namespace } in [&mut flow.source_service, &mut flow.destination_service]
        .into_iter()
        .flatten()
    {
        texts.extend([name, namespace]);
    }
    texts.extend(flow.interface.as_mut().map(|interface| &mut interface.name));
    if let Some(emitter) = &mut flow.emitter {
        texts.extend([&mut emitter.name, &mut emitter.version]);
    }

    let policies = [
        &mut flow.egress_allowed_by,
        &mut flow.ingress_allowed_by,
        &mut flow.egress_denied_by,
        &mut flow.ingress_denied_by,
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
}
