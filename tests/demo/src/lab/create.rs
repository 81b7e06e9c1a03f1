//! `cargo xtask lab create`: builds network namespaces that stay.

use std::time::Instant;

use clap::Args;
use landbridge_lab::{Lab, LabSpec, Lifetime, PodWiring};
use landbridge_output::print_line;

use super::{LabChoice, relay_command};
use crate::program_name;

/// Build a network of hosts without Landbridge, for your own experiments
///
/// Nodes and pods are network namespaces with plain routes between them. They stay until `down`.
#[derive(Args)]
#[command(after_help = "Examples:\n  cargo xtask lab create --clusters 3 --nodes 1")]
pub(crate) struct Create {
    #[command(flatten)]
    lab: LabChoice,
    /// Number of clusters, named a, b, …
    #[arg(long, default_value_t = 2, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=254))]
    clusters: u8,
    /// Number of nodes per cluster
    #[arg(long, default_value_t = 2, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=200))]
    nodes: u8,
    /// Number of pods per node
    #[arg(long, default_value_t = 2, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=200))]
    pods: u8,
    /// MTU of all interfaces
    #[arg(
        long,
        default_value_t = 1500,
        value_name = "BYTES",
        value_parser = clap::value_parser!(u32).range(1280..=65535)
    )]
    mtu: u32,
    /// Treat the lab as unused after this process has ended: `clean` then removes it
    #[arg(long, value_name = "PID")]
    until_exit: Option<u32>,
    /// Create pods without network interfaces, to test a CNI plugin
    #[arg(long)]
    unwired: bool,
}

impl Create {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let spec = LabSpec::new(self.lab.lab)
            .with_clusters(self.clusters, self.nodes, self.pods)
            .with_mtu(self.mtu)
            .with_pods(if self.unwired {
                PodWiring::Unwired
            } else {
                PodWiring::Routed
            });
        let start = Instant::now();
        let lab = Lab::start_with(
            spec,
            Lifetime::Kept {
                relay_command: relay_command()?,
                keeper: self.until_exit,
            },
        )?;
        let (name, hosts, program) = (&lab.spec().name, lab.hosts().count(), program_name());
        let seconds = start.elapsed().as_secs_f64();
        print_line(format_args!(
            "built lab {name} with {hosts} hosts in {seconds:.2} s\n"
        ))?;
        print_line(format_args!(
            "List its hosts:   {program} demo hosts --lab {name}"
        ))?;
        if let Some(host) = lab.hosts().last() {
            let host = host.name();
            print_line(format_args!(
                "Open a shell:     {program} demo exec --lab {name} {host} -- bash"
            ))?;
        }
        print_line(format_args!(
            "Degrade a link:   {program} demo link --lab {name} a --delay 50ms --loss 1%"
        ))?;
        print_line(format_args!(
            "Remove the lab:   {program} demo down --lab {name}"
        ))
    }
}
