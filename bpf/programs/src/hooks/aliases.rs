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
use landbridge_bpf_maps::{Address, Direction, FlowKey, Hook, Reason, identity};
use landbridge_bpf_verdict::{Flow, Scope, flow_cache::read_flow_key};

use crate::packet::fragments::is_copy;
use crate::packet::frame::{Linear, OrDrop, PASS, finish, read_packet};
use crate::packet::rewrite::{End, rewrite, rewrite_error_source, rewrite_plain_ipv4};
use crate::packet::tunnel::read_key;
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
    if is_copy(ctx, Hook::FromOverlay) {
        return Ok(());
    }
    let Some(tunnel) = read_key(ctx.skb.skb) else {
        return Ok(());
    };

    // With direct server return, the source is an external client and not an address of the peer.
    if tunnel.identity == identity::DSR {
        return Ok(());
    }
    let Some(cluster) = aliased_cluster(&tunnel.source) else {
        return Ok(());
    };

    let mut alias = Address::default();
    let mut key = FlowKey::default();
    if is_plain_ipv4(ctx, &mut key) {
        if find_alias(cluster, &key.source, &mut alias) {
            rewrite_plain_ipv4(ctx, key.protocol, End::Source, &key.source, &alias)?;
        }
        return Ok(());
    }

    let mut flow = Flow::default();
    let Ok(Scope::Network) = read_packet(ctx, &mut flow) else {
        return Ok(());
    };

    // An ICMP error may come from the peer's router and be about one of its pods. Each of the two
    // addresses may or may not have an alias.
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
    let mut real = Address::default();
    let mut key = FlowKey::default();
    if is_plain_ipv4(ctx, &mut key) {
        if find_real(&key.destination, &mut real) {
            rewrite_plain_ipv4(ctx, key.protocol, End::Destination, &key.destination, &real)?;
        }
        return Ok(());
    }

    let mut flow = Flow::default();
    let Ok(Scope::Network) = read_packet(ctx, &mut flow) else {
        return Ok(());
    };

    if find_real(&flow.destination, &mut real) {
        let port = flow.destination_port;
        rewrite(ctx, &mut flow, End::Destination, &real, port)?;
    }
    Ok(())
}

/// Reads the addresses of a packet into `key`, if it is an ordinary TCP or UDP packet over IPv4.
/// Most packets are, and the full parser would make these programs 50 % slower.
#[inline(always)]
fn is_plain_ipv4(ctx: &TcContext, key: &mut FlowKey) -> bool {
    read_flow_key(&Linear::of(ctx), key).is_some_and(|headers| headers.version == 4)
}
