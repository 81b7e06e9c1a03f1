//! Transactions: a list of comparisons selects one of two lists of operations. All changes have the same
//! revision.
//!
//! Everything that can fail is checked before the first change: both branches must be well-formed,
//! and the operations of the selected branch must be able to run. Comparisons see the store as it
//! was before the transaction. Operations see the changes of earlier operations.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::store::Write;
use crate::versions::Versions;
use crate::{
    DeleteRequest, DeleteResponse, KeyRange, KeyValue, LeaseId, PutRequest, PutResponse,
    RangeError, RangeRequest, RangeResponse, Store, StoreError,
};

/// A transaction that runs the `success` operations if all comparisons hold, and the `failure`
/// operations otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnRequest {
    pub compare: Vec<Compare>,
    pub success: Vec<Op>,
    pub failure: Vec<Op>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRequest),
    /// A nested transaction.
    Txn(TxnRequest),
}

/// A comparison that has to hold for every key in a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    pub range: KeyRange,
    pub operator: CompareOperator,
    pub target: CompareTarget,
}

/// The operator of a transaction's comparison. Its left operand is a property of the stored key,
/// and its right operand comes from the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareOperator {
    Equal,
    NotEqual,
    Greater,
    Less,
}

/// The property of a key that a transaction compares, with the operand to compare it against.
///
/// For a key that does not exist, numeric properties are 0, and value comparisons never hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    Version(i64),
    CreateRevision(i64),
    ModRevision(i64),
    Value(Bytes),
    /// Compares the ID of the key's lease, which is 0 for a key without a lease.
    Lease(i64),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnResponse {
    /// Whether all comparisons of the transaction held, so that its success branch ran.
    pub succeeded: bool,
    /// One response per operation of the selected branch, in order.
    pub responses: Vec<OpResponse>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpResponse {
    /// The store revision after the operation. It advances with the transaction's first change.
    pub revision: i64,
    pub result: OpResult,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    Range(RangeResponse),
    Put(PutResponse),
    Delete(DeleteResponse),
    Txn(TxnResponse),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnLimits {
    /// Maximum number of comparisons, and of operations in each branch. A nested transaction is
    /// limited to what its parent leaves unused.
    /// Default 128, like etcd's `--max-txn-ops`.
    pub max_ops: usize,
}

impl Default for TxnLimits {
    fn default() -> Self {
        Self { max_ops: 128 }
    }
}

impl Store {
    /// Runs a transaction. Its changes have one revision; without changes, the revision stays the same.
    ///
    /// # Errors
    /// [`StoreError`] if the transaction is refused. The store is then unchanged.
    pub fn txn(
        &mut self,
        request: &TxnRequest,
        limits: TxnLimits,
    ) -> Result<TxnResponse, StoreError> {
        validate(request, limits.max_ops)?;
        request.check_changes()?;
        let branch = self.choose(request);
        self.check_branch(&branch)?;

        let mut write = Write::new(self);
        let response = write.run(&branch);
        write.commit();
        Ok(response)
    }

    /// Runs a read-only transaction without a log entry. Returns the same response as [`Store::txn`].
    ///
    /// # Errors
    /// [`StoreError`] if the transaction is invalid or reads an unavailable revision.
    ///
    /// # Panics
    /// If the request is not [read-only](TxnRequest::is_read_only).
    pub fn read_txn(
        &self,
        request: &TxnRequest,
        limits: TxnLimits,
    ) -> Result<TxnResponse, StoreError> {
        validate(request, limits.max_ops)?;
        let branch = self.choose(request);
        self.check_branch(&branch)?;
        Ok(self.read_branch(&branch))
    }

    fn read_branch(&self, branch: &Branch<'_>) -> TxnResponse {
        let read = |step: &Step<'_>| {
            let result = match step {
                Step::Range(range) => OpResult::Range(self.range_checked(range, &[])),
                Step::Txn(inner) => OpResult::Txn(self.read_branch(inner)),
                Step::Put(_) | Step::Delete(_) => unreachable!("the transaction is read-only"),
            };
            OpResponse {
                revision: self.revision(),
                result,
            }
        };
        TxnResponse {
            succeeded: branch.succeeded,
            responses: branch.steps.iter().map(read).collect(),
        }
    }

    fn choose<'r>(&self, request: &'r TxnRequest) -> Branch<'r> {
        let succeeded = request.compare.iter().all(|compare| self.holds(compare));
        let ops = if succeeded {
            &request.success
        } else {
            &request.failure
        };
        let steps = ops.iter().map(|op| match op {
            Op::Range(range) => Step::Range(range),
            Op::Put(put) => Step::Put(put),
            Op::Delete(delete) => Step::Delete(delete),
            Op::Txn(txn) => Step::Txn(self.choose(txn)),
        });
        Branch {
            succeeded,
            steps: steps.collect(),
        }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let Some(bounds) = compare.range.bounds() else {
            return compare.holds_for(None);
        };
        let mut keys = self.keys.live(bounds).map(Versions::newest).peekable();
        if keys.peek().is_none() {
            return compare.holds_for(None);
        }
        keys.all(|kv| compare.holds_for(Some(kv)))
    }

    /// Checks that the operations of a transaction's selected branch can run. Puts are checked
    /// before range reads, because the order of errors is part of etcd's API.
    fn check_branch(&self, branch: &Branch<'_>) -> Result<(), StoreError> {
        self.check_puts(branch)?;
        self.check_ranges(branch)
    }

    fn check_puts(&self, branch: &Branch<'_>) -> Result<(), StoreError> {
        branch.steps.iter().try_for_each(|step| match step {
            // To return the same error as etcd, validate the key of a put before its lease. A put
            // outside a transaction uses the opposite order.
            Step::Put(put) => self
                .check_put_key(put)
                .and_then(|()| self.check_put_lease(put)),
            Step::Txn(inner) => self.check_puts(inner),
            Step::Range(_) | Step::Delete(_) => Ok(()),
        })
    }

    fn check_ranges(&self, branch: &Branch<'_>) -> Result<(), StoreError> {
        branch.steps.iter().try_for_each(|step| match step {
            // Inside a transaction, etcd rejects a negative revision that is below the compacted
            // revision instead of reading the current revision, so do the same.
            Step::Range(range)
                if range.revision < 0 && range.revision < self.compacted_revision() =>
            {
                Err(StoreError::Range(RangeError::Compacted))
            }
            Step::Range(range) => Ok(self.check_range(range)?),
            Step::Txn(inner) => self.check_ranges(inner),
            Step::Put(_) | Step::Delete(_) => Ok(()),
        })
    }
}

impl TxnRequest {
    /// Whether neither the success branch nor the failure branch of the transaction changes the
    /// store.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            Op::Range(_) => true,
            Op::Put(_) | Op::Delete(_) => false,
            Op::Txn(inner) => inner.is_read_only(),
        })
    }

    /// Checks that neither branch puts a key twice, or puts and deletes a key.
    ///
    /// # Errors
    /// [`StoreError::DuplicateKey`] if a branch has such a conflict.
    pub fn check_changes(&self) -> Result<(), StoreError> {
        Changes::of(&self.success)?;
        Changes::of(&self.failure)?;
        Ok(())
    }
}

impl Compare {
    fn holds_for(&self, kv: Option<&KeyValue>) -> bool {
        let number = |field: fn(&KeyValue) -> i64| kv.map_or(0, field);
        let ordering = match &self.target {
            CompareTarget::Version(operand) => number(KeyValue::version).cmp(operand),
            CompareTarget::CreateRevision(operand) => {
                number(KeyValue::create_revision).cmp(operand)
            }
            CompareTarget::ModRevision(operand) => number(KeyValue::mod_revision).cmp(operand),
            CompareTarget::Lease(operand) => {
                number(|kv| kv.lease().map_or(0, LeaseId::get)).cmp(operand)
            }
            CompareTarget::Value(operand) => match kv {
                Some(kv) => kv.value().cmp(operand),
                None => return false,
            },
        };

        match self.operator {
            CompareOperator::Equal => ordering.is_eq(),
            CompareOperator::NotEqual => ordering.is_ne(),
            CompareOperator::Greater => ordering.is_gt(),
            CompareOperator::Less => ordering.is_lt(),
        }
    }
}

/// The operations that a transaction's comparisons have selected. Nested transactions are already
/// resolved to their selected operations.
struct Branch<'r> {
    succeeded: bool,
    steps: Vec<Step<'r>>,
}

enum Step<'r> {
    Range(&'r RangeRequest),
    Put(&'r PutRequest),
    Delete(&'r DeleteRequest),
    Txn(Branch<'r>),
}

impl Write<'_> {
    fn run(&mut self, branch: &Branch<'_>) -> TxnResponse {
        let run = |step: &Step<'_>| {
            let result = match step {
                Step::Range(range) => {
                    OpResult::Range(self.store.range_checked(range, &self.events))
                }
                Step::Put(put) => OpResult::Put(self.put(put)),
                Step::Delete(delete) => OpResult::Delete(self.delete(delete)),
                Step::Txn(inner) => OpResult::Txn(self.run(inner)),
            };
            OpResponse {
                revision: self.revision(),
                result,
            }
        };
        TxnResponse {
            succeeded: branch.succeeded,
            responses: branch.steps.iter().map(run).collect(),
        }
    }
}

/// Checks that a transaction stays within `max_ops` and that its comparisons and operations are
/// well-formed. [`TxnRequest::check_changes`] checks for duplicate keys.
fn validate(request: &TxnRequest, max_ops: usize) -> Result<(), StoreError> {
    let op_count = request
        .compare
        .len()
        .max(request.success.len())
        .max(request.failure.len());
    let remaining_ops = max_ops
        .checked_sub(op_count)
        .ok_or(StoreError::TooManyOps)?;

    request
        .compare
        .iter()
        .try_for_each(|compare| compare.range.validate())?;
    for ops in [&request.success, &request.failure] {
        for op in ops {
            match op {
                Op::Range(range) => range.range.validate()?,
                Op::Put(put) => put.validate()?,
                Op::Delete(delete) => delete.validate()?,
                Op::Txn(inner) => validate(inner, remaining_ops)?,
            }
        }
    }
    Ok(())
}

/// The keys that a list of operations may change.
///
/// Within one revision, two puts of a key, or a put and a deletion, are ambiguous. Two deletions are not.
#[derive(Default)]
struct Changes<'r> {
    puts: BTreeSet<&'r [u8]>,
    deletes: Vec<&'r KeyRange>,
}

impl<'r> Changes<'r> {
    fn of(ops: &'r [Op]) -> Result<Self, StoreError> {
        let mut changes = Self::default();
        for op in ops {
            let op_changes = match op {
                Op::Range(_) => Self::default(),
                Op::Put(put) => Self {
                    puts: [&put.key[..]].into(),
                    deletes: Vec::new(),
                },
                Op::Delete(delete) => Self {
                    deletes: vec![&delete.range],
                    ..Self::default()
                },
                // Only one branch of a nested transaction runs, so both may change the same keys.
                Op::Txn(inner) => Self::of(&inner.success)?.or(Self::of(&inner.failure)?),
            };
            changes = changes.and(op_changes)?;
        }
        Ok(changes)
    }

    /// Merges the keys changed by a transaction's success and failure branches. They cannot
    /// conflict, because only one branch runs.
    fn or(mut self, other: Self) -> Self {
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
        self
    }

    /// Merges the keys changed by two sets of operations in the same transaction branch. Fails if a
    /// key is put twice, or is both put and deleted.
    fn and(self, other: Self) -> Result<Self, StoreError> {
        let put_twice = !self.puts.is_disjoint(&other.puts);
        if put_twice || self.deletes_any_of(&other.puts) || other.deletes_any_of(&self.puts) {
            return Err(StoreError::DuplicateKey);
        }
        Ok(self.or(other))
    }

    fn deletes_any_of(&self, keys: &BTreeSet<&[u8]>) -> bool {
        let hits = |bounds| keys.range::<[u8], _>(bounds).next().is_some();
        self.deletes
            .iter()
            .filter_map(|range| range.bounds())
            .any(hits)
    }
}
