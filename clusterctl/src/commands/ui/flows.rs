//! Builds flow filters for the cards of the web UI. A card is an item on the mesh map, such as a
//! pod, a service or a node.

use anyhow::{Context as _, bail};
use landbridge_api::hubble::flow::{EventTypeFilter, FlowFilter, Verdict, Workload};
use landbridge_api::hubble::observer::GetFlowsRequest;
use prost::Message as _;

/// The maximum number of flows in a response.
const MAX_FLOWS: u64 = 60;
/// Cilium's event type number for policy verdicts.
const POLICY_VERDICT: i32 = 5;

/// The filter conditions for the source or the destination of a flow.
#[derive(Clone, Debug, Default, PartialEq)]
struct Side {
    clusters: Vec<String>,
    pods: Vec<String>,
    workloads: Vec<Workload>,
    labels: Vec<String>,
    services: Vec<String>,
    addresses: Vec<String>,
    /// Restricts the flow filter to flows that these nodes have reported.
    nodes: Vec<String>,
}

/// Builds the request for the most recent flows between two cards (items in the web UI, such as
/// pods), or to and from a single card.
///
/// The URL query has either the parameters `from` and `to`, or the parameter `with`. Their values
/// are card IDs such as `pod:CLUSTER/NAMESPACE/NAME`.
pub(super) fn request(query: &str) -> anyhow::Result<GetFlowsRequest> {
    let value = |parameter: &str| {
        let mut pairs = form_urlencoded::parse(query.as_bytes());
        pairs
            .find(|(name, _)| name == parameter)
            .map(|(_, value)| side(&value))
            .transpose()
    };
    let whitelist = match value("with")? {
        Some(card) => vec![
            filter(card.clone(), Side::default()),
            filter(Side::default(), card),
        ],
        None => vec![filter(
            value("from")?.unwrap_or_default(),
            value("to")?.unwrap_or_default(),
        )],
    };
    let whitelist = whitelist.iter().map(FlowFilter::encode_to_vec).collect();

    // Exclude the flows of reply packets, so that more connections fit into the response. An
    // include filter for `reply = false` would miss dropped packets whose direction is unknown.
    let replies = FlowFilter {
        reply: vec![true],
        ..FlowFilter::default()
    };
    // A packet that a policy denies causes both a drop event and a policy verdict event. Exclude
    // the verdict event, so that the packet is shown only once.
    let verdicts = FlowFilter {
        verdict: vec![Verdict::Dropped.into()],
        event_type: vec![EventTypeFilter {
            r#type: POLICY_VERDICT,
            ..EventTypeFilter::default()
        }],
        ..FlowFilter::default()
    };
    let blacklist = vec![replies.encode_to_vec(), verdicts.encode_to_vec()];

    Ok(GetFlowsRequest {
        number: MAX_FLOWS,
        whitelist,
        blacklist,
        ..GetFlowsRequest::default()
    })
}

fn filter(source: Side, destination: Side) -> FlowFilter {
    FlowFilter {
        node_name: [source.nodes, destination.nodes].concat(),
        source_cluster_name: source.clusters,
        source_pod: source.pods,
        source_workload: source.workloads,
        source_label: source.labels,
        source_service: source.services,
        source_ip: source.addresses,
        destination_cluster_name: destination.clusters,
        destination_pod: destination.pods,
        destination_workload: destination.workloads,
        destination_label: destination.labels,
        destination_service: destination.services,
        destination_ip: destination.addresses,
        ..FlowFilter::default()
    }
}

/// Returns the flow filter conditions that match an item in the web UI, such as a pod or a service.
///
/// `id` has the form `KIND:CLUSTER/NAME`. In the filter, a pod or node name that ends in a slash
/// matches the whole namespace or cluster.
fn side(id: &str) -> anyhow::Result<Side> {
    let unknown = || format!("{id:?} is not the ID of an item on the map");
    let (kind, name) = id.split_once(':').with_context(unknown)?;
    let (cluster, name) = name.split_once('/').unwrap_or((name, ""));
    let clusters = if cluster.is_empty() {
        Vec::new()
    } else {
        vec![cluster.to_owned()]
    };
    let side = Side {
        clusters,
        ..Side::default()
    };

    Ok(match kind {
        "namespace" => Side {
            pods: vec![format!("{name}/")],
            ..side
        },
        "pod" => {
            let (namespace, workload) = name.split_once('/').with_context(unknown)?;
            if namespace.is_empty() {
                // A pod without a known namespace is identified by its IP address.
                return Ok(Side {
                    addresses: vec![workload.to_owned()],
                    ..side
                });
            }
            let workloads = vec![Workload {
                name: workload.to_owned(),
                kind: String::new(),
            }];
            Side {
                pods: vec![format!("{namespace}/")],
                workloads,
                ..side
            }
        }
        // Flows record no cluster for a service IP. Only the nodes of the service's cluster know
        // that IP, so filter by the reporting node instead.
        "service" => Side {
            services: vec![name.to_owned()],
            nodes: vec![format!("{cluster}/")],
            ..Side::default()
        },
        "node" | "nodes" => {
            let labels = ["reserved:host", "reserved:remote-node"]
                .map(str::to_owned)
                .to_vec();
            Side { labels, ..side }
        }
        // An external endpoint whose name is a CIDR is matched by address instead of by label.
        "world" if name.trim_start_matches('/').contains('/') => Side {
            addresses: vec![name.trim_start_matches('/').to_owned()],
            ..side
        },
        "world" | "worlds" => Side {
            labels: vec!["reserved:world".to_owned()],
            ..side
        },
        _ => bail!(unknown()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filters(query: &str) -> Vec<FlowFilter> {
        let request = request(query).unwrap();
        request
            .whitelist
            .iter()
            .map(|filter| FlowFilter::decode(&filter[..]).unwrap())
            .collect()
    }

    #[test]
    fn cards_select_their_flows() {
        let found = filters("from=pod%3Aa%2Fshop%2Fweb&to=namespace%3Ab%2Fdata");
        assert_eq!(found.len(), 1);
        assert_eq!(
            (&*found[0].source_pod, &*found[0].source_cluster_name),
            (&["shop/".to_owned()][..], &["a".to_owned()][..])
        );
        assert_eq!(found[0].destination_pod, ["data/"]);
        assert_eq!(
            found[0].source_workload[0].name, "web",
            "a prefix would match web-admin, too"
        );

        let found = filters("with=world%3A%2F%2Fworld");
        assert_eq!(
            [&found[0].source_label, &found[1].destination_label],
            [&["reserved:world"]; 2]
        );
        assert_eq!(
            filters("with=world%3A%2F%2F10.0.0.0%2F8")[0].source_ip,
            ["10.0.0.0/8"]
        );
        assert_eq!(
            filters("with=pod%3Aa%2F%2F10.1.1.3")[0].source_ip,
            ["10.1.1.3"]
        );
    }

    #[test]
    fn a_service_is_selected_by_the_nodes_of_its_cluster() {
        let [found] = &filters("to=service%3Aa%2Fshop%2Fmail")[..] else {
            panic!()
        };
        let destination_service = vec!["shop/mail".to_owned()];
        let node_name = vec!["a/".to_owned()];
        assert_eq!(
            *found,
            FlowFilter {
                destination_service,
                node_name,
                ..FlowFilter::default()
            }
        );
    }

    #[test]
    fn unknown_cards_are_refused() {
        for query in ["with=", "with=pod", "from=cat%3Aa%2Fb", "with=pod%3Aa"] {
            assert!(request(query).is_err(), "{query}");
        }
    }
}
