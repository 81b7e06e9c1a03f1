//! Authorization and audit logging for the admin API.
//!
//! | way in | role | caller in the log |
//! |---|---|---|
//! | `--admin-socket`, `--reader-socket` | administrator, reader | user and process ID, from the kernel |
//! | `--admin-port` | the role of the token's service account | the account and the ID of the token, from Kubernetes |
//!
//! Every call that is not listed as read-only counts as a change.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use http::header::USER_AGENT;
use landbridge_api::{admin, faults, invites, load, login, manifests};
use landbridge_daemon::LocalClient;
use prost::Message;
use tonic::service::Routes;
use tonic::{Code, Status};
use tracing::{info, warn};

/// The gRPC services and methods that change nothing and return no secret, and so are open to
/// read-only clients.
const READ_ONLY_CALLS: [&str; 13] = [
    "/landbridge.admin.v1.Admin/DescribeCluster",
    "/landbridge.admin.v1.Admin/GetStatus",
    "/landbridge.bgp.v1.Bgp/ListRoutes",
    "/landbridge.faults.v1.Faults/List",
    "/landbridge.invites.v1.Invites/List",
    "/landbridge.maps.v1.Maps/List",
    "/landbridge.policies.v1.Policies/Lint",
    "/landbridge.policies.v1.Policies/Preview",
    "/landbridge.trace.v1.Trace/",
    "/landbridge.traffic.v1.Traffic/Watch",
    "/observer.Observer/",
    "/peer.Peer/",
    "/grpc.",
];
/// The default gRPC message size limit, plus the message header.
const MAX_REQUEST_BYTES: usize = (4 << 20) + HEADER_BYTES;
const HEADER_BYTES: usize = 5;
const MAX_LOGGED_CHARS: usize = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Reader,
    Administrator,
}

/// The identity of an admin API client, used for authorization and audit logging.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Caller {
    pub(super) role: Role,
    /// The service account and token ID with which the client authenticated. `None` on a Unix
    /// socket, where the kernel identifies the client.
    pub(super) login: Option<Arc<str>>,
}

/// Wraps `routes` with authorization and audit logging for `caller`.
pub(super) fn for_caller(routes: Routes, caller: Caller) -> Routes {
    routes
        .into_axum_router()
        .layer(from_fn_with_state(caller, check))
        .into()
}

/// Authorizes and audits an admin API call. Read-only calls pass through. Any other call is rejected
/// if the caller has read-only access, and is otherwise written to the audit log and executed.
async fn check(
    State(Caller { role, login }): State<Caller>,
    request: Request,
    next: Next,
) -> Response {
    if is_reading(request.uri().path()) {
        return next.run(request).await;
    }

    let (head, body) = request.into_parts();
    let call = shortened(head.uri.path().trim_start_matches('/'));
    let local_client = || {
        head.extensions
            .get::<LocalClient>()
            .map(ToString::to_string)
    };
    let caller = login.as_deref().map(str::to_owned).or_else(local_client);
    // Truncate the user agent before logging it, because the client controls its length.
    let client = head
        .headers
        .get(USER_AGENT)
        .and_then(|text| text.to_str().ok())
        .map(shortened);

    if role == Role::Reader {
        warn!(caller, client, call, "refused a change by a reader");
        let account = login::ADMIN_ACCOUNT;
        let message = format!(
            "you may only read; changes need the admin socket, or a token of the service account {account}"
        );
        return Status::permission_denied(message).into_http();
    }

    // Buffer the request body, so that the gRPC message can be both logged and passed on.
    let Ok(body) = to_bytes(body, MAX_REQUEST_BYTES).await else {
        return Status::invalid_argument("the request is incomplete, or too large").into_http();
    };
    let grpc_message = body.get(HEADER_BYTES..).unwrap_or_default();
    let request = shortened(&describe(&call, grpc_message).unwrap_or_default());

    // Write the audit log entry before running the call, because a client that disconnects cancels
    // the call, possibly after a partial change.
    info!(caller, client, call, request, "change requested");
    let response = next.run(Request::from_parts(head, Body::from(body))).await;
    if let Some(status) =
        Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok)
    {
        info!(caller, call, error = status.message(), "change failed");
    }
    response
}

fn is_reading(path: &str) -> bool {
    READ_ONLY_CALLS
        .iter()
        .any(|known| *known == path || known.ends_with(['/', '.']) && path.starts_with(known))
}

/// Describes a request for the audit log, leaving out certificates and tokens. Returns `None` if
/// there is nothing to log.
fn describe(call: &str, message: &[u8]) -> Option<String> {
    fn all_fields<T: Message + Default + std::fmt::Debug>(message: &[u8]) -> Option<String> {
        T::decode(message)
            .ok()
            .map(|request| format!("{request:?}"))
    }

    match call.rsplit('.').next()? {
        "Admin/RequestCertificate" => all_fields::<admin::RequestCertificateRequest>(message),
        "Admin/SignCertificate" => Some(format!(
            "peer {}",
            admin::SignCertificateRequest::decode(message).ok()?.peer
        )),
        "Admin/AddPeer" => {
            let request = admin::AddPeerRequest::decode(message).ok()?;
            let peer = request.peer?;
            let admin::AddPeerRequest {
                dry_run, encrypt, ..
            } = request;
            Some(format!(
                "peer {}, pod CIDRs {:?}, dry run: {dry_run}, encrypt: {encrypt}",
                peer.name, peer.pod_cidrs
            ))
        }
        "Admin/ChangeNodeCidrs" => all_fields::<admin::ChangeNodeCidrsRequest>(message),
        "Admin/SetEncryption" => all_fields::<admin::SetEncryptionRequest>(message),
        "Admin/SetForwarding" => all_fields::<admin::SetForwardingRequest>(message),
        "Admin/SetTransit" => all_fields::<admin::SetTransitRequest>(message),
        "Admin/RotateKeys" => all_fields::<admin::RotateKeysRequest>(message),
        "Admin/ConfirmPeer" => all_fields::<admin::ConfirmPeerRequest>(message),
        "Admin/RemovePeer" => all_fields::<admin::RemovePeerRequest>(message),
        "Admin/FinishCaReplacement" => all_fields::<admin::FinishCaReplacementRequest>(message),
        "Admin/Drain" => all_fields::<admin::DrainRequest>(message),
        "Admin/SetWeights" => all_fields::<admin::SetWeightsRequest>(message),
        "Faults/Inject" => all_fields::<faults::InjectRequest>(message),
        "Faults/Remove" => all_fields::<faults::RemoveRequest>(message),
        "Invites/Create" => all_fields::<invites::CreateRequest>(message),
        "Invites/Revoke" => all_fields::<invites::RevokeRequest>(message),
        "Load/Run" => all_fields::<load::RunRequest>(message),
        "Manifests/Annotate" => all_fields::<manifests::AnnotateRequest>(message),
        _ => None,
    }
}

fn shortened(text: &str) -> String {
    text.chars().take(MAX_LOGGED_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_calls_are_reading() {
        for (path, expected) in [
            ("/landbridge.admin.v1.Admin/GetStatus", true),
            ("/landbridge.trace.v1.Trace/Depart", true),
            ("/landbridge.admin.v1.Admin/Drain", false),
            ("/landbridge.admin.v1.Admin/GetStatusAndReset", false),
            // The apiserver calls another cluster for it.
            ("/landbridge.invites.v1.Join/GetStatus", false),
            ("/landbridge.load.v1.Load/Run", false),
        ] {
            assert_eq!(is_reading(path), expected, "{path}");
        }
    }
}
