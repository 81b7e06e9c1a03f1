//! Remembers across agent restarts which nodes were unreachable.
//!
//! In a large mesh, a new agent does not know yet which nodes its pods use. Without the file
//! `unreachable-nodes.json` in the state directory, it would not probe a dead node, and would put
//! that node's backends back into the BPF maps.

use std::collections::BTreeSet;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::{fs, io};

use landbridge_agent_mesh::NodeRef;
use landbridge_daemon::files::replace;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tracing::warn;

use super::Health;

const NAME: &str = "unreachable-nodes.json";

pub(super) struct UnreachableFile {
    path: PathBuf,
    /// The nodes that the file lists.
    nodes: BTreeSet<NodeRef>,
}

impl UnreachableFile {
    /// Reads the file. If that fails, it counts as empty.
    pub(super) fn open(state_dir: &Path) -> Self {
        let path = state_dir.join(NAME);
        let nodes = read(&path).unwrap_or_else(|error| {
            warn!(path = %path.display(), %error, "cannot read which nodes were unreachable; they are probed when their backends are called");
            BTreeSet::new()
        });
        Self { path, nodes }
    }

    pub(super) const fn nodes(&self) -> &BTreeSet<NodeRef> {
        &self.nodes
    }

    /// Saves the unreachable nodes whenever they change. In a small mesh, the file stays empty.
    pub(super) async fn follow(
        mut self,
        mut health: watch::Receiver<Health>,
    ) -> anyhow::Result<()> {
        let mut has_settled = false;

        while health.changed().await.is_ok() {
            let nodes = {
                let health = health.borrow_and_update();

                // Until the first results are complete, the file knows more than the prober.
                has_settled |= health.settled;
                match (has_settled, health.sampling.peers) {
                    (false, _) => continue,
                    (true, true) => health.reachability.unreachable.clone(),
                    (true, false) => BTreeSet::new(),
                }
            };
            if nodes != self.nodes {
                self.save(nodes).await?;
            }
        }

        // The prober has ended. Wait forever, so that the agent reports the prober's error.
        pending().await
    }

    async fn save(&mut self, nodes: BTreeSet<NodeRef>) -> anyhow::Result<()> {
        let content = serde_json::to_vec(&nodes)?;
        let path = self.path.clone();
        self.nodes = nodes;

        if let Err(error) = spawn_blocking(move || replace(&path, &content, 0o644)).await? {
            warn!(path = %self.path.display(), %error, "cannot save which nodes are unreachable; an agent restart would lose that");
        }
        Ok(())
    }
}

fn read(path: &Path) -> io::Result<BTreeSet<NodeRef>> {
    match fs::read(path) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        Err(error) => Err(error),
    }
}
