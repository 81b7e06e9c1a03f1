//! Plays both the client and the servers of a connection through the proxy, from a script.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, WriteHalf};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::connection::Connection;
use crate::fixture::{Client, Listener, Node, Rule, SERVER_IDENTITY, USER, backend};
use crate::rules::Rules;
use crate::sync::lock;
use crate::transport::Transport;

/// The markers that separate the turns of a script. They have the same length.
const CLIENT_MARKER: &[u8] = b"\n>>>\n";
const SERVER_MARKER: &[u8] = b"\n<<<\n";
const PAUSE_MARKER: &[u8] = b"\n...\n";

/// Later turns are ignored, so that the fuzzer spends its time on short scripts.
const MAX_TURNS: usize = 32;
/// The clock is paused, so even the shortest sleep ends only when the proxy has nothing to do.
const TURN_TIME: Duration = Duration::from_millis(1);
/// A pause is longer than the proxy's timeouts for a handshake and for protocol detection.
const PAUSE_TIME: Duration = Duration::from_secs(35);
/// How long the proxy may keep a connection after its client and its servers have left.
const RELEASE_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Clone, Copy, Debug)]
pub(super) enum Turn<'a> {
    /// The client sends these bytes.
    Client(&'a [u8]),
    /// The server that has accepted the latest connection sends these bytes.
    Server(&'a [u8]),
    Pause,
}

/// What the proxy has passed on.
pub(super) struct Transcript {
    /// The bytes that arrived on each connection from the proxy to a server.
    pub(super) at_servers: Vec<Vec<u8>>,
}

/// The client's or a server's end of a connection. It reads everything that arrives.
struct End {
    writer: WriteHalf<Transport>,
    received: Arc<Mutex<Vec<u8>>>,
    reader: JoinHandle<()>,
}

impl<'a> Turn<'a> {
    /// Splits a script at its markers. The client has the first turn, and the turn after a pause.
    pub(super) fn parse_all(script: &'a [u8]) -> Vec<Self> {
        let is_marker =
            |bytes: &[u8]| [CLIENT_MARKER, SERVER_MARKER, PAUSE_MARKER].contains(&bytes);

        let mut turns = Vec::new();
        let mut marker = CLIENT_MARKER;
        let mut rest = script;
        while turns.len() < MAX_TURNS {
            let next_marker = rest.windows(marker.len()).position(is_marker);
            let bytes = &rest[..next_marker.unwrap_or(rest.len())];

            match marker {
                SERVER_MARKER => turns.push(Self::Server(bytes)),
                PAUSE_MARKER => turns.extend([Self::Pause, Self::Client(bytes)]),
                _ => turns.push(Self::Client(bytes)),
            }

            let Some(offset) = next_marker else {
                break;
            };
            (marker, rest) = rest[offset..].split_at(marker.len());
        }
        turns
    }
}

/// Returns a runtime with a paused clock.
pub(super) fn runtime() -> Runtime {
    Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without I/O needs no resources")
}

/// Returns a policy that applies L7 rules to the client of [`connect_with_policy`].
pub(super) fn policy(layer7: Value) -> Arc<Rules> {
    let node = Node::new();
    let rules = [Rule::layer7(USER, layer7)];
    node.set_rules(backend(1).ip(), SERVER_IDENTITY, &rules, &[]);
    node.context.rules()
}

/// Connects a client to a server that has this policy.
pub(super) fn connect_with_policy(policy: &Arc<Rules>, server: Listener) -> Client {
    let node = Node::new();
    node.listen(backend(1), server);
    node.context.set_rules(policy);
    node.connect_ingress(USER)
}

/// Plays a script. `connect` sets up a proxy in front of the given server, and connects a client.
///
/// Panics if the proxy still holds the connection long after the client and the servers have left.
pub(super) fn play(turns: &[Turn<'_>], connect: impl FnOnce(Listener) -> Client) -> Transcript {
    // An input has to take the same path each time, so that a fault can be reproduced.
    fastrand::seed(0);

    runtime().block_on(async {
        let (accept, mut accepted) = tokio::sync::mpsc::channel(MAX_TURNS);
        let listener = Listener::Accepts(Arc::new(move |transport| {
            // This resets the connection if the script is over.
            let _ = accept.try_send(End::new(transport));
        }));

        let Client {
            transport,
            connection,
        } = connect(listener);
        let mut client = End::new(transport);
        let mut servers: Vec<End> = Vec::new();

        for turn in turns {
            match turn {
                Turn::Client(bytes) => client.send(bytes).await,
                Turn::Server(bytes) => {
                    if let Some(server) = servers.last_mut() {
                        server.send(bytes).await;
                    }
                }
                Turn::Pause => sleep(PAUSE_TIME).await,
            }

            sleep(TURN_TIME).await;
            while let Ok(server) = accepted.try_recv() {
                servers.push(server);
            }
        }
        drop(accepted);

        client.close().await;
        let mut at_servers = Vec::new();
        for server in servers {
            at_servers.push(server.close().await);
        }

        wait_for_release(&connection).await;
        Transcript { at_servers }
    })
}

async fn wait_for_release(connection: &Arc<Connection>) {
    let mut delay = TURN_TIME;
    while Arc::strong_count(connection) > 1 {
        assert!(
            delay < RELEASE_TIMEOUT,
            "the proxy keeps a connection whose client and servers have left"
        );
        sleep(delay).await;
        delay *= 2;
    }
}

impl End {
    fn new(transport: Transport) -> Self {
        let (mut reader, writer) = tokio::io::split(transport);
        let received = Arc::new(Mutex::new(Vec::new()));

        let reader = tokio::spawn({
            let received = Arc::clone(&received);
            async move {
                let mut chunk = Vec::with_capacity(4 << 10);
                while let Ok(1..) = reader.read_buf(&mut chunk).await {
                    lock(&received).append(&mut chunk);
                }
            }
        });
        Self {
            writer,
            received,
            reader,
        }
    }

    /// Sends as many of the bytes as the proxy takes. It may have stopped reading, or have closed
    /// the connection.
    async fn send(&mut self, bytes: &[u8]) {
        let _ = timeout(TURN_TIME, self.writer.write_all(bytes)).await;
    }

    /// Closes the connection, and returns the bytes that have arrived on it.
    async fn close(mut self) -> Vec<u8> {
        let _ = self.writer.shutdown().await;
        sleep(TURN_TIME).await;

        self.reader.abort();
        std::mem::take(&mut lock(&self.received))
    }
}
