//! Measures the calls of CNI plugins. On each node, this program stands between the container runtime and them.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, mem};

use anyhow::{Context, Result, ensure};
use landbridge_lab::Kubernetes;
use serde::{Deserialize, Serialize};

/// On each node.
const LOG: &str = "/var/log/cni-calls.jsonl";
/// Moves the plugins of the network to another folder, and replaces them. `$0` is this program.
const INSTALL: &str = r#"
set -e
mkdir /opt/cni/measured
for name in bridge landbridge-cni portmap; do
  plugin=/opt/cni/bin/$name
  [ -e $plugin ] || continue
  cp $plugin /opt/cni/measured
  printf '#!/bin/sh\nexec %s cni-plugin /opt/cni/measured/%s\n' "$0" $name > $plugin.new
  chmod +x $plugin.new
  mv $plugin.new $plugin
done
touch "$1"
"#;

#[derive(clap::Args)]
pub(crate) struct Args {
    plugin: PathBuf,
}

/// A call of one plugin. A network may have several, which are called one after the other.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Call {
    /// Such as ADD.
    command: String,
    container: String,
    time: Duration,
    /// With the programs that the plugin runs.
    pub(super) cpu: Duration,
}

impl Args {
    /// Standard input and output are those of the plugin.
    pub(crate) fn run(self) -> Result<()> {
        let start = Instant::now();
        let status = Command::new(&self.plugin).status();
        let time = start.elapsed();
        let status = status.with_context(|| format!("cannot run {}", self.plugin.display()))?;
        let variable = |name| env::var(name).unwrap_or_default();
        let (command, container) = (variable("CNI_COMMAND"), variable("CNI_CONTAINERID"));
        let call = Call {
            command,
            container,
            time,
            cpu: cpu_of_children(),
        };
        let mut log = OpenOptions::new().append(true).open(LOG).context(LOG)?;
        // In one write, because plugins run in parallel.
        log.write_all(format!("{}\n", serde_json::to_string(&call)?).as_bytes())
            .context(LOG)?;
        ensure!(
            status.success(),
            "{} failed: {status}",
            self.plugin.display()
        );
        Ok(())
    }
}

#[expect(unsafe_code, reason = "neither std nor rustix have getrusage")]
fn cpu_of_children() -> Duration {
    // SAFETY: the structure has only numbers, so all zeros are valid, and the call writes nothing else.
    let usage = unsafe {
        let mut usage: libc::rusage = mem::zeroed();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    let duration = |time: libc::timeval| {
        Duration::from_secs(time.tv_sec.unsigned_abs())
            + Duration::from_micros(time.tv_usec.unsigned_abs())
    };
    duration(usage.ru_utime) + duration(usage.ru_stime)
}

/// Measures all later calls on a node. `program` is the path of this program there.
pub(super) fn install(cluster: &Kubernetes, node: &str, program: &str) -> Result<()> {
    let mut shell = cluster.node_command(node, "sh")?;
    let output = shell
        .args(["-c", INSTALL])
        .arg(program)
        .arg(LOG)
        .output()
        .context("cannot run sh")?;
    ensure!(
        output.status.success(),
        "cannot replace the CNI plugins of {node}: {output:?}"
    );
    Ok(())
}

/// The calls on a node so far, in the order of their ends.
pub(super) fn calls(cluster: &Kubernetes, node: &str) -> Result<Vec<Call>> {
    let output = cluster
        .node_command(node, "cat")?
        .arg(LOG)
        .output()
        .context("cannot run cat")?;
    let log = String::from_utf8_lossy(&output.stdout);
    log.lines()
        .map(|line| serde_json::from_str(line).with_context(|| line.to_owned()))
        .collect()
}

/// How long each container waited for its network, in milliseconds.
pub(super) fn additions(calls: &[Call]) -> Vec<f64> {
    let mut times = BTreeMap::<&str, Duration>::new();
    for call in calls.iter().filter(|call| call.command == "ADD") {
        *times.entry(&call.container).or_default() += call.time;
    }
    times
        .into_values()
        .map(|time| time.as_secs_f64() * 1e3)
        .collect()
}
