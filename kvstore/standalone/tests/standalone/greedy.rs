//! Clients that request more than they read. The store must use a bounded amount of memory for them, and
//! serve others.

use std::fmt::Display;
use std::io::{self, Write};
use std::thread;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use landbridge_lab::{WAIT_TIMEOUT, wait_until};
use pb::kv_client::KvClient;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tonic::transport::Channel;

use crate::program::{Running, free_url};
use crate::wire::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, PING, RST_STREAM, SETTINGS,
    WINDOW_UPDATE, Wire, call, frame, head, page, peak_bytes, reset_peak, resident_bytes,
};

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// Number of keys `a/…`, and the size of their values. A range over all of them has 8 MiB.
const KEYS: usize = 512;
const VALUE_BYTES: usize = 16 << 10;
const MIB: usize = 1 << 20;

/// A range request for `a/`.
const ALL: &[u8] = b"\x0a\x02a/\x12\x02a0";

/// The same range in a transaction.
const IN_TXN: &[u8] = b"\x12\x0a\x0a\x08\x0a\x02a/\x12\x02a0";

/// Makes the bytes of one repetition.
type Flood<'a> = &'a dyn Fn(usize) -> Vec<u8>;

/// A store with some keys, and a well-behaved client.
struct Store {
    running: Running,
    url: String,
    runtime: Runtime,
    client: KvClient<Channel>,
    _dir: TempDir,
}

impl Store {
    fn start() -> Self {
        let (dir, url) = (tempfile::tempdir().unwrap(), free_url());
        let running = Running::start(dir.path(), &url, &[]);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let channel = runtime
            .block_on(Channel::from_shared(url.clone()).unwrap().connect())
            .unwrap();
        let client = KvClient::new(channel).max_decoding_message_size(usize::MAX);
        Self {
            running,
            url,
            runtime,
            client,
            _dir: dir,
        }
    }

    fn filled() -> Self {
        let store = Self::start();
        for n in 0..KEYS {
            store.put(&format!("a/{n:04}"), VALUE_BYTES);
        }
        store
    }

    fn put(&self, key: &str, bytes: usize) {
        let value = vec![b'v'; bytes].into();
        let request = pb::PutRequest {
            key: key.to_owned().into(),
            value,
            ..Default::default()
        };
        self.runtime
            .block_on(self.client.clone().put(request))
            .unwrap();
    }

    /// Reads all of `a/` with the well-behaved client.
    fn read(&self) -> usize {
        let request = pb::RangeRequest {
            key: "a/".into(),
            range_end: "a0".into(),
            ..Default::default()
        };
        let read =
            async { tokio::time::timeout(WAIT_TIMEOUT, self.client.clone().range(request)).await };
        self.runtime
            .block_on(read)
            .expect("other clients are blocked")
            .unwrap()
            .into_inner()
            .kvs
            .len()
    }

    /// Number of started calls of a method.
    fn started(&self, method: &str) -> usize {
        self.counted(
            "grpc_server_started_total",
            &[&format!("grpc_method=\"{method}\"")],
        )
    }

    /// Sum of a counter over all series with these labels.
    fn counted(&self, counter: &str, labels: &[&str]) -> usize {
        let page = page(&self.url, "/metrics");
        let lines = page.lines().filter(|line| line.starts_with(counter));
        let lines = lines.filter(|line| labels.iter().all(|label| line.contains(label)));
        let counts = lines.filter_map(|line| line.rsplit_once(' '));
        counts
            .map(|(_, count)| count.parse::<usize>().unwrap())
            .sum()
    }

    fn until_started(&self, method: &str, calls: usize) {
        wait_until(&format!("{calls} calls of {method} to start"), || {
            self.started(method) >= calls
        });
    }

    /// Runs `greedy`, and returns by how much the store's memory has grown meanwhile.
    fn cost<T>(&self, greedy: impl FnOnce() -> T) -> (usize, T) {
        let process = self.running.0.id();
        reset_peak(process);
        let before = resident_bytes(process);
        let done = greedy();
        (peak_bytes(process).saturating_sub(before), done)
    }
}

fn check(what: impl Display, cost: usize, limit: usize) {
    println!("{what}: {} MiB", cost / MIB);
    assert!(
        cost < limit,
        "{what}: {} MiB were used, more than {}",
        cost / MIB,
        limit / MIB
    );
}

/// Reads and discards what the server sends.
fn read_on(wire: &Wire) {
    let mut reader = wire.reader();
    thread::spawn(move || io::copy(&mut reader, &mut io::sink()));
}

fn stream(number: usize) -> u32 {
    u32::try_from(2 * number + 1).unwrap()
}

/// Requests 1.6 GiB over one connection, with small and large flow-control windows, and with and without
/// reading.
#[test]
fn unread_responses_of_one_connection_use_little_memory() {
    const CALLS: usize = 200;
    let store = Store::filled();
    for (method, wide, reads) in [
        ("Range", false, false),
        ("Range", false, true),
        ("Range", true, false),
        ("RangeStream", true, false),
        ("Txn", true, false),
    ] {
        let (path, started) = (
            format!("/etcdserverpb.KV/{method}"),
            store.started(method) + CALLS,
        );
        let message = if method == "Txn" { IN_TXN } else { ALL };
        let (cost, wire) = store.cost(|| {
            let mut wire = Wire::open(&store.url, wide);
            if reads {
                read_on(&wire);
            }
            (0..CALLS).for_each(|n| wire.send(&call(stream(n), &path, message, true)).unwrap());
            store.until_started(method, started);
            // These writes come after the responses were built.
            for _ in 0..20 {
                store.put("b", 1);
            }
            assert_eq!(store.read(), KEYS);
            wire
        });
        check(
            format!("{method}, wide {wide}, reads {reads}"),
            cost,
            200 * MIB,
        );
        drop(wire);
    }
    // A client that reads gets all responses.
    let mut wire = Wire::open(&store.url, true);
    read_on(&wire);
    (0..CALLS).for_each(|n| wire.send(&call(stream(n), RANGE, ALL, true)).unwrap());
    let sent = || {
        let page = page(&store.url, "/metrics");
        let line = page
            .lines()
            .find(|line| line.starts_with("etcd_network_client_grpc_sent_bytes_total"));
        line.unwrap()
            .rsplit_once(' ')
            .unwrap()
            .1
            .parse::<usize>()
            .unwrap()
    };
    wait_until("all responses to be sent", || {
        sent() >= CALLS * KEYS * VALUE_BYTES
    });
}

/// Requests 3 GiB over many connections. Others can write meanwhile, and read once the blocked connections
/// are closed.
#[test]
fn unread_responses_of_many_connections_use_bounded_memory() {
    const CONNECTIONS: usize = 48;
    const CALLS: usize = 8;
    let store = Store::filled();
    let (cost, wires) = store.cost(|| {
        let connect = |_| {
            let mut wire = Wire::open(&store.url, true);
            (0..CALLS).for_each(|n| wire.send(&call(stream(n), RANGE, ALL, true)).unwrap());
            wire
        };
        let wires: Vec<Wire> = (0..CONNECTIONS).map(connect).collect();
        store.until_started("Range", CONNECTIONS * CALLS);
        for _ in 0..20 {
            store.put("b", 1);
        }
        assert_eq!(store.read(), KEYS);
        wires
    });
    check("many connections", cost, 700 * MIB);
    drop(wires);
}

/// 100 streams on one connection watch 60 MiB of changes, and do not read them.
#[test]
fn unread_watches_use_little_more_memory_than_the_history() {
    const STREAMS: usize = 100;
    const CHANGES: usize = 60;
    let store = Store::start();
    // A request to watch everything from `a/` to `a0`.
    let create = b"\x0a\x08\x0a\x02a/\x12\x02a0";
    let mut wire = Wire::open(&store.url, true);
    (0..STREAMS).for_each(|n| wire.send(&call(stream(n), WATCH, create, false)).unwrap());
    store.until_started("Watch", STREAMS);
    let (cost, ()) = store.cost(|| (0..CHANGES).for_each(|_| store.put("a/large", MIB)));
    // The log and the history contain each change once or twice, without any watch.
    check("watches", cost, 400 * MIB);
}

/// Each of 50 requests has 60 MiB when decompressed, in parts that each claim to have 1 MiB.
#[test]
fn decompression_bombs_use_little_memory() {
    const CONNECTIONS: usize = 50;
    /// Amount that a client can send before it has processed the server's settings (RFC 9113, 6.9.2).
    const WINDOW: usize = 65_535;
    let store = Store::start();
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&vec![0; MIB]).unwrap();
    let part = encoder.finish().unwrap();
    let packed = part.repeat((WINDOW - 5) / part.len());
    assert!(packed.len() > 50 * part.len(), "not a decompression bomb");
    let len = u32::try_from(packed.len()).unwrap().to_be_bytes();
    let body = [&[1][..], &len, &packed].concat();
    let head = [&head(PUT)[..], b"\0\x0dgrpc-encoding\x04gzip"].concat();
    let (cost, wires) = store.cost(|| {
        let connect = |_| {
            let wire = Wire::open(&store.url, true);
            read_on(&wire);
            wire
        };
        let mut wires: Vec<Wire> = (0..CONNECTIONS).map(connect).collect();
        let send = |wires: &mut Vec<Wire>, bytes: &[u8]| {
            for wire in wires {
                wire.send(bytes).unwrap();
            }
        };
        send(&mut wires, &frame(HEADERS, END_HEADERS, 1, &head));
        // In pieces, so that all requests are in progress at the same time.
        body.chunks(16 << 10)
            .for_each(|piece| send(&mut wires, &frame(DATA, 0, 1, piece)));
        let labels = ["grpc_method=\"Put\"", "grpc_code=\"ResourceExhausted\""];
        let refused = || store.counted("grpc_server_handled_total", &labels);
        wait_until("all requests to be refused", || refused() >= CONNECTIONS);
        store.put("b", 1);
        wires
    });
    check("packed requests", cost, 40 * MIB);
    drop(wires);
}

/// The maximum number of streams, and more.
#[test]
fn many_open_streams_use_little_memory_and_block_no_other() {
    const STREAMS: usize = 20_000;
    let store = Store::start();
    let (cost, wire) = store.cost(|| {
        let mut wire = Wire::open(&store.url, false);
        read_on(&wire);
        let open = |n| frame(HEADERS, END_HEADERS, stream(n), &head(WATCH));
        // Streams above the limit are refused one by one.
        let sent = (0..STREAMS).try_for_each(|n| wire.send(&open(n)));
        println!("{sent:?}, {} watches have started", store.started("Watch"));
        store.until_started("Watch", 10_000);
        store.put("b", 1);
        wire
    });
    check("streams", cost, 500 * MIB);
    drop(wire);
}

/// Each flood may close its own connection, and has no other effect (CVE-2023-44487, CVE-2019-9512 to 9518,
/// CVE-2024-27316).
#[test]
fn floods_use_little_memory_and_block_no_other() {
    let store = Store::filled();
    let reset = |n: usize| {
        let code = 8_u32.to_be_bytes();
        [
            call(stream(n), RANGE, ALL, true),
            frame(RST_STREAM, 0, stream(n), &code),
        ]
        .concat()
    };
    let half = |n: usize| {
        let open = frame(HEADERS, END_HEADERS, stream(n), &head(RANGE));
        [open, frame(RST_STREAM, 0, stream(n), &8_u32.to_be_bytes())].concat()
    };
    // Headers that never end.
    let continued = |n: usize| match n {
        0 => frame(HEADERS, 0, 1, &head(RANGE)),
        _ => frame(
            CONTINUATION,
            0,
            1,
            &[&b"\0\x01x\x7f"[..], &[b'y'; 127]].concat(),
        ),
    };
    let nothing = |n: usize| match n {
        0 => frame(HEADERS, END_HEADERS, 1, &head(RANGE)),
        _ => frame(DATA, 0, 1, b""),
    };
    // Streams that reuse a number, and windows that exceed the maximum.
    let again = |_: usize| frame(HEADERS, END_HEADERS | END_STREAM, 1, &head(RANGE));
    let windows = |_: usize| frame(WINDOW_UPDATE, 0, 0, &0x7fff_ffff_u32.to_be_bytes());
    let floods: [(&str, Flood<'_>); 9] = [
        ("resets of requests", &reset),
        ("resets of heads", &half),
        ("pings", &|_| frame(PING, 0, 0, b"12345678")),
        ("settings", &|_| frame(SETTINGS, 0, 0, &[0, 4, 0, 1, 0, 0])),
        ("heads without end", &continued),
        ("empty frames", &nothing),
        ("one stream again and again", &again),
        ("windows", &windows),
        ("unknown frames", &|_| frame(0x7f, 0xff, 3, &[b'?'; 100])),
    ];
    for (what, flood) in floods {
        for reads in [true, false] {
            let (cost, sent) = store.cost(|| {
                let mut wire = Wire::open(&store.url, false);
                // The server may stop reading.
                wire.reader()
                    .set_write_timeout(Some(Duration::from_secs(2)))
                    .unwrap();
                if reads {
                    read_on(&wire);
                }
                let bytes: Vec<u8> = (0..50_000).flat_map(flood).collect();
                let sent = wire.send(&bytes);
                store.put("b", 1);
                assert_eq!(store.read(), KEYS);
                sent
            });
            check(format!("{what}, reads {reads}: {sent:?}"), cost, 200 * MIB);
        }
    }
}
