//! Ten thousand connections of clients that send little or nothing.

use std::io::Write;
use std::net::TcpStream;

use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use landbridge_lab::wait_until;
use pb::kv_client::KvClient;
use rustix::process::{Resource, getrlimit, setrlimit};
use tonic::transport::Channel;

use crate::program::{Running, free_url};
use crate::wire::{open_files, resident_bytes};

const CONNECTIONS: usize = 10_000;
/// Maximum memory for a connection: its buffers, and the state of HTTP/2.
const CONNECTION_BYTES: usize = 64 << 10;

/// What clients send before they become idle: nothing, half of a request, an HTTP/2 preface, and a preface
/// with an incomplete frame.
const FIRST_BYTES: [&[u8]; 4] = [
    b"",
    b"GET /health HT",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\xff\xff\x01\x04\0\0\0\x01only a little",
];

#[test]
fn ten_thousand_idle_connections_use_little_memory_and_block_no_other() {
    // The store inherits the limit.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        rustix::process::Rlimit {
            current: limit.maximum,
            maximum: limit.maximum,
        },
    )
    .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let url = free_url();
    let store = Running::start(dir.path(), &url, &[]);
    let process = store.0.id();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let client = runtime
        .block_on(Channel::from_shared(url.clone()).unwrap().connect())
        .unwrap();
    let put = |value: &str| {
        let request = pb::PutRequest {
            key: "k".into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        runtime
            .block_on(KvClient::new(client.clone()).put(request))
            .map(|_| ())
    };
    put("before").unwrap();
    let (before, files) = (resident_bytes(process), open_files(process));

    let address = url.trim_start_matches("http://");
    let mut idle = Vec::new();
    for bytes in FIRST_BYTES.iter().cycle().take(CONNECTIONS) {
        let mut connection = TcpStream::connect(address).unwrap();
        // The store closes connections above its limit.
        let _ = connection.write_all(bytes);
        idle.push(connection);
    }
    put("meanwhile").unwrap();
    let held = open_files(process).saturating_sub(files);
    let taken = resident_bytes(process).saturating_sub(before);
    println!("{held} of {CONNECTIONS} connections are open, and use {taken} bytes");
    assert!(
        taken <= held.max(1_000) * CONNECTION_BYTES,
        "{taken} bytes for {held} connections"
    );

    // Closed connections make room for new ones.
    drop(idle);
    let connect = async || -> Result<(), Box<dyn std::error::Error>> {
        let channel = Channel::from_shared(url.clone())?.connect().await?;
        KvClient::new(channel)
            .range(pb::RangeRequest {
                key: "k".into(),
                ..Default::default()
            })
            .await?;
        Ok(())
    };
    wait_until("a new connection", || runtime.block_on(connect()));
    put("after").unwrap();
}
