//! gRPC status codes and error messages that match etcd's.

use landbridge_kvstore_store::auth::AuthError;
use landbridge_kvstore_store::{RangeError, StoreError};
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::{Code, Status};

use crate::access::AccessError;
use crate::engine::{MemberError, ProposeError, ReadError};

pub(super) fn request_too_large() -> Status {
    Status::invalid_argument("etcdserver: request is too large")
}

pub(crate) fn too_many_requests() -> Status {
    Status::resource_exhausted("etcdserver: too many requests")
}

pub(super) fn invalid_sort() -> Status {
    Status::invalid_argument("etcdserver: invalid sort option")
}

pub(super) fn invalid_client_api_version() -> Status {
    Status::invalid_argument("etcdserver: invalid client api version")
}

pub(super) fn wrong_downgrade_format() -> Status {
    Status::invalid_argument("etcdserver: wrong downgrade target version format")
}

pub(super) fn invalid_downgrade() -> Status {
    Status::invalid_argument("etcdserver: invalid downgrade target version")
}

pub(super) fn not_capable() -> Status {
    Status::failed_precondition("etcdserver: not capable")
}

pub(super) fn no_downgrade() -> Status {
    Status::failed_precondition("etcdserver: no inflight downgrade job")
}

pub(super) fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

pub(super) fn no_space() -> Status {
    Status::resource_exhausted("etcdserver: mvcc: database space exceeded")
}

pub(super) fn stopped() -> Status {
    Status::unavailable("etcdserver: server stopped")
}

/// Returns the error for a failed member. The cause is only logged, because clients compare the
/// error message and must not see file paths.
fn unhealthy() -> Status {
    Status::unavailable("etcdserver: unhealthy cluster")
}

/// Replaces tonic's error for an oversized message with the error that etcd returns.
///
/// tonic uses the code `OUT_OF_RANGE`, which etcd clients mistake for a revision error.
pub(crate) fn message_too_large(response: Response<Body>) -> Response<Body> {
    let headers = response.headers();
    let text = headers
        .get("grpc-message")
        .and_then(|text| text.to_str().ok())
        .unwrap_or_default();
    if !text.starts_with("Error,%20decoded%20message%20length%20too%20large") {
        return response;
    }

    let text = text.replace("%20", " ");
    let mut numbers = text
        .split(|c: char| !c.is_ascii_digit())
        .filter_map(|digits| digits.parse::<usize>().ok());
    match (numbers.next(), numbers.next()) {
        (Some(len), Some(max_message)) => message_larger_than(len, max_message).into_http(),
        _ => response,
    }
}

/// Returns the gRPC error that etcd reports for a message that exceeds the size limit.
pub(crate) fn message_larger_than(len: usize, max_message: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: received message larger than max ({len} vs. {max_message})"
    ))
}

/// Returns the error that etcd reports for an unknown gRPC service or method. `has_service` tells
/// whether a service name is known.
pub(crate) fn unknown_method(path: &str, has_service: impl Fn(&str) -> bool) -> Status {
    let name = path.strip_prefix('/').unwrap_or(path);
    Status::unimplemented(match name.rsplit_once('/') {
        None => format!("malformed method name: {path:?}"),
        Some((service, method)) if has_service(service) => {
            format!("unknown method {method} for service {service}")
        }
        Some((service, _)) => format!("unknown service {service}"),
    })
}

/// The error for a feature that this store does not have.
pub(super) fn unimplemented(what: &str) -> Status {
    Status::unimplemented(format!("landbridge: {what}"))
}

fn timed_out() -> Status {
    Status::unavailable("etcdserver: request timed out")
}

/// The error for requests that a learner does not serve.
///
/// etcd clients retry on another member only for the status code that they expect, which changed in
/// etcd 3.6.
pub(super) fn not_for_learners(is_since_3_6: bool) -> Status {
    let code = if is_since_3_6 {
        Code::FailedPrecondition
    } else {
        Code::Unavailable
    };
    Status::new(code, "etcdserver: rpc not supported for learner")
}

impl From<MemberError> for Status {
    fn from(error: MemberError) -> Self {
        let text = error.to_string();
        match error {
            MemberError::NotFound => Self::not_found(text),
            MemberError::InvalidUrls => Self::invalid_argument(text),
            MemberError::PeerUrlsExist
            | MemberError::NotEnoughStarted
            | MemberError::NotLearner
            | MemberError::NotInSync
            | MemberError::TooManyLearners
            | MemberError::NotLeader
            | MemberError::BadTransferee => Self::failed_precondition(text),
            MemberError::Unhealthy
            | MemberError::NoLeader
            | MemberError::LeaderChanged
            | MemberError::TimedOut
            | MemberError::Stopped => Self::unavailable(text),
        }
    }
}

impl From<AccessError> for Status {
    fn from(error: AccessError) -> Self {
        let text = error.to_string();
        match error {
            AccessError::Anonymous | AccessError::OldRevision => Self::invalid_argument(text),
            AccessError::Denied => Self::permission_denied(text),
            AccessError::InvalidToken => Self::unauthenticated(text),
            AccessError::UserNotFound => Self::failed_precondition(text),
        }
    }
}

/// Converts a store error to the matching gRPC status.
pub(super) fn refused(error: StoreError) -> Status {
    let text = error.to_string();
    match error {
        StoreError::Range(RangeError::Compacted | RangeError::Future) | StoreError::TtlTooLarge => {
            Status::out_of_range(text)
        }
        StoreError::Auth(error) => auth_refused(error),
        StoreError::LeaseNotFound => Status::not_found(text),
        StoreError::NoSpace => Status::resource_exhausted(text),
        StoreError::Corrupt => Status::data_loss(text),
        StoreError::LeaseExists => Status::failed_precondition(text),
        StoreError::AuthOldRevision
        | StoreError::EmptyKey
        | StoreError::KeyNotFound
        | StoreError::ValueProvided
        | StoreError::LeaseProvided
        | StoreError::TooManyOps
        | StoreError::DuplicateKey => Status::invalid_argument(text),
    }
}

/// Converts an error about users and roles to the matching gRPC status.
pub(super) fn auth_refused(error: AuthError) -> Status {
    let text = error.to_string();
    match error {
        AuthError::UserEmpty
        | AuthError::RoleEmpty
        | AuthError::AuthenticationFailed
        | AuthError::PermissionNotGiven
        | AuthError::InvalidManagement => Status::invalid_argument(text),
        AuthError::PermissionDenied => Status::permission_denied(text),
        AuthError::NoPasswordUser => Status::unknown(text),
        AuthError::RootUserMissing
        | AuthError::RootRoleMissing
        | AuthError::UserExists
        | AuthError::UserNotFound
        | AuthError::RoleExists
        | AuthError::RoleNotFound
        | AuthError::RoleNotGranted
        | AuthError::PermissionNotGranted
        | AuthError::NotEnabled => Status::failed_precondition(text),
    }
}

impl From<ProposeError> for Status {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NoLeader | ProposeError::NotLeader { .. } => no_leader(),
            ProposeError::LeaderChanged => Self::unavailable("etcdserver: leader changed"),
            ProposeError::TimedOut { has_leader: true } => timed_out(),
            ProposeError::TimedOut { has_leader: false } => {
                Self::unavailable("etcdserver: request timed out, possibly due to connection lost")
            }
            ProposeError::NoSpace => no_space(),
            // A removed member is reported as stopped, because a removed etcd member stops.
            ProposeError::Stopped | ProposeError::Removed => stopped(),
            ProposeError::Io { .. } => unhealthy(),
        }
    }
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NoLeader | ReadError::NotLeader { .. } => no_leader(),
            ReadError::TimedOut => timed_out(),
            ReadError::Stopped | ReadError::Removed => stopped(),
            ReadError::Io { .. } => unhealthy(),
        }
    }
}
