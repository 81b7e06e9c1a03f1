//! Degrades a link in user space, because not every kernel has netem.
//!
//! ```text
//! without a relay:   node eth0 ══ port a1 ─ br0
//! with a relay:      node eth0 ══ port a1 ⇄ relay ⇄ r-a1 ─ br0
//! ```
//!
//! A relay starts with the first setting of a link, and ends with the last. In an owned lab it is a thread.
//! In a kept lab it is a process with a control socket.

pub(crate) mod channel;
pub(crate) mod control;
mod device;
pub(crate) mod engine;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::unix::net::UnixListener;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, fs};

use serde::{Deserialize, Serialize};

use self::control::{Command, RelayCounters};
use self::engine::Engine;
use crate::error::{IoContext, LabError};
use crate::record::LabFolder;
use crate::{Lab, LabName};

/// A direction of a link, as seen from the node or cluster with the link's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// From the node or cluster.
    Outbound,
    /// To the node or cluster.
    Inbound,
}

impl Direction {
    pub const BOTH: [Self; 2] = [Self::Outbound, Self::Inbound];
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Outbound => "outbound",
            Self::Inbound => "inbound",
        })
    }
}

/// The file extension of control sockets.
pub(crate) const SOCKET: &str = "sock";
/// A relay process prints this when it carries frames and listens for commands.
pub(crate) const READY: &str = "ready";

/// The relays of an owned lab, by link name.
#[derive(Clone, Default)]
pub(crate) struct RelayThreads {
    engines: Arc<Mutex<BTreeMap<String, Engine>>>,
}

impl RelayThreads {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Engine>> {
        self.engines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn stop_all(&self) {
        while let Some((_, engine)) = { self.lock().pop_first() } {
            // The error of a relay that has already ended does not matter here.
            let _: Result<RelayCounters, LabError> = engine.stop();
        }
    }
}

/// Runs the relay of a link until it gets the command to stop. The main function of a relay process.
///
/// # Errors
/// Any [`LabError`] during the start.
pub fn run_relay_process(lab: &LabName, link: &str) -> Result<(), LabError> {
    let place = Lab::open(lab, Vec::new())?.relay_place(link)?;
    // The process that starts a relay has the link's lock and knows that no other relay runs.
    let socket = LabFolder::of(lab).relay_file(link, SOCKET)?;
    match fs::remove_file(&socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(error).context(|| format!("remove {}", socket.display()));
        }
        _ => {}
    }
    let listener =
        UnixListener::bind(&socket).context(|| format!("listen on {}", socket.display()))?;
    let (engine, _) = Engine::start(&place, Command::Report)?;
    let mut stdout = io::stdout();
    writeln!(stdout, "{READY}")
        .and_then(|()| stdout.flush())
        .context(|| "write to standard output".to_owned())?;
    control::serve(&listener, &engine)?;
    fs::remove_file(&socket).context(|| format!("remove {}", socket.display()))
}
