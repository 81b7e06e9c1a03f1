//! Prevents processes on the node from binding `NodePorts`. Such a process would receive no
//! traffic, because the traffic goes to the service's backends.

use aya_ebpf::{
    helpers::{bpf_get_netns_cookie, bpf_set_retval},
    macros::cgroup_sock_addr,
    programs::SockAddrContext,
};
use landbridge_bpf_maps::ServiceKey;

use crate::config::{has_socket_errors, is_in_node_port_range, namespace};
use crate::hooks::sockets::{Family, PROCEED, REFUSE, SocketAddress};
use crate::services::is_service;

const EADDRINUSE: i32 = 98;

#[cgroup_sock_addr(bind4)]
pub fn bind4(ctx: SockAddrContext) -> i32 {
    check_bind(&ctx, Family::V4)
}

#[cgroup_sock_addr(bind6)]
pub fn bind6(ctx: SockAddrContext) -> i32 {
    check_bind(&ctx, Family::V6)
}

/// Refuses a bind to the `NodePort` of a service in the node's network namespace. Pods may use these ports.
#[inline(always)]
fn check_bind(ctx: &SockAddrContext, family: Family) -> i32 {
    let SocketAddress { address, port } = SocketAddress::read(ctx.sock_addr, family);
    // SAFETY: the kernel passes a valid context.
    let protocol = unsafe { (*ctx.sock_addr).protocol } as u8;
    let mut key = ServiceKey {
        address,
        port,
        protocol,
        scope: ServiceKey::INTERNAL,
    };

    // SAFETY: the kernel passes a valid context, which is the helper's only argument.
    if !is_in_node_port_range(key.port)
        || unsafe { bpf_get_netns_cookie(ctx.sock_addr.cast()) } != namespace()
    {
        return PROCEED;
    }

    // A bind to `0.0.0.0` or `::` covers all node IPs. Because `::` also accepts IPv4 traffic, such
    // a bind is checked against the IPv4 `NodePorts` as well.
    let mut ipv4_wildcard_key = ServiceKey {
        address: ServiceKey::NODE_PORT,
        ..key
    };
    let is_ipv6_wildcard = address == ServiceKey::NODE_PORT6;
    if is_service(&mut key) == 0 && !(is_ipv6_wildcard && is_service(&mut ipv4_wildcard_key) != 0) {
        return PROCEED;
    }

    if has_socket_errors() {
        // SAFETY: the helper takes only an integer argument.
        unsafe { bpf_set_retval(-EADDRINUSE) };
    }
    REFUSE
}
