//! Pacing by earliest departure time: each packet of a pod gets the time at which the queueing discipline `fq` lets it go.
//!
//! Until then the packet counts against its socket, so that TCP slows down without a loss or a long queue (Jacobson, "Evolving
//! from AFAP: Teaching NICs about time", Netdev 0x12).

/// The longest time by which a pod's bandwidth limit may delay a packet, in nanoseconds. Packets
/// that would wait longer are dropped, which enforces the limit even if no `fq` qdisc applies the
/// delays.
pub const HORIZON: u64 = 500_000_000;

const BIT_NANOSECONDS: u64 = 8 * 1_000_000_000;

/// When a packet leaves, in nanoseconds of the monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Departure {
    pub at: u64,
    /// When the pod's next packet may leave.
    pub next: u64,
}

/// Computes the departure time of a packet of `len` bytes. Returns `None` if the packet must be
/// dropped.
///
/// `next` is [`Departure::next`] of the pod's previous packet. `socket_time` is the departure time
/// that the socket has requested, or 0. It delays only this packet, so that a slowly paced socket
/// does not hold up the pod's other sockets.
#[inline(always)]
#[must_use]
pub fn schedule(
    bits_per_second: u64,
    next: u64,
    len: u32,
    socket_time: u64,
    now: u64,
) -> Option<Departure> {
    let start = next.max(now);
    let duration = u64::from(len)
        .wrapping_mul(BIT_NANOSECONDS)
        .checked_div(bits_per_second)?;
    (start - now <= HORIZON).then_some(Departure {
        at: start.max(socket_time),
        next: start.wrapping_add(duration),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RATE: u64 = 10_000_000;

    #[test]
    fn packets_follow_each_other_at_the_rate() {
        let first = schedule(RATE, 0, 1250, 0, 7).unwrap();
        assert_eq!(
            first,
            Departure {
                at: 7,
                next: 1_000_007
            }
        );
        assert_eq!(
            schedule(RATE, first.next, 1250, 0, 8),
            Some(Departure {
                at: 1_000_007,
                next: 2_000_007
            })
        );
        assert_eq!(
            schedule(RATE, first.next, 1250, 9_000_000, 8),
            Some(Departure {
                at: 9_000_000,
                next: 2_000_007
            })
        );
    }

    #[test]
    fn a_packet_beyond_the_horizon_is_dropped_but_a_large_one_is_not() {
        assert_eq!(schedule(RATE, HORIZON + 2, 100, 0, 1), None);
        assert!(schedule(1000, 0, 65_000, 0, 1).is_some());
    }

    proptest! {
        /// Also if nothing waits for the departure times.
        #[test]
        fn no_sender_exceeds_its_rate(packets in prop::collection::vec((60..9000_u32, 0..2_000_000_u64), 1..2000)) {
            let (mut now, mut next, mut bits) = (0, 0, 0);
            for (len, pause) in packets {
                now += pause;
                if let Some(departure) = schedule(RATE, next, len, 0, now) {
                    prop_assert!(bits * 1_000_000_000 / RATE <= departure.at && departure.at <= now + HORIZON);
                    (next, bits) = (departure.next, bits + 8 * u64::from(len));
                }
            }
        }
    }
}
