//! openraft's type configuration, and aliases for its types. They are private to the engine.

use std::fmt;
use std::sync::Arc;

use openraft::impls::leader_id_std::LeaderId;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::vote::leader_id_std::CommittedLeaderId;

use super::batch::Batch;
use super::log::LogStore;
#[cfg(test)]
use super::simulation::Runtime;
use super::snapshot::SnapshotFile;
use super::state_machine::StateMachine;

#[cfg(not(test))]
type Runtime = openraft::impls::TokioRuntime;

openraft::declare_raft_types!(
    /// With [`LeaderId`] there is at most one leader per term, as in the Raft paper. So a log ID is a term
    /// and an index.
    pub(super) TypeConfig:
        D = Proposal,
        R = (),
        NodeId = u64,
        Node = Member,
        Term = u64,
        LeaderId = LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = Runtime,
);

pub(super) type Raft = openraft::Raft<TypeConfig, StateMachine>;
pub(super) type LogId = openraft::LogId<CommittedLeaderId<u64>>;
pub(super) type Vote = openraft::Vote<LeaderId<u64, u64>>;
pub(super) type Payload = openraft::EntryPayload<Proposal, Membership>;
pub(super) type Entry = openraft::Entry<CommittedLeaderId<u64>, Payload>;
pub(super) type Membership = openraft::Membership<u64, Member>;
pub(super) type StoredMembership = openraft::StoredMembership<CommittedLeaderId<u64>, Membership>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId<u64>, Membership>;
pub(super) type Snapshot = openraft::Snapshot<CommittedLeaderId<u64>, Membership, SnapshotFile>;
pub(super) type Flushed = openraft::storage::IOFlushed<TypeConfig>;
pub(super) type ServerMetrics = WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>;
pub(super) type LogState = openraft::LogState<TypeConfig>;

/// The payload of a Raft log entry, which is a batch of requests. The in-memory log, the log writer
/// and the state machine share the batch without copying it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Proposal(pub(super) Arc<Batch>);

impl fmt::Display for Proposal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// The details of a cluster member that are stored in Raft's membership configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Member {
    /// The member name, which is empty for a member that was added after the cluster was created.
    pub(super) name: String,
    pub(super) peer_urls: Vec<String>,
    /// Whether the member stays a non-voting learner until it is promoted explicitly. If false, it
    /// becomes a voter automatically once it has caught up with the log.
    pub(super) is_learner: bool,
}

// Check the trait bounds here, where compiler errors are clearer than at the calls into openraft.
const _: () = {
    const fn is_log_storage<S: openraft::storage::RaftLogStorage<TypeConfig>>() {}
    const fn is_state_machine<S: openraft::storage::RaftStateMachine<TypeConfig>>() {}
    is_log_storage::<LogStore>();
    is_state_machine::<StateMachine>();
};
