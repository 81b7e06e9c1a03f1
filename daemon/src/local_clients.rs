//! Accepts gRPC clients on a Unix socket.

use std::sync::Arc;
use std::{fmt, io};

use axum::serve::Listener;
use futures_util::stream::{self, Stream};
use tokio::net::unix::UCred;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use crate::connection::Connection;

/// Maximum number of concurrent connections, each of which needs about 30 KB. Further connections
/// wait in the listen backlog.
const MAX_CONNECTIONS: usize = 1000;

/// The credentials of the client process, from the kernel. Available as a request extension.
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
