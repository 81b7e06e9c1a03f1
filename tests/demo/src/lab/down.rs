//! `clusterctl demo down`: removes a lab.

use clap::Args;
use landbridge_output::print_line;

use super::LabChoice;

/// Remove a lab and stop all its processes
#[derive(Args)]
pub(crate) struct Down {
    #[command(flatten)]
    lab: LabChoice,
}

impl Down {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        landbridge_lab::remove(&self.lab.lab)?;
        print_line(format_args!("removed lab {}", self.lab.lab))
    }
}
