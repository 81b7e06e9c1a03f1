//! Programs that run on single frames, without a node.

use std::time::Duration;

use landbridge_bpf_loader::maps::{
    Address, ConnectionEntry, ConnectionKey, MAX_UPLINKS, NodeConfig, Uplink,
};
use landbridge_bpf_loader::{Build, MapSizes, Trial};
use rustix::time::{ClockId, clock_gettime};

use super::fixture::{SHIFT, SIZES};

/// The interface that programs run on: the loopback, which exists in every network namespace.
pub(super) const INTERFACE: u32 = 1;
pub(super) const ROUTER: Address = Address::from_ipv4([10, 1, 1, 1]);
pub(super) const HEALTH: Address = Address::from_ipv4([10, 1, 1, 2]);
pub(super) const ROUTER6: Address = v6(1, 1);
pub(super) const HEALTH6: Address = v6(1, 2);
/// The largest packet for a tunnel over IPv4. Small, because the test packets are small.
pub(super) const OVERLAY_MTU: u32 = 200;
/// The tunnel port, which pods may not use. Test packets use it often.
pub(super) const OVERLAY_PORT: u16 = 82;

/// The address of a pod in a cluster.
pub(super) const fn v6(cluster: u8, last: u8) -> Address {
    Address([0xfd, 0, 0, 0, 0, 0, 0, cluster, 0, 0, 0, 0, 0, 0, 0, last])
}

/// The constants of the node.
pub(super) fn config() -> NodeConfig {
    NodeConfig {
        router: ROUTER,
        health: HEALTH,
        router6: ROUTER6,
        health6: HEALTH6,
        overlay_mtu: OVERLAY_MTU,
        overlay_port: OVERLAY_PORT.into(),
        overlay_interface: 5,
        cluster: 1,
        cluster_shift: SHIFT,
        ..NodeConfig::default()
    }
}

/// The interface that programs run on as an uplink with this masquerading address.
pub(super) fn uplinks(masquerade: impl Into<Address>) -> [Uplink; MAX_UPLINKS] {
    Uplink {
        interface: INTERFACE,
        masquerade: masquerade.into(),
        ..Uplink::NONE
    }
    .alone()
}

/// Loads the programs with a connection map without free slots: all look as if another CPU were writing them.
pub(super) fn without_room_for_connections(config: NodeConfig) -> Trial {
    let mut trial = Trial::load(
        Build::Released,
        config,
        &MapSizes {
            connections: 1,
            ..SIZES
        },
    )
    .unwrap();
    let taken = ConnectionEntry {
        expires_at: i32::MAX.cast_unsigned(),
        ..ConnectionEntry::default()
    };
    // There are a thousand slots, and the hash selects one at random.
    for number in 0..100_000u32 {
        let [a, b, c, d] = number.to_be_bytes();
        let (source_port, destination_port) = ([a, b], [c, d]);
        let key = ConnectionKey {
            source_port,
            destination_port,
            ..ConnectionKey::default()
        };
        // Most insertions fail.
        let _ = trial.maps.connections().upsert(&key, &taken);
    }
    trial
}

/// The monotonic clock, as the programs read it.
pub(super) fn now() -> Duration {
    let time = clock_gettime(ClockId::Monotonic);
    Duration::new(
        time.tv_sec.try_into().unwrap(),
        time.tv_nsec.try_into().unwrap(),
    )
}
