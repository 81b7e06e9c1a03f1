//! Decides whether the datapath answers a router's BFD packet in place of the agent (RFC 5880).
//!
//! The datapath only keeps a session up. It never changes the state of a session, so all other
//! packets go to the agent.

use landbridge_bpf_maps::BfdStandIn;

use crate::Flow;
use crate::packet::{Fragment, protocol};

/// The UDP port of single-hop control packets (RFC 5881, section 4), in network byte order.
pub const PORT: [u8; 2] = 3784_u16.to_be_bytes();

const VERSION: u8 = 1;
const STATE_UP: u8 = 0xc0;
const POLL: u8 = 0x20;
const FINAL: u8 = 0x10;
/// The bits of the second byte that hold the state, and the flags for authentication and multipoint.
const CHECKED_FLAGS: u8 = 0xc5;

/// Whether a packet may be a control packet from a neighbour. No router forwards a packet without
/// lowering its TTL, so hosts in other networks cannot pass this check (RFC 5881, section 5).
#[inline(always)]
pub fn is_control_packet(flow: &Flow) -> bool {
    flow.policy_protocol == protocol::UDP
        && flow.destination_port == PORT
        && flow.ttl == u8::MAX
        && flow.fragment == Fragment::WHOLE
}

/// Returns the answer to a router's control packet, or `None` if the agent has to get the packet.
#[inline(always)]
pub fn answer(stand_in: &BfdStandIn, request: &[u32; 6], now_ns: u64) -> Option<[u32; 6]> {
    let [header, routers_discriminator, nodes_discriminator, ..] = *request;
    let [version_and_diagnostic, flags, ..] = header.to_ne_bytes();
    let mut answer = stand_in.packet;

    let continues_session = version_and_diagnostic >> 5 == VERSION
        && flags & CHECKED_FLAGS == STATE_UP
        && nodes_discriminator == answer[1]
        && routers_discriminator == answer[2];
    if now_ns < stand_in.active_from_ns || !continues_session {
        return None;
    }

    if flags & POLL != 0 {
        answer[0] |= u32::from_ne_bytes([0, FINAL, 0, 0]);
    }
    Some(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: u32 = 11;
    const ROUTER: u32 = 77;
    const ACTIVE_FROM_NS: u64 = 1000;

    fn packet(flags: u8, mine: u32, yours: u32) -> [u32; 6] {
        [
            u32::from_ne_bytes([0x20, flags, 3, 24]),
            mine,
            yours,
            1,
            2,
            0,
        ]
    }

    #[test]
    fn only_a_session_that_is_up_is_answered_and_only_while_the_agent_is_overdue() {
        let stand_in = BfdStandIn {
            active_from_ns: ACTIVE_FROM_NS,
            answered_at_ns: 0,
            packet: packet(STATE_UP, NODE, ROUTER),
            source_port: [0xc0, 0],
            padding: [0; 6],
        };
        let final_packet = packet(STATE_UP | FINAL, NODE, ROUTER);

        let cases = [
            ("up", packet(STATE_UP, ROUTER, NODE), Some(stand_in.packet)),
            (
                "poll",
                packet(STATE_UP | POLL, ROUTER, NODE),
                Some(final_packet),
            ),
            ("down", packet(0x40, ROUTER, NODE), None),
            ("authenticated", packet(STATE_UP | 0x04, ROUTER, NODE), None),
            ("restarted router", packet(STATE_UP, ROUTER + 1, NODE), None),
            ("other session", packet(STATE_UP, ROUTER, NODE + 1), None),
        ];
        for (name, request, expected) in cases {
            assert_eq!(
                answer(&stand_in, &request, ACTIVE_FROM_NS),
                expected,
                "{name}"
            );
            assert_eq!(
                answer(&stand_in, &request, ACTIVE_FROM_NS - 1),
                None,
                "{name}"
            );
        }
    }
}
