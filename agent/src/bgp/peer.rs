//! Everything that the node does with one router: finding it, and keeping BGP and BFD running.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::ensure;
use landbridge_bgp::{PeerId, PlannedSession, Restart};
use landbridge_daemon::latest;
use landbridge_kvstore_schema::unix_time::unix_seconds;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::connection::{Connection, ConnectionEnd};
use super::endpoints::Endpoints;
use super::liveness::Liveness;
use super::status::PeerStatus;
use super::{PeerControl, Shared};

/// The pause between two connection attempts. A restart has to end well before its routes expire.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Peer {
    id: PeerId,
    pub(super) shared: Arc<Shared>,
    pub(super) desired: watch::Receiver<PlannedSession>,
    /// Is cancelled when the router is removed from the configuration.
    pub(super) removal: CancellationToken,
    /// Tells the BGP connection that BFD has found the path to the router dead.
    pub(super) path_failures: Notify,
}

/// Waits until the desired session changes. It never does while the agent is stopping.
pub(super) async fn next_change(desired: &mut watch::Receiver<PlannedSession>) {
    if desired.changed().await.is_err() {
        pending::<()>().await;
    }
}

impl Peer {
    pub(super) fn new(id: PeerId, shared: Arc<Shared>, control: &PeerControl) -> Self {
        Self {
            id,
            shared,
            desired: control.desired.subscribe(),
            removal: control.removal.clone(),
            path_failures: Notify::new(),
        }
    }

    /// Keeps a session with the router until the router is removed, and then returns its ID.
    pub(super) async fn run(self, mut restart: Restart) -> PeerId {
        self.update_status(|status| status.since = unix_seconds(SystemTime::now()));

        while !self.is_removed() {
            match self.claim_endpoints().await {
                Ok(endpoints) => {
                    let mut liveness = Liveness::new(&self, endpoints);
                    tokio::select! {
                        () = self.keep_connected(endpoints, &mut restart) => {}
                        never = liveness.run() => match never {},
                    }
                    liveness.shut_down();
                }
                Err(error) => {
                    self.note_failure(format!("{error:#}"));
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
        self.id
    }

    /// Finds the addresses of the session, and makes sure that no other peer uses them. Two entries
    /// can mean the same router if one of them is the default gateway.
    async fn claim_endpoints(&self) -> anyhow::Result<Endpoints> {
        self.update_status(|status| status.endpoints = None);
        let endpoints = Endpoints::find(&self.id).await?;

        let is_claimed = self
            .shared
            .status
            .send_if_modified(|speaker| speaker.claim(&self.id, endpoints));
        ensure!(
            is_claimed,
            "{} is configured twice, by its address and as the default gateway; remove one of the entries",
            endpoints.router
        );
        Ok(endpoints)
    }

    /// Connects again and again, until the router is removed or the session needs other addresses.
    async fn keep_connected(&self, endpoints: Endpoints, restart: &mut Restart) {
        loop {
            match Connection::run(self, endpoints, restart).await {
                ConnectionEnd::Removed => {
                    info!("router removed, routes withdrawn");
                    return;
                }
                ConnectionEnd::Reconfigured => {
                    info!("BGP settings changed, connecting again");
                    self.update_status(PeerStatus::note_closed);
                    continue;
                }
                ConnectionEnd::Failed(error) => self.note_failure(format!("{error:#}")),
            }
            sleep(RETRY_INTERVAL).await;

            let current = Endpoints::find(&self.id).await;
            if self.is_removed() || current.ok() != Some(endpoints) {
                return;
            }
        }
    }

    fn is_removed(&self) -> bool {
        self.removal.is_cancelled()
    }

    /// Records why a session or a connection attempt has ended. Repetitions are not logged.
    fn note_failure(&self, error: String) {
        self.update_status(|status| {
            let was_established = status.negotiated.is_some();
            if was_established || status.last_error != error {
                warn!(error, "no BGP session, retrying");
            }

            status.failures += u64::from(was_established);
            status.is_failing = true;
            status.last_error = error;
            status.note_closed();
        });
    }

    /// Changes this peer's part of the speaker's status, and brings its desired session up to date.
    pub(super) fn update_status(&self, change: impl FnOnce(&mut PeerStatus)) {
        let desired = latest(&self.desired);

        self.shared.status.send_modify(|speaker| {
            let status = speaker
                .peers
                .entry(self.id.clone())
                .or_insert_with(|| PeerStatus::new(desired.clone()));
            status.desired = desired;
            change(status);
        });
    }
}
