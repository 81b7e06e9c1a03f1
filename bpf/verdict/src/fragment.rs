//! Tracks the ports of fragmented datagrams, because only the first fragment contains them.
//!
//! ```text
//!  first fragment ─► ports stored ─► held fragments follow it
//!  later fragment ─► ports found? ─ yes ─► checked like the first one
//!                                 └ no ──► held until the first one arrives
//! ```
//!
//! Fragments may arrive in any order (RFC 4787, REQ-14). Ports are stored only after the source of the first fragment was
//! checked, so that one pod cannot choose the ports for another pod's datagram.

use landbridge_bpf_maps::{FragmentKey, FragmentPorts, Reason};

use crate::conntrack::coarse_time;
use crate::packet::{Flow, Fragment, IcmpKind};

/// How long an out-of-order fragment waits for the first fragment of its datagram: 30 s, as in Linux
/// (`ipfrag_time`).
const HOLD_TIME: u32 = coarse_time(30_000_000_000);

/// Access to the map that stores the ports of fragmented datagrams.
pub trait Fragments {
    fn fragment_ports(&self, key: &FragmentKey) -> Option<FragmentPorts>;
    /// Stores the ports of a fragmented datagram. If that fails, its later fragments are dropped.
    fn insert_fragment_ports(&self, key: &FragmentKey, ports: &FragmentPorts);

    /// Copies the stored ports of a datagram into the `flow` of a later fragment.
    ///
    /// # Errors
    /// [`Reason::FRAGMENT_NOT_FOUND`] if the first fragment has not been seen.
    #[inline(always)]
    fn fill_in_ports(&self, flow: &mut Flow) -> Result<(), Reason> {
        fill_in_ports(self, flow)
    }

    /// Stores the ports of a first fragment, for use by the datagram's later fragments.
    #[inline(always)]
    fn remember_ports(&self, flow: &Flow) {
        remember_ports(self, flow);
    }
}

#[inline(always)]
fn key(flow: &Flow) -> FragmentKey {
    FragmentKey {
        source: flow.source,
        destination: flow.destination,
        identification: flow.identification,
        protocol: flow.policy_protocol,
        reserved: [0; 3],
    }
}

/// Fills in the ports of a later fragment. Does nothing for other packets.
///
/// # Errors
/// [`Reason::FRAGMENT_NOT_FOUND`] if the first fragment has not been seen.
#[inline(always)]
pub fn fill_in_ports<F: Fragments + ?Sized>(fragments: &F, flow: &mut Flow) -> Result<(), Reason> {
    if flow.fragment != Fragment::LATER {
        return Ok(());
    }
    let Some(ports) = fragments.fragment_ports(&key(flow)) else {
        return Err(Reason::FRAGMENT_NOT_FOUND);
    };
    flow.source_port = ports.source_port;
    flow.destination_port = ports.destination_port;
    flow.policy_port = ports.policy_port;
    let [_, kind] = ports.policy_port;
    flow.icmp_kind = IcmpKind::of(flow.policy_protocol, kind);
    Ok(())
}

/// Stores the ports of a first fragment. Does nothing for other packets.
#[inline(always)]
pub fn remember_ports<F: Fragments + ?Sized>(fragments: &F, flow: &Flow) {
    if flow.fragment == Fragment::FIRST {
        let ports = FragmentPorts {
            source_port: flow.source_port,
            destination_port: flow.destination_port,
            policy_port: flow.policy_port,
            reserved: [0; 2],
        };
        fragments.insert_fragment_ports(&key(flow), &ports);
    }
}

/// Returns whether a fragment has to wait for the first fragment of its datagram. Stores the ports
/// of a first fragment.
#[inline(always)]
pub fn must_wait<F: Fragments + ?Sized>(fragments: &F, flow: &Flow) -> bool {
    remember_ports(fragments, flow);
    flow.fragment == Fragment::LATER && fragments.fragment_ports(&key(flow)).is_none()
}

/// Returns the [state](landbridge_bpf_maps::HeldSlots::states) that labels a buffered fragment: a
/// non-zero hash of its datagram in the upper 32 bits, and its arrival time in the lower 32 bits.
#[inline(always)]
pub fn held_state(flow: &Flow) -> u64 {
    let mix = |hash: u32, word: u32| (hash ^ word).wrapping_mul(0x9e37_79b1).rotate_left(15);
    let address = |hash, [a, b, c, d]: [u32; 4]| mix(mix(mix(mix(hash, a), b), c), d);
    let hash = mix(
        flow.policy_protocol.into(),
        u32::from_ne_bytes(flow.identification),
    );
    let hash = address(address(hash, flow.source.words()), flow.destination.words());
    u64::from(hash | 1) << 32 | u64::from(flow.time)
}

/// Whether the buffered fragment with `state` belongs to the same datagram as the current packet,
/// and has not timed out. Both arguments are results of [`held_state`].
#[inline(always)]
#[expect(
    clippy::cast_possible_truncation,
    reason = "the lower half is the time"
)]
pub const fn is_held_for(state: u64, packet_state: u64) -> bool {
    (state ^ packet_state) >> 32 == 0 && is_recent(state as u32, packet_state as u32)
}

/// Whether a fragment that was buffered at `time` has not yet timed out. `time` may be after `now`,
/// because another CPU may have read the clock later.
#[inline(always)]
pub const fn is_recent(time: u32, now: u32) -> bool {
    now.wrapping_sub(time).wrapping_add(HOLD_TIME) < 2 * HOLD_TIME
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::v4;

    #[test]
    fn a_fragment_waits_for_its_own_datagram_and_not_for_ever() {
        let held = Flow {
            source: v4([10, 1, 1, 3]),
            identification: [0, 7, 0, 0],
            time: u32::MAX,
            ..Flow::default()
        };
        let releases = |first: Flow| is_held_for(held_state(&held), held_state(&first));
        let after = |time: u32| Flow {
            time: held.time.wrapping_add(time),
            ..held
        };
        assert!(releases(held) && releases(after(HOLD_TIME - 1)) && releases(after(u32::MAX)));
        assert!(!releases(after(HOLD_TIME)));
        assert!(!releases(Flow {
            identification: [0, 8, 0, 0],
            ..held
        }));
        assert!(!releases(Flow {
            source: v4([10, 1, 1, 4]),
            ..held
        }));
        assert!(
            [0, 1]
                .iter()
                .all(|unused| !is_held_for(*unused, held_state(&Flow::default())))
        );
    }
}
