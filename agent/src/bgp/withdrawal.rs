//! Withdraws the routes of a node that leaves for good.
//!
//! A stopping agent cannot know that it is the last one, so routers keep its routes for the restart
//! time. The agent therefore saves its sessions, and the cleanup opens each of them once more to end it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::{anyhow, ensure};
use futures_util::future::join_all;
use landbridge_bgp::{BgpPlan, PeerId, Restart, Session, SessionSettings};
use landbridge_daemon::files::replace;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::connection::{close, connect};
use super::endpoints::Endpoints;

const FILE_NAME: &str = "bgp-sessions.json";
/// Only root may read the file, because it has the passwords.
const FILE_MODE: u32 = 0o600;
/// How long a router may delay the cleanup.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A router refuses new connections while it is clearing the last session.
const RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct SavedSession {
    peer: PeerId,
    settings: SessionSettings,
}

/// The file that lists the node's sessions. It is next to the agent's socket, normally on a tmpfs,
/// which keeps the passwords off the disk.
pub(super) struct SessionFile {
    path: PathBuf,
    /// What this agent has last written.
    saved: Option<Vec<SavedSession>>,
}

impl SessionFile {
    pub(super) fn new(socket: &Path) -> Self {
        Self {
            path: socket.with_file_name(FILE_NAME),
            saved: None,
        }
    }

    /// Writes the sessions of `plan` if they have changed. A failure is logged, and the next plan
    /// tries again.
    pub(super) fn save(&mut self, plan: &BgpPlan) {
        let sessions = plan.sessions.iter().map(|(peer, session)| SavedSession {
            peer: peer.clone(),
            settings: session.settings.clone(),
        });
        let sessions: Vec<_> = sessions.collect();
        if self.saved.as_ref() == Some(&sessions) {
            return;
        }

        match block_in_place(|| self.write(&sessions)) {
            Ok(()) => self.saved = Some(sessions),
            Err(error) => {
                warn!(path = %self.path.display(), %error, "cannot save the BGP sessions");
            }
        }
    }

    fn write(&self, sessions: &[SavedSession]) -> io::Result<()> {
        if sessions.is_empty() && !self.path.exists() {
            return Ok(());
        }
        replace(&self.path, &serde_json::to_vec(sessions)?, FILE_MODE)
    }
}

/// Makes the routers of the last agent remove this node's routes. Failures are only logged, because
/// the routes also expire.
pub(crate) async fn withdraw_all(socket: &Path) {
    let path = socket.with_file_name(FILE_NAME);
    let sessions = read(&path).unwrap_or_else(|error| {
        warn!(path = %path.display(), %error, "cannot read the BGP sessions");
        Vec::new()
    });

    let withdrawals = sessions.into_iter().map(|session| async move {
        let router = session.peer.router;
        match withdraw_with_retries(&session).await {
            Ok(()) => info!(%router, "BGP routes withdrawn"),
            Err(error) => warn!(
                %router,
                error = format!("{error:#}"),
                "cannot withdraw the BGP routes, which expire with the restart time"
            ),
        }
    });
    join_all(withdrawals).await;

    if let Err(error) = fs::remove_file(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        warn!(path = %path.display(), %error, "cannot delete the BGP sessions");
    }
}

async fn withdraw_with_retries(session: &SavedSession) -> anyhow::Result<()> {
    let mut last_error = anyhow!("the router does not answer");
    let attempts = async {
        while let Err(error) = withdraw(session).await {
            last_error = error;
            sleep(RETRY_DELAY).await;
        }
    };

    let result = timeout(TIMEOUT, attempts).await;
    result.map_err(|_| last_error)
}

fn read(path: &Path) -> io::Result<Vec<SavedSession>> {
    match fs::read(path) {
        // The parser's message could quote a password.
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|_| io::ErrorKind::InvalidData.into()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

async fn withdraw(SavedSession { peer, settings }: &SavedSession) -> anyhow::Result<()> {
    let endpoints = Endpoints::find(peer).await?;
    let mut stream = connect(endpoints, &settings.transport).await?;
    let no_routes = Arc::default();
    let mut session = Session::open(
        Instant::now(),
        settings.clone(),
        endpoints.next_hops,
        Restart::Datapath,
        no_routes,
    );

    let mut buffer = [0; 4096];
    while session.established().is_none() {
        let sent_len = stream.write(session.output()).await?;
        session.advance_output(sent_len);
        if !session.output().is_empty() {
            continue;
        }

        let received_len = stream.read(&mut buffer).await?;
        ensure!(received_len > 0, "the router closed the connection");
        session.receive(Instant::now(), &buffer[..received_len])?;
    }

    session.cease();
    Ok(close(&mut stream, &session).await?)
}
