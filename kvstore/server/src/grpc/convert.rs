//! Converts between protocol buffers and the types of the store.
//!
//! Values that the store's types cannot express, such as unknown sort orders and empty operations, are
//! refused here. The store checks everything else.

use bytes::Bytes;
use landbridge_kvstore_store::{
    Compare, CompareOperator, CompareTarget, DeleteRequest, DeleteResponse, Event, KeyRange,
    KeyValue, LeaseId, Op, OpResponse, OpResult, PutRequest, PutResponse, RangeRequest,
    RangeResponse, SortOrder, SortTarget, StoreError, TxnRequest, TxnResponse,
};
use tonic::Status;

use super::proto::{etcdserverpb as pb, mvccpb};
use super::status;

/// Converts the `key` and `range_end` fields of a request to a key range. An empty key is refused.
fn key_range(key: &Bytes, range_end: &Bytes) -> Result<KeyRange, Status> {
    if key.is_empty() {
        return Err(status::refused(StoreError::EmptyKey));
    }
    Ok(KeyRange::new(copy_bytes(key), copy_bytes(range_end)))
}

/// Copies request bytes that the store or the log will keep.
///
/// A decoded field is a slice of the received message. Without the copy, a key of a few bytes would
/// keep the whole message and gRPC's 8 KiB read buffer in memory for as long as the key exists.
fn copy_bytes(slice: &Bytes) -> Bytes {
    Bytes::copy_from_slice(slice)
}

/// Converts a protobuf range request for the store. Rejects an empty key and unknown sort options.
pub(super) fn range(request: &pb::RangeRequest) -> Result<RangeRequest, Status> {
    use pb::range_request as wire;

    let range = key_range(&request.key, &request.range_end)?;
    let target = match wire::SortTarget::try_from(request.sort_target) {
        Ok(wire::SortTarget::Key) => SortTarget::Key,
        Ok(wire::SortTarget::Version) => SortTarget::Version,
        Ok(wire::SortTarget::Create) => SortTarget::CreateRevision,
        Ok(wire::SortTarget::Mod) => SortTarget::ModRevision,
        Ok(wire::SortTarget::Value) => SortTarget::Value,
        Err(_) => return Err(status::invalid_sort()),
    };

    let order = match wire::SortOrder::try_from(request.sort_order) {
        Ok(wire::SortOrder::None) => SortOrder::AscendingAfterLimit,
        Ok(wire::SortOrder::Ascend) => SortOrder::Ascending,
        Ok(wire::SortOrder::Descend) => SortOrder::Descending,
        Err(_) => return Err(status::invalid_sort()),
    };

    Ok(RangeRequest {
        range,
        revision: request.revision,
        limit: request.limit,
        sort: Some((target, order)),
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
    })
}

pub(super) fn put(request: &pb::PutRequest) -> Result<PutRequest, Status> {
    let put = PutRequest {
        key: copy_bytes(&request.key),
        value: copy_bytes(&request.value),
        lease: LeaseId::new(request.lease).ok(),
        ignore_value: request.ignore_value,
        ignore_lease: request.ignore_lease,
        prev_kv: request.prev_kv,
    };

    // Validate during conversion, so that a transaction reports its first invalid operation, as in
    // etcd.
    put.validate().map_err(status::refused)?;
    Ok(put)
}

pub(super) fn delete(request: &pb::DeleteRangeRequest) -> Result<DeleteRequest, Status> {
    Ok(DeleteRequest {
        range: key_range(&request.key, &request.range_end)?,
        prev_kv: request.prev_kv,
    })
}

/// Converts a protobuf transaction for the store. A transaction may have `max_ops` compares, and
/// `max_ops` operations in each branch. Nested transactions get the unused part of that limit.
///
/// Unlike in etcd, the total including nested transactions may not exceed the limit for a flat
/// transaction. Otherwise, 128 times 128 reads of all keys could block all other requests.
pub(super) fn txn(request: pb::TxnRequest, max_ops: usize) -> Result<TxnRequest, Status> {
    let request = nested_txn(request, max_ops)?;
    if size(&request) > max_ops.saturating_mul(3) {
        return Err(status::refused(StoreError::TooManyOps));
    }

    // Check for conflicting writes to the same key here, because etcd reports that error before
    // missing permissions.
    request.check_changes().map_err(status::refused)?;
    Ok(request)
}

/// Returns the number of compares and operations in a transaction and its nested transactions.
fn size(txn: &TxnRequest) -> usize {
    let ops = txn.success.iter().chain(&txn.failure);
    let mut count = txn.compare.len();
    for op in ops {
        count += 1;
        if let Op::Txn(nested_txn) = op {
            count += size(nested_txn);
        }
    }
    count
}

fn nested_txn(request: pb::TxnRequest, max_ops: usize) -> Result<TxnRequest, Status> {
    let longest_list = request
        .compare
        .len()
        .max(request.success.len())
        .max(request.failure.len());
    let nested_max_ops = max_ops
        .checked_sub(longest_list)
        .ok_or_else(|| status::refused(StoreError::TooManyOps))?;

    let ops = |ops: Vec<pb::RequestOp>| {
        ops.into_iter()
            .map(|request| op(request, nested_max_ops))
            .collect::<Result<_, _>>()
    };
    Ok(TxnRequest {
        compare: request
            .compare
            .into_iter()
            .map(compare)
            .collect::<Result<_, _>>()?,
        success: ops(request.success)?,
        failure: ops(request.failure)?,
    })
}

fn op(request: pb::RequestOp, max_ops: usize) -> Result<Op, Status> {
    use pb::request_op::Request;
    Ok(match request.request {
        Some(Request::RequestRange(request)) => Op::Range(range(&request)?),
        Some(Request::RequestPut(request)) => Op::Put(put(&request)?),
        Some(Request::RequestDeleteRange(request)) => Op::Delete(delete(&request)?),
        Some(Request::RequestTxn(request)) => Op::Txn(nested_txn(request, max_ops)?),
        // etcd reports an empty operation as "key not found".
        None => return Err(status::refused(StoreError::KeyNotFound)),
    })
}

/// Converts a protobuf transaction condition for the store. Rejects an empty key, and an unknown
/// operator or target.
fn compare(request: pb::Compare) -> Result<Compare, Status> {
    use pb::compare::{CompareResult, CompareTarget as Target, TargetUnion};

    let range = key_range(&request.key, &request.range_end)?;
    let operator = match CompareResult::try_from(request.result) {
        Ok(CompareResult::Equal) => CompareOperator::Equal,
        Ok(CompareResult::Greater) => CompareOperator::Greater,
        Ok(CompareResult::Less) => CompareOperator::Less,
        Ok(CompareResult::NotEqual) => CompareOperator::NotEqual,
        Err(error) => {
            return Err(Status::invalid_argument(format!(
                "etcdserver: unknown compare: {error}"
            )));
        }
    };

    // A compare value whose type does not match the compare target counts as unset: 0 or empty.
    let target = match (Target::try_from(request.target), request.target_union) {
        (Ok(Target::Version), Some(TargetUnion::Version(value))) => CompareTarget::Version(value),
        (Ok(Target::Version), _) => CompareTarget::Version(0),
        (Ok(Target::Create), Some(TargetUnion::CreateRevision(value))) => {
            CompareTarget::CreateRevision(value)
        }
        (Ok(Target::Create), _) => CompareTarget::CreateRevision(0),
        (Ok(Target::Mod), Some(TargetUnion::ModRevision(value))) => {
            CompareTarget::ModRevision(value)
        }
        (Ok(Target::Mod), _) => CompareTarget::ModRevision(0),
        (Ok(Target::Value), Some(TargetUnion::Value(value))) => {
            CompareTarget::Value(copy_bytes(&value))
        }
        (Ok(Target::Value), _) => CompareTarget::Value(Bytes::new()),
        (Ok(Target::Lease), Some(TargetUnion::Lease(value))) => CompareTarget::Lease(value),
        (Ok(Target::Lease), _) => CompareTarget::Lease(0),
        (Err(error), _) => {
            return Err(Status::invalid_argument(format!(
                "etcdserver: unknown compare: {error}"
            )));
        }
    };

    Ok(Compare {
        range,
        operator,
        target,
    })
}

fn key_values(kvs: &[KeyValue]) -> Vec<mvccpb::KeyValue> {
    kvs.iter().cloned().map(Into::into).collect()
}

/// Converts a range response. It is passed by value, because cloning and dropping its keys would
/// take two atomic operations per key.
pub(super) fn range_response(
    header: pb::ResponseHeader,
    response: RangeResponse,
    keys_only: bool,
) -> pb::RangeResponse {
    let records = response.kvs.into_iter();
    let kvs = if keys_only {
        records.map(mvccpb::KeyValue::keys_only).collect()
    } else {
        records.map(mvccpb::KeyValue::from).collect()
    };

    pb::RangeResponse {
        header: Some(header),
        kvs,
        more: response.more,
        count: response.count,
    }
}

pub(super) fn put_response(header: pb::ResponseHeader, response: &PutResponse) -> pb::PutResponse {
    pb::PutResponse {
        header: Some(header),
        prev_kv: response.prev_kv.clone().map(Into::into),
    }
}

pub(super) fn delete_response(
    header: pb::ResponseHeader,
    response: &DeleteResponse,
) -> pb::DeleteRangeResponse {
    pb::DeleteRangeResponse {
        header: Some(header),
        deleted: response.deleted,
        prev_kvs: key_values(&response.prev_kvs),
    }
}

/// Converts a transaction response. `shape` must describe the request that produced the response.
pub(super) fn txn_response(
    header: pb::ResponseHeader,
    response: TxnResponse,
    shape: &TxnShape,
) -> pb::TxnResponse {
    let ops = if response.succeeded {
        &shape.success
    } else {
        &shape.failure
    };
    let responses = response
        .responses
        .into_iter()
        .zip(ops)
        .map(|(response, op)| op_response(response, op));
    pb::TxnResponse {
        header: Some(header),
        succeeded: response.succeeded,
        responses: responses.collect(),
    }
}

/// The parts of a transaction request that are needed to build its response. They are kept
/// separately because the request itself is handed to the Raft log.
#[derive(Debug)]
pub(super) struct TxnShape {
    success: Vec<OpShape>,
    failure: Vec<OpShape>,
}

#[derive(Debug)]
enum OpShape {
    Range { keys_only: bool },
    Write,
    Txn(TxnShape),
}

impl TxnShape {
    pub(super) fn of(txn: &TxnRequest) -> Self {
        let shapes = |ops: &[Op]| {
            let shape = |op: &Op| match op {
                Op::Range(range) => OpShape::Range {
                    keys_only: range.keys_only,
                },
                Op::Put(_) | Op::Delete(_) => OpShape::Write,
                Op::Txn(inner) => OpShape::Txn(Self::of(inner)),
            };
            ops.iter().map(shape).collect()
        };
        Self {
            success: shapes(&txn.success),
            failure: shapes(&txn.failure),
        }
    }
}

fn op_response(response: OpResponse, shape: &OpShape) -> pb::ResponseOp {
    use pb::response_op::Response;

    // Headers inside a transaction contain only the revision.
    let header = pb::ResponseHeader {
        revision: response.revision,
        ..pb::ResponseHeader::default()
    };

    let response = match (response.result, shape) {
        (OpResult::Range(range), OpShape::Range { keys_only }) => {
            Response::ResponseRange(range_response(header, range, *keys_only))
        }
        (OpResult::Range(range), _) => {
            Response::ResponseRange(range_response(header, range, false))
        }
        (OpResult::Put(put), _) => Response::ResponsePut(put_response(header, &put)),
        (OpResult::Delete(delete), _) => {
            Response::ResponseDeleteRange(delete_response(header, &delete))
        }
        // As in etcd, the response to a nested transaction has an empty header without a revision.
        (OpResult::Txn(txn), OpShape::Txn(shape)) => {
            Response::ResponseTxn(txn_response(pb::ResponseHeader::default(), txn, shape))
        }
        (OpResult::Txn(_), _) => unreachable!("response and operation are of the same kind"),
    };
    pb::ResponseOp {
        response: Some(response),
    }
}

pub(super) fn event(event: &Event, previous: Option<&KeyValue>) -> mvccpb::Event {
    use mvccpb::event::EventType;
    let kind = if event.is_deletion() {
        EventType::Delete
    } else {
        EventType::Put
    };
    let kv = event.key_value().clone().into();
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(kv),
        prev_kv: previous.cloned().map(Into::into),
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    /// Whether the result of `convert` does not refer to the bytes that the message arrived in.
    fn is_independent<M: Message + Default, T>(
        message: &M,
        convert: impl FnOnce(M) -> Result<T, Status>,
    ) -> bool {
        let bytes = Bytes::from(message.encode_to_vec());
        let _converted = convert(M::decode(bytes.clone()).unwrap()).unwrap();
        bytes.is_unique()
    }

    #[test]
    fn stored_values_do_not_keep_the_message_in_memory() {
        let key = || Bytes::from_static(b"key");
        let write = pb::PutRequest {
            key: key(),
            value: key(),
            ..Default::default()
        };
        let removal = pb::DeleteRangeRequest {
            key: key(),
            range_end: "l".into(),
            prev_kv: false,
        };
        assert!(is_independent(&write, |write| put(&write)));
        assert!(is_independent(&removal, |removal| delete(&removal)));
        let given = pb::compare::TargetUnion::Value(key());
        let target = pb::compare::CompareTarget::Value.into();
        let compare = pb::Compare {
            key: key(),
            target,
            target_union: Some(given),
            ..Default::default()
        };
        let op = pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(write)),
        };
        let whole = pb::TxnRequest {
            compare: vec![compare],
            success: vec![op],
            failure: Vec::new(),
        };
        assert!(is_independent(&whole, |whole| txn(whole, 128)));
    }

    #[test]
    fn the_first_error_in_a_transaction_is_reported() {
        use pb::request_op::Request;
        let op = |request| pb::RequestOp {
            request: Some(request),
        };
        let kept = pb::PutRequest {
            key: "k".into(),
            value: "v".into(),
            ignore_value: true,
            ..Default::default()
        };
        let nameless = pb::TxnRequest {
            compare: vec![pb::Compare::default()],
            ..Default::default()
        };
        let both = pb::TxnRequest {
            success: vec![op(Request::RequestPut(kept))],
            failure: vec![op(Request::RequestTxn(nameless.clone()))],
            ..Default::default()
        };
        assert_eq!(
            txn(both, 128).unwrap_err().message(),
            "etcdserver: value is provided"
        );
        assert_eq!(
            txn(nameless, 128).unwrap_err().message(),
            "etcdserver: key is not provided"
        );
    }

    #[test]
    fn nested_transactions_have_no_more_operations_than_a_flat_one() {
        use pb::request_op::Request;
        let compare = pb::Compare {
            key: "k".into(),
            ..Default::default()
        };
        let read = pb::RangeRequest {
            key: "k".into(),
            ..Default::default()
        };
        let ops = |request, count| {
            vec![
                pb::RequestOp {
                    request: Some(request)
                };
                count
            ]
        };
        let flat = |count| pb::TxnRequest {
            compare: vec![compare.clone(); count],
            success: ops(Request::RequestRange(read.clone()), count),
            failure: ops(Request::RequestRange(read.clone()), count),
        };
        txn(flat(128), 128).unwrap();
        txn(flat(129), 128).unwrap_err();
        let around = |inner, count| pb::TxnRequest {
            success: ops(Request::RequestTxn(inner), count),
            ..Default::default()
        };
        txn(around(flat(64), 1), 128).unwrap();
        let error = txn(around(flat(64), 64), 128).unwrap_err();
        assert_eq!(
            error.message(),
            "etcdserver: too many operations in txn request"
        );
    }
}
