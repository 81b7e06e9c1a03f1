//! Many clusters with one node each and without pods, for commands that connect them.

use std::fs;
use std::io::Write as _;
use std::process::Stdio;

use anyhow::Context as _;
use landbridge_lab::{
    Deployment, Lab, LabName, LabSpec, PodWiring, Programs, WAIT_TIMEOUT, try_wait_until,
};

use crate::mesh::{config_in, write_config};

/// Clusters a, b, c and so on. They are not connected at first.
pub struct Fleet {
    // Programs end before their lab is removed.
    pub clusters: Vec<Deployment>,
    pub lab: Lab,
    programs: Programs,
}

impl Fleet {
    /// Returns when all agents report.
    ///
    /// # Errors
    /// If a program is missing, or does not start.
    pub fn start(name: LabName, count: u8) -> anyhow::Result<Self> {
        let lab = Lab::start(
            LabSpec::new(name)
                .with_clusters(count, 1, 1)
                .with_pods(PodWiring::Unwired),
        )?;
        let (programs, mut clusters) = (Programs::beside_this()?, Vec::new());
        for name in lab.spec().clusters.iter().map(|cluster| &cluster.name) {
            let (node, folder) = (
                lab.host(&format!("{name}1"))?,
                lab.data().join(format!("manifests-{name}")),
            );
            let address = node.address().context("nodes have addresses")?;
            fs::create_dir_all(&folder)?;
            fs::write(
                folder.join("node.yaml"),
                format!(
                    "{{apiVersion: v1, kind: Node, metadata: {{name: {name}1}}, status: {{addresses: [{{type: InternalIP, address: {address}}}]}}}}"
                ),
            )?;
            clusters.push(Deployment::start(&lab, name, &programs, &folder)?);
        }
        write_config(&config_in(lab.data()), &clusters)?;
        let fleet = Self {
            clusters,
            lab,
            programs,
        };
        try_wait_until("all clusters to be healthy", WAIT_TIMEOUT, || {
            fleet
                .clusterctl("status", "")
                .is_ok_and(|(code, _)| code == 0)
        })?;
        Ok(fleet)
    }

    /// Runs a command with an input. Returns its exit code, and all that it has printed.
    ///
    /// # Errors
    /// If it cannot be run.
    pub fn clusterctl(&self, words: &str, input: &str) -> anyhow::Result<(i32, String)> {
        let mut command = self.lab.host("a1")?.command(self.programs.clusterctl())?;
        command
            .args(words.split(' '))
            .env("CLUSTERCTL_CONFIG", config_in(self.lab.data()));
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        child
            .stdin
            .take()
            .context("no input")?
            .write_all(input.as_bytes())?;
        let output = child.wait_with_output()?;
        Ok((
            output.status.code().context("a signal has ended it")?,
            String::from_utf8([output.stdout, output.stderr].concat())?,
        ))
    }
}
