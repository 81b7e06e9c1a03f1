//! Clients that disappear without closing their connections, as after a cable was unplugged. The store must
//! free their resources.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Direction, Host, Lab, LabName, LabSpec, wait_until};

use crate::program::{Running, free_url};
use crate::wire::{DATA, END_HEADERS, HEADERS, PING, Wire, call, frame, head, open_sockets, page};

const CLIENTS: usize = 5;
/// Flag of a reply to a ping.
const ACK: u8 = 1;
/// Replies after which a client counts as alive.
const PINGS: usize = 3;

/// Replies to pings, and counts them.
fn reply_to_pings(mut tcp: TcpStream, answered: &AtomicUsize) -> io::Result<()> {
    loop {
        let mut begin = [0; 9];
        tcp.read_exact(&mut begin)?;
        let [a, b, c, kind, flags, ..] = begin;
        let mut payload = vec![0; usize::try_from(u32::from_be_bytes([0, a, b, c])).unwrap()];
        tcp.read_exact(&mut payload)?;
        if kind == PING && flags & ACK == 0 {
            tcp.write_all(&frame(PING, ACK, 0, &payload))?;
            answered.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn watches(server: &Host, url: &str) -> usize {
    let page = server.inside(|| page(url, "/metrics")).unwrap();
    let line = page
        .lines()
        .find(|line| line.starts_with("etcd_debugging_mvcc_watcher_total "));
    line.unwrap().rsplit_once(' ').unwrap().1.parse().unwrap()
}

#[test]
fn only_unreachable_clients_are_disconnected() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab =
        Lab::start(LabSpec::new(LabName::unique("gone").unwrap()).with_clusters(2, 1, 0)).unwrap();
    let (server, client) = (lab.host("a1").unwrap(), lab.host("b1").unwrap());
    let url = format!("http://{}:2379", server.addresses().unwrap()[0]);
    let mut command = server
        .command(env!("CARGO_BIN_EXE_landbridge-kvstore"))
        .unwrap();
    command.env_clear().stdin(Stdio::null());
    let data = tempfile::tempdir().unwrap();
    let pings = [
        "--grpc-keepalive-interval",
        "1s",
        "--grpc-keepalive-timeout",
        "5s",
    ];
    let store = Running::start_program(command, data.path(), &url, &free_url(), &pings);
    let process = store.0.id();

    let answered: Vec<Arc<AtomicUsize>> = (0..3 * CLIENTS).map(|_| Arc::default()).collect();
    let wires: Vec<Wire> = answered
        .iter()
        .enumerate()
        .map(|(n, answered)| {
            let mut wire = client.inside(|| Wire::open(&url, true)).unwrap();
            // One third watches, one third is in the middle of a request, and one third is idle.
            match n % 3 {
                0 => wire
                    .send(&call(
                        1,
                        "/etcdserverpb.Watch/Watch",
                        b"\x0a\x03\x0a\x01k",
                        false,
                    ))
                    .unwrap(),
                1 => {
                    let put = head("/etcdserverpb.KV/Put");
                    wire.send(&frame(HEADERS, END_HEADERS, 1, &put)).unwrap();
                    wire.send(&frame(DATA, 0, 1, b"\0\0\x10\0\0\x0a")).unwrap();
                }
                _ => {}
            }
            let (reader, answered) = (wire.reader(), Arc::clone(answered));
            thread::spawn(move || reply_to_pings(reader, &answered));
            wire
        })
        .collect();
    wait_until("the watches to be created", || {
        watches(&server, &url) == CLIENTS
    });
    let lives = |answered: &Arc<AtomicUsize>| answered.load(Ordering::Relaxed) >= PINGS;
    wait_until("replies of all clients to pings", || {
        answered.iter().all(lives)
    });
    // May include connections for metrics.
    let open = open_sockets(process);

    for direction in Direction::BOTH {
        lab.link("b1").unwrap().cut(direction).unwrap();
    }
    wait_until("the connections to be closed", || {
        open_sockets(process) + wires.len() <= open
    });
    assert_eq!(watches(&server, &url), 0);
    lab.link("b1").unwrap().clear().unwrap();
    wait_until("a new connection", || {
        client
            .inside(|| TcpStream::connect(url.trim_start_matches("http://")).is_ok())
            .unwrap()
    });
    drop(wires);
    drop(store);
    lab.remove().unwrap();
}
