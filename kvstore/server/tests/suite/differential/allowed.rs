//! Allowed differences between the two stores. Any other difference is a bug in our store.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use landbridge_kvstore_server::grpc::proto::{etcdserverpb as pb, mvccpb};
use pb::range_request::SortTarget;

use crate::differential::answer::{AuthReply, Reply};
use crate::differential::operation::Operation;

/// The reason for each allowed difference, and what the test still checks.
pub(crate) const ALLOWED_DIFFERENCES: &[(Allowed, &str)] = &[
    (
        Allowed::Ids,
        "cluster and member IDs depend on names, URLs and random numbers; checked: they are not 0",
    ),
    (
        Allowed::Term,
        "the Raft libraries hold a different number of elections at the start",
    ),
    (
        Allowed::Token,
        "tokens are random; checked: there is one, and it gives the same permissions",
    ),
    (
        Allowed::LeaseId,
        "lease IDs that the store chooses are random; checked: the ID is positive",
    ),
    (
        Allowed::RemainingTime,
        "the remaining time of a lease depends on the clock; checked: it is at most the granted time",
    ),
    (
        Allowed::RunOut,
        "on a slow machine, a short lease may expire before it is revoked; checked: it did not expire early",
    ),
    (
        Allowed::LeaseKeysOrder,
        "etcd lists the keys of a lease in the random order of a Go map",
    ),
    (
        Allowed::Ties,
        "etcd's sort is not stable above 12 keys; checked: only keys with equal sort values change places",
    ),
    (
        Allowed::Batching,
        "the number of revisions in a watch response depends on time; checked: the events of one revision \
         are in one response, or in marked fragments, and the header is not ahead of the events",
    ),
    (
        Allowed::Progress,
        "the number of progress notifications depends on time; checked: the watch got all events up to \
         their revision",
    ),
    (
        Allowed::HashRevision,
        "only etcd 3.6 and later return the revision of a hash; checked: ours is the requested or the \
         current one",
    ),
    (
        Allowed::HashOfCompacted,
        "while a compaction runs, etcd returns another hash for its revision than afterwards; such requests \
         are not sent",
    ),
    (
        Allowed::SilentProgress,
        "etcd does not answer a progress request if the stream has no watches, a watch that starts in the \
         future, or one that a compaction ended",
    ),
    (
        Allowed::EarlyProgress,
        "etcd 3.5 sends progress notifications to a watch before its start revision; ours does not",
    ),
    (
        Allowed::EndedByCompaction,
        "after a compaction ended a watch, etcd reserves its ID until the stream ends; the test neither \
         reuses such an ID nor cancels the watch",
    ),
    (
        Allowed::BeforeTheBeginning,
        "ours and later versions of etcd refuse a watch with a negative start revision; etcd 3.5.16 creates \
         it, and ends it if there was ever a compaction; checked: the response of ours",
    ),
    (
        Allowed::TextOfMaintenance,
        "for maintenance requests without permission, etcd 3.5 omits the status code and the start of the \
         error text; checked: it is the same error",
    ),
];

/// Requests that are not generated: after them, the stores have different data, or etcd crashes.
pub(crate) const NOT_GENERATED: &[&str] = &[
    "a transaction with puts, and with a deletion of an open or backward range: when etcd looks for keys \
     that are changed twice, it treats the range end as a key; so a key can be put and deleted at one \
     revision, contrary to etcd's documentation",
    "two inner transactions in one branch, the first with a put, the second with a deletion of the same \
     key: etcd detects only the opposite order; so here, too, a key can be put and deleted at one revision",
    "a compaction to revision 0: etcd accepts it once, and then returns the hash of an empty store for the \
     current revision",
    "from users other than root: compactions, hashes, alarms, the remaining time of leases, inner \
     transactions; without a user: leases and empty transactions. Before 3.5.28, etcd does not check \
     permissions for these, but ours does (see `tests/suite/api/auth/newer_versions.rs`)",
    "without a valid token of root: whether authentication is on. etcd 3.5 refuses that, but later versions and ours do not",
    "permissions of one role that start with the same key: an unstable sort determines which of them etcd \
     changes",
    "from users other than root, in a transaction: a put with `prev_kv`, because etcd returns the value \
     without read permission, and a put with a lease, because etcd attaches the key without permission for \
     the lease",
    "from users other than root: a range that ends before it starts. It is empty, but whether etcd permits \
     it depends on the shape of its tree of permissions",
    "an unknown sort order or target: etcd 3.5 crashes (ours returns an error, see \
     `tests/suite/api/differences.rs`)",
];

/// An allowed difference, explained in [`ALLOWED_DIFFERENCES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Allowed {
    Ids,
    Term,
    Token,
    LeaseId,
    RemainingTime,
    RunOut,
    LeaseKeysOrder,
    Ties,
    Batching,
    Progress,
    HashRevision,
    HashOfCompacted,
    SilentProgress,
    EarlyProgress,
    EndedByCompaction,
    BeforeTheBeginning,
    TextOfMaintenance,
}

/// Number of occurrences of each allowed difference.
pub(crate) type Differences = BTreeMap<Allowed, u64>;

/// Removes the allowed differences from two replies. After that, they have to be equal.
///
/// # Errors
/// A value that is invalid in itself.
pub(crate) fn normalize(
    operation: &Operation,
    ours: &mut Reply,
    etcd: &mut Reply,
    seen: &mut Differences,
) -> Result<(), String> {
    let mut allow = |difference| *seen.entry(difference).or_default() += 1;
    for (name, reply) in [("ours", &mut *ours), ("etcd", &mut *etcd)] {
        for header in reply.headers() {
            let Some(header) = header else { continue };
            if header.cluster_id == 0 || header.member_id == 0 || header.raft_term == 0 {
                return Err(format!("{name} has a zero ID or term: {header:?}"));
            }
            *header = pb::ResponseHeader {
                revision: header.revision,
                ..Default::default()
            };
        }
    }
    allow(Allowed::Ids);
    allow(Allowed::Term);
    match (operation.without_user(), ours, etcd) {
        (Operation::Range(request), Reply::Range(ours), Reply::Range(etcd)) => {
            normalize_ties(request, ours, etcd, &mut allow);
        }
        (Operation::Txn(request), Reply::Txn(ours), Reply::Txn(etcd)) => {
            normalize_txn(request, ours, etcd, &mut allow);
        }
        (
            Operation::GrantAndRevoke(request),
            Reply::GrantAndRevoke(ours, revoked),
            Reply::GrantAndRevoke(etcd, also_revoked),
        ) => {
            for granted in [&mut *ours, &mut *etcd]
                .into_iter()
                .filter(|_| request.id == 0)
            {
                if granted.id <= 0 {
                    return Err(format!("the ID of the lease is not positive: {granted:?}"));
                }
                granted.id = 0;
                allow(Allowed::LeaseId);
            }
            if revoked.is_some() != also_revoked.is_some() {
                (*revoked, *also_revoked) = (None, None);
                allow(Allowed::RunOut);
            }
        }
        (_, Reply::Users(_, AuthReply::Token(ours)), Reply::Users(_, AuthReply::Token(etcd))) => {
            if ours.is_empty() || etcd.is_empty() {
                return Err(format!("a token is empty: ours {ours:?}, etcd {etcd:?}"));
            }
            ours.clone_from(etcd);
            allow(Allowed::Token);
        }
        (Operation::HashKv(request), Reply::HashKv(ours), Reply::HashKv(etcd)) => {
            let current = ours.header.as_ref().map_or(0, |header| header.revision);
            let of = if request.revision == 0 {
                current
            } else {
                request.revision
            };
            if etcd.hash_revision == 0 && ours.hash_revision == of {
                ours.hash_revision = 0;
                allow(Allowed::HashRevision);
            }
        }
        (_, ours @ Reply::TimeToLive(_), etcd @ Reply::TimeToLive(_)) => {
            for reply in [ours, etcd] {
                let Reply::TimeToLive(reply) = reply else {
                    continue;
                };
                if reply.ttl > reply.granted_ttl {
                    return Err(format!(
                        "the lease has more time left than it was granted: {reply:?}"
                    ));
                }
                if reply.ttl > 0 {
                    reply.ttl = 1;
                    allow(Allowed::RemainingTime);
                }
                if !reply.keys.is_sorted() {
                    reply.keys.sort();
                    allow(Allowed::LeaseKeysOrder);
                }
            }
        }
        _ => {}
    }
    Ok(())
}

fn normalize_txn(
    request: &pb::TxnRequest,
    ours: &mut pb::TxnResponse,
    etcd: &mut pb::TxnResponse,
    allow: &mut impl FnMut(Allowed),
) {
    use pb::request_op::Request;
    use pb::response_op::Response;
    let branch = if etcd.succeeded {
        &request.success
    } else {
        &request.failure
    };
    let replies = ours.responses.iter_mut().zip(&mut etcd.responses);
    for (op, (ours, etcd)) in branch.iter().zip(replies) {
        match (&op.request, &mut ours.response, &mut etcd.response) {
            (
                Some(Request::RequestRange(request)),
                Some(Response::ResponseRange(ours)),
                Some(Response::ResponseRange(etcd)),
            ) => normalize_ties(request, ours, etcd, allow),
            (
                Some(Request::RequestTxn(request)),
                Some(Response::ResponseTxn(ours)),
                Some(Response::ResponseTxn(etcd)),
            ) => normalize_txn(request, ours, etcd, allow),
            _ => {}
        }
    }
}

/// Go sorts up to this many elements by insertion, which is stable.
const STABLE: i64 = 12;

fn normalize_ties(
    request: &pb::RangeRequest,
    ours: &mut pb::RangeResponse,
    etcd: &pb::RangeResponse,
    allow: &mut impl FnMut(Allowed),
) {
    let target = request.sort_target();
    if etcd.count <= STABLE || target == SortTarget::Key || ours.kvs == etcd.kvs {
        return;
    }
    let tie = |a: &mvccpb::KeyValue, b: &mvccpb::KeyValue| rank(target, a, b).is_eq();
    let alike =
        ours.kvs.len() == etcd.kvs.len() && ours.kvs.iter().zip(&etcd.kvs).all(|(a, b)| tie(a, b));
    // The limit of the request may cut through the last group of ties. Then its keys may differ.
    let ranks = etcd.kvs.chunk_by(tie).zip(ours.kvs.chunk_by(tie));
    let complete = etcd.kvs.chunk_by(tie).count() - usize::from(etcd.more);
    let same = |etcd: &[mvccpb::KeyValue], ours: &[mvccpb::KeyValue]| {
        etcd.iter().all(|kv| ours.contains(kv))
    };
    if alike && ranks.take(complete).all(|(etcd, ours)| same(etcd, ours)) {
        ours.kvs.clone_from(&etcd.kvs);
        allow(Allowed::Ties);
    }
}

fn rank(target: SortTarget, a: &mvccpb::KeyValue, b: &mvccpb::KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key().cmp(b.key()),
        SortTarget::Version => a.version().cmp(&b.version()),
        SortTarget::Create => a.create_revision().cmp(&b.create_revision()),
        SortTarget::Mod => a.mod_revision().cmp(&b.mod_revision()),
        SortTarget::Value => a.value().cmp(b.value()),
    }
}
