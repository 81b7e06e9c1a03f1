//! Lets the store refuse the writes of a client that has lost its lock.

use etcd_client::proto::{PbTxnOpResponse, PbTxnResponse};
use etcd_client::{Compare, CompareOp, Txn, TxnOp};

use crate::request::ResponseError;

/// A held lock, identified by its key and the revision that created the key.
///
/// A client can lose its lock without noticing: its lease expires during a pause, and another client takes
/// the lock. The store then refuses the old holder's writes, because each transaction checks the
/// lock ("How to do distributed locking", M. Kleppmann, 2016; etcd's `concurrency` package does the
/// same).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fence {
    /// The store key that represents the lock. It is usually attached to a lease.
    pub key: String,
    /// The revision that created the key, from [`Creation::Created`](crate::Creation::Created).
    /// A later holder of the lock has a higher revision.
    pub create_revision: i64,
}

impl Fence {
    /// Returns a transaction that executes `txn` only while the lock is held.
    pub(crate) fn guard(&self, txn: Txn) -> Txn {
        let lock_is_held =
            Compare::create_revision(self.key.as_str(), CompareOp::Equal, self.create_revision);
        Txn::new().when([lock_is_held]).and_then([TxnOp::txn(txn)])
    }
}

/// Extracts the response to the nested transaction that [`Fence::guard`] wrapped in a lock check.
///
/// # Errors
/// [`ResponseError::LockLost`] if the client no longer holds the lock.
pub(crate) fn guarded(response: PbTxnResponse) -> Result<PbTxnResponse, ResponseError> {
    if !response.succeeded {
        return Err(ResponseError::LockLost);
    }
    match response
        .responses
        .into_iter()
        .next()
        .and_then(|op| op.response)
    {
        // Use the outer response header, because etcd omits most fields of the nested header.
        Some(PbTxnOpResponse::ResponseTxn(inner)) => Ok(PbTxnResponse {
            header: response.header,
            ..inner
        }),
        _ => Err(ResponseError::Malformed("the inner response is missing")),
    }
}
