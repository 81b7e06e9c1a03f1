//! Errors of membership changes, with etcd's messages and the codes that members send each other.

/// Why a membership change or leadership transfer failed. The error messages match etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    #[error("etcdserver: member not found")]
    NotFound,
    #[error("etcdserver: Peer URLs already exists")]
    PeerUrlsExist,
    /// Peer URLs need a scheme, a host and a port.
    #[error("etcdserver: given member URLs are invalid")]
    InvalidUrls,
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    NotEnoughStarted,
    /// Too few members are connected, so the membership change could leave the cluster without a
    /// quorum.
    #[error("etcdserver: unhealthy cluster")]
    Unhealthy,
    #[error("etcdserver: can only promote a learner member")]
    NotLearner,
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    NotInSync,
    #[error("etcdserver: too many learner members in cluster")]
    TooManyLearners,
    #[error("etcdserver: not leader")]
    NotLeader,
    /// Leadership can only move to a voter.
    #[error("etcdserver: bad leader transferee")]
    BadTransferee,
    #[error("etcdserver: no leader")]
    NoLeader,
    /// The leader was lost during the membership change, which may still have been committed.
    #[error("etcdserver: leader changed")]
    LeaderChanged,
    /// The membership change timed out, but may still have been made.
    #[error("etcdserver: request timed out")]
    TimedOut,
    #[error("etcdserver: server stopped")]
    Stopped,
}

/// The numeric codes with which the leader reports a failed membership change to another member.
const CODES: [(u32, MemberError); 12] = [
    (1, MemberError::NotFound),
    (2, MemberError::PeerUrlsExist),
    (3, MemberError::InvalidUrls),
    (4, MemberError::NotEnoughStarted),
    (5, MemberError::Unhealthy),
    (6, MemberError::NotLearner),
    (7, MemberError::NotInSync),
    (8, MemberError::TooManyLearners),
    (9, MemberError::NotLeader),
    (10, MemberError::BadTransferee),
    (11, MemberError::Stopped),
    (12, MemberError::TimedOut),
];

impl MemberError {
    pub(in crate::engine) fn code(self) -> u32 {
        CODES
            .iter()
            .find(|(_, error)| *error == self)
            .map_or(0, |(code, _)| *code)
    }

    /// Decodes an error code. An unknown code from a newer version becomes `LeaderChanged`, because
    /// the change may have been made.
    pub(in crate::engine) fn from_code(code: u32) -> Self {
        CODES
            .iter()
            .find(|(known, _)| *known == code)
            .map_or(Self::LeaderChanged, |(_, error)| *error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_decoded_to_the_same_error() {
        for (code, error) in CODES {
            assert_eq!((error.code(), MemberError::from_code(code)), (code, error));
        }
    }

    #[test]
    fn errors_with_an_unknown_outcome_survive_forwarding() {
        for error in [MemberError::TimedOut, MemberError::LeaderChanged] {
            assert_eq!(MemberError::from_code(error.code()), error);
        }
    }
}
