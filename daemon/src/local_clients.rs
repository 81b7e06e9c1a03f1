//! Accepts gRPC clients on a Unix socket.

use std::sync::Arc;
use std::{fmt, io};

use axum::serve::Listener;
use futures_util::stream::{self, Stream};
use tokio::net::unix::UCred;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use crate::connection::Connection;

/// Connections at the same time. Each needs about 30 KB. Further ones wait in the kernel.
const MAX_CONNECTIONS: usize = 1000;

/// The process that has connected, as the kernel names it. Requests have it as an extension.
#[derive(Clone, Copy, Debug)]
pub struct LocalClient(Option<UCred>);

impl fmt::Display for LocalClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(process) = self.0 else {
            return f.write_str("an unknown process");
        };
        write!(
            f,
            "uid {}, pid {}",
            process.uid(),
            process.pid().unwrap_or_default()
        )
    }
}

/// Accepts connections until the stream is dropped.
pub fn local_clients(
    listener: UnixListener,
) -> impl Stream<Item = io::Result<Connection<UnixStream, LocalClient>>> + Send {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    stream::unfold((listener, permits), |(mut listener, permits)| async {
        let permit = Arc::clone(&permits).acquire_owned().await.ok()?;
        let (stream, _) = Listener::accept(&mut listener).await;
        let client = LocalClient(stream.peer_cred().ok());
        Some((
            Ok(Connection::new(stream, client, permit)),
            (listener, permits),
        ))
    })
}
