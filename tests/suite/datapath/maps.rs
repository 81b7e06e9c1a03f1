//! The maps as the agent uses them: entries are read back as written, also by the next process.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Instant;

use landbridge_bpf_loader::maps::{
    Address, AliasedNode, Backend, BlockEntry, BlockKey, CidrKey, Endpoint, Fault, FaultTarget,
    IPV4_PREFIX_BITS, IpcacheEntry, NodeEntry, NodeNumber, PolicySet, SCHEMA, ServiceKey,
    ServiceSettings,
};
use landbridge_bpf_loader::{Datapath, DatapathError, MapError, MapSizes};
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{SIZES, address, ip, one_node, options, version_folder};

/// The number of services in a large cluster.
const SERVICES: u32 = 20_000;

fn service(last: u8) -> ServiceKey {
    ServiceKey {
        address: address(Ipv4Addr::new(10, 96, 0, last)),
        port: [0, 80],
        protocol: 6,
        scope: 0,
    }
}

fn pod(number: u16) -> Address {
    let [high, low] = number.to_be_bytes();
    address(Ipv4Addr::new(10, 1, high, low))
}

fn numbered(service: u32) -> ServiceSettings {
    ServiceSettings {
        service,
        ..ServiceSettings::default()
    }
}

fn backends(first: u8, count: u8) -> Vec<Backend> {
    let backend = |number| Backend::new(address(Ipv4Addr::new(10, 1, 1, number)), [0, 80], 1);
    (first..first + count).map(backend).collect()
}

#[test]
fn entries_are_read_back_by_the_next_process() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("maps");
    let options = options(&node, 1);
    let open = || node.inside(|| Datapath::open(&options)).unwrap().unwrap();
    let mut datapath = open();
    let entry = |identity| IpcacheEntry {
        identity,
        node: NodeNumber(3),
    };
    let (one, two) = (
        address(Ipv4Addr::new(10, 1, 1, 1)),
        address(Ipv4Addr::new(10, 1, 1, 2)),
    );

    let mut ipcache = datapath.ipcache();
    ipcache.upsert(&one, &entry(300)).unwrap();
    ipcache.upsert(&two, &entry(301)).unwrap();
    ipcache.upsert(&one, &entry(302)).unwrap();
    assert_eq!(ipcache.get(&one).unwrap(), Some(entry(302)));
    assert!(ipcache.remove(&two).unwrap());
    assert!(!ipcache.remove(&two).unwrap(), "it is gone");
    assert_eq!(ipcache.get(&two).unwrap(), None);

    // `get` matches exact prefixes, not the longest one.
    let cidr = |len, last| CidrKey {
        prefix_len: IPV4_PREFIX_BITS + len,
        address: address(Ipv4Addr::new(10, last, 0, 0)),
    };
    let mut cidrs = datapath.cidrs();
    cidrs.upsert(&cidr(8, 0), &entry(400)).unwrap();
    cidrs.upsert(&cidr(16, 1), &entry(401)).unwrap();
    assert_eq!(cidrs.get(&cidr(16, 1)).unwrap(), Some(entry(401)));
    assert_eq!(cidrs.get(&cidr(16, 2)).unwrap(), None);
    assert_eq!(
        cidrs.entries().unwrap(),
        BTreeMap::from([(cidr(8, 0), entry(400)), (cidr(16, 1), entry(401))])
    );
    assert!(!cidrs.remove(&cidr(24, 0)).unwrap() && cidrs.remove(&cidr(8, 0)).unwrap());

    let block = (
        BlockKey::new(PolicySet(3), cidr(8, 0)),
        BlockEntry {
            outside: 500,
            mesh: 501,
        },
    );
    datapath.ip_blocks().upsert(&block.0, &block.1).unwrap();
    datapath.routers().upsert(&one, &one).unwrap();

    let there = NodeEntry {
        underlay: one,
        cluster: 2,
        renumbered_bits: 0,
        mtu: 0,
    };
    datapath.nodes().set(NodeNumber(5), there).unwrap();
    datapath.nodes().set(NodeNumber(6), there).unwrap();
    datapath.nodes().clear(NodeNumber(6)).unwrap();
    for number in [0, SIZES.nodes] {
        let error = datapath.nodes().set(NodeNumber(number), there).unwrap_err();
        assert!(
            matches!(
                error,
                MapError::NoSuchEntry {
                    map: "NODES",
                    last: 63,
                    ..
                }
            ),
            "{error:?}"
        );
    }

    let (fault, target) = (
        Fault {
            deadline: 7,
            loss: 1000,
            flags: Fault::TO,
            ..Fault::default()
        },
        FaultTarget::cluster(2),
    );
    datapath.faults().upsert(&1, &fault).unwrap();
    datapath.fault_targets().upsert(&target, &2).unwrap();

    let mut services = datapath.services();
    services
        .set(service(1), numbered(11), &backends(1, 3))
        .unwrap();
    services.set(service(2), numbered(12), &[]).unwrap();
    services
        .set(service(3), numbered(13), &backends(9, 1))
        .unwrap();
    services
        .set(service(1), numbered(11), &backends(5, 2))
        .unwrap();
    assert!(services.remove(&service(3)).unwrap() && !services.remove(&service(3)).unwrap());
    let expected = BTreeMap::from([
        (service(1), (numbered(11), backends(5, 2))),
        (service(2), (numbered(12), vec![])),
    ]);
    assert_eq!(services.entries().unwrap(), expected);

    drop(datapath);
    let mut datapath = open();
    assert_eq!(
        datapath.ipcache().entries().unwrap(),
        BTreeMap::from([(one, entry(302))])
    );
    assert_eq!(
        datapath.cidrs().entries().unwrap(),
        BTreeMap::from([(cidr(16, 1), entry(401))])
    );
    assert_eq!(
        datapath.ip_blocks().entries().unwrap(),
        BTreeMap::from([block])
    );
    assert_eq!(
        datapath.routers().entries().unwrap(),
        BTreeMap::from([(one, one)])
    );
    assert_eq!(
        datapath.nodes().entries().unwrap(),
        BTreeMap::from([(NodeNumber(5), there)])
    );
    assert_eq!(
        datapath.faults().entries().unwrap(),
        BTreeMap::from([(1, fault)])
    );
    assert_eq!(
        datapath.fault_targets().entries().unwrap(),
        BTreeMap::from([(target, 2)])
    );
    // It also knows which parts of the arrays are in use.
    for last in 10..30 {
        datapath
            .services()
            .set(service(last), numbered(1), &backends(last, 4))
            .unwrap();
    }
    let entries = datapath.services().entries().unwrap();
    assert_eq!(entries[&service(1)], (numbered(11), backends(5, 2)));
    assert!((10..30).all(|last| entries[&service(last)].1 == backends(last, 4)));
}

#[test]
fn many_services_are_written_at_once_and_read_back() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("many");
    let mut options = options(&node, 1);
    options.sizes = MapSizes {
        services: 1 << 15,
        backends: 1 << 17,
        tables: 1 << 15,
        ..SIZES
    };
    let open = || node.inside(|| Datapath::open(&options)).unwrap().unwrap();
    let mut datapath = open();
    let key = |number: u32| ServiceKey {
        address: address(Ipv4Addr::from(0x0a60_0000 + number)),
        ..service(0)
    };
    let runs: Vec<Vec<Backend>> = (0..SERVICES)
        .map(|number| {
            // Every tenth service has a Maglev table.
            let weight = if number % 10 == 0 { 3 } else { 1 };
            let mut run = backends(u8::try_from(number % 200).unwrap(), 3);
            run[0].weight = weight;
            run
        })
        .collect();
    let all: BTreeMap<_, _> = (0..SERVICES)
        .zip(&runs)
        .map(|(number, run)| (key(number), (numbered(number), run.as_slice())))
        .collect();
    let begin = Instant::now();
    datapath.services().load(&all).unwrap();
    println!(
        "{SERVICES} services with 3 backends each, written in {:?}",
        begin.elapsed()
    );
    let begin = Instant::now();
    for number in 0..1000 {
        datapath
            .services()
            .set(key(number), numbered(number), &runs[number as usize])
            .unwrap();
    }
    println!("one change takes {:?}", begin.elapsed() / 1000);
    drop(datapath);

    let mut datapath = open();
    let read = datapath.services().entries().unwrap();
    let read: BTreeMap<_, _> = read
        .iter()
        .map(|(key, (settings, run))| (*key, (*settings, run.as_slice())))
        .collect();
    assert!(read == all);
    for number in 0..SERVICES {
        assert!(datapath.services().remove(&key(number)).unwrap());
    }
    // All space is free again.
    let one: Vec<Backend> = (0..1 << 17)
        .map(|number| Backend {
            address: key(number).address,
            ..backends(1, 1)[0]
        })
        .collect();
    datapath
        .services()
        .set(service(1), numbered(1), &one)
        .unwrap();
}

#[test]
fn every_prefix_of_many_is_read_once() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("prefixes");
    let mut options = options(&node, 1);
    options.sizes = MapSizes {
        cidrs: 1 << 13,
        ..SIZES
    };
    let mut datapath = node.inside(|| Datapath::open(&options)).unwrap().unwrap();
    assert_eq!(datapath.cidrs().entries().unwrap(), BTreeMap::new());
    // More than one batch, and some prefixes contain others.
    let prefixes = (0..3000u32).map(|number| {
        let len = IPV4_PREFIX_BITS + if number % 3 == 0 { 16 } else { 24 };
        let third = if number % 3 == 0 { 0 } else { number & 0xff };
        let address = address(Ipv4Addr::from(
            (10 << 24) + ((number % 200) << 16) + (third << 8),
        ));
        (
            CidrKey {
                prefix_len: len,
                address,
            },
            IpcacheEntry {
                identity: number,
                node: NodeNumber(1),
            },
        )
    });
    let prefixes: BTreeMap<_, _> = prefixes.collect();
    assert!(prefixes.len() > 2000, "{}", prefixes.len());
    for (prefix, entry) in &prefixes {
        datapath.cidrs().upsert(prefix, entry).unwrap();
    }
    assert!(datapath.cidrs().entries().unwrap() == prefixes);
}

#[test]
fn errors_name_the_full_map_and_its_size() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("full");
    let mut options = options(&node, 1);
    options.sizes = MapSizes {
        endpoints: 4,
        cidrs: 4,
        services: 4,
        backends: 8,
        tables: 16,
        ..SIZES
    };
    let mut datapath = node.inside(|| Datapath::open(&options)).unwrap().unwrap();
    let at = |last| address(Ipv4Addr::new(10, 1, 1, last));
    let error = (0..=4)
        .find_map(|last| {
            datapath
                .endpoints()
                .upsert(&at(last), &Endpoint::default())
                .err()
        })
        .unwrap();
    assert!(
        error
            .to_string()
            .starts_with("the map ENDPOINTS is full with 4 entries"),
        "{error}"
    );
    let prefix = |last| CidrKey {
        prefix_len: 128,
        address: at(last),
    };
    let entry = IpcacheEntry::default();
    let error = (0..=4)
        .find_map(|last| datapath.cidrs().upsert(&prefix(last), &entry).err())
        .unwrap();
    assert!(
        error
            .to_string()
            .starts_with("the map CIDRS is full with 4 entries"),
        "{error}"
    );

    // Two tables of 8 groups each: a new table is written beside the old one.
    let weighted = [
        Backend {
            weight: 2,
            ..backends(1, 1)[0]
        },
        backends(2, 1)[0],
    ];
    let mut services = datapath.services();
    for _ in 0..20 {
        services.set(service(1), numbered(1), &weighted).unwrap();
    }
    services.set(service(2), numbered(1), &weighted).unwrap();
    let error = services
        .set(service(3), numbered(1), &weighted)
        .unwrap_err();
    assert!(
        matches!(
            error,
            MapError::Full {
                map: "MAGLEV",
                size: 16
            }
        ),
        "{error:?}"
    );
    assert!(services.remove(&service(2)).unwrap());
    assert!(services.remove(&service(1)).unwrap());
    services
        .set(service(1), numbered(1), &backends(1, 5))
        .unwrap();
    let error = services
        .set(service(1), numbered(1), &backends(1, 6))
        .unwrap_err();
    assert!(
        matches!(
            error,
            MapError::Full {
                map: "BACKENDS",
                size: 8
            }
        ),
        "{error:?}"
    );
    assert_eq!(
        services.entries().unwrap()[&service(1)].1,
        backends(1, 5),
        "the old backends stay"
    );
    for last in 2..5 {
        services.set(service(last), numbered(1), &[]).unwrap();
    }
    let error = services
        .set(service(5), numbered(1), &backends(1, 1))
        .unwrap_err();
    assert!(
        matches!(
            error,
            MapError::Full {
                map: "SERVICES",
                size: 4
            }
        ),
        "{error:?}"
    );
    assert!(services.remove(&service(2)).unwrap());
    services
        .set(service(5), numbered(1), &backends(1, 3))
        .unwrap();
}

#[test]
fn a_pinned_map_of_another_shape_is_refused() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("shape");
    let options = options(&node, 1);
    let open = |options: &_| node.inside(|| Datapath::open(options)).unwrap();
    drop(open(&options).unwrap());
    let maps = version_folder(&options.pins).join("maps");
    std::fs::rename(maps.join("CONNECTED"), maps.join("BACKENDS")).unwrap();
    let error = open(&options).unwrap_err();
    assert!(
        matches!(&error, DatapathError::MapMismatch { path, .. } if path.ends_with("BACKENDS")),
        "{error:?}"
    );

    Datapath::remove(&options.pins).unwrap();
    drop(open(&options).unwrap());
}

/// This is most useful with pages of 16 KiB: `cargo xtask test --kernel 6.12 --arch arm64`.
#[test]
fn the_smallest_event_ring_is_reused_with_any_page_size() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("pages");
    let mut options = options(&node, 1);
    options.sizes.events = 4096;

    let open = || node.inside(|| Datapath::open(&options)).unwrap().unwrap();
    println!("pages have {} bytes", rustix::param::page_size());
    drop(open());
    assert!(!open().is_preparing(), "the second start replaces the maps");
}

#[test]
fn resized_maps_replace_the_old_ones_after_they_are_filled() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("resized");
    let mut options = options(&node, 1);
    let open = |options: &_| node.inside(|| Datapath::open(options)).unwrap().unwrap();
    let mut datapath = open(&options);
    datapath
        .ipcache()
        .upsert(&pod(1), &IpcacheEntry::default())
        .unwrap();
    drop(datapath);
    // The next process may want yet another size, before the maps are filled.
    for policy in [2048, 4096, 4096] {
        options.sizes.policy = policy;
        let mut datapath = open(&options);
        assert!(datapath.is_preparing());
        assert_eq!(datapath.ipcache().entries().unwrap().len(), 0);
    }
    let mut datapath = open(&options);
    datapath
        .ipcache()
        .upsert(&pod(2), &IpcacheEntry::default())
        .unwrap();
    node.inside(|| datapath.take_over()).unwrap().unwrap();
    drop(datapath);
    let mut datapath = open(&options);
    assert!(!datapath.is_preparing());
    assert_eq!(
        datapath
            .ipcache()
            .entries()
            .unwrap()
            .into_keys()
            .collect::<Vec<_>>(),
        [pod(2)]
    );
    assert_eq!(std::fs::read_dir(&options.pins).unwrap().count(), 1);
}

#[test]
fn maps_grow_with_their_entries_and_keep_their_size_in_the_next_process() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("growth");
    let mut options = options(&node, 1);
    let MapSizes {
        ipcache,
        services,
        backends: all_backends,
        tables,
        sockets,
        ..
    } = MapSizes::default();
    options.sizes = MapSizes {
        ipcache,
        services,
        backends: all_backends,
        tables,
        sockets,
        ..SIZES
    };
    let open = || {
        node.inside(|| Datapath::open_growing(&options))
            .unwrap()
            .unwrap()
    };
    let mut datapath = open();
    // So many that some are in `IPCACHE_REST`.
    let first = u16::try_from(datapath.reserved().ipcache).unwrap();
    let entry = |number: u16| {
        (
            pod(number),
            IpcacheEntry {
                identity: number.into(),
                node: NodeNumber(3),
            },
        )
    };
    datapath
        .ipcache()
        .upsert_all(&(0..first).map(entry).collect::<Vec<_>>())
        .unwrap();
    datapath
        .services()
        .set(service(1), numbered(1), &backends(1, 3))
        .unwrap();
    let sockets = datapath.take_sockets().unwrap();

    assert!(
        node.inside(|| datapath.grow(&options.sizes))
            .unwrap()
            .unwrap()
    );
    assert_eq!(sockets.translation(1).unwrap(), None);
    let (address, value) = entry(first);
    datapath.ipcache().upsert(&address, &value).unwrap();
    datapath
        .services()
        .set(service(2), numbered(2), &backends(4, 2))
        .unwrap();
    drop(datapath);

    let mut datapath = open();
    assert!(!datapath.is_preparing() && *datapath.reserved() == options.sizes);
    for (address, value) in (0..=first).map(entry) {
        assert_eq!(datapath.ipcache().get(&address).unwrap(), Some(value));
    }
    let expected = [
        (service(1), (numbered(1), backends(1, 3))),
        (service(2), (numbered(2), backends(4, 2))),
    ];
    assert_eq!(datapath.services().entries().unwrap(), expected.into());
    drop(datapath);

    // An upgrade keeps the map that the programs write. The others start small, and grow before they are used.
    std::fs::rename(
        version_folder(&options.pins),
        options.pins.join(format!("v{}", SCHEMA - 1)),
    )
    .unwrap();
    let mut datapath = open();
    assert_eq!(
        (datapath.reserved().sockets, datapath.reserved().ipcache),
        (options.sizes.sockets, first.into())
    );
    assert!(
        node.inside(|| datapath.grow(&options.sizes))
            .unwrap()
            .unwrap()
            && datapath.is_preparing()
    );
    node.inside(|| datapath.take_over()).unwrap().unwrap();
    assert_eq!(std::fs::read_dir(&options.pins).unwrap().count(), 1);
}

#[test]
fn the_maps_of_nodes_grow_together_and_keep_their_entries() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("morenodes");
    let mut options = options(&node, 1);
    options.sizes.nodes = MapSizes::default().nodes;
    let opened = node.inside(|| Datapath::open_growing(&options));
    let mut datapath = opened.unwrap().unwrap();

    let address = pod(1);
    let cidr = CidrKey {
        prefix_len: 128,
        address,
    };
    let entry = NodeEntry {
        underlay: address,
        ..NodeEntry::default()
    };
    let last_number = NodeNumber(options.sizes.nodes - 1);
    assert!(datapath.nodes().set(last_number, entry).is_err());

    datapath.nodes().set(NodeNumber(1), entry).unwrap();
    datapath.routers().upsert(&address, &address).unwrap();
    datapath.encrypted().upsert(&cidr, &1).unwrap();
    let cidr_entry = IpcacheEntry::default();
    datapath.cidrs().upsert(&cidr, &cidr_entry).unwrap();
    let aliased = AliasedNode::default();
    datapath.aliased_nodes().upsert(&address, &aliased).unwrap();

    let has_grown = node.inside(|| datapath.grow(&options.sizes));
    assert!(has_grown.unwrap().unwrap());
    datapath.nodes().set(last_number, entry).unwrap();

    let nodes = [(NodeNumber(1), entry), (last_number, entry)];
    assert_eq!(datapath.nodes().entries().unwrap(), nodes.into());
    assert_eq!(datapath.routers().get(&address).unwrap(), Some(address));
    assert_eq!(datapath.encrypted().get(&cidr).unwrap(), Some(1));
    assert_eq!(datapath.cidrs().get(&cidr).unwrap(), Some(cidr_entry));
    assert_eq!(
        datapath.aliased_nodes().get(&address).unwrap(),
        Some(aliased)
    );
}

#[test]
fn many_entries_can_be_written_as_one_change() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("together");
    let options = options(&node, 1);
    let mut datapath = node.inside(|| Datapath::open(&options)).unwrap().unwrap();
    let before = datapath.generation();
    let many = |count| {
        (0..count)
            .map(|number| (pod(number), IpcacheEntry::default()))
            .collect::<Vec<_>>()
    };
    let entries = many(50);
    let keys: Vec<_> = entries.iter().map(|(key, _)| *key).collect();
    datapath
        .change(|tables| {
            assert_eq!(
                tables.generation(),
                before + 1,
                "the flow cache is invalid during the change"
            );
            tables.ipcache().upsert_all(&entries).unwrap();
            tables.ipcache().remove(&pod(7)).unwrap();
            // One of these is already removed.
            tables.ipcache().remove_all(&keys[5..10]).unwrap();
        })
        .unwrap();
    assert_eq!(datapath.generation(), before + 2);
    assert_eq!(datapath.ipcache().entries().unwrap().len(), 45);
    let too_many = many(u16::try_from(SIZES.ipcache).unwrap() + 1);
    let (written, error) = datapath.ipcache().upsert_all(&too_many).unwrap_err();
    assert!(
        matches!(error, MapError::Full { map: "IPCACHE", .. }),
        "{error}"
    );
    let found = datapath.ipcache().entries().unwrap();
    assert!(
        written > 0
            && too_many[..written]
                .iter()
                .all(|(key, _)| found.contains_key(key))
    );
}

#[test]
fn errors_name_what_is_missing() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("missing");
    let good = options(&node, 1);
    let open = |options: &_| node.inside(|| Datapath::open(options)).unwrap();
    let mut wrong = good.clone();
    wrong.overlay_interface = "lb_none".to_owned();
    let error = open(&wrong).unwrap_err().to_string();
    assert_eq!(
        error,
        r#"cannot find interface "lb_none" in this network namespace"#
    );
    let mut wrong = good.clone();
    wrong.cgroup = "/proc/none".into();
    let error = open(&wrong).unwrap_err().to_string();
    assert!(
        error.starts_with("cannot open cgroup /proc/none"),
        "{error}"
    );
    let mut wrong = good.clone();
    wrong.pins = node.data_folder().unwrap();
    let error = open(&wrong).unwrap_err().to_string();
    assert!(error.contains("cannot create the maps"), "{error}");
    let mut datapath = open(&good).unwrap();
    let error = node
        .inside(|| datapath.attach_endpoint("lxc-none"))
        .unwrap()
        .unwrap_err()
        .to_string();
    assert_eq!(
        error,
        r#"cannot find interface "lxc-none" in this network namespace"#
    );
}

#[test]
fn a_recreated_interface_gets_new_programs() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("anew");
    let options = options(&node, 1);
    let mut datapath = node.inside(|| Datapath::open(&options)).unwrap().unwrap();
    let make = || ip(&node, "link add lxc.1 type veth peer name other\n");
    let programs = || {
        let output = node
            .run("ip", ["-d", "link", "show", "dev", "lxc.1"])
            .unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    make();
    let attach = |datapath: &mut Datapath| {
        node.inside(|| datapath.attach_endpoint("lxc.1"))
            .unwrap()
            .unwrap();
    };
    let attached = |datapath: &Datapath| {
        node.inside(|| datapath.attached_endpoints())
            .unwrap()
            .unwrap()
    };
    attach(&mut datapath);
    attach(&mut datapath);
    assert_eq!(attached(&datapath), ["lxc.1"], "{}", programs());
    ip(&node, "link del lxc.1\n");
    assert_eq!(attached(&datapath), [""; 0]);
    make();
    assert_eq!(attached(&datapath), [""; 0]);
    attach(&mut datapath);
    assert_eq!(attached(&datapath), ["lxc.1"]);
    // The next process removes the links of the deleted interface.
    drop(datapath);
    let mut datapath = node.inside(|| Datapath::open(&options)).unwrap().unwrap();
    let links = std::fs::read_dir(version_folder(&options.pins).join("endpoints"))
        .unwrap()
        .count();
    assert_eq!((attached(&datapath), links), (vec!["lxc.1".to_owned()], 1));
    datapath.detach_endpoint("lxc.1").unwrap();
    datapath.detach_endpoint("lxc.1").unwrap();
    assert_eq!(attached(&datapath), [""; 0]);
}
