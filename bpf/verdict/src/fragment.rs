//! Ports of fragmented datagrams: only the first fragment has them.
//!
//! ```text
//!  first fragment ─► allowed ─► ports stored
//!  later fragment ─► ports found? ─ yes ─► checked like the first one
//!                                 └ no ──► dropped
//! ```
//!
//! Ports are stored only after the first fragment was allowed, so that one pod cannot choose the ports for
//! another pod's datagram.

use landbridge_bpf_maps::{FragmentKey, FragmentPorts, Reason};

use crate::packet::{Flow, Fragment, IcmpKind};

/// The map of fragmented datagrams.
pub trait Fragments {
    fn fragment_ports(&self, key: &FragmentKey) -> Option<FragmentPorts>;
    /// Inserts an entry. If that fails, later fragments are dropped.
    fn insert_fragment_ports(&self, key: &FragmentKey, ports: &FragmentPorts);

    /// Calls [`fill_in_ports`] with this map.
    ///
    /// # Errors
    /// [`Reason::FRAGMENT_NOT_FOUND`] if the first fragment has not been seen.
    #[inline(always)]
    fn fill_in_ports(&self, flow: &mut Flow) -> Result<(), Reason> {
        fill_in_ports(self, flow)
    }

    /// Calls [`remember_ports`] with this map.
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
    let Some(ports) = fragments.fragment_ports(&key(flow)) else { return Err(Reason::FRAGMENT_NOT_FOUND) };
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
