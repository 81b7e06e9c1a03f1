//! Decides how the faults that a failure drill injects affect a packet between nodes.
//!
//! ```text
//! peer of the packet ─► its cluster, its node, its port ─► faults ─ direction, deadline, random number ─► Effect
//! ```

use landbridge_bpf_maps::{Direction, FAULTS_LEN, Fault, FaultTarget, NodeEntry};

use crate::Flow;
use crate::packet::tcp;

/// Access to the injected network faults in the `FAULTS` and `FAULT_TARGETS` maps.
pub trait Faults {
    /// Returns the injected faults that target a cluster, node or backend, as a bit set. Bit `n`
    /// stands for entry `n` of the `FAULTS` map.
    fn of_target(&self, target: &FaultTarget) -> u32;

    fn fault(&self, number: u32) -> Option<Fault>;
}

/// The effect of the injected faults on one packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    None,
    Lost,
    /// An injected fault refuses the connection, as if nothing were listening on the destination
    /// port.
    Refused,
    /// The packet is sent to the agent, which holds it for the injected delay.
    Delayed {
        millis: u32,
        /// The index of the interface that carries the packet to the agent, which applies the
        /// injected delay.
        through: u32,
    },
}

/// Returns the combined effect of all injected faults on a packet. `node` is the node of the
/// packet's peer, or all zeros if there is none. `now` is the time since boot in nanoseconds.
///
/// If several faults drop packets, the highest loss rate applies, because the faults share one
/// random number. Delays add up. A delay for packets from the target is applied to the packets
/// towards the target: a client cannot tell the difference, and a node can delay only the packets
/// that it sends.
#[inline(always)]
pub fn effect(
    faults: &impl Faults,
    flow: &Flow,
    node: &NodeEntry,
    direction: Direction,
    now: u64,
    random: u32,
) -> Effect {
    let peer_port = match direction {
        Direction::Egress => flow.destination_port,
        Direction::Ingress => flow.source_port,
    };

    // Collect the injected faults that target the remote end's node, cluster, or address and port.
    // Each map key is built in its own statement, so that the keys can reuse the same stack space.
    let mut fault_bits = faults.of_target(&FaultTarget::node(node.underlay));
    fault_bits |= faults.of_target(&FaultTarget::cluster(node.cluster.into()));
    fault_bits |= faults.of_target(&FaultTarget::backend(
        *flow.peer_address(direction),
        peer_port,
        flow.protocol,
    ));
    if fault_bits == 0 {
        return Effect::None;
    }

    // Apply each injected fault that has not expired. The first fault that drops or refuses the
    // packet decides the result. Otherwise, the delays add up.
    let loss_roll = random % Fault::ALL;
    let is_egress = matches!(direction, Direction::Egress);
    let mut millis = 0;
    let mut through = 0;
    for number in 0..FAULTS_LEN {
        if fault_bits & (1 << number) == 0 {
            continue;
        }
        let Some(fault) = faults.fault(number) else {
            continue;
        };
        if now >= fault.deadline {
            continue;
        }

        if fault.acts_on(direction) && loss_roll < fault.loss {
            return Effect::Lost;
        }
        if is_egress {
            if fault.flags & Fault::REFUSE != 0
                && flow.tcp_flags & (tcp::SYN | tcp::ACK) == tcp::SYN
            {
                return Effect::Refused;
            }

            // Add the injected delay once for each direction in which the fault applies: to its
            // target, and from its target. Each term of the sum is 1 if that direction's flag is
            // set, and 0 otherwise.
            let direction_count =
                (fault.flags & Fault::TO) + (fault.flags & Fault::FROM) / Fault::FROM;
            millis += fault.delay_millis * direction_count;
            through |= fault.hold_interface;
        }
    }

    if millis == 0 {
        Effect::None
    } else {
        Effect::Delayed { millis, through }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use landbridge_bpf_maps::Address;

    use super::*;

    const CLIENT: Address = Address::from_ipv4([10, 1, 1, 10]);
    const SERVER: Address = Address::from_ipv4([10, 2, 1, 10]);
    const NODE: NodeEntry = NodeEntry {
        underlay: Address::from_ipv4([172, 30, 2, 1]),
        cluster: 2,
        renumbered_bits: 0,
        mtu: 0,
    };
    const OUTSIDE: NodeEntry = NodeEntry {
        underlay: Address([0; 16]),
        cluster: 0,
        renumbered_bits: 0,
        mtu: 0,
    };
    const DEADLINE: u64 = 1000;
    const BOTH: u32 = Fault::TO | Fault::FROM;

    #[derive(Default)]
    struct Tables {
        targets: BTreeMap<FaultTarget, u32>,
        faults: BTreeMap<u32, Fault>,
    }

    impl Faults for Tables {
        fn of_target(&self, target: &FaultTarget) -> u32 {
            self.targets.get(target).copied().unwrap_or_default()
        }

        fn fault(&self, number: u32) -> Option<Fault> {
            self.faults.get(&number).copied()
        }
    }

    impl Tables {
        fn with(mut self, target: FaultTarget, loss: u32, flags: u32) -> Self {
            let number = u32::try_from(self.faults.len()).unwrap();
            *self.targets.entry(target).or_default() |= 1 << number;
            self.faults.insert(
                number,
                Fault {
                    deadline: DEADLINE,
                    loss,
                    flags,
                    ..Fault::default()
                },
            );
            self
        }

        /// Whether a request to the server, and its reply, get lost.
        fn loses(&self, node: &NodeEntry, now: u64, random: u32) -> [bool; 2] {
            let request = Flow {
                source: CLIENT,
                destination: SERVER,
                source_port: [160, 0],
                destination_port: [0, 80],
                protocol: 6,
                ..Flow::default()
            };
            let reply = Flow {
                source: SERVER,
                destination: CLIENT,
                source_port: [0, 80],
                destination_port: [160, 0],
                ..request
            };
            [(request, Direction::Egress), (reply, Direction::Ingress)].map(|(flow, direction)| {
                effect(self, &flow, node, direction, now, random) == Effect::Lost
            })
        }
    }

    #[test]
    fn a_fault_acts_on_its_target_only() {
        let targets = [
            FaultTarget::cluster(2),
            FaultTarget::node(NODE.underlay),
            FaultTarget::backend(SERVER, [0, 80], 6),
        ];
        for target in targets {
            assert_eq!(
                Tables::default()
                    .with(target, 1000, BOTH)
                    .loses(&NODE, 0, 999),
                [true; 2],
                "{target:?}"
            );
        }
        let others = [
            FaultTarget::cluster(3),
            FaultTarget::node(CLIENT),
            FaultTarget::backend(SERVER, [0, 81], 6),
            FaultTarget::backend(SERVER, [0, 80], 17),
            FaultTarget::backend(CLIENT, [160, 0], 6),
        ];
        for target in others {
            assert_eq!(
                Tables::default()
                    .with(target, 1000, BOTH)
                    .loses(&NODE, 0, 0),
                [false; 2],
                "{target:?}"
            );
        }
        let cluster = Tables::default().with(FaultTarget::cluster(2), 1000, BOTH);
        assert_eq!(cluster.loses(&OUTSIDE, 0, 0), [false; 2]);
    }

    #[test]
    fn a_fault_acts_in_its_direction_until_its_deadline() {
        let target = FaultTarget::cluster(2);
        for (flags, lost) in [
            (Fault::TO, [true, false]),
            (Fault::FROM, [false, true]),
            (BOTH, [true; 2]),
        ] {
            let faults = Tables::default().with(target, 1000, flags);
            assert_eq!(faults.loses(&NODE, DEADLINE - 1, 0), lost);
            assert_eq!(faults.loses(&NODE, DEADLINE, 0), [false; 2]);
        }
    }

    #[test]
    fn the_largest_share_of_lost_packets_counts() {
        let lost = |faults: &Tables| {
            (0..10_000)
                .filter(|random| faults.loses(&NODE, 0, *random)[0])
                .count()
        };
        let one = Tables::default().with(FaultTarget::cluster(2), 100, BOTH);
        assert_eq!(lost(&one), 1000);
        let two = one.with(FaultTarget::node(NODE.underlay), 300, BOTH);
        assert_eq!(lost(&two), 3000);
        let with_opposite = two.with(FaultTarget::node(NODE.underlay), 1000, Fault::FROM);
        assert_eq!(lost(&with_opposite), 3000);
    }

    #[test]
    fn only_new_connections_are_refused() {
        let target = FaultTarget::backend(SERVER, [0, 80], 6);
        let faults = Tables::default().with(target, 0, BOTH | Fault::REFUSE);
        let effect_on = |tcp_flags, direction| {
            let (source, destination) = match direction {
                Direction::Egress => (CLIENT, SERVER),
                Direction::Ingress => (SERVER, CLIENT),
            };
            let ports = [0, 80];
            let flow = Flow {
                source,
                destination,
                source_port: ports,
                destination_port: ports,
                protocol: 6,
                tcp_flags,
                ..Flow::default()
            };
            effect(&faults, &flow, &NODE, direction, 0, 0)
        };
        assert_eq!(effect_on(tcp::SYN, Direction::Egress), Effect::Refused);
        for (flags, direction) in [
            (tcp::ACK, Direction::Egress),
            (tcp::SYN | tcp::ACK, Direction::Egress),
            (tcp::SYN, Direction::Ingress),
        ] {
            assert_eq!(effect_on(flags, direction), Effect::None);
        }
    }

    #[test]
    fn the_delays_of_both_ways_add_up_on_the_way_out() {
        let target = FaultTarget::cluster(2);
        let mut faults = Tables::default();
        for (flags, expected) in [(Fault::TO, 10), (Fault::FROM, 20), (BOTH, 40)] {
            faults = faults.with(target, 0, flags);
            for fault in faults.faults.values_mut() {
                (fault.delay_millis, fault.hold_interface) = (10, 7);
            }
            let flow = Flow {
                source: CLIENT,
                destination: SERVER,
                ..Flow::default()
            };
            let found = effect(&faults, &flow, &NODE, Direction::Egress, 0, 0);
            assert_eq!(
                found,
                Effect::Delayed {
                    millis: expected,
                    through: 7
                }
            );
            let reply = Flow {
                source: SERVER,
                destination: CLIENT,
                ..Flow::default()
            };
            assert_eq!(
                effect(&faults, &reply, &NODE, Direction::Ingress, 0, 0),
                Effect::None
            );
        }
    }
}
