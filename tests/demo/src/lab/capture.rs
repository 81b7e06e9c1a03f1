//! `cargo xtask lab capture`: writes the packets of an interface to a file.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use clap::Args;
use landbridge_output::print_line;

use super::LabChoice;

/// Write the packets of an interface to a pcap file
#[derive(Args)]
#[command(after_help = "Examples:\n  cargo xtask lab capture wan a wan.pcap --for 30s")]
pub(crate) struct CaptureArgs {
    #[command(flatten)]
    lab: LabChoice,
    /// Host, such as a1 for a node or wan for the router
    host: String,
    /// Interface of the host, such as eth0
    interface: String,
    /// File to write
    file: PathBuf,
    /// Duration of the capture, such as 10s or 2m
    #[arg(long = "for", value_name = "DURATION", default_value = "10s", value_parser = humantime::parse_duration)]
    duration: Duration,
}

impl CaptureArgs {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let host = self.lab.host(&self.host)?;
        let capture = host.capture(&self.interface, &self.file)?;
        thread::sleep(self.duration);
        let summary = capture.stop()?;
        print_line(format_args!(
            "wrote {} packets to {}, missed {}",
            summary.packets,
            self.file.display(),
            summary.missed
        ))
    }
}
