//! Describes the requests to a Gateway for its access log.

use std::sync::Arc;

use hyper::header::USER_AGENT;
use hyper::{Response, StatusCode};

use super::exchange::{CLIENT_LEFT, Reply, flow_text, protocol_name, without_credentials};
use super::{ClientRequest, Session};
use crate::access_log::{OpenEntry, RequestEntry};
use crate::authorization::Head;
use crate::body::{BoxError, RequestBody};
use crate::routes::GatewayPort;

/// An extension of a response, with the name of the route that has produced it.
#[derive(Clone)]
pub(super) struct RouteName(pub(super) Arc<str>);

impl Session {
    pub(super) fn open_log_entry(&self, port: &GatewayPort, request: &ClientRequest) -> OpenEntry {
        let parts = &request.parts;
        let head = Head::new(parts, request.has_two_lengths);
        let user_agent = parts.headers.get(USER_AGENT);

        let details = RequestEntry {
            method: flow_text(parts.method.as_str().as_bytes()),
            path: flow_text(parts.uri.path().as_bytes()),
            protocol: protocol_name(parts.version),
            user_agent: user_agent.map_or_default(|value| flow_text(value.as_bytes())),
            status: CLIENT_LEFT,
            bytes: 0,
        };

        let host = flow_text(without_credentials(head.host.as_bytes()));
        let mut entry =
            self.connection
                .context
                .access_log
                .open(&port.gateway.name, request.client, host);
        entry.edit(|entry| entry.request = Some(details));
        entry
    }

    /// Routes a request, and keeps its log entry open until the response has ended.
    pub(super) async fn route_and_log(
        self: Arc<Self>,
        request: ClientRequest,
        body: RequestBody,
        mut entry: OpenEntry,
    ) -> Result<Response<Reply>, BoxError> {
        let result = self.route(request, body).await;

        let status = result
            .as_ref()
            .map_or(StatusCode::BAD_GATEWAY, Response::status);
        entry.edit_request(|request| request.status = status.as_u16());

        let mut response = result?;
        let route = response.extensions_mut().remove::<RouteName>();
        entry.edit(|entry| entry.route = route.map(|route| route.0));

        response.body_mut().log_to(entry);
        Ok(response)
    }
}
