//! Upgrades from pins of another schema version, older or newer.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use landbridge_bpf_loader::maps::{Address, Reason, SCHEMA};
use landbridge_bpf_loader::{Build, Datapath};
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{
    Mesh, connect, echo_server, one_node, open_datapath, options, version_folder, wait_until,
};

/// Stops the traffic at the end of the test, also if it fails.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn the_old_programs_run_until_the_new_maps_are_filled() {
    take_over_from(SCHEMA - 1);
}

#[test]
fn so_do_the_newer_ones_in_a_rollback() {
    take_over_from(SCHEMA + 1);
}

fn take_over_from(schema: u32) {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let Mesh {
        lab: _lab,
        mut a,
        b,
    } = Mesh::start("older", 1);
    let to = echo_server(&b.pods[0].host, b.pods[0].address);
    let mut stream = connect(&a.pods[0].host, to).unwrap();
    let (host, options, pod) = (a.host.clone(), a.options.clone(), a.pods[0].clone());
    let (ipcache, cidrs) = (
        a.datapath.ipcache().entries().unwrap(),
        a.datapath.cidrs().entries().unwrap(),
    );
    let (endpoints, nodes) = (
        a.datapath.endpoints().entries().unwrap(),
        a.datapath.nodes().entries().unwrap(),
    );
    drop(a);
    let (done, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    let older = options.pins.join(format!("v{schema}"));
    thread::scope(|scope| {
        let _end = End(&done);
        scope.spawn(|| {
            let mut byte = [0];
            while !done.load(Ordering::Relaxed) {
                stream.write_all(&[7]).unwrap();
                stream.read_exact(&mut byte).unwrap();
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        let goes_on = || {
            let start = rounds.load(Ordering::Relaxed);
            wait_until("traffic continues", || {
                rounds.load(Ordering::Relaxed) > start + 100
            });
        };
        fs::rename(version_folder(&options.pins), &older).unwrap();
        // Two processes, because the first one may end before it has filled the maps.
        for _ in 0..2 {
            let mut datapath = host.inside(|| Datapath::open(&options)).unwrap().unwrap();
            assert!(datapath.is_preparing());
            host.inside(|| datapath.attach_endpoint(&pod.interface))
                .unwrap()
                .unwrap();
            assert_eq!(datapath.endpoints().entries().unwrap().len(), 0, "new maps");
            assert!(!datapath.counts().unwrap().is_empty(), "counters are kept");
            goes_on();
        }
        let mut datapath = host.inside(|| Datapath::open(&options)).unwrap().unwrap();
        for (address, entry) in &ipcache {
            datapath.ipcache().upsert(address, entry).unwrap();
        }
        for (prefix, entry) in &cidrs {
            datapath.cidrs().upsert(prefix, entry).unwrap();
        }
        for (number, node) in &nodes {
            datapath.nodes().set(*number, *node).unwrap();
        }
        for (address, endpoint) in &endpoints {
            datapath.endpoints().upsert(address, endpoint).unwrap();
        }
        host.inside(|| datapath.take_over()).unwrap().unwrap();
        assert!(!datapath.is_preparing() && !older.exists());
        goes_on();
        // The programs use the new maps now.
        datapath.endpoints().remove(&pod.address.into()).unwrap();
        wait_until("the pod is unknown", || {
            datapath
                .counts()
                .unwrap()
                .iter()
                .any(|counter| counter.reason == Reason::INVALID_SOURCE)
        });
        datapath
            .endpoints()
            .upsert(&pod.address.into(), &endpoints[&Address::from(pod.address)])
            .unwrap();
        goes_on();
    });
    // The next process finds no old pins.
    assert!(
        !host
            .inside(|| Datapath::open(&options))
            .unwrap()
            .unwrap()
            .is_preparing()
    );
}

#[test]
fn a_rollback_drops_maps_with_another_meaning_and_programs_that_it_does_not_have() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, host) = one_node("newer");
    let options = options(&host, 1);
    drop(open_datapath(&host, Build::Released));
    let (current, newer) = (
        version_folder(&options.pins),
        options.pins.join(format!("v{}", SCHEMA + 1)),
    );
    let inode = |version: &Path, map| fs::metadata(version.join("maps").join(map)).unwrap().ino();
    let maps = |version| ["METRICS", "MASQUERADE"].map(|map| inode(version, map));
    fs::rename(&current, &newer).unwrap();
    let before = maps(&newer);
    fs::rename(
        newer.join("kept/METRICS-1"),
        newer.join(format!("kept/METRICS-{}", SCHEMA + 1)),
    )
    .unwrap();
    let links = fs::read_dir(newer.join("cgroup"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap();
    fs::rename(links.path().join("bind4"), links.path().join("listen4")).unwrap();

    let mut datapath = host.inside(|| Datapath::open(&options)).unwrap().unwrap();
    let after = maps(&current);
    assert!(after[0] != before[0] && after[1] == before[1]);
    let has = |program| {
        current
            .join("cgroup")
            .join(links.file_name())
            .join(program)
            .exists()
    };
    assert!(has("listen4"), "until the maps are filled");
    host.inside(|| datapath.take_over()).unwrap().unwrap();
    assert!(has("bind4") && !has("listen4") && !newer.exists());
}
