//! Accepts gRPC clients on a Unix socket.

use std::io;
use std::sync::Arc;

use axum::serve::Listener;
use futures_util::stream::{self, Stream};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use crate::connection::Connection;

/// Connections at the same time. Each needs about 30 KB. Further ones wait in the kernel.
const MAX_CONNECTIONS: usize = 1000;

/// Accepts connections until the stream is dropped.
pub fn local_clients(
    listener: UnixListener,
) -> impl Stream<Item = io::Result<Connection<UnixStream>>> + Send {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    stream::unfold((listener, permits), |(mut listener, permits)| async {
        let permit = Arc::clone(&permits).acquire_owned().await.ok()?;
        let (stream, _) = Listener::accept(&mut listener).await;
        Some((Ok(Connection::new(stream, (), permit)), (listener, permits)))
    })
}
