//! The map of the demo's clusters: `clusterctl ui` as a process of its own.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;

/// A running `clusterctl ui`. It ends when this is dropped.
#[derive(Debug)]
pub struct Map {
    server: Child,
    link: String,
}

impl Map {
    /// `clusterctl` is the program, with the flags that name its clusters.
    ///
    /// # Errors
    /// If it does not start. It has printed the reason.
    pub fn open(mut clusterctl: Command) -> anyhow::Result<Self> {
        clusterctl
            .args(["ui", "--no-browser"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let server = clusterctl.spawn().context("cannot start `clusterctl ui`")?;
        let mut map = Self {
            server,
            link: String::new(),
        };
        let mut line = String::new();
        let output = map
            .server
            .stdout
            .as_mut()
            .context("`clusterctl ui` has no output")?;
        BufReader::new(output)
            .read_line(&mut line)
            .context("cannot read the link to the map")?;
        map.link = line
            .split_whitespace()
            .last()
            .context("`clusterctl ui` has ended")?
            .to_owned();
        Ok(map)
    }

    pub fn link(&self) -> &str {
        &self.link
    }
}

impl Drop for Map {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}
