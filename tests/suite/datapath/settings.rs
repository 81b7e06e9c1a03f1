//! The programs load with every setting that changes them. [`kernels`](crate::kernels) repeats this on other kernels.
//!
//! Settings are constants of the programs, and the verifier skips code that they switch off.

use std::error::Error as _;

use landbridge_bpf_loader::maps::{Address, NodeConfig, Uplink};
use landbridge_bpf_loader::{Attachment, Datapath, DatapathOptions, Feature, Kernel};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, by_size};

use super::fixture::{one_node, options};

const DIRECT: u32 = NodeConfig::DIRECT;
const MASQUERADE: u32 = NodeConfig::MASQUERADE;
const XDP: u32 = NodeConfig::XDP;
const HOST_SOCKETS_ONLY: u32 = NodeConfig::HOST_SOCKETS_ONLY;
/// Enables the memory barriers of arm64, so that the verifier checks them on any machine.
const BARRIERS: u32 = NodeConfig::WEAK_MEMORY_ORDER;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Families {
    Ipv4,
    Ipv6,
    Both,
}

#[derive(Clone, Copy, Debug)]
struct Settings {
    flags: u32,
    families: Families,
    uplinks: usize,
    /// `--tc`: filters of a clsact qdisc, also if the kernel has tcx.
    is_clsact: bool,
}

impl Settings {
    const fn new(flags: u32, families: Families, uplinks: usize, is_clsact: bool) -> Self {
        Self {
            flags,
            families,
            uplinks,
            is_clsact,
        }
    }

    fn options(self, node: &Host) -> DatapathOptions {
        let mut options = options(node, 1);
        let [v4, v6] = node.node_addresses().unwrap().underlay().map(Address::from);
        let (config, none) = (&mut options.config, Address::default());
        let mut uplink = Uplink {
            masquerade: v4,
            masquerade6: v6,
            interface: 0,
        };
        match self.families {
            Families::Ipv4 => {
                (config.router6, config.health6, uplink.masquerade6) = (none, none, none);
            }
            Families::Ipv6 => {
                (config.router, config.health, uplink.masquerade) = (none, none, none);
            }
            Families::Both => {}
        }
        config.uplinks[..self.uplinks].fill(uplink);
        config.flags = self.flags;
        // The second uplink is the loopback interface, which has the index 1.
        config.tailscale_interface = u32::from(self.uplinks == 2);
        options.uplink_interfaces = ["eth0", "lo"]
            .into_iter()
            .take(self.uplinks)
            .map(str::to_owned)
            .collect();
        options.attachment = self.is_clsact.then_some(Attachment::Clsact);
        options
    }
}

/// Each routing, with and without masquerading, for each IP family. The other settings take turns.
const ALL: [Settings; 14] = [
    Settings::new(MASQUERADE | XDP | BARRIERS, Families::Both, 2, false),
    Settings::new(
        DIRECT | MASQUERADE | HOST_SOCKETS_ONLY | XDP,
        Families::Both,
        2,
        true,
    ),
    Settings::new(MASQUERADE, Families::Both, 1, true),
    Settings::new(DIRECT | MASQUERADE | BARRIERS, Families::Both, 1, false),
    Settings::new(BARRIERS, Families::Both, 1, false),
    Settings::new(DIRECT, Families::Both, 1, false),
    Settings::new(
        MASQUERADE | HOST_SOCKETS_ONLY | BARRIERS,
        Families::Ipv4,
        1,
        false,
    ),
    Settings::new(DIRECT | MASQUERADE, Families::Ipv4, 1, false),
    Settings::new(0, Families::Ipv4, 0, true),
    Settings::new(DIRECT | XDP | BARRIERS, Families::Ipv4, 2, false),
    Settings::new(
        MASQUERADE | XDP | NodeConfig::GENEVE,
        Families::Ipv6,
        1,
        false,
    ),
    Settings::new(DIRECT | MASQUERADE | BARRIERS, Families::Ipv6, 2, false),
    Settings::new(HOST_SOCKETS_ONLY, Families::Ipv6, 0, false),
    Settings::new(DIRECT, Families::Ipv6, 1, true),
];

/// How many instructions the verifier may count for a program. The kernel's own limit is a million.
const INSTRUCTION_BUDGET: u32 = 25_000;

fn assert_programs_load(all: &[Settings]) {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("settings");
    let kernel = Kernel::probe().unwrap();
    println!("Linux {}, without: {:?}", kernel.release, kernel.missing);
    for settings in all {
        let open = || {
            let mut datapath = Datapath::open(&settings.options(&node))?;
            datapath.attach_faults().map(|()| datapath)
        };
        let datapath = node
            .inside(open)
            .unwrap()
            .unwrap_or_else(|error| panic!("{settings:?}: {error}\n{:?}", error.source()));
        assert_eq!(
            datapath.attachment() == Attachment::Tcx,
            kernel.has(Feature::TcxLinks) && !settings.is_clsact
        );
        let counts = datapath.verified_instructions().unwrap();
        assert_eq!(
            counts.len(),
            if settings.flags & XDP == 0 { 55 } else { 57 }
        );
        println!(
            "{settings:?}: the largest program is {:?}",
            counts.iter().max_by_key(|(_, count)| count).unwrap()
        );
        // XDP does in one program what tc does in five.
        let budget = |name: &str| {
            if name == "xdp_uplink" {
                2 * INSTRUCTION_BUDGET
            } else {
                INSTRUCTION_BUDGET
            }
        };
        assert!(
            counts
                .iter()
                .all(|(name, count)| (1..budget(name)).contains(count)),
            "{settings:?}: {counts:?}"
        );
    }
}

#[test]
fn every_program_stays_within_the_instruction_budget() {
    assert_programs_load(by_size(&ALL[..5], &ALL));
}

mod guest {
    use super::*;

    /// For virtual machines, where each load takes seconds. The first two settings have nearly all
    /// code between them.
    #[test]
    fn the_verifier_accepts_all_programs() {
        assert_programs_load(by_size(&ALL[..2], &ALL));
    }
}
