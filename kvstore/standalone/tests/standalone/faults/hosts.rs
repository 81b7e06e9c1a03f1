//! Members on hosts of a lab, each with its own cable and small disk. The clients run on another host.
//!
//! ```text
//! a1  member 0, disk ─┐
//! a2  member 1, disk ─┼─ switch ─ a4  clients
//! a3  member 2, disk ─┘
//! ```
//!
//! A member that is cut off here also loses its clients. Packets are lost, while the relays on loopback only
//! delay them.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use landbridge_lab::{Direction, Host, Impairment, Lab, LabName, LabSpec, Link, Share};
use rustix::mount::{MountFlags, mount};

use super::processes::{DISK, Environment, Sockets};
use crate::plan::{Fault, Kind, MEMBERS, Target};

/// Each run has all of these faults.
pub(crate) const KINDS: [Kind; 5] = [
    Fault::Kill,
    Fault::CutOff,
    Fault::FullDisk,
    Fault::Pause,
    one_way,
];

/// Impairment of one member's cable, during the whole run.
const BAD_CABLE: Impairment = Impairment {
    delay: Duration::from_millis(5),
    loss: Share::percent(1),
    ..Impairment::NONE
};

/// The file that fills a disk.
const BALLAST: &str = "ballast";

/// A leader that receives nothing, or a member that can send nothing.
fn one_way(target: Target) -> Fault {
    match target {
        Target::Leader => Fault::Deaf(target),
        Target::Member(_) => Fault::Mute(target),
    }
}

/// Fills a disk.
fn fill(ballast: &Path) {
    let mut ballast = File::create(ballast).unwrap();
    let full = loop {
        if let Err(error) = ballast.write_all(&[1; 4096]) {
            break error;
        }
    };
    assert_eq!(full.kind(), ErrorKind::StorageFull);
}

/// A lab with a host for each member, and one for the clients.
pub(crate) fn lab() -> (Lab, Host) {
    let spec = LabSpec::new(LabName::unique("faults").unwrap());
    let lab = Lab::start(spec.with_clusters(1, 4, 0)).unwrap();
    let clients = lab.host("a4").unwrap();
    (lab, clients)
}

/// Members on hosts of a lab. Does not own the lab.
pub(crate) struct Hosts {
    members: Vec<(Host, Link)>,
    /// The member with the bad cable.
    badly_wired: usize,
}

impl Hosts {
    pub(crate) fn new(lab: &Lab, seed: u64) -> Self {
        let member = |number| {
            let name = format!("a{}", number + 1);
            let host = lab.host(&name).unwrap();
            // The lab unmounts it.
            let disk = host.data_folder().unwrap().join(DISK);
            fs::create_dir(&disk).unwrap();
            mount(
                "landbridge-faults",
                &disk,
                "tmpfs",
                MountFlags::empty(),
                Some(c"size=64m,mode=0700"),
            )
            .unwrap();
            (host, lab.link(&name).unwrap())
        };
        let badly_wired = fastrand::Rng::with_seed(seed).usize(..MEMBERS);
        Self {
            members: (0..MEMBERS).map(member).collect(),
            badly_wired,
        }
    }

    fn ballast(&self, member: usize) -> PathBuf {
        self.folder(member).join(DISK).join(BALLAST)
    }
}

impl Environment for Hosts {
    fn sockets(&self, member: usize) -> Sockets {
        let [address, _] = self.members[member].0.addresses().unwrap();
        let peer = SocketAddr::new(address, 2380);
        Sockets {
            client: SocketAddr::new(address, 2379),
            peer,
            advertised: peer,
        }
    }

    fn folder(&self, member: usize) -> PathBuf {
        self.members[member].0.data_folder().unwrap()
    }

    fn command(&self, member: usize, program: &str) -> Command {
        self.members[member].0.command(program).unwrap()
    }

    fn strike(&self, fault: Fault, member: usize) {
        let link = &self.members[member].1;
        let set = match fault {
            Fault::CutOff(_) => link.set_both(Impairment::CUT),
            Fault::Mute(_) => link.cut(Direction::Outbound),
            Fault::Deaf(_) => link.cut(Direction::Inbound),
            Fault::FullDisk(_) => return fill(&self.ballast(member)),
            _ => unreachable!("{fault:?} cannot be simulated by hosts"),
        };
        set.unwrap();
    }

    fn mend(&self) {
        for (number, (_, link)) in self.members.iter().enumerate() {
            let impairment = if number == self.badly_wired {
                BAD_CABLE
            } else {
                Impairment::NONE
            };
            link.set_both(impairment).unwrap();
            match fs::remove_file(self.ballast(number)) {
                Err(error) if error.kind() != ErrorKind::NotFound => panic!("{error}"),
                _ => {}
            }
        }
    }
}
