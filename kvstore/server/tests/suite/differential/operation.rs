//! Operations, with symbolic revisions: the real ones depend on the operations before.

use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use pb::request_op::Request;

/// Symbol for the current revision when the operation runs. `NOW - 3` is three revisions earlier.
pub(crate) const NOW: i64 = 1 << 40;
/// Symbol for the compacted revision when the operation runs.
pub(crate) const COMPACTED: i64 = 1 << 42;
/// Largest distance of a number from a symbol that it is relative to.
const SPAN: i64 = 1 << 30;

/// A request, or several, that both stores get.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Operation {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    DeleteRange(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact(pb::CompactionRequest),
    Grant(pb::LeaseGrantRequest),
    /// Grants a lease and revokes it at once. For leases whose ID or time to live cannot be compared.
    GrantAndRevoke(pb::LeaseGrantRequest),
    Revoke(pb::LeaseRevokeRequest),
    TimeToLive(pb::LeaseTimeToLiveRequest),
    Leases,
    /// Renews these leases on one stream.
    KeepAlive(Vec<i64>),
    /// Creates a watch. Opens the stream if necessary.
    Watch {
        stream: usize,
        request: pb::WatchCreateRequest,
    },
    CancelWatch {
        stream: usize,
        watch_id: i64,
    },
    RequestProgress {
        stream: usize,
    },
    /// Closes a stream with all its watches.
    CloseStream {
        stream: usize,
    },
    /// Waits until all watches are up to date, and compares their events.
    Sync,
    Alarms,
    /// Reads the hash of all keys and their history. It has to be equal to etcd's.
    HashKv(pb::HashKvRequest),
    Users(Users),
    /// Sends a request with the latest token of a user, or with an invalid token if the user has none.
    As {
        user: String,
        operation: Box<Operation>,
    },
}

/// A request to the Auth service.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Users {
    Enable,
    Disable,
    Status,
    Authenticate(pb::AuthenticateRequest),
    Add(pb::AuthUserAddRequest),
    Get(pb::AuthUserGetRequest),
    List,
    Delete(pb::AuthUserDeleteRequest),
    ChangePassword(pb::AuthUserChangePasswordRequest),
    GrantRole(pb::AuthUserGrantRoleRequest),
    RevokeRole(pb::AuthUserRevokeRoleRequest),
    AddRole(pb::AuthRoleAddRequest),
    GetRole(pb::AuthRoleGetRequest),
    ListRoles,
    DeleteRole(pb::AuthRoleDeleteRequest),
    GrantPermission(pb::AuthRoleGrantPermissionRequest),
    RevokePermission(pb::AuthRoleRevokePermissionRequest),
}

/// The values of [`NOW`] and [`COMPACTED`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Revisions {
    pub now: i64,
    pub compacted: i64,
}

impl Revisions {
    /// Replaces a symbol by its value, but at least 1. Other numbers stay.
    fn resolve(self, revision: &mut i64) {
        for (symbol, value) in [(NOW, self.now), (COMPACTED, self.compacted)] {
            if (symbol - SPAN..symbol + SPAN).contains(revision) {
                *revision = (*revision - symbol + value).max(1);
            }
        }
    }

    fn range(self, request: &mut pb::RangeRequest) {
        self.resolve(&mut request.revision);
        self.resolve(&mut request.min_mod_revision);
        self.resolve(&mut request.max_mod_revision);
        self.resolve(&mut request.min_create_revision);
        self.resolve(&mut request.max_create_revision);
    }

    fn txn(self, request: &mut pb::TxnRequest) {
        use pb::compare::TargetUnion;
        for compare in &mut request.compare {
            if let Some(
                TargetUnion::ModRevision(revision) | TargetUnion::CreateRevision(revision),
            ) = &mut compare.target_union
            {
                self.resolve(revision);
            }
        }
        for op in request.success.iter_mut().chain(&mut request.failure) {
            match &mut op.request {
                Some(Request::RequestRange(range)) => self.range(range),
                Some(Request::RequestTxn(inner)) => self.txn(inner),
                Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => {}
            }
        }
    }
}

impl Operation {
    /// The operation inside [`Operation::As`], or the operation itself.
    pub(crate) fn without_user(&self) -> &Self {
        if let Self::As { operation, .. } = self {
            operation
        } else {
            self
        }
    }

    /// Whether the response depends on time: on the remaining time of a lease, or on the progress of a watch.
    pub(crate) fn depends_on_time(&self) -> bool {
        match self.without_user() {
            Self::Watch { request, .. } => request.start_revision != 0,
            Self::GrantAndRevoke(_)
            | Self::TimeToLive(_)
            | Self::Leases
            | Self::KeepAlive(_)
            | Self::CancelWatch { .. }
            | Self::RequestProgress { .. }
            | Self::CloseStream { .. }
            | Self::Sync => true,
            _ => false,
        }
    }

    /// Replaces the symbolic revisions.
    pub(crate) fn resolved(&self, revisions: Revisions) -> Self {
        let mut operation = self.clone();
        match &mut operation {
            Self::Range(request) => revisions.range(request),
            Self::Txn(request) => revisions.txn(request),
            Self::Compact(request) => revisions.resolve(&mut request.revision),
            Self::HashKv(request) => revisions.resolve(&mut request.revision),
            Self::As { operation, .. } => **operation = operation.resolved(revisions),
            Self::Watch { request, .. } => revisions.resolve(&mut request.start_revision),
            _ => {}
        }
        operation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symbols_are_replaced_by_the_current_revisions() {
        let revisions = Revisions {
            now: 20,
            compacted: 5,
        };
        let range = |revision| {
            Operation::Range(pb::RangeRequest {
                revision,
                ..Default::default()
            })
        };
        for (symbol, expected) in [
            (0, 0),
            (-1, -1),
            (7, 7),
            (NOW - 3, 17),
            (NOW + 1, 21),
            (NOW - 50, 1),
            (COMPACTED, 5),
        ] {
            assert_eq!(
                range(symbol).resolved(revisions),
                range(expected),
                "{symbol}"
            );
        }
    }
}
