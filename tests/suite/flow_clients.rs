//! Clients of the flow API that follow all flows and never read.
//!
//! `LANDBRIDGE_FLOW_CLIENTS` is their number, and `LANDBRIDGE_FLOWS` that of the packets that they do not read.

use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use landbridge_demo::Mesh;
use landbridge_lab::{Host, wait_until};

/// What a server may need for its clients and for new flows.
const MAX_GROWTH_MIB: u64 = 128;
/// Packets to a port that was used before belong to a known connection, and are not reported.
const PORTS: u32 = 60_000;

/// Lets an agent and an apiserver serve many such clients during a flood of flows.
pub(crate) fn clients_that_never_read_need_little_memory(mesh: &Mesh) {
    let node = mesh.lab.host("b1").unwrap();
    let (client, server) = (
        mesh.b.pod("client-b1").unwrap(),
        mesh.b.pod("web-b1").unwrap(),
    );
    let web = mesh.web_service("b").unwrap()[0];
    let hubble = node.data_folder().unwrap().join("hubble.sock");
    for (program, socket) in [
        ("landbridge-agent", &*hubble),
        ("landbridge-apiserver", &*mesh.b.admin_socket()),
    ] {
        let before = memory_mib(&node, program);
        let clients = number("LANDBRIDGE_FLOW_CLIENTS", 300);
        let clients: Vec<UnixStream> = (0..clients).map(|_| follow(socket).unwrap()).collect();
        client
            .host()
            .inside(|| send_packets(server.address()))
            .unwrap()
            .unwrap();
        let requests = mesh.send_requests(client.host(), web, 20).unwrap();
        assert_eq!(requests.failed(), 0, "traffic is affected: {requests}");
        let growth = memory_mib(&node, program).saturating_sub(before);
        assert!(
            growth < MAX_GROWTH_MIB,
            "{program} needs {growth} MiB for {} clients",
            clients.len()
        );
    }
}

/// `clusterctl observe` must not look as if there were no flows.
pub(crate) fn a_full_relay_is_an_error(mesh: &Mesh) {
    let mut clients = Vec::new();
    let refused = wait_until("the relay to refuse a client", || {
        clients.extend((0..64).map(|_| follow(&mesh.b.admin_socket()).unwrap()));
        let output = mesh
            .clusterctl(&["observe", "b"])
            .unwrap()
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stderr)
            .contains("64 clients read flows already")
            .then_some(output)
    });
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
}

fn number(variable: &str, default: u32) -> u32 {
    env::var(variable).map_or(default, |text| text.parse().unwrap())
}

fn memory_mib(node: &Host, program: &str) -> u64 {
    let id = node.find_process(program).unwrap();
    let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap();
    line.split_whitespace()
        .next()
        .unwrap()
        .parse::<u64>()
        .unwrap()
        / 1024
}

/// Sends packets that are all reported as flows.
fn send_packets(to: IpAddr) -> io::Result<()> {
    let packets = number("LANDBRIDGE_FLOWS", 50_000);
    for round in 0..packets.div_ceil(PORTS) {
        let socket = UdpSocket::bind(("0.0.0.0", 0))?;
        for port in 1..=PORTS.min(packets - round * PORTS) {
            // The port is closed, so that some calls return the error of an earlier packet.
            let _ = socket.send_to(b"x", SocketAddr::new(to, u16::try_from(port).unwrap_or(1)));
        }
    }
    Ok(())
}

/// Requests all flows, by HTTP/2 with the largest windows, so that only the server limits what it sends.
fn follow(socket: &Path) -> io::Result<UnixStream> {
    const SETTINGS: u8 = 4;
    const WINDOW_UPDATE: u8 = 8;
    const HEADERS: u8 = 1;
    const DATA: u8 = 0;
    const END_HEADERS: u8 = 4;
    const END_STREAM: u8 = 1;
    const MAX_WINDOW: u32 = u32::MAX >> 1;
    /// `SETTINGS_INITIAL_WINDOW_SIZE` (RFC 9113, section 6.5.2).
    const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

    let frame = |kind, flags, stream: u32, payload: &[u8]| {
        let [_, length @ ..] = u32::try_from(payload.len())
            .unwrap_or_default()
            .to_be_bytes();
        [&length[..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    };
    // RFC 7541: an index of the static table for the name, then the value.
    let header = |index: &[u8], value: &str| {
        [
            index,
            &[u8::try_from(value.len()).unwrap_or_default()],
            value.as_bytes(),
        ]
        .concat()
    };
    let headers = [
        vec![0x83, 0x86], // :method POST, :scheme http
        header(&[0x04], "/observer.Observer/GetFlows"),
        header(&[0x01], "localhost"),
        header(&[0x0f, 0x10], "application/grpc"),
        header(&[0x00, 2, b't', b'e'], "trailers"),
    ];
    // GetFlowsRequest { number: 2^21 - 1, follow: true }
    let request = [0x08, 0xff, 0xff, 0x7f, 0x18, 0x01];
    let message = [&[0, 0, 0, 0, 6][..], &request].concat();
    let mut stream = UnixStream::connect(socket)?;
    stream.set_write_timeout(Some(Duration::from_secs(10)))?;
    stream.write_all(
        &[
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            frame(
                SETTINGS,
                0,
                0,
                &[&INITIAL_WINDOW_SIZE[..], &MAX_WINDOW.to_be_bytes()].concat(),
            ),
            frame(WINDOW_UPDATE, 0, 0, &(MAX_WINDOW - 65_535).to_be_bytes()),
            frame(HEADERS, END_HEADERS, 1, &headers.concat()),
            frame(DATA, END_STREAM, 1, &message),
        ]
        .concat(),
    )?;
    Ok(stream)
}
