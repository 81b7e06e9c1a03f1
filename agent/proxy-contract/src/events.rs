//! What the agent learns about requests: events for flows, and counts for metrics.

use std::borrow::Cow;
use std::time::{Duration, SystemTime};

use landbridge_kvstore_schema::{KafkaApi, NamespacedName};
use serde::{Deserialize, Serialize};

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

/// The requests since the agent has last asked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamEvents {
    pub events: Vec<RequestEvent>,
    /// Number of those that found no room.
    pub lost: u64,
    pub counts: Vec<RequestCount>,
}

/// A request, or its response.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RequestEvent {
    pub time: SystemTime,
    pub connection: Intercepted,
    /// The verdict on the request, also in the event of its response.
    pub verdict: Verdict,
    /// The record of the policy that allows it; otherwise those that have rules for the connection.
    pub policies: Vec<NamespacedName>,
    /// The rule that allows it.
    pub rule: Option<String>,
    pub details: Details,
    /// The result, and the time since the request. `None` for the request.
    pub response: Option<(Outcome, Duration)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Details {
    Http(HttpDetails),
    Kafka(KafkaDetails),
    Tls {
        server_name: Option<String>,
    },
    /// The connection does not have the protocol of its rules.
    Unknown {
        is_tls: bool,
    },
    /// A handshake of mTLS, with the SPIFFE IDs of both pods.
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
    /// The connection was closed at once, because its client or its server has too many.
    Overloaded,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HttpDetails {
    pub method: String,
    pub host: String,
    /// The path, and the query unless it is redacted.
    pub target: String,
    /// Such as `HTTP/1.1`.
    pub protocol: Cow<'static, str>,
    /// Names, and the values that are not redacted.
    pub headers: Vec<(String, Option<String>)>,
    /// The headers that a rule with `mismatch` has found different.
    pub mismatches: Vec<String>,
    /// Why no rule could allow it, such as an ambiguous path.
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
    /// Without a response, the status is 499 if the client has left, and otherwise 502.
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

/// Requests that have ended alike.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCount {
    /// Without the port of the client.
    pub connection: Intercepted,
    pub is_denied: bool,
    pub outcome: Outcome,
    /// Durations in microseconds, rounded by at most 3 %, each with the number of requests.
    pub durations: Vec<(u32, u64)>,
}

impl Outcome {
    /// Whether the server has failed. Errors of the client do not count, as in OpenTelemetry.
    pub const fn is_failure(&self) -> bool {
        match self {
            Self::Http {
                status,
                grpc_status,
                ..
            } => *status >= 500 || matches!(grpc_status, Some(2 | 4 | 12..=15)),
            Self::Kafka { error_code, .. } => *error_code != 0,
        }
    }
}
