//! The WireGuard constants that the BPF programs share with the agent.

/// Initial size of the `ENCRYPTED` map, a `BPF_MAP_TYPE_LPM_TRIE` with a [`CidrKey`](crate::CidrKey).
///
/// The map holds the underlay address of each node that is reached through WireGuard, with the
/// [node number](crate::NodeNumber) as the value. It also holds the pod CIDRs of those nodes'
/// clusters, with the value 0.
pub const ENCRYPTED_LEN: u32 = 1 << 17;

/// UDP port of WireGuard.
pub const WIREGUARD_PORT: u16 = 51_871;
/// The UDP port on which an agent confirms that it knows another node's next WireGuard key. The port
/// is used only inside WireGuard tunnels.
pub const KEY_CHECK_PORT: u16 = 51_872;
/// The UDP port of the forwarder, which carries WireGuard's datagrams through border nodes.
pub const BORDER_PORT: u16 = 51_873;

/// The firewall mark (`skb->mark`) of the encrypted packets that WireGuard sends.
pub const WIREGUARD_MARK: u32 = 0x4c42_0006;
