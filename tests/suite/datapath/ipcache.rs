//! The programs find the identity of each address that the loader has written.

use std::collections::BTreeMap;

use landbridge_bpf_loader::maps::{Address, IpcacheEntry, NodeNumber, identity};
use landbridge_bpf_loader::{Build, Trial, TrialPacket};
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::SIZES;
use super::trial;

/// A distinct address for each number.
fn address(is_ipv4: bool, number: u32) -> Address {
    let [a, b, c, d] = number.to_be_bytes();
    if is_ipv4 {
        Address::from_ipv4([10, b, c, d])
    } else {
        Address([0xfd, 0x10, 0, a, 0, b, 0, c, 0, 0, 0, 0, 0, 0, 0, d])
    }
}

/// The identity that the programs find for an address.
fn found(trial: &Trial, address: Address) -> u32 {
    let tunnel = Some((0, address));
    trial
        .run(
            "lookup_tunnel_source",
            &TrialPacket {
                tunnel,
                ..TrialPacket::new(&[0; 14])
            },
        )
        .unwrap()
        .mark
}

#[test]
fn programs_find_every_address_of_a_full_map() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let versions: [fn(u32) -> bool; 3] = [|_| true, |_| false, |number| number % 2 == 0];
    for is_ipv4 in versions {
        let mut trial = Trial::load(Build::Trial(None), trial::config(), &SIZES).unwrap();
        let mut expected = BTreeMap::new();
        // Each round replaces a third of the addresses, and gives another third new identities.
        for round in 0..4 {
            let gone: Vec<Address> = expected.keys().copied().step_by(3).collect();
            trial.maps.ipcache().remove_all(&gone).unwrap();
            expected.retain(|address, _| !gone.contains(address));
            let moved: Vec<Address> = expected.keys().copied().step_by(2).collect();
            let new = (0..).map(|number| address(is_ipv4(number), round << 16 | number));
            let missing = SIZES.ipcache as usize - expected.len();
            let changes = moved
                .into_iter()
                .chain(new.take(missing))
                .zip(identity::FIRST_ALLOCATED + (round << 16)..);
            let changes: Vec<(Address, IpcacheEntry)> = changes
                .map(|(address, identity)| {
                    (
                        address,
                        IpcacheEntry {
                            identity,
                            node: NodeNumber(1),
                        },
                    )
                })
                .collect();
            trial.maps.ipcache().upsert_all(&changes).unwrap();
            expected.extend(changes);
            assert_eq!(trial.maps.ipcache().entries().unwrap(), expected);
            for (address, entry) in &expected {
                assert_eq!(
                    found(&trial, *address),
                    entry.identity,
                    "{address:?} in round {round}"
                );
            }
            for address in gone {
                assert_eq!(
                    found(&trial, address),
                    identity::WORLD,
                    "{address:?} in round {round}"
                );
            }
        }
    }
}
