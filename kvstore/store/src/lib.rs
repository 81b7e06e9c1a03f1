//! The replicated state machine behind the etcd v3 API: keys, leases, history, users and roles.
//!
//! ```text
//! requests in log order ─► Store ── keys: versions by revision ─► Range
//!                            │  └── leases: keys by lease
//!                            └── history: changes by revision ──► Watcher
//! ```
//!
//! Invariants:
//! - Deterministic: the same requests in the same order create the same store on every member. There is no
//!   clock, no randomness and no I/O, and iteration is ordered. Leases expire by a request from the leader.
//!   Its [`LeaseClock`] is the only part that is not replicated, and takes the time as an argument.
//! - A failed request changes nothing.
//! - The history has the changes of every revision from the compacted to the current one.
//! - A version of a key is one allocation, encoded as clients receive it. Responses and watchers share it.
//! - Cloning a [`Store`] is cheap, and later changes do not affect the clone: all data is in persistent trees
//!   (`tree`). Long reads use a clone.
//! - Compacted data is invisible at once, even while it is still in memory ([`Store::compact_step`]).
//!
//! Semantics and error messages match etcd (see its API reference, `server/storage/mvcc` and
//! `server/etcdserver/txn`).

pub mod auth;
mod compact;
mod error;
mod export;
mod hash;
mod history;
mod key_range;
mod key_value;
mod lease;
mod lease_clock;
mod range;
mod skip;
mod store;
mod tree;
mod txn;
mod versions;
mod watch;
mod watch_index;

pub use error::{RangeError, StoreError};
pub use export::{BuildError, StoreBuilder, StorePart};
pub use hash::HashKv;
pub use history::{Changes, Event, Revisions};
pub use key_range::KeyRange;
pub use key_value::{Fields, InvalidKeyValue, KeyValue};
pub use lease::{InvalidLeaseId, LeaseId};
pub use lease_clock::{LeaseClock, granted_ttl_seconds};
pub use range::{RangeRequest, RangeResponse, SortOrder, SortTarget};
pub use store::{DeleteRequest, DeleteResponse, PutRequest, PutResponse, Store};
pub use txn::{
    Compare, CompareOperator, CompareTarget, Op, OpResponse, OpResult, TxnLimits, TxnRequest,
    TxnResponse,
};
pub use watch::{WatchBatch, WatchFilter, WatchStep, Watcher};
pub use watch_index::{WatchIndex, WatcherId};
