//! Request errors. The error messages are part of etcd's API, because clients compare them.

use crate::auth::AuthError;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RangeError {
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The revision does not exist yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    Future,
}

/// Why the store refuses a request. A refused request changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Range(#[from] RangeError),
    /// Users or roles have changed since the request was authorized.
    #[error("etcdserver: revision of auth store is old")]
    AuthOldRevision,
    #[error(transparent)]
    Auth(#[from] AuthError),
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// A put sets `ignore_value` or `ignore_lease` for a key that does not exist.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A put sets `ignore_value` but also provides a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A put sets `ignore_lease` but also provides a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    #[error("etcdserver: too large lease TTL")]
    TtlTooLarge,
    /// The transaction has more comparisons or operations than [`TxnLimits`](crate::TxnLimits)
    /// allows.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// The store exceeds its quota, or did so and the alarm is still active.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// The cluster members hold different data, and the corruption alarm is still active.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// A branch of a transaction changes a key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
}
