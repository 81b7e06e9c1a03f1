//! Keeps connected clusters from hiding the flows of this cluster. Pure.
//!
//! A peer is not trusted: it chooses the times, the number and the pace of its flows.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use super::{MAX_NEWEST, PATIENCE};
use landbridge_api::hubble::observer::GetFlowsRequest;

/// How long new flows of this cluster wait for older ones of a peer.
const MAX_LAG: Duration = Duration::from_secs(2);
/// Longest silence of a peer if the client does not follow, and its time for a small number of flows.
///
/// It is longer than the peer's own wait for a node.
pub(super) const PEER_TIMEOUT: Duration = Duration::from_secs(15);

/// The limits of all peers for one request.
pub(super) struct PeerLimits {
    /// Until then, peers can send flows from before the request.
    history_until: SystemTime,
    deadline: Option<SystemTime>,
    /// How many more of the first flows can be those of peers.
    first_places: u64,
}

impl PeerLimits {
    pub(super) fn new(request: &GetFlowsRequest, now: SystemTime) -> Self {
        let GetFlowsRequest {
            number,
            follow,
            first,
            since,
            ..
        } = *request;
        let has_history = !follow || number > 0 || since.is_some();
        Self {
            history_until: if has_history { now + PATIENCE } else { now },
            deadline: (!follow && (1..=MAX_NEWEST).contains(&number)).then(|| now + PEER_TIMEOUT),
            first_places: if first && number > 0 {
                number.div_ceil(2)
            } else {
                u64::MAX
            },
        }
    }

    /// Whether a peer should have ended its stream.
    pub(super) fn is_overdue(&self, now: SystemTime) -> bool {
        self.deadline.is_some_and(|deadline| now > deadline)
    }

    /// Returns the time by which a flow of a peer is sorted.
    pub(super) fn place(&mut self, time: SystemTime, now: SystemTime) -> SystemTime {
        if self.first_places == 0 {
            return time.max(now);
        }
        self.first_places -= 1;
        if now < self.history_until {
            time
        } else {
            time.max(now.checked_sub(MAX_LAG).unwrap_or(now))
        }
    }
}

/// The newest flows so far. Peers cannot take the half of the places that belongs to this cluster.
pub(super) struct Newest<T> {
    /// Each with whether it comes from a peer.
    flows: VecDeque<(T, bool)>,
    number: u64,
    own: u64,
}

impl<T> Newest<T> {
    pub(super) const fn new(number: u64) -> Self {
        Self {
            flows: VecDeque::new(),
            number,
            own: 0,
        }
    }

    pub(super) fn push(&mut self, flow: T, is_of_peer: bool) {
        self.flows.push_back((flow, is_of_peer));
        self.own += u64::from(!is_of_peer);
        if self.flows.len() as u64 > self.number {
            let may_lose_own = self.own > self.number / 2;
            let oldest = self
                .flows
                .iter()
                .position(|(_, is_of_peer)| *is_of_peer || may_lose_own);
            if let Some((_, false)) = oldest.and_then(|oldest| self.flows.remove(oldest)) {
                self.own -= 1;
            }
        }
    }

    pub(super) fn into_flows(self) -> impl Iterator<Item = T> {
        self.flows.into_iter().map(|(flow, _)| flow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_has_limited_time_for_old_flows() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let limits = |number| {
            PeerLimits::new(
                &GetFlowsRequest {
                    number,
                    ..GetFlowsRequest::default()
                },
                at(100),
            )
        };
        assert_eq!(
            [101, 120].map(|now| limits(0).place(at(1), at(now))),
            [at(1), at(118)]
        );
        assert_eq!(
            [101, 120].map(|now| limits(20).is_overdue(at(now))),
            [false, true]
        );
        assert!(
            !limits(u64::MAX).is_overdue(at(1000)),
            "all flows may take long"
        );
    }
}
