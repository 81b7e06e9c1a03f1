//! Prevents connected clusters from crowding out the flows of this cluster. This module does no I/O.
//!
//! A peer (a connected cluster) is not trusted: it controls the timestamps, the number and the rate
//! of its flows.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use super::{MAX_NEWEST, PATIENCE};
use landbridge_api::hubble::observer::GetFlowsRequest;

/// How long new flows of this cluster are held back to wait for older flows from a connected
/// cluster.
const MAX_LAG: Duration = Duration::from_secs(2);
/// The timeout for each response from a connected cluster, unless the client streams live flows. It
/// also limits that cluster's whole stream if the client requests at most `MAX_NEWEST` flows.
///
/// The timeout is longer than the time that the peer itself waits for one of its nodes.
pub(super) const PEER_TIMEOUT: Duration = Duration::from_secs(15);

/// The limits that keep connected clusters from delaying or crowding out local flows during one
/// flow request.
pub(super) struct PeerLimits {
    /// The time until which connected clusters may send flows of any age. Afterwards, their flows
    /// are sorted as if they were at most `MAX_LAG` old.
    history_until: SystemTime,
    deadline: Option<SystemTime>,
    /// If the client requested the oldest N flows, how many more flows from connected clusters may
    /// sort ahead of local flows. This starts at half of N, and is unlimited for other requests.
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

    /// Whether the deadline by which connected clusters must end their flow streams has passed.
    pub(super) fn is_overdue(&self, now: SystemTime) -> bool {
        self.deadline.is_some_and(|deadline| now > deadline)
    }

    /// Returns the time at which a peer's flow is sorted into the merged stream. This is normally
    /// the flow's timestamp. To keep peers from crowding out local flows, a later time is used if
    /// the flow arrives too late, or if peers have used up their half of a request for the oldest N
    /// flows.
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

/// A buffer of the most recent flows. Half of its capacity is reserved for local flows, which flows
/// from connected clusters cannot evict.
pub(super) struct Newest<T> {
    flows: VecDeque<BufferedFlow<T>>,
    capacity: u64,
    /// The number of buffered flows that come from the local cluster.
    local_count: u64,
}

struct BufferedFlow<T> {
    flow: T,
    is_from_peer: bool,
}

impl<T> Newest<T> {
    pub(super) const fn new(capacity: u64) -> Self {
        Self {
            flows: VecDeque::new(),
            capacity,
            local_count: 0,
        }
    }

    pub(super) fn push(&mut self, flow: T, is_from_peer: bool) {
        self.flows.push_back(BufferedFlow { flow, is_from_peer });
        self.local_count += u64::from(!is_from_peer);

        if self.flows.len() as u64 > self.capacity {
            let may_evict_local = self.local_count > self.capacity / 2;
            let oldest_index = self
                .flows
                .iter()
                .position(|entry| entry.is_from_peer || may_evict_local);
            let evicted_flow = oldest_index.and_then(|index| self.flows.remove(index));
            if evicted_flow.is_some_and(|entry| !entry.is_from_peer) {
                self.local_count -= 1;
            }
        }
    }

    pub(super) fn into_flows(self) -> impl Iterator<Item = T> {
        self.flows.into_iter().map(|entry| entry.flow)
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
