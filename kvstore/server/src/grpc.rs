//! Implements etcd's gRPC services on top of the engine.
//!
//! ```text
//! request ─► Api ─► kv · lease · watch · maintenance · cluster · auth · lock · election ─► Engine
//!                    └─ convert: protocol buffers ↔ types of the store
//! ```
//!
//! Invariants:
//! - Permissions are checked before anything is proposed, with the current rules.
//! - The engine's state is read in short critical sections that never span an await.
//! - Status codes and error messages match etcd's, because etcd clients compare the messages.

mod api;
mod auth;
mod cluster;
mod convert;
mod election;
mod key_value;
mod kv;
mod learner;
mod lease;
mod lock;
mod maintenance;
pub(crate) mod proxy;
mod queue;
mod range_stream;
mod selection;
mod service;
mod state;
mod status;
mod unary;
mod watch;

pub(crate) use api::{Api, as_etcd, is_unary_kv};
pub use key_value::KeyValueMessage;
pub(crate) use service::Service;
pub use service::ServiceSettings;
pub(crate) use status::{message_larger_than, too_many_requests, unknown_method};
pub use watch::WatchCounters;

/// Generated messages and services of etcd's API.
#[expect(
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    reason = "generated; see proto/etcd"
)]
pub mod proto {
    pub mod etcdserverpb {
        tonic::include_proto!("etcdserverpb");
    }
    pub mod mvccpb {
        pub use super::super::KeyValueMessage as KeyValue;
        tonic::include_proto!("mvccpb");
    }
    pub mod v3lockpb {
        tonic::include_proto!("v3lockpb");
    }
    pub mod v3electionpb {
        tonic::include_proto!("v3electionpb");
    }
    pub mod authpb {
        tonic::include_proto!("authpb");
    }
    /// Encoded `FileDescriptorSet` of the whole API.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/api.descriptors"));
}
