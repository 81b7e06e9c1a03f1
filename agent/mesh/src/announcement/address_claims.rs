//! Takes and releases load balancer addresses, so that only one machine in a network answers ARP
//! and NDP requests for each address.
//!
//! ```text
//!          wanted          3 questions without an answer
//! (none) ────────► asking ──────────────────────────────► held: the kernel answers ARP and NDP
//!                  ▲    ▲ │ an answer                     │
//!                  │    └─┘                               │ another machine answers, too,
//!                  └──────────────────────────────────────┘ and has the lower MAC address
//! ```
//!
//! - Before a node takes an address, it sends ARP or NDP requests to check that the address is
//!   free. Nodes may disagree about which nodes are reachable, but they all see the same replies.
//!   An address that a machine outside the cluster uses is never taken.
//! - If two nodes check at the same time, both take the address. Nodes keep checking the addresses
//!   that they hold, so one of the two releases the address within [`CHECK_INTERVAL`].
//! - A node immediately releases an address that it should no longer hold.
//! - A [standby](ClaimKind::GatewayStandby) node keeps checking, and takes the address when the
//!   owner stops replying. It releases the address if the owner replies again, because an owner
//!   whose agent is down cannot release the address itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

pub type MacAddress = [u8; 6];

/// The number of unanswered ARP or NDP requests after which an address is considered free.
const QUESTIONS: u8 = 3;
/// How long to wait for the reply to an ARP or NDP request.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(150);
/// How long to wait before repeating an ARP or NDP request for an address that another machine
/// holds.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How often a node checks that no other machine uses an address that the node holds.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How long another machine may answer ARP or NDP requests for an address that this node wants
/// before a conflict is reported. A normal handover between two nodes takes less time.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum time between two announcements that defend an address against another machine.
const DEFENCE_INTERVAL: Duration = Duration::from_secs(1);
/// How many times a newly taken address is announced, in case an announcement is lost.
const ANNOUNCEMENTS: u8 = 3;

/// The reason why a node wants to hold a load balancer address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimKind {
    /// The node owns a service's load balancer address. The BPF programs handle its traffic, so the
    /// address works even while the agent and the proxy are down.
    Service,
    /// The node owns the address of a Gateway. It answers for the address only while its proxy runs.
    Gateway,
    /// The agent is down on the node that owns a Gateway's address. This node takes the address
    /// while the owner does not answer ARP or NDP requests for it.
    GatewayStandby,
}

/// Why a node does not announce an address that it should announce.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressConflict {
    /// The machine with this MAC address uses it.
    InUse(MacAddress),
    /// Its policy allows none of the node's uplinks, which have these names.
    NoInterface(Vec<String>),
}

/// An action that the agent has to perform for a load balancer address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimAction {
    /// Send an ARP or NDP request to find out whether another machine uses the address.
    Ask(IpAddr),
    /// Start answering ARP and NDP requests for the address.
    Take(IpAddr),
    /// Make sure that this node still answers ARP and NDP requests for the address, because another
    /// program may have changed the kernel's settings.
    Confirm(IpAddr),
    /// Announce by ARP or NDP that this node holds the address.
    Announce(IpAddr),
    /// Stop answering ARP and NDP requests for the address.
    Release(IpAddr),
}

/// The load balancer addresses that this node holds or is trying to take.
#[derive(Clone, Debug)]
pub struct AddressClaims {
    /// The MAC addresses of this node.
    local_macs: BTreeSet<MacAddress>,
    claims: BTreeMap<IpAddr, Claim>,
}

#[derive(Clone, Copy, Debug)]
struct Claim {
    kind: ClaimKind,
    state: State,
    /// When the next ARP or NDP request is due.
    next: Instant,
    other: Option<OtherHolder>,
}

/// Another machine that answers ARP or NDP requests for an address that this node claims.
#[derive(Clone, Copy, Debug)]
struct OtherHolder {
    mac: MacAddress,
    /// When the other machine first answered an ARP or NDP request for the contested address.
    since: Instant,
    /// When the other machine last answered an ARP or NDP request for the contested address.
    last: Instant,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// The node takes the address after `left` more ARP or NDP requests go unanswered.
    Asking {
        left: u8,
    },
    Held {
        announcements: u8,
    },
}

impl AddressClaims {
    /// Creates the load balancer address state of a node with the given MAC addresses. `held` lists
    /// the addresses for which the node already answers ARP and NDP requests.
    pub fn new(now: Instant, local_macs: BTreeSet<MacAddress>, held: BTreeSet<IpAddr>) -> Self {
        let claim = Claim {
            kind: ClaimKind::Service,
            state: State::Held { announcements: 0 },
            next: now,
            other: None,
        };
        Self {
            local_macs,
            claims: held.into_iter().map(|address| (address, claim)).collect(),
        }
    }

    /// Replaces the MAC addresses of this node. All held load balancer addresses are announced
    /// again, because neighbours have cached the old MAC addresses.
    pub fn set_own(&mut self, now: Instant, local_macs: BTreeSet<MacAddress>) {
        self.local_macs = local_macs;

        for claim in self.claims.values_mut() {
            if let State::Held { announcements } = &mut claim.state {
                *announcements = ANNOUNCEMENTS;
                claim.next = now;
            }
        }
    }

    /// Sets the load balancer addresses that this node should hold.
    pub fn set_wanted(
        &mut self,
        now: Instant,
        wanted: &BTreeMap<IpAddr, ClaimKind>,
    ) -> Vec<ClaimAction> {
        let released = self
            .claims
            .extract_if(.., |address, _| !wanted.contains_key(address));
        let released = released.filter(|(_, claim)| matches!(claim.state, State::Held { .. }));
        let released = released
            .map(|(address, _)| ClaimAction::Release(address))
            .collect();

        for (address, kind) in wanted {
            let claim = self.claims.entry(*address).or_insert(Claim::asking(now));
            claim.set_kind(*kind);
        }
        released
    }

    /// Returns the ARP and NDP actions that are due for the load balancer addresses, and schedules
    /// the next check of each address.
    pub fn due(&mut self, now: Instant) -> Vec<ClaimAction> {
        let mut actions = Vec::new();
        for (address, claim) in self
            .claims
            .iter_mut()
            .filter(|(_, claim)| claim.next <= now)
        {
            match &mut claim.state {
                // No other machine has answered the ARP or NDP requests, so take the address.
                State::Asking { left: 0 } => {
                    actions.extend([ClaimAction::Take(*address), ClaimAction::Announce(*address)]);
                    claim.state = State::Held {
                        announcements: ANNOUNCEMENTS - 1,
                    };
                    claim.next = now + ANSWER_TIMEOUT;
                    claim.other = None;
                }
                State::Asking { left } => {
                    *left -= 1;
                    actions.push(ClaimAction::Ask(*address));
                    claim.next = now + ANSWER_TIMEOUT;
                }
                State::Held { announcements } => {
                    // Forget another machine's claim to the address if it has not answered ARP or
                    // NDP requests for two check intervals.
                    claim
                        .other
                        .take_if(|other| now.duration_since(other.last) > 2 * CHECK_INTERVAL);

                    if *announcements > 0 {
                        *announcements -= 1;
                        actions.push(ClaimAction::Announce(*address));
                    }
                    actions.extend([ClaimAction::Confirm(*address), ClaimAction::Ask(*address)]);

                    // Check more often if this node holds the address only as a standby, so that it
                    // quickly notices when the regular owner answers ARP or NDP requests again.
                    let is_standby = claim.kind == ClaimKind::GatewayStandby;
                    claim.next = now
                        + if *announcements > 0 || is_standby {
                            CHECK_INTERVAL / 3
                        } else {
                            CHECK_INTERVAL
                        };
                }
            }
        }
        actions
    }

    /// Handles an ARP or NDP reply in which the machine with the MAC address `owner` claims
    /// `address`.
    ///
    /// If this node holds the address too, the machine with the lower MAC address keeps it: this
    /// node either announces the address again or releases it. If this node does not keep the
    /// address, it starts over with checking whether the address is free.
    pub fn on_answer(
        &mut self,
        now: Instant,
        address: IpAddr,
        owner: MacAddress,
    ) -> Option<ClaimAction> {
        if self.local_macs.contains(&owner) {
            return None;
        }

        let claim = self.claims.get_mut(&address)?;
        let previous_reply = claim.other;
        let since = previous_reply.map_or(now, |previous_reply| previous_reply.since);
        claim.other = Some(OtherHolder {
            mac: owner,
            since,
            last: now,
        });

        let is_held_locally = matches!(claim.state, State::Held { .. });
        // A standby node gives up the address if another machine keeps answering for it. A running
        // agent on that machine would have released the address after this node's first
        // announcement, so only this node can end the conflict.
        let must_yield = claim.kind == ClaimKind::GatewayStandby
            && now.duration_since(since) >= DEFENCE_INTERVAL;
        let has_lower_mac = self
            .local_macs
            .first()
            .is_some_and(|local_mac| *local_mac < owner);
        if is_held_locally && !must_yield && has_lower_mac {
            // Defend the address: another node gives it up when it sees the announcement. Other
            // machines may reply to every announcement, so announcements are rate limited.
            let may_announce = previous_reply.is_none_or(|previous_reply| {
                now.duration_since(previous_reply.last) >= DEFENCE_INTERVAL
            });
            return may_announce.then_some(ClaimAction::Announce(address));
        }

        claim.state = State::Asking { left: QUESTIONS };
        claim.next = now + RETRY_INTERVAL;
        is_held_locally.then_some(ClaimAction::Release(address))
    }

    /// Returns when [`due`](Self::due) has to be called next, or `None` if the node claims no
    /// addresses.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.claims.values().map(|claim| claim.next).min()
    }

    /// Returns the load balancer addresses that this node currently holds.
    pub fn held(&self) -> BTreeSet<IpAddr> {
        let held = self
            .claims
            .iter()
            .filter(|(_, claim)| matches!(claim.state, State::Held { .. }));
        held.map(|(address, _)| *address).collect()
    }

    /// Returns the Gateway addresses that this node has taken over because their owner stopped
    /// answering.
    pub fn taken_over(&self) -> BTreeSet<IpAddr> {
        let mut held = self.held();
        held.retain(|address| self.claims[address].kind == ClaimKind::GatewayStandby);
        held
    }

    /// Returns the addresses that this node wants but that other machines have held for some time.
    /// Addresses for which this node is only the standby do not count as conflicts.
    pub fn conflicts(&self, now: Instant) -> BTreeMap<IpAddr, MacAddress> {
        let conflicts = self
            .claims
            .iter()
            .filter(|(_, claim)| claim.kind != ClaimKind::GatewayStandby)
            .filter_map(|(address, claim)| Some((*address, claim.other?)));
        let conflicts =
            conflicts.filter(|(_, other)| now.duration_since(other.since) >= CONFLICT_TIMEOUT);
        conflicts
            .map(|(address, other)| (address, other.mac))
            .collect()
    }
}

impl Claim {
    const fn asking(now: Instant) -> Self {
        Self {
            kind: ClaimKind::Service,
            state: State::Asking { left: QUESTIONS },
            next: now,
            other: None,
        }
    }

    fn set_kind(&mut self, kind: ClaimKind) {
        if self.kind == kind {
            return;
        }
        self.kind = kind;
        self.other = None;

        // Announce a Gateway's address again. After an agent restart, neighbours may still send its
        // traffic to a standby node that held the address in the meantime.
        if let State::Held { announcements } = &mut self.state
            && kind == ClaimKind::Gateway
        {
            *announcements = ANNOUNCEMENTS;
        }
    }
}
