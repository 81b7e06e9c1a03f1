//! Counters of packets by drop reason and direction.

use crate::Reason;

/// Direction of a packet as the pod sees it, with the numbers of Cilium's `metrics` map.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    Ingress = 1,
    Egress = 2,
}

impl Direction {
    /// Returns the opposite direction, in which replies travel.
    #[must_use]
    pub const fn opposite(self) -> Self {
        match self {
            Self::Ingress => Self::Egress,
            Self::Egress => Self::Ingress,
        }
    }
}

/// The packet and byte counters of one CPU. Value of the `METRICS` map, a `BPF_MAP_TYPE_PERCPU_ARRAY`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficCount {
    pub packets: u64,
    /// Number of bytes, including Ethernet headers.
    pub bytes: u64,
}

/// Number of entries of the `METRICS` map: 256 reasons in 4 directions.
pub const METRICS_LEN: u32 = 256 * DIRECTIONS;
/// The number of counters reserved per drop reason. It is a power of two above the largest
/// [`Direction`], so that computing an index takes only a shift and an addition.
const DIRECTIONS: u32 = 4;

/// Index of a counter in the `METRICS` map, always below [`METRICS_LEN`].
pub const fn metrics_index(reason: Reason, direction: Direction) -> u32 {
    reason.0 as u32 * DIRECTIONS + direction as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_and_direction_has_its_own_index() {
        let mut taken = [false; METRICS_LEN as usize];
        for reason in 0..=u8::MAX {
            for direction in [Direction::Ingress, Direction::Egress] {
                let index = metrics_index(Reason(reason), direction) as usize;
                assert!(
                    !core::mem::replace(&mut taken[index], true),
                    "reason {reason}, {direction:?}"
                );
            }
        }
    }
}
