//! Fills in the L7 fields of a Hubble message, with Cilium's wording (`pkg/hubble/parser/seven`).

use std::time::Duration;

use landbridge_agent_mesh::PolicyName;
use landbridge_api::hubble::flow::{self, FlowType, Http, HttpHeader, Kafka, L7FlowType, Layer7};
use landbridge_proxy_contract::events::{
    Details, HttpDetails, KafkaDetails, Outcome, RequestEvent,
};

use crate::flows::flow::{Flow, FlowDetails};

const REDACTED: &str = "HUBBLE_REDACTED";

pub(crate) fn of(flow: &Flow) -> Option<&RequestEvent> {
    if let FlowDetails::Request(event) = &flow.details {
        Some(event)
    } else {
        None
    }
}

pub(super) const fn protocol_name(event: &RequestEvent) -> &'static str {
    match event.details {
        Details::Http(_) => "HTTP",
        Details::Kafka(_) => "Kafka",
        Details::Tls { .. }
        | Details::TlsFailed { .. }
        | Details::Authenticated { .. }
        | Details::Unauthenticated { .. } => "TLS",
        Details::Unknown { .. } | Details::Overloaded => "Unknown L7",
    }
}

/// Returns the one-line summary for a proxy event that is neither HTTP nor Kafka, such as a TLS
/// handshake or a rejected connection.
fn connection_summary(details: &Details) -> String {
    match details {
        Details::Tls {
            server_name: Some(name),
        } => format!("TLS for {name}"),
        Details::Tls { server_name: None } => "TLS without a server name".to_owned(),
        Details::Unknown { is_tls: true } => {
            "TLS, which hides the requests from the rules of this port".to_owned()
        }
        Details::Authenticated { client, server } => format!("mTLS from {client} to {server}"),
        Details::Unauthenticated { reason } => format!("no mTLS: {reason}"),
        Details::TlsFailed { reason } => format!("the TLS handshake has failed: {reason}"),
        Details::Overloaded => {
            "the client or the server has too many connections through the proxy".to_owned()
        }
        _ => "not the protocol that the rules of this port are for".to_owned(),
    }
}

fn kafka_summary(kafka: &Kafka, is_response: bool) -> String {
    let Kafka {
        api_key,
        correlation_id,
        topic,
        error_code,
        ..
    } = kafka;
    if is_response {
        format!(
            "Kafka response {api_key} correlation id {correlation_id} topic '{topic}' return code {error_code}"
        )
    } else {
        format!("Kafka request {api_key} correlation id {correlation_id} topic '{topic}'")
    }
}

/// Adds an L7 request or response from the proxy to a Hubble message. A request also lists the
/// policies that allowed or denied it.
pub(super) fn with_request(mut message: flow::Flow, event: &RequestEvent) -> flow::Flow {
    let http = http(event);
    let kafka = kafka(event);
    let is_response = event.response.is_some();
    let latency = event.response.as_ref().map(|response| response.latency);
    message.summary = match (&http, &kafka) {
        (Some(http), _) => http_summary(http, latency),
        (None, Some(kafka)) => kafka_summary(kafka, is_response),
        (None, None) => connection_summary(&event.details),
    };

    let kind = if is_response {
        L7FlowType::Response
    } else {
        L7FlowType::Request
    };
    let latency_ns = latency.map_or(0, |latency| {
        latency.as_nanos().try_into().unwrap_or(u64::MAX)
    });
    if matches!(event.details, Details::Authenticated { .. }) {
        message.set_auth_type(flow::AuthType::Spire);
    }
    message.set_type(FlowType::L7);
    message.l7 = Some(Layer7 {
        r#type: kind.into(),
        latency_ns,
        dns: None,
        http,
        kafka,
    });

    if is_response {
        message
    } else {
        with_policy_decision(message, event)
    }
}

/// Adds the policies, the rule and any header mismatches behind a request's verdict to a Hubble message.
fn with_policy_decision(mut message: flow::Flow, event: &RequestEvent) -> flow::Flow {
    message.policy_log.extend(event.rule.clone());
    if let Details::Http(details) = &event.details {
        message
            .policy_log
            .extend(details.defect.as_deref().map(str::to_owned));
        message.policy_log.extend(
            details
                .mismatches
                .iter()
                .map(|name| format!("header {name} does not match")),
        );
    }

    super::with_policies(
        message,
        &event
            .policies
            .iter()
            .map(PolicyName::of_record)
            .collect::<Vec<_>>(),
    )
}

/// Builds the HTTP part of a Hubble message, or returns `None` if the event is not HTTP.
///
/// A response carries its status code, and its gRPC status as the only header. A request has status
/// code 0 and carries its headers, with a placeholder for each redacted value.
pub(crate) fn http(event: &RequestEvent) -> Option<Http> {
    let Details::Http(HttpDetails {
        method,
        host,
        target,
        protocol,
        headers,
        ..
    }) = &event.details
    else {
        return None;
    };
    let header = |key: &str, value: &str| HttpHeader {
        key: key.to_owned(),
        value: value.to_owned(),
    };

    let outcome = event.response.as_ref().map(|response| &response.outcome);
    let (code, headers) = match outcome {
        Some(Outcome::Http {
            status,
            grpc_status,
            ..
        }) => (
            (*status).into(),
            grpc_status
                .iter()
                .map(|code| header("grpc-status", &code.to_string()))
                .collect(),
        ),
        _ => (
            0,
            headers
                .iter()
                .map(|(name, value)| header(name, value.as_deref().unwrap_or(REDACTED)))
                .collect(),
        ),
    };

    Some(Http {
        code,
        method: method.clone(),
        url: format!("http://{host}{target}"),
        protocol: protocol.to_string(),
        headers,
    })
}

fn kafka(event: &RequestEvent) -> Option<Kafka> {
    let Details::Kafka(KafkaDetails {
        api,
        version,
        correlation_id,
        topic,
    }) = &event.details
    else {
        return None;
    };
    let outcome = event.response.as_ref().map(|response| &response.outcome);
    let error_code = if let Some(Outcome::Kafka { error_code, .. }) = outcome {
        (*error_code).into()
    } else {
        0
    };
    let topic = topic.clone().unwrap_or_default();
    Some(Kafka {
        error_code,
        api_version: (*version).into(),
        api_key: api.to_string(),
        correlation_id: *correlation_id,
        topic,
    })
}

fn http_summary(
    Http {
        code,
        method,
        url,
        protocol,
        headers,
    }: &Http,
    latency: Option<Duration>,
) -> String {
    let Some(latency) = latency else {
        return format!("{protocol} {method} {url}");
    };
    let grpc: String = headers
        .iter()
        .flat_map(|header| [" ", &header.key, " ", &header.value])
        .collect();
    format!(
        "{protocol} {code}{grpc} {}ms ({method} {url})",
        latency.as_millis()
    )
}
