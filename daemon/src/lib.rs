//! Shared infrastructure for Landbridge daemons: logging, tasks, shutdown, probes and metrics.
//!
//! ```text
//! LogArgs::init ─► shutdown_signal ─► Tasks ── one ends, or a signal arrives ──► Tasks::shutdown
//!                                       └─ StatusServer: /healthz, /readyz, /metrics
//! ```
//!
//! linkerd2 uses the `kubert` crate for the same purpose. Landbridge does not, because `kubert`
//! needs an older `kube` and serves its probes at different paths.

pub mod chart;
mod connection;
mod crash_log;
mod error_chain;
#[cfg(target_os = "linux")]
pub mod fd_passing;
pub mod files;
mod flags;
pub mod heap;
mod helper;
pub mod http;
mod latest;
mod local_clients;
mod log;
pub mod metrics;
pub mod mutual_tls;
pub mod name_service;
mod prepared_tasks;
pub mod proxy_protocol;
mod readiness;
mod shutdown;
mod status_server;
mod successor;
mod tasks;

pub use connection::Connection;
pub use crash_log::{ActiveRun, CrashLog};
pub use error_chain::chain;
pub use flags::with_environment_variable;
pub use helper::Helper;
pub use latest::latest;
pub use local_clients::{LocalClient, local_clients};
pub use log::LogArgs;
pub use prepared_tasks::PreparedTasks;
pub use readiness::{Readiness, ReadinessCheck};
pub use shutdown::shutdown_signal;
pub use status_server::StatusServer;
pub use successor::take_over_socket;
pub use tasks::{Tasks, task_output};
