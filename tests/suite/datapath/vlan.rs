//! Packets with the tag of a VLAN, at the uplink and from pods.

use std::net::UdpSocket;

use landbridge_bpf_loader::maps::{Direction, Reason};
use landbridge_lab::Host;
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{Routing, wait_until};
use super::masquerade::{start, world};
use super::packets::{Ip, UDP, udp};

/// Bytes of both MAC addresses in a frame.
const ADDRESSES_LEN: usize = 12;
const TAG: [u8; 4] = [0x81, 0, 0, 5];
const PORT: u16 = 7_000;

/// The words that follow `key` in what `ip` prints.
fn word_after(host: &Host, arguments: &str, key: &str) -> String {
    let output = host.run("ip", arguments.split(' ')).unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let mut words = text.split_whitespace().skip_while(|word| *word != key);
    words
        .nth(1)
        .unwrap_or_else(|| panic!("no {key} in {text}"))
        .to_owned()
}

#[test]
fn pods_neither_receive_nor_send_packets_of_a_vlan() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mesh = start("vlan", 1, Routing::Overlay);
    let (wan, pod) = (mesh.lab.host("wan").unwrap(), &mesh.a.pods[0]);
    let node = mesh.a.host.node_addresses().unwrap().underlay()[0];
    let interface = word_after(&wan, &format!("route get {node}"), "dev");
    let mac = word_after(&mesh.a.host, "link show eth0", "link/ether");
    let mac: Vec<u8> = mac
        .split(':')
        .map(|byte| u8::from_str_radix(byte, 16).unwrap())
        .collect();

    let server = pod
        .host
        .inside(|| UdpSocket::bind((pod.address, PORT)))
        .unwrap()
        .unwrap();
    server
        .set_read_timeout(Some(std::time::Duration::from_secs(5)))
        .unwrap();
    let frame = |text: &[u8]| {
        let mut frame = Ip::new(world()[0], pod.address, UDP).frame(&udp(PORT, PORT, text));
        frame[..mac.len()].copy_from_slice(&mac);
        frame
    };
    let mut tagged = frame(b"tagged");
    tagged.splice(ADDRESSES_LEN..ADDRESSES_LEN, TAG);
    // The second time, the flow of the other packets is cached.
    for _ in 0..2 {
        wan.send_frame(&interface, &tagged).unwrap();
        wan.send_frame(&interface, &frame(b"plain")).unwrap();
        let mut received = [0; 16];
        let len = server
            .recv(&mut received)
            .unwrap_or_else(|error| panic!("{error} {}", mesh.a.drops()));
        assert_eq!(&received[..len], b"plain");
    }

    let mut tagged = Ip::new(pod.address, world()[0], UDP).frame(&udp(PORT, PORT, b"tagged"));
    tagged.splice(ADDRESSES_LEN..ADDRESSES_LEN, TAG);
    pod.host.send_frame("eth0", &tagged).unwrap();
    wait_until("the pod's packet is dropped", || {
        mesh.a
            .packets(Reason::UNSUPPORTED_PROTOCOL, Direction::Egress)
            == 1
    });
}
