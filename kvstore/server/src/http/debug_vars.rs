//! `/debug/vars`: the process and its Raft state, as etcd shows them. Needs no permission, like metrics.

use http::{Response, StatusCode};
use rustix::process::{Resource, getrlimit};
use serde_json::{Value, json};
use tonic::body::Body;

use super::router::typed;
use crate::engine::EngineStatus;
use crate::grpc::Service;

pub(super) fn debug_vars(service: &Service) -> Response<Body> {
    let command: Vec<_> = std::env::args_os()
        .map(|argument| argument.to_string_lossy().into_owned())
        .collect();
    let variables = json!({
        "cmdline": command,
        "file_descriptor_limit": getrlimit(Resource::Nofile).current,
        "raft.status": raft(&service.engine_status()),
    });
    typed(
        StatusCode::OK,
        "application/json; charset=utf-8",
        variables.to_string(),
    )
}

/// The Raft state in etcd's format: IDs in hex, 0 for no leader.
fn raft(status: &EngineStatus) -> Value {
    let state = match (status.is_leader, status.leader) {
        (true, _) => "StateLeader",
        (false, Some(_)) => "StateFollower",
        (false, None) => "StateCandidate",
    };
    json!({
        "id": format!("{:x}", status.member_id),
        "term": status.term,
        "commit": status.committed_index,
        "lead": format!("{:x}", status.leader.unwrap_or(0)),
        "raftState": state,
        "applied": status.applied_index,
    })
}
