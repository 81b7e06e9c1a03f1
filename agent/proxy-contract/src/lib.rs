//! What the agent and the proxy of a node exchange. Neither program depends on the other.
//!
//! | direction | what | module |
//! |---|---|---|
//! | agent to proxy | rules, routes, services and certificates, as files | [`control`] |
//! | agent to proxy | the network namespace and the listening sockets | [`control`], [`listeners`] |
//! | proxy to agent | requests and DNS queries, for flows and metrics | [`events`], [`dns`] |
//! | proxy to agent | the quotas that tenants have exhausted | [`quotas`] |
//! | both | the results of requests, and the ejections that follow from them | [`results`] |
//!
//! During an upgrade, the two programs have different versions. So a new field needs a default, and
//! an existing field keeps its name and its meaning.

pub mod control;
pub mod dns;
pub mod events;
pub mod listeners;
pub mod quotas;
pub mod results;

mod connection;

pub use connection::{Intercepted, Verdict};
