//! Copies bytes between a client and a server, without looking at them.

use std::io;
use std::time::Duration;

use landbridge_proxy_contract::events::Details;
use tokio::io::{AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::time::sleep;

use super::Side;
use crate::authorization::{Traffic, authorize};
use crate::connection::{Connection, Grant};
use crate::transport::{PeerState, SharedTransport, Stream as _};

/// The size of the copy buffer for each direction of a tunnelled connection.
const BUFFER_BYTES: usize = 16 << 10;
/// How often the proxy checks whether a client or server that has sent a FIN has since reset its
/// connection.
const HALF_CLOSED_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Forwards a connection whose protocol the L7 rules cannot inspect, if the policy allows that.
pub(crate) async fn serve_opaque(
    connection: &Connection,
    client: Side,
    server: Side,
) -> io::Result<()> {
    let (grant, rights) = connection.grant(Traffic::Opaque, None);
    let decision = authorize(&rights.access, rights.security, &grant.traffic);

    if !rights.access.allows_all {
        let is_tls = client.unread.first() == Some(&super::tls::HANDSHAKE);
        let recorder = &connection.context.recorder;
        recorder.begin(rights.ends, &rights.access, &decision, || {
            Details::Unknown { is_tls }
        });
    }
    if decision.is_denied() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }

    run_while_granted(&grant, client, server).await
}

/// Runs a tunnel until both sides have closed it, or the policies no longer allow it.
pub(crate) async fn run_while_granted(grant: &Grant, client: Side, server: Side) -> io::Result<()> {
    tokio::select! {
        biased;
        () = grant.revocation.revoked() => Err(io::ErrorKind::PermissionDenied.into()),
        ended = run(client, server) => ended,
    }
}

/// Copies bytes between client and server until both have closed their connections. After an error,
/// both connections are reset.
pub(crate) async fn run(client: Side, server: Side) -> io::Result<()> {
    let shared_client = SharedTransport::new(client.transport);
    let shared_server = SharedTransport::new(server.transport);

    let copy = async {
        let mut client_io = shared_client.clone();
        let mut server_io = shared_server.clone();

        // First forward the bytes that the proxy has already read. The block frees their buffers
        // before the long-running copy begins.
        {
            let from_client = client.unread;
            let from_server = server.unread;
            tokio::try_join!(
                server_io.write_all(&from_client),
                client_io.write_all(&from_server)
            )?;
            tokio::try_join!(server_io.flush(), client_io.flush())?;
        }

        // The server's direction is polled first. A server may reply and close during an upload, and the failed write must
        // not discard that reply.
        copy_bidirectional_with_sizes(&mut server_io, &mut client_io, BUFFER_BYTES, BUFFER_BYTES)
            .await
    };

    tokio::select! {
        biased;
        copied = copy => copied.map(drop),
        error = gone_after_close(&shared_client, &shared_server) => Err(error),
        error = gone_after_close(&shared_server, &shared_client) => Err(error),
    }
}

/// Waits until `sender` has half-closed its connection and then reset it, and returns the reset as
/// an error.
///
/// The proxy no longer reads from `sender` after its FIN, and so would miss the reset. If
/// `receiver` hangs, only this check ends the tunnel.
async fn gone_after_close(sender: &SharedTransport, receiver: &SharedTransport) -> io::Error {
    receiver.shut_down().await;

    loop {
        sleep(HALF_CLOSED_CHECK_INTERVAL).await;
        if sender.peer_state() == PeerState::Reset {
            return io::ErrorKind::ConnectionReset.into();
        }
    }
}
