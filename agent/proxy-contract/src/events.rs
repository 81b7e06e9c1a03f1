//! The proxy's reports to the agent about L7 requests: events for the flow log, and request
//! counts for metrics.

use std::borrow::Cow;
use std::time::{Duration, SystemTime};

use landbridge_kvstore_schema::{KafkaApi, NamespacedName};
use serde::{Deserialize, Serialize, Serializer};

use crate::dns::DnsEvents;
use crate::{Intercepted, Verdict};

/// The reply to [`Request::Events`](crate::control::Request::Events).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Events {
    #[serde(flatten)]
    pub dns: DnsEvents,
    #[serde(default)]
    pub streams: StreamEvents,
}

/// The requests that the proxy has recorded since the agent last polled it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamEvents {
    pub events: Vec<RequestEvent>,
    /// The number of events that were dropped because the buffer was full.
    pub lost: u64,
    pub counts: Vec<RequestCount>,
}

/// An event that reports an L7 request or its response.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RequestEvent {
    pub time: SystemTime,
    pub connection: Intercepted,
    /// The policy verdict on the request. A response event repeats the verdict of its request.
    pub verdict: Verdict,
    /// The policy that allows the request. If no policy does, this lists the policies whose rules
    /// apply to the connection.
    pub policies: Vec<NamespacedName>,
    /// The rule that allows the request.
    pub rule: Option<String>,
    pub details: Details,
    /// The outcome and the latency in a response event. `None` in a request event.
    pub response: Option<ResponseSummary>,
}

/// The outcome of a request, and how long the response took.
///
/// The wire format is the array `[outcome, latency]`, so the fields must keep their order.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
pub struct ResponseSummary {
    pub outcome: Outcome,
    pub latency: Duration,
}

impl Serialize for ResponseSummary {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.outcome, self.latency).serialize(serializer)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Details {
    Http(HttpDetails),
    Kafka(KafkaDetails),
    Tls {
        server_name: Option<String>,
    },
    /// The client does not speak the protocol that the L7 rules of the connection expect.
    Unknown {
        is_tls: bool,
    },
    /// An mTLS handshake has succeeded. The fields hold the SPIFFE IDs of both pods.
    Authenticated {
        client: String,
        server: String,
    },
    /// A rule requires mTLS, and the handshake has failed.
    Unauthenticated {
        reason: String,
    },
    /// The TLS handshake of a Gateway with a client or a backend has failed.
    TlsFailed {
        reason: String,
    },
    /// The connection was closed at once, because its client or server has too many connections.
    Overloaded,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HttpDetails {
    pub method: String,
    pub host: String,
    /// The path of the request URL, followed by the query string unless the query is redacted.
    pub target: String,
    /// The HTTP version, such as `HTTP/1.1`.
    pub protocol: Cow<'static, str>,
    /// The header names, each with its value unless the value is redacted.
    pub headers: Vec<(String, Option<String>)>,
    /// The request headers that do not have the value that an HTTP policy rule expects, if that
    /// rule specifies an action to take on a mismatch.
    pub mismatches: Vec<String>,
    /// A flaw in the HTTP request, such as an ambiguous path, that keeps any policy rule from
    /// allowing it.
    pub defect: Option<Cow<'static, str>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KafkaDetails {
    pub api: KafkaApi,
    pub version: i16,
    pub correlation_id: i32,
    pub topic: Option<String>,
}

/// How a request has ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Outcome {
    /// The outcome of an HTTP request. If there was no response, the status is 499 if the client
    /// has disconnected, and otherwise 502.
    Http {
        method: Cow<'static, str>,
        protocol: Cow<'static, str>,
        status: u16,
        grpc_status: Option<u8>,
    },
    Kafka {
        api: KafkaApi,
        topic: Option<String>,
        error_code: i16,
    },
}

/// Counts the requests between a client and a server that had the same verdict and outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCount {
    /// The client and server addresses of the connection, with the client port set to 0.
    pub connection: Intercepted,
    pub is_denied: bool,
    pub outcome: Outcome,
    /// A latency histogram: pairs of a request duration in microseconds, rounded by at most 3 %,
    /// and the number of requests that took that long.
    pub durations: Vec<(u32, u64)>,
}

impl Outcome {
    /// Whether the request ended in a server error, such as HTTP 5xx. As in OpenTelemetry, client
    /// errors do not count.
    pub const fn is_failure(&self) -> bool {
        match self {
            // The gRPC codes that count as server failures are `UNKNOWN` (2), `DEADLINE_EXCEEDED`
            // (4), and `UNIMPLEMENTED` (12) to `DATA_LOSS` (15).
            Self::Http {
                status,
                grpc_status,
                ..
            } => *status >= 500 || matches!(grpc_status, Some(2 | 4 | 12..=15)),
            Self::Kafka { error_code, .. } => *error_code != 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The agent and the proxy may run different versions during an upgrade.
    #[test]
    fn response_keeps_its_wire_format() {
        let message = json!({
            "time": {"secs_since_epoch": 1, "nanos_since_epoch": 0},
            "connection": {
                "client": "10.0.0.1:1000",
                "server": "10.0.0.2:80",
                "is_tcp": true,
                "is_ingress": false,
                "peer": 7,
            },
            "verdict": "Allowed",
            "policies": [],
            "rule": null,
            "details": "Overloaded",
            "response": [
                {"Http": {"method": "GET", "protocol": "HTTP/2", "status": 200, "grpc_status": 0}},
                {"secs": 2, "nanos": 3},
            ],
        });

        let event: RequestEvent = serde_json::from_str(&message.to_string()).unwrap();

        assert_eq!(serde_json::to_value(&event).unwrap(), message);
        assert_eq!(event.response.unwrap().latency, Duration::new(2, 3));
    }
}
