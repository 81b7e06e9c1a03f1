//! Lists the BPF maps of this node, for `clusterctl bpf`.

use std::sync::Arc;

use landbridge_agent_mesh::NodeRef;
use landbridge_api::maps::maps_server::Maps;
use landbridge_api::maps::{ListRequest, ListResponse, Map};
use landbridge_kvstore_schema::{IpPrefix, NamespacedName};
use landbridge_proxy_contract::control;
use tonic::{Request, Response, Status};

use super::trace::{check_node, unavailable};
use crate::datapath::view::{About, MapQuery, NodeView};

const DEFAULT_LIMIT: u32 = 100;
const MAX_LIMIT: u32 = 10_000;

pub(super) struct MapService {
    pub(super) node: Arc<NodeRef>,
    pub(super) view: NodeView,
}

#[tonic::async_trait]
impl Maps for MapService {
    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let request = request.into_inner();
        check_node(&self.node, &request.node)?;
        let mut query = query(&request)?;
        if query.map == Map::Names {
            let learned = self
                .view
                .ask_proxy(control::Request::Names, control::TIMEOUT)
                .await;
            query.learned = learned.map_err(|error| {
                Status::unavailable(format!("the node's proxy does not answer: {error}"))
            })?;
        }

        let entries = self
            .view
            .map_entries(query)
            .await
            .map_err(|error| unavailable(&error))?;
        Ok(Response::new(ListResponse {
            node: self.node.node.to_string(),
            ..entries
        }))
    }
}

/// Validates a request to list a BPF map, and converts it to a query. Entries can be filtered by
/// `pod` or by `about` (an IP, CIDR or object name), but not by both. A limit of 0 means the default.
fn query(request: &ListRequest) -> Result<MapQuery, Status> {
    let ListRequest {
        node: _,
        map,
        pod,
        about,
        limit,
    } = request;
    let map = Map::try_from(*map).map_err(|_| {
        Status::invalid_argument(format!(
            "this agent does not know the map with number {map}; upgrade it"
        ))
    })?;

    let about = match (pod.as_str(), about.as_str()) {
        ("", "") => None,
        ("", about) => Some(parse(about)?),
        (pod, "") => Some(About::Pod(pod.parse().map_err(|_| {
            Status::invalid_argument(format!(
                "{pod:?} is not the name of a pod; use NAMESPACE/NAME"
            ))
        })?)),
        _ => {
            return Err(Status::invalid_argument(
                "select entries either by pod or by another filter, not both",
            ));
        }
    };

    let limit = if *limit == 0 {
        DEFAULT_LIMIT
    } else {
        (*limit).min(MAX_LIMIT)
    };
    Ok(MapQuery {
        map,
        about,
        limit: limit as usize,
        learned: Vec::new(),
    })
}

fn parse(about: &str) -> Result<About, Status> {
    if let Ok(address) = about.parse() {
        return Ok(About::Addresses(IpPrefix::host(address)));
    }
    if let Ok(range) = about.parse() {
        return Ok(About::Addresses(range));
    }
    about
        .parse::<NamespacedName>()
        .map(About::Name)
        .map_err(|_| {
            Status::invalid_argument(format!(
                "{about:?} is neither an IP address, nor a CIDR, nor NAMESPACE/NAME"
            ))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_selects_addresses_or_a_name() {
        let about = |about: &str| {
            let request = ListRequest {
                about: about.to_owned(),
                ..ListRequest::default()
            };
            query(&request)
                .map(|query| (query.about, query.limit))
                .map_err(|status| status.message().to_owned())
        };
        let range = |text: &str| Some(About::Addresses(text.parse().unwrap()));
        assert_eq!(about("10.1.0.7"), Ok((range("10.1.0.7/32"), 100)));
        assert_eq!(about("10.1.0.0/16"), Ok((range("10.1.0.0/16"), 100)));
        assert_eq!(
            about("shop/db"),
            Ok((Some(About::Name("shop/db".parse().unwrap())), 100))
        );
        assert!(about("db").unwrap_err().contains("\"db\" is neither"));
        let unknown = ListRequest {
            map: 99,
            ..ListRequest::default()
        };
        assert!(query(&unknown).unwrap_err().message().contains("99"));
    }
}
