//! Converts the Raft messages that members exchange to and from protocol buffers.

use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};

use super::log::{
    entry_from_proto, entry_to_proto, log_id_from_proto, log_id_to_proto, membership_from_proto,
    membership_to_proto, vote_from_proto, vote_to_proto,
};
use super::proto::{self, append_response};
use super::{DecodeError, required};
use crate::engine::types::{Entry, SnapshotMeta, StoredMembership, TypeConfig, Vote};

pub(in crate::engine) fn append_to_proto(
    request: &AppendEntriesRequest<TypeConfig>,
) -> proto::AppendRequest {
    proto::AppendRequest {
        vote: Some(vote_to_proto(&request.vote)),
        previous: request.prev_log_id.as_ref().map(log_id_to_proto),
        entries: request.entries.iter().map(entry_to_proto).collect(),
        committed: request.leader_commit.as_ref().map(log_id_to_proto),
    }
}

pub(in crate::engine) fn append_from_proto(
    request: proto::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, DecodeError> {
    let prev_log_id = request.previous.map(log_id_from_proto);
    let entries: Vec<Entry> = request
        .entries
        .into_iter()
        .map(entry_from_proto)
        .collect::<Result<_, _>>()?;

    let first_index = prev_log_id.map_or(0, |previous| previous.index.saturating_add(1));
    let gap = (first_index..)
        .zip(&entries)
        .find(|(index, entry)| entry.log_id.index != *index);
    if let Some((_, Entry { log_id, .. })) = gap {
        return Err(DecodeError::Gap {
            index: log_id.index,
        });
    }

    Ok(AppendEntriesRequest {
        vote: vote_from_proto(required(request.vote, "the vote of a leader")?),
        prev_log_id,
        entries,
        leader_commit: request.committed.map(log_id_from_proto),
    })
}

pub(in crate::engine) fn appended_to_proto(
    result: &AppendResult<TypeConfig>,
) -> proto::AppendResponse {
    let result = match result {
        Ok(log_id) => append_response::Result::Matching(proto::Matching {
            log_id: log_id.as_ref().map(log_id_to_proto),
        }),
        // Without the hint, the leader finds the end of the common log by bisection.
        Err(AppendError::Conflict { log_id, hint: _ }) => {
            append_response::Result::Conflict(log_id_to_proto(log_id))
        }
        Err(AppendError::HigherVote(vote)) => {
            append_response::Result::HigherVote(vote_to_proto(vote))
        }
    };
    proto::AppendResponse {
        result: Some(result),
    }
}

pub(in crate::engine) fn appended_from_proto(
    response: proto::AppendResponse,
) -> Result<AppendResult<TypeConfig>, DecodeError> {
    Ok(
        match required(response.result, "the result of an append")? {
            append_response::Result::Matching(matching) => {
                Ok(matching.log_id.map(log_id_from_proto))
            }
            append_response::Result::Conflict(log_id) => Err(AppendError::Conflict {
                log_id: log_id_from_proto(log_id),
                hint: None,
            }),
            append_response::Result::HigherVote(vote) => {
                Err(AppendError::HigherVote(vote_from_proto(vote)))
            }
        },
    )
}

pub(in crate::engine) fn vote_request_to_proto(
    request: &VoteRequest<TypeConfig>,
) -> proto::VoteRequest {
    proto::VoteRequest {
        vote: Some(vote_to_proto(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(log_id_to_proto),
        leadership_transfer: request.leadership_transfer_from.is_some(),
    }
}

/// Decodes a vote request for a member whose current vote is `own_vote`.
///
/// A member votes despite its leader's lease only if that same leader has asked for the election.
/// The message does not name that leader, but a term has at most one, and its successor campaigns
/// for the next term. So a delayed request from an earlier transfer counts as an ordinary one.
pub(in crate::engine) fn vote_request_from_proto(
    request: proto::VoteRequest,
    own_vote: Vote,
) -> Result<VoteRequest<TypeConfig>, DecodeError> {
    let vote = vote_from_proto(required(request.vote, "the vote of a candidate")?);
    let is_next_term = own_vote.leader_id.term.checked_add(1) == Some(vote.leader_id.term);
    let is_transfer = request.leadership_transfer && own_vote.committed && is_next_term;

    Ok(VoteRequest {
        vote,
        last_log_id: request.last_log_id.map(log_id_from_proto),
        leadership_transfer_from: is_transfer.then_some(own_vote),
    })
}

pub(in crate::engine) fn vote_response_to_proto(
    response: &VoteResponse<TypeConfig>,
) -> proto::VoteResponse {
    proto::VoteResponse {
        vote: Some(vote_to_proto(&response.vote)),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(log_id_to_proto),
    }
}

pub(in crate::engine) fn vote_response_from_proto(
    response: proto::VoteResponse,
) -> Result<VoteResponse<TypeConfig>, DecodeError> {
    let vote = vote_from_proto(required(response.vote, "the vote of a voter")?);
    Ok(VoteResponse::new(
        vote,
        response.last_log_id.map(log_id_from_proto),
        response.granted,
    ))
}

pub(in crate::engine) fn transfer_to_proto(
    request: &TransferLeaderRequest<TypeConfig>,
) -> proto::TransferLeaderRequest {
    proto::TransferLeaderRequest {
        from: Some(vote_to_proto(request.from_leader())),
        to: *request.to_node_id(),
        last_log_id: request.last_log_id().map(log_id_to_proto),
    }
}

pub(in crate::engine) fn transfer_from_proto(
    request: proto::TransferLeaderRequest,
) -> Result<TransferLeaderRequest<TypeConfig>, DecodeError> {
    let from = vote_from_proto(required(request.from, "the vote of a leader")?);
    Ok(TransferLeaderRequest::new(
        from,
        request.to,
        request.last_log_id.map(log_id_from_proto),
    ))
}

pub(in crate::engine) fn snapshot_meta_to_proto(
    vote: &Vote,
    meta: &SnapshotMeta,
    length: u64,
) -> proto::SnapshotMeta {
    proto::SnapshotMeta {
        vote: Some(vote_to_proto(vote)),
        last_log_id: meta.last_log_id.as_ref().map(log_id_to_proto),
        membership_log_id: meta.last_membership.log_id().as_ref().map(log_id_to_proto),
        membership: Some(membership_to_proto(meta.last_membership.membership())),
        length,
    }
}

pub(in crate::engine) fn snapshot_meta_from_proto(
    meta: proto::SnapshotMeta,
) -> Result<(Vote, SnapshotMeta), DecodeError> {
    let vote = vote_from_proto(required(meta.vote, "the vote of a leader")?);
    let membership =
        membership_from_proto(required(meta.membership, "the membership of a snapshot")?)?;
    let last_membership =
        StoredMembership::new(meta.membership_log_id.map(log_id_from_proto), membership);
    Ok((
        vote,
        SnapshotMeta {
            last_log_id: meta.last_log_id.map(log_id_from_proto),
            last_membership,
        },
    ))
}

pub(in crate::engine) fn installed_to_proto(vote: &Vote) -> proto::InstallSnapshotResponse {
    proto::InstallSnapshotResponse {
        vote: Some(vote_to_proto(vote)),
    }
}

pub(in crate::engine) fn installed_from_proto(
    response: proto::InstallSnapshotResponse,
) -> Result<Vote, DecodeError> {
    Ok(vote_from_proto(required(
        response.vote,
        "the vote of a member",
    )?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_transfer_by_the_current_leader_overrides_its_lease() {
        let leader = Vote::new_committed(7, 1);
        let cases = [
            // The member's vote, the candidate's term, the flag, and the expected leader.
            (leader, 8, true, Some(leader)),
            (leader, 8, false, None),
            (leader, 7, true, None),
            (leader, 9, true, None),
            (Vote::new(7, 1), 8, true, None),
        ];

        for (own_vote, term, leadership_transfer, expected) in cases {
            let message = proto::VoteRequest {
                vote: Some(vote_to_proto(&Vote::new(term, 2))),
                last_log_id: None,
                leadership_transfer,
            };

            let request = vote_request_from_proto(message, own_vote).unwrap();

            assert_eq!(request.leadership_transfer_from, expected, "{message:?}");
        }
    }
}
