//! `clusterctl demo list`: lists the labs of this machine.

use clap::Args;
use landbridge_lab::LabState;
use landbridge_output::{Format, Listing};

/// List the labs on this machine
#[derive(Args)]
pub(crate) struct List {
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
}

impl List {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let mut list = Listing::new(
            "LabList",
            &["NAME", "CLUSTERS", "NODES", "PODS", "STATUS"],
            &[],
        );
        for lab in landbridge_lab::list()? {
            let status = match lab.state {
                LabState::Kept => "kept until `demo down`",
                LabState::Owned => "in use by its process",
                LabState::Stale => "stale: run `demo clean`",
            };
            let cells = [
                lab.name.to_string(),
                lab.clusters.join(" "),
                lab.nodes.to_string(),
                lab.pods.to_string(),
                status.to_owned(),
            ];
            list.push(lab.name.as_str(), &lab, cells.to_vec())?;
        }
        if list.is_empty() && self.output.is_for_people() {
            eprintln!("no labs: run `clusterctl demo up` to start one");
        }
        list.print(self.output)
    }
}
