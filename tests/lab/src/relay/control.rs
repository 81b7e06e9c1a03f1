//! Commands for relays and their responses. A relay process receives them as lines of JSON on its control
//! socket.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use rustix::net::sockopt::socket_peercred;
use serde::{Deserialize, Serialize};

use super::Direction;
use super::channel::{ChannelCounters, Impairment};
use super::engine::Engine;
use crate::error::{IoContext, LabError};

/// A client that sends nothing for longer is disconnected, so that the next one is served.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);

/// A relay responds at once, unless its process is paused.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Command {
    /// Replaces the settings of one direction.
    Set(Direction, Impairment),
    /// Only returns the counters.
    Report,
    /// Ends the relay. The kernel carries the frames again.
    Stop,
}

impl Command {
    /// Whether the command has no effect on a link without relay.
    pub(crate) fn is_idle(self) -> bool {
        match self {
            Self::Set(_, impairment) => impairment == Impairment::NONE,
            Self::Report | Self::Stop => true,
        }
    }
}

/// The response to each command: settings and counters of both directions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayCounters {
    pub outbound: Impairment,
    pub outbound_frames: ChannelCounters,
    pub inbound: Impairment,
    pub inbound_frames: ChannelCounters,
}

impl RelayCounters {
    /// Whether the link has no settings.
    pub(crate) fn is_idle(&self) -> bool {
        self.outbound == Impairment::NONE && self.inbound == Impairment::NONE
    }

    /// The counters of a direction.
    pub fn of(&self, direction: Direction) -> ChannelCounters {
        match direction {
            Direction::Outbound => self.outbound_frames,
            Direction::Inbound => self.inbound_frames,
        }
    }
}

/// A command, and the channel for its response.
pub(crate) struct Request {
    pub(crate) command: Command,
    pub(crate) response: mpsc::Sender<RelayCounters>,
}

/// Sends a command to a relay process. Returns `None` if no relay runs.
///
/// # Errors
/// [`LabError::TimedOut`] without a response, [`LabError::Relay`] after an invalid one.
pub(crate) fn ask(
    socket: &Path,
    link: &str,
    command: Command,
) -> Result<Option<RelayCounters>, LabError> {
    let failed = |reason: String| LabError::Relay {
        link: link.to_owned(),
        reason,
    };
    let mut connection = match UnixStream::connect(socket) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::ConnectionRefused
            ) =>
        {
            return Ok(None);
        }
        outcome => outcome.context(|| format!("connect to {}", socket.display()))?,
    };
    let relay = socket_peercred(&connection)
        .map_or(0, |credentials| credentials.pid.as_raw_nonzero().get());
    let mut response = String::new();
    let mut message = serde_json::to_vec(&command).expect("a command has only names and numbers");
    message.push(b'\n');
    let outcome = connection
        .set_read_timeout(Some(RESPONSE_TIMEOUT))
        .and_then(|()| connection.set_write_timeout(Some(RESPONSE_TIMEOUT)))
        .and_then(|()| connection.write_all(&message))
        .and_then(|()| BufReader::new(connection).read_line(&mut response));
    match outcome {
        // The relay ended before it responded.
        Ok(0) => Ok(None),
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
            ) =>
        {
            Ok(None)
        }
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
            let what = format!(
                "a response from the relay of link {link}, process {relay} (is it paused?)"
            );
            Err(LabError::TimedOut {
                what,
                seconds: RESPONSE_TIMEOUT.as_secs(),
            })
        }
        Err(error) => Err(failed(error.to_string())),
        Ok(_) => {
            let counters = serde_json::from_str(&response);
            counters
                .map(Some)
                .map_err(|error| failed(format!("invalid response {response:?}: {error}")))
        }
    }
}

/// Passes commands from `listener` to `engine`, until one of them stops it.
pub(crate) fn serve(listener: &UnixListener, engine: &Engine) -> Result<(), LabError> {
    loop {
        let (stream, _) = listener
            .accept()
            .context(|| "accept a control connection".to_owned())?;
        // Ignore clients that send an invalid or incomplete line.
        let Some(command) = read_command(&stream) else {
            continue;
        };
        let stopping = matches!(command, Command::Stop);
        let counters = if stopping {
            engine.stop()?
        } else {
            engine.ask(command)?
        };
        let mut line = serde_json::to_vec(&counters).expect("counters are names and numbers");
        line.push(b'\n');
        let _ = (&stream).write_all(&line);
        if stopping {
            return Ok(());
        }
    }
}

fn read_command(stream: &UnixStream) -> Option<Command> {
    stream.set_read_timeout(Some(CLIENT_TIMEOUT)).ok()?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).ok()?;
    serde_json::from_str(&line).ok()
}
