//! Programs at the tunnel interface that translate the addresses of peers whose CIDRs overlap
//! others. They are attached only while such a peer exists.
//!
//! ```text
//! pod in a ─► … ─► alias_out ═════ tunnel ═════► alias_in ─► … ─► pod in b
//! 10.244.1.3 → 244.17.1.3    10.244.1.3 → 10.244.1.3     244.3.1.3 → 10.244.1.3
//! ```
//!
//! Packets in the tunnel have real addresses. All other programs run between these two, so they
//! only ever see aliases. The translation keeps no state.
//!
//! A packet that is not translated cannot do harm: `from_overlay` drops it, because its source
//! address does not belong to the sending node.

use aya_ebpf::{macros::classifier, programs::TcContext};
use landbridge_bpf_maps::{Address, Direction, Hook, Reason, identity};
use landbridge_bpf_verdict::{Flow, Scope};

use crate::packet::fragments::is_copy;
use crate::packet::frame::{OrDrop, PASS, finish, read_packet};
use crate::packet::rewrite::{End, rewrite, rewrite_error_source};
use crate::packet::tunnel::{TunnelKey, read_tunnel_key};
use crate::state::aliases::{aliased_cluster, find_alias, find_real};

/// Replaces the real source address of a packet from a peer with its alias. Runs before all other
/// programs of the tunnel interface.
#[classifier]
pub fn alias_in(ctx: TcContext) -> i32 {
    let outcome = translate_source(&ctx).map(|()| PASS);
    finish(&ctx, outcome.or_drop(Direction::Ingress))
}

/// Replaces the alias in the destination of a packet with the real address. Runs after all other
/// programs of the tunnel interface.
#[classifier]
pub fn alias_out(ctx: TcContext) -> i32 {
    let outcome = translate_destination(&ctx).map(|()| PASS);
    finish(&ctx, outcome.or_drop(Direction::Egress))
}

#[inline(always)]
fn translate_source(ctx: &TcContext) -> Result<(), Reason> {
    // The copy that releases held fragments is made from a packet that was already translated.
    let mut tunnel = TunnelKey::default();
    if is_copy(ctx, Hook::FromOverlay) || read_tunnel_key(ctx, &mut tunnel).is_err() {
        return Ok(());
    }

    // With direct server return, the source is an external client and not an address of the peer.
    if tunnel.identity == identity::DSR {
        return Ok(());
    }
    let Some(cluster) = aliased_cluster(&tunnel.source) else {
        return Ok(());
    };

    let mut flow = Flow::default();
    let Ok(Scope::Network) = read_packet(ctx, &mut flow) else {
        return Ok(());
    };

    // An ICMP error may come from the peer's router and be about one of its pods. Each of the two
    // addresses may or may not have an alias.
    let mut alias = Address::default();
    if flow.source != flow.origin && find_alias(cluster, &flow.source, &mut alias) {
        rewrite_error_source(ctx, &flow, &alias)?;
    }

    if find_alias(cluster, &flow.origin, &mut alias) {
        let port = flow.source_port;
        rewrite(ctx, &mut flow, End::Source, &alias, port)?;
    }
    Ok(())
}

#[inline(always)]
fn translate_destination(ctx: &TcContext) -> Result<(), Reason> {
    let mut flow = Flow::default();
    let Ok(Scope::Network) = read_packet(ctx, &mut flow) else {
        return Ok(());
    };

    let mut real = Address::default();
    if find_real(&flow.destination, &mut real) {
        let port = flow.destination_port;
        rewrite(ctx, &mut flow, End::Destination, &real, port)?;
    }
    Ok(())
}
