//! Serves gRPC on a port, along with HTTP endpoints for health checks, metrics and the JSON API.
//!
//! ```text
//! connection ─► preface: HTTP/2 or 1 ─► requests ─┬─ application/grpc ─► Api ─► services
//!                                                 ├─ /v3/… ─► gateway: JSON ↔ messages ─► Api
//!                                                 └─ /health /livez /readyz /version /metrics /debug/vars
//! ```
//!
//! Invariants:
//! - A gRPC request goes straight to its service: only its path is looked at.
//! - A request through the gateway has the permissions of its token, never those of the connection's
//!   certificate.
//! - A slow client is disconnected: there is a timeout for its first bytes, for the head of a request, and
//!   for the body of a request that gets a single response.

mod authority_rewriter;
mod body;
mod calls;
mod deadline;
mod debug_vars;
mod gateway;
mod gzip;
mod health;
mod metrics;
mod preface;
mod process;
mod requests;
mod router;
mod serve;
mod web_pages;

pub(crate) use router::Router;
pub(crate) use serve::serve;
pub use web_pages::{NameList, WebPages};
