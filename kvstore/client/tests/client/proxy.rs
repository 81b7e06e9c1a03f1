//! A TCP proxy in front of a store that can simulate failures.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Forward,
    /// Forwards with a limited bandwidth on each connection.
    Slow {
        bytes_per_second: u32,
    },
    /// Closes every connection.
    Cut,
    /// Keeps connections open, but forwards nothing.
    Silent,
}

/// Stops when dropped.
pub(crate) struct Proxy {
    address: SocketAddr,
    mode: watch::Sender<Mode>,
    forwarded: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

impl Proxy {
    /// `target` is `host:port`.
    pub(crate) async fn start(target: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (mode, modes) = watch::channel(Mode::Forward);
        let mut tasks = JoinSet::new();
        let forwarded = Arc::<AtomicUsize>::default();
        tasks.spawn(accept(
            listener,
            target.to_owned(),
            modes,
            Arc::clone(&forwarded),
        ));
        Self {
            address,
            mode,
            forwarded,
            _tasks: tasks,
        }
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Number of bytes that were forwarded to clients.
    pub(crate) fn forwarded(&self) -> usize {
        self.forwarded.load(Ordering::Relaxed)
    }

    pub(crate) fn cut(&self) {
        self.mode.send_replace(Mode::Cut);
    }

    pub(crate) fn silence(&self) {
        self.mode.send_replace(Mode::Silent);
    }

    pub(crate) fn slow_down(&self, bytes_per_second: u32) {
        self.mode.send_replace(Mode::Slow { bytes_per_second });
    }

    pub(crate) fn restore(&self) {
        self.mode.send_replace(Mode::Forward);
    }
}

async fn accept(
    listener: TcpListener,
    target: String,
    modes: watch::Receiver<Mode>,
    forwarded: Arc<AtomicUsize>,
) {
    let mut relays = JoinSet::new();
    loop {
        let (client, _) = listener.accept().await.unwrap();
        while relays.try_join_next().is_some() {}
        if *modes.borrow() == Mode::Cut {
            continue;
        }
        let Ok(server) = TcpStream::connect(&target).await else {
            continue;
        };
        let ((from_client, to_client), (from_server, to_server)) =
            (client.into_split(), server.into_split());
        relays.spawn(relay(from_client, to_server, modes.clone(), Arc::default()));
        relays.spawn(relay(
            from_server,
            to_client,
            modes.clone(),
            Arc::clone(&forwarded),
        ));
    }
}

/// Returns when one side closes the connection, or the mode is [`Mode::Cut`].
async fn relay(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut modes: watch::Receiver<Mode>,
    forwarded: Arc<AtomicUsize>,
) {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let mode = *modes.borrow_and_update();
        tokio::select! {
            changed = modes.changed() => if changed.is_err() { return },
            read = from.read(&mut buffer), if matches!(mode, Mode::Forward | Mode::Slow { .. }) => match read {
                Ok(len @ 1..) if to.write_all(&buffer[..len]).await.is_ok() => {
                    forwarded.fetch_add(len, Ordering::Relaxed);
                    if let Mode::Slow { bytes_per_second } = mode {
                        tokio::time::sleep(Duration::from_secs(len as u64) / bytes_per_second).await;
                    }
                }
                _ => return,
            },
        }
        if *modes.borrow() == Mode::Cut {
            return;
        }
    }
}
