//! Constants of the node, written by the loader and then frozen. The verifier removes code that they disable.

use aya_ebpf::{Global, helpers::bpf_redirect_neigh};
use landbridge_bpf_maps::{Address, MAX_UPLINKS, NodeConfig, Uplink};

#[unsafe(no_mangle)]
static CONFIG: Global<NodeConfig> = Global::new(NodeConfig {
    router: Address([0; 16]),
    health: Address([0; 16]),
    router6: Address([0; 16]),
    health6: Address([0; 16]),
    uplinks: Uplink::NONE.alone(),
    overlay_interface: 0,
    overlay_mtu: 0,
    overlay_port: 0,
    cluster: 0,
    cluster_shift: 16,
    flags: 0,
    masquerade_ports: [0; 2],
    node_ports: [0; 2],
    tailscale_interface: 0,
    ticks_per_second: 0,
    netns_cookie: 0,
});

/// Reads one field of the node configuration. Copying the whole struct would use too much of the
/// 512-byte BPF stack.
macro_rules! config {
    ($field:ident) => {{
        let config: *const NodeConfig = (&raw const CONFIG).cast();
        // SAFETY: `Global` is transparent, and the loader wrote the whole value. The read is volatile,
        // because otherwise the compiler would use the initial value above.
        unsafe { (&raw const (*config).$field).read_volatile() }
    }};
}

/// Reads an address from the node configuration as four 32-bit words. Reading it byte by byte would
/// take 16 instructions, each of which needs its own stack space.
macro_rules! address {
    ($field:ident) => {{
        let config: *const NodeConfig = (&raw const CONFIG).cast();
        // SAFETY: the pointer refers to the `CONFIG` static, and `Address` has the size and the
        // alignment of `[u32; 4]`.
        Address::from_words(unsafe {
            (&raw const (*config).$field)
                .cast::<[u32; 4]>()
                .read_volatile()
        })
    }};
}

/// Returns the bit offset of the cluster ID within a security identity.
#[inline(always)]
pub fn cluster_shift() -> u32 {
    config!(cluster_shift)
}

#[inline(always)]
pub fn overlay_interface() -> u32 {
    config!(overlay_interface)
}

/// Reads one field of an uplink's configuration. The uplink number must be below [`MAX_UPLINKS`].
macro_rules! uplink {
    ($number:expr, $field:ident as $kind:ty) => {{
        let config: *const NodeConfig = (&raw const CONFIG).cast();
        const _: () = assert!(MAX_UPLINKS.is_power_of_two());
        // SAFETY: the pointer refers to the `CONFIG` static, and the mask keeps the index within
        // the array.
        unsafe {
            let uplinks = (&raw const (*config).uplinks).cast::<Uplink>();
            let uplink = uplinks.add($number as usize & (MAX_UPLINKS - 1));
            (&raw const (*uplink).$field)
                .cast::<$kind>()
                .read_volatile()
        }
    }};
}

/// Returns the interface index of the uplink at position `number` in the node configuration, or 0
/// if there is no such uplink.
#[inline(always)]
pub fn uplink_interface(number: u32) -> u32 {
    uplink!(number, interface as u32)
}

/// Returns the position of an interface among the node's configured uplinks. Falls back to the
/// first uplink if the interface is not an uplink.
#[inline(always)]
pub fn uplink_number(interface: u32) -> u32 {
    (1..MAX_UPLINKS as u32)
        .find(|number| uplink_interface(*number) == interface)
        .unwrap_or_default()
}

/// Whether an interface is an uplink, which leads to other nodes or to external hosts.
#[inline(always)]
pub fn is_uplink(interface: u32) -> bool {
    (0..MAX_UPLINKS as u32).any(|number| uplink_interface(number) == interface)
}

/// Returns the index of the uplink that belongs to Tailscale, if there is one.
#[inline(always)]
pub fn tailscale_interface() -> Option<u32> {
    Some(config!(tailscale_interface)).filter(|index| *index != 0)
}

/// Returns the size in bytes of the largest packet that fits into a tunnel over IPv4, or 0 if the
/// MTU check is disabled.
#[inline(always)]
pub fn overlay_mtu() -> u32 {
    config!(overlay_mtu)
}

/// Returns the tunnel's UDP port, to which pods may not send, or 0 if that restriction is off.
#[inline(always)]
pub fn overlay_port() -> u32 {
    config!(overlay_port)
}

/// Whether socket programs can choose the error code that the application gets.
#[inline(always)]
pub fn has_socket_errors() -> bool {
    config!(flags) & NodeConfig::EPERM_ONLY == 0
}

/// Whether the processor reorders loads and stores. See [`NodeConfig::WEAK_MEMORY_ORDER`].
#[inline(always)]
pub fn has_weak_memory_order() -> bool {
    config!(flags) & NodeConfig::WEAK_MEMORY_ORDER != 0
}

/// Whether socket-level load balancing applies only to the node's own sockets, and not to pods.
#[inline(always)]
pub fn is_for_host_sockets_only() -> bool {
    config!(flags) & NodeConfig::HOST_SOCKETS_ONLY != 0
}

/// The kernel's `HZ`; 0 if it is unknown.
#[inline(always)]
pub fn ticks_per_second() -> u32 {
    config!(ticks_per_second)
}

/// Cookie of the node's own network namespace.
#[inline(always)]
pub fn namespace() -> u64 {
    config!(netns_cookie)
}

/// Whether pods of other nodes are reached without tunnels.
#[inline(always)]
pub fn is_direct() -> bool {
    config!(flags) & NodeConfig::DIRECT != 0
}

/// Whether kube-proxy also runs on the node. See [`NodeConfig::BESIDE_KUBE_PROXY`].
#[inline(always)]
pub fn is_beside_kube_proxy() -> bool {
    config!(flags) & NodeConfig::BESIDE_KUBE_PROXY != 0
}

/// Whether the node may still have pods of another CNI. See [`NodeConfig::MIGRATION`].
#[inline(always)]
pub fn is_migrating() -> bool {
    config!(flags) & NodeConfig::MIGRATION != 0
}

/// Whether another CNI manages pod addresses and routes. See [`NodeConfig::CHAINED`].
#[inline(always)]
pub fn is_chained() -> bool {
    config!(flags) & NodeConfig::CHAINED != 0
}

/// Whether the tunnel uses Geneve instead of VXLAN.
#[inline(always)]
pub fn is_geneve() -> bool {
    config!(flags) & NodeConfig::GENEVE != 0
}

/// The ID of the node's cluster.
#[inline(always)]
pub fn cluster() -> u32 {
    config!(cluster)
}

/// Whether pod traffic that leaves the cluster is masqueraded.
#[inline(always)]
pub fn is_masquerading() -> bool {
    config!(flags) & NodeConfig::MASQUERADE != 0
}

/// The masquerading address of an uplink for an IP version; `::` if there is none.
#[inline(always)]
pub fn masquerade_address(uplink: u32, version: u8) -> Address {
    // Read the address as words, which takes fewer instructions and less stack than bytes.
    Address::from_words(if version == 4 {
        uplink!(uplink, masquerade as [u32; 4])
    } else {
        uplink!(uplink, masquerade6 as [u32; 4])
    })
}

/// Whether an address is the masquerading address of an uplink.
#[inline(always)]
pub fn is_masquerade_address(address: &Address, version: u8) -> bool {
    (0..MAX_UPLINKS as u32).any(|number| {
        uplink_interface(number) != 0 && *address == masquerade_address(number, version)
    })
}

/// Returns the first and last port of the source port range for masquerading.
#[inline(always)]
pub fn masquerade_ports() -> [u16; 2] {
    NodeConfig::ports_of(config!(masquerade_ports))
}

/// Whether a port, in network byte order, may be a `NodePort`.
#[inline(always)]
pub fn is_in_node_port_range(port: [u8; 2]) -> bool {
    NodeConfig::is_node_port(node_ports(), port)
}

#[inline(always)]
pub fn node_ports() -> [u16; 2] {
    config!(node_ports)
}

/// Redirects the packet out of an uplink, letting the kernel resolve the next hop.
#[inline(always)]
pub fn to_underlay(interface: u32) -> i32 {
    // SAFETY: `bpf_redirect_neigh` accepts a null next hop, and then looks up the route itself.
    unsafe { bpf_redirect_neigh(interface, core::ptr::null_mut(), 0, 0) as i32 }
}

/// The IPv4 address that this node's pods use as their default gateway.
#[inline(always)]
pub fn router() -> Address {
    address!(router)
}

/// The IPv6 address that this node's pods use as their default gateway.
#[inline(always)]
pub fn router6() -> Address {
    address!(router6)
}

/// Returns the default gateway of this node's pods for IP version 4 or 6.
#[inline(always)]
pub fn router_of(version: u8) -> Address {
    if version == 4 { router() } else { router6() }
}

/// Whether an address is the pods' gateway, or the address for health probes.
#[inline(always)]
pub fn is_of_this_node(address: &Address) -> bool {
    if address.is_ipv4() {
        *address == address!(router) || *address == address!(health)
    } else {
        *address == address!(router6) || *address == address!(health6)
    }
}

/// Whether `address` is the address at which this node answers health probes from other nodes.
#[inline(always)]
pub fn is_health_address(address: &Address) -> bool {
    *address
        == if address.is_ipv4() {
            address!(health)
        } else {
            address!(health6)
        }
}
