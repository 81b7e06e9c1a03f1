//! Applies many writes in as few transactions as possible.

use std::collections::BTreeSet;

use etcd_client::{PutOptions, Txn, TxnOp};

use crate::client::{KvClient, revision};
use crate::error::ClientError;
use crate::key_value::Write;

impl KvClient {
    /// Applies writes in order, in as few transactions as possible. Returns the revision of the
    /// last transaction.
    ///
    /// # Errors
    /// [`ClientError`] with the first key of the failed transaction. Earlier transactions stay applied.
    pub async fn apply(&self, writes: Vec<Write>) -> Result<i64, ClientError> {
        self.apply_with_lease(writes, 0).await
    }

    /// Like [`Self::apply`], but attaches the keys to `lease`. A lease ID of 0 means no lease.
    pub(crate) async fn apply_with_lease(
        &self,
        writes: Vec<Write>,
        lease: i64,
    ) -> Result<i64, ClientError> {
        let mut last_revision = None;
        for transaction in transactions(writes) {
            let key = transaction.first().map_or("", key_of).to_owned();
            let txn = Txn::new().and_then(ops(transaction, lease));
            last_revision = Some(
                self.txn("apply", &key, txn, |response| {
                    revision(response.header.as_ref())
                })
                .await?,
            );
        }

        match last_revision {
            Some(revision) => Ok(revision),
            None => Ok(self.probe().await?.revision),
        }
    }
}

/// Returns the store key that a put or delete applies to.
fn key_of(write: &Write) -> &str {
    let (Write::Put { key, .. } | Write::Delete { key }) = write;
    key
}

fn ops(transaction: Vec<Write>, lease: i64) -> Vec<TxnOp> {
    let op = |write| match write {
        Write::Put { key, value } => {
            TxnOp::put(key, value, Some(PutOptions::new().with_lease(lease)))
        }
        Write::Delete { key } => TxnOp::delete(key, None),
    };
    transaction.into_iter().map(op).collect()
}

/// Maximum number of writes per transaction. etcd allows 128 operations by default
/// (`--max-txn-ops`), and a write that requires a lock uses one of them for a nested transaction.
const MAX_WRITES: usize = 127;
/// Maximum size of the keys and values in a transaction. This is well below etcd's default request
/// limit (`--max-request-bytes`, 1.5 MiB).
const MAX_BYTES: usize = 1 << 20;

/// Splits `writes` into as few transactions as possible, in order. No transaction contains a key twice, which
/// etcd refuses.
pub(crate) fn transactions(writes: Vec<Write>) -> Vec<Vec<Write>> {
    let mut transactions: Vec<Vec<Write>> = Vec::new();
    let mut keys = BTreeSet::new();
    let mut bytes = 0;
    for write in writes {
        let (key, write_bytes) = match &write {
            Write::Put { key, value } => (key, key.len() + value.len()),
            Write::Delete { key } => (key, key.len()),
        };
        let fits =
            keys.len() < MAX_WRITES && bytes + write_bytes <= MAX_BYTES && !keys.contains(key);
        if !fits {
            keys.clear();
            bytes = 0;
        }

        keys.insert(key.clone());
        bytes += write_bytes;
        match transactions.last_mut() {
            Some(last) if fits => last.push(write),
            _ => transactions.push(vec![write]),
        }
    }
    transactions
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_write() -> impl Strategy<Value = Write> {
        let key = || (0..200_u32).prop_map(|n| format!("key/{n}"));
        prop_oneof![
            (key(), 0..300_000_usize).prop_map(|(key, len)| Write::Put {
                key,
                value: vec![7; len]
            }),
            (key(), Just(1)).prop_map(|(key, len)| Write::Put {
                key,
                value: vec![7; len]
            }),
            key().prop_map(|key| Write::Delete { key }),
        ]
    }

    fn len(write: &Write) -> usize {
        match write {
            Write::Put { key, value } => key.len() + value.len(),
            Write::Delete { key } => key.len(),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn transactions_contain_all_writes_in_order_and_within_limits(
            writes in prop::collection::vec(any_write(), 0..400)
        ) {
            let cut = transactions(writes.clone());
            for transaction in &cut {
                let keys: BTreeSet<&str> = transaction.iter().map(key_of).collect();
                prop_assert_eq!(keys.len(), transaction.len());
                prop_assert!(!transaction.is_empty() && transaction.len() <= MAX_WRITES);
                prop_assert!(transaction.iter().map(len).sum::<usize>() <= MAX_BYTES);
            }
            prop_assert_eq!(cut.concat(), writes);
        }
    }

    #[test]
    fn oversized_write_has_its_own_transaction() {
        let put = |key: &str, len| Write::Put {
            key: key.to_owned(),
            value: vec![0; len],
        };
        let cut = transactions(vec![put("a", 1), put("b", 2 * MAX_BYTES), put("c", 1)]);
        assert_eq!(cut.iter().map(Vec::len).collect::<Vec<_>>(), [1, 1, 1]);
    }
}
