//! `clusterctl demo relay`: carries the frames of one link. `clusterctl demo link` starts it.

use clap::Args;
use landbridge_lab::LabName;

/// Relay the frames of a link
#[derive(Args)]
pub(crate) struct Relay {
    lab: LabName,
    link: String,
}

impl Relay {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        Ok(landbridge_lab::run_relay_process(&self.lab, &self.link)?)
    }
}
