//! Probes whether the network forwards packets whose source address does not belong to the sending
//! node. Direct server return depends on such packets.

use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::{join, join_all};
use landbridge_agent_mesh::ReturnProbe;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use crate::health::icmp::{Echo, EchoSocket, Message};

const INTERVAL: Duration = Duration::from_secs(10);
const ATTEMPTS: u16 = 3;
const TIMEOUT: Duration = Duration::from_secs(1);

/// Periodically publishes whether the network forwards packets whose source address does not belong
/// to this node. The result is `None` if there is no node to ping or if no node replies at all.
pub(crate) async fn run(
    mut probes: watch::Receiver<Vec<ReturnProbe>>,
    result: watch::Sender<Option<bool>>,
) -> ! {
    let mut previous_result = None;
    loop {
        let current_probes = probes.borrow_and_update().clone();
        let has_return_path = probe_return_path(&current_probes).await;

        // Publish a failure only if it occurs twice in a row. The pinged node may just have joined
        // the mesh, and may not have a tunnel back to this node yet.
        let is_confirmed = has_return_path != Some(false) || previous_result == has_return_path;
        previous_result = has_return_path;
        if is_confirmed {
            publish(&result, has_return_path);
        }

        tokio::select! {
            Ok(()) = probes.changed() => {}
            () = sleep(if is_confirmed { INTERVAL } else { TIMEOUT }) => {}
        }
    }
}

/// Pings each target twice: from an address that does not belong to this node, and from the node's
/// own address. Returns whether any ping of the first kind was answered, or `None` if no target
/// replied at all.
async fn probe_return_path(probes: &[ReturnProbe]) -> Option<bool> {
    let pings = probes.iter().map(|probe| {
        join(
            has_reply(probe.foreign, probe.to),
            has_reply(probe.own, probe.to),
        )
    });
    let replies = join_all(pings).await;

    let mut has_return_path = None;
    for (answers_foreign_source, answers_own_source) in replies {
        if answers_foreign_source {
            return Some(true);
        }
        if answers_own_source {
            has_return_path = Some(false);
        }
    }
    has_return_path
}

/// Publishes the probe result, and logs when direct server return breaks or recovers.
fn publish(result: &watch::Sender<Option<bool>>, has_return_path: Option<bool>) {
    match (result.send_replace(has_return_path), has_return_path) {
        (None | Some(true), Some(false)) => {
            warn!(
                "the network drops packets with a foreign source address, so direct server return fails"
            );
        }
        (Some(false), Some(true)) => {
            info!("the network forwards packets with a foreign source again");
        }
        _ => {}
    }
}

async fn has_reply(from: IpAddr, to: IpAddr) -> bool {
    let replied = ping(from, to).await;
    replied
        .inspect_err(
            |error| debug!(%from, %to, %error, "cannot send the probe for direct server return"),
        )
        .unwrap_or_default()
}

async fn ping(from: IpAddr, to: IpAddr) -> io::Result<bool> {
    let socket = EchoSocket::open(
        from,
        Echo {
            identifier: 1,
            secret: RandomState::new().hash_one(to),
        },
    )?;

    for sequence in 0..ATTEMPTS {
        socket.writable().await?;
        socket.send(to, sequence, None)?;
        let reply = async {
            while !matches!(socket.receive(), Ok(Some((_, Message::Reply(_))))) {
                poll_fn(|context| socket.poll_readable(context)).await?;
            }
            Ok(true)
        };
        if let Ok(replied) = timeout(TIMEOUT, reply).await {
            return replied;
        }
    }
    Ok(false)
}
