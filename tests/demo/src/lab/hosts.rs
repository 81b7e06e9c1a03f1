//! `clusterctl demo hosts`: lists the hosts of a lab.

use std::net::IpAddr;

use clap::Args;
use landbridge_lab::{Host, Role};
use landbridge_output::{Format, Listing};
use serde::Serialize;

use super::LabChoice;
use crate::playground::{Pods, pods};

/// List the nodes, pods and routers of a lab with their addresses
#[derive(Args)]
pub(crate) struct Hosts {
    #[command(flatten)]
    lab: LabChoice,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
}

#[derive(Serialize)]
struct Row {
    name: String,
    role: Role,
    addresses: Vec<IpAddr>,
    network_namespace: String,
    processes: usize,
    /// The pod of a cluster that runs on this host.
    pod: Option<String>,
}

impl Row {
    fn of(host: &Host, pods: &Pods) -> Self {
        let pod = pods.iter().find(|(_, pod)| pod.host == host.name());
        let own = || host.addresses().map_or_default(Vec::from);
        Self {
            name: host.name().to_owned(),
            role: host.role(),
            // The addresses of a pod come from its cluster.
            addresses: pod.map_or_else(own, |(_, pod)| pod.addresses.clone()),
            network_namespace: host.namespace_path().display().to_string(),
            processes: host.processes().len(),
            pod: pod.map(|(name, _)| name.clone()),
        }
    }
}

impl Hosts {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let lab = self.lab.open()?;
        let mut list = Listing::new(
            "HostList",
            &["NAME", "ROLE", "IPV4", "IPV6", "PROCESSES", "POD"],
            &["NAMESPACE"],
        );
        let pods = pods(lab.data());
        for host in lab.hosts() {
            let row = Row::of(&host, &pods);
            let mut addresses = row.addresses.iter().map(IpAddr::to_string);
            let mut address = || addresses.next().unwrap_or_else(|| "-".to_owned());
            let cells = [
                row.name.clone(),
                row.role.to_string(),
                address(),
                address(),
                row.processes.to_string(),
                row.pod.clone().unwrap_or_else(|| "-".to_owned()),
                row.network_namespace.clone(),
            ];
            list.push(host.name(), &row, cells.to_vec())?;
        }
        list.print(self.output)
    }
}
